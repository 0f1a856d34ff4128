//! Small pulls of a blocking caller over TCP, without the runtime: the caller's thread sends each
//! node its frame on an idle connection, and reads the answers from these sockets itself.
//!
//! This handles only success. After a refusal, an error or a late answer the pull starts over on
//! the ordinary path, which has the retries, the other paths and the errors.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mneme_host::clock;
use mneme_net::BusyPoll;
use mneme_proto::frame::FrameKind;

use super::Puller;
use super::in_place::can_read;
use super::plan::{FrameOptions, FramePlan, Plan};
use super::scatter::{fill_duplicates, scatter};
use crate::clock::now_ns;
use crate::limits::{
    DIRECT_DEADLINE_MIN, DIRECT_DISK_KEYS_MAX, DIRECT_KEYS_MAX, DIRECT_ROWS_BYTES_MAX, DIRECT_WAIT,
};
use crate::options::Out;
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::{Exchanged, classify};
use crate::router::Router;

/// The outcome of trying a pull without the runtime.
pub(crate) enum DirectPull {
    /// The buffers have all rows and statuses.
    Done,
    /// Nothing was sent.
    Skipped,
    /// The attempt failed after taking this long.
    Failed(Duration),
}

impl Puller {
    /// Pulls `keys` on the calling thread, if TCP is the best path to each node and has an idle
    /// connection. `within` is the pull's timeout, and `busy` controls busy polling for the
    /// answers.
    pub(crate) fn pull_direct(
        &self,
        keys: &[u64],
        options: FrameOptions,
        out: &mut Out<'_>,
        within: Duration,
        busy: &BusyPoll,
    ) -> DirectPull {
        let router = self.map.router();
        let is_plain = !self.cluster.row_caches.is_on() && !self.cluster.is_closed();
        let fits = within >= DIRECT_DEADLINE_MIN
            && keys.len() <= DIRECT_KEYS_MAX
            && (!router.is_on_disk || keys.len() <= DIRECT_DISK_KEYS_MAX)
            && out.rows.len() <= DIRECT_ROWS_BYTES_MAX
            && out.row_bytes == options.row_bytes(&router)
            && out.rows.len() == keys.len() * out.row_bytes
            && out.statuses.len() == keys.len();
        if !is_plain || !fits || router.is_restoring || router.check_served().is_err() {
            return DirectPull::Skipped;
        }
        // Distance probes are timed on the runtime, so do not bypass it while they run.
        if self.map.measure_distances(&router) {
            return DirectPull::Skipped;
        }
        let link_to = |node| self.direct_link(&router, node, options);
        // Check one key before planning, so that pulls on other paths do not pay for a plan.
        let first = keys.get(..1).and_then(|key| router.node_of_all(key));
        if first.and_then(link_to).is_none() {
            return DirectPull::Skipped;
        }
        let mut plan = self.plans.take();
        if plan.group(&router, keys, None, out.row_bytes).is_err() {
            return DirectPull::Skipped;
        }
        let reserve = |cut: &FramePlan| {
            let to = link_to(cut.node)?;
            let rows = cut.keys.len() as u64;
            let connection = to.direct_tcp(options.path, rows, rows * out.row_bytes as u64)?;
            Some((to, connection))
        };
        let Some(reserved) = plan.cuts.iter().map(reserve).collect::<Option<Vec<_>>>() else {
            return DirectPull::Skipped;
        };
        let table = &router.spec.name;
        let _span = tracing::debug_span!("pull", table, keys = keys.len()).entered();
        let begun = clock::now();
        let calls = plan.cuts.iter().zip(reserved).map(|(cut, (to, tcp))| {
            let body = vec![plan.body(&router, cut, options, false)];
            let call = tcp.send_now(FrameKind::Pull, to.next_request(), body);
            (cut, to, call)
        });
        let calls = Vec::from_iter(calls);
        let mut is_whole = true;
        busy.begin_direct();
        for (turn, (cut, to, call)) in calls.into_iter().enumerate() {
            let answer = call.and_then(|call| call.answer(busy, begun + DIRECT_WAIT).ok());
            let exchanged = answer.map(|answer| classify(answer, FrameKind::Pulled));
            // The time of a later answer includes the waits for other nodes.
            let took_ns =
                (turn == 0 && !router.is_on_disk).then(|| clock::since(begun).as_nanos() as u64);
            is_whole &= receive(&router, &plan, cut, &to, exchanged, took_ns, out);
        }
        busy.end();
        if !is_whole {
            return DirectPull::Failed(clock::since(begun));
        }
        self.cluster.budget.earn();
        fill_duplicates(&plan.duplicates, out);
        DirectPull::Done
    }

    /// The link to a node, unless it is dead or its rows might be read in place or by RDMA.
    #[inline]
    fn direct_link(
        &self,
        router: &Arc<Router>,
        node: u32,
        options: FrameOptions,
    ) -> Option<Arc<NodeLink>> {
        let route = router.nodes.get(node as usize)?;
        let may_map =
            can_read(options) && !route.shared.is_empty() && self.mapped.may_share_pools(router);
        let to = (!router.is_dead(route) && !may_map).then(|| self.cluster.nodes.to(route));
        to.filter(|to| to.has_only_frames(options.path))
    }
}

/// Copies the rows of an answer into `out`, and records the outcome at the node's link. Returns
/// whether the node has served all keys of its frame.
fn receive(
    router: &Router,
    plan: &Plan,
    cut: &FramePlan,
    to: &NodeLink,
    exchanged: Option<Exchanged>,
    took_ns: Option<u64>,
    out: &mut Out<'_>,
) -> bool {
    let rows = cut.keys.len() as u64;
    let is_served = match exchanged {
        Some(Exchanged::Answered(body)) => {
            scatter(plan, cut, body, None, out).is_ok_and(|refused| refused.is_empty())
        }
        _ => false,
    };
    if !is_served {
        to.tcp.direct.failed(now_ns());
        return false;
    }
    to.tcp.direct.worked();
    (to.tcp).answered(rows, rows * out.row_bytes as u64, took_ns);
    if router.reads_any_copy() {
        to.reads_ended.fetch_add(1, Ordering::Relaxed);
    }
    true
}
