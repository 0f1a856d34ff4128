//! Reads rows in place from the mapped memory of nodes on this host, without a request to the node.
//!
//! A table's shards are mapped once its pulls justify the cost. They are read under a lease, which
//! the pulls renew.

use std::sync::Arc;
use std::time::Instant;

use mneme_proto::frame::{Missing, Status};
use mneme_proto::refusal::Refusal;

use super::plan::FrameOptions;
use super::{PullProgress, Puller, check_missing};
use crate::clock::now_ns;
use crate::error::ClientError;
use crate::limits::READS_MAX;
use crate::options::{Out, PathChoice};
use crate::paths::rows::attach_policy::AttachDecision;
use crate::paths::rows::mapped::MappedShards;
use crate::router::Router;

/// The outcome of trying a pull on mapped memory alone.
pub(crate) enum FastPull {
    /// The pull is complete. The number is its end time on the lease clock, in ns.
    Done(Result<(), ClientError>, u64),
    /// Some rows were read. The others must be requested from their nodes.
    Partial(PullProgress),
    /// No row was read validly, and the pull must take the ordinary path.
    Miss,
}

/// Whether mapped memory can answer a pull. It cannot if the pull needs optimizer state, which is
/// private to the node, or may create rows, which only a node does.
#[inline]
pub(crate) fn can_read(options: FrameOptions) -> bool {
    matches!(options.path, PathChoice::Auto | PathChoice::Local)
        && !options.with_state
        && options.missing != Missing::Init
}

impl Puller {
    /// The fast path: reads rows that are already mapped, under a lease that needs no renewal yet.
    /// It makes no system call or allocation, and involves no other task.
    pub(crate) fn try_pull_mapped(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: FrameOptions,
    ) -> FastPull {
        if !can_read(options) {
            return FastPull::Miss;
        }
        let mapped = self.mapped.mapped();
        let Some(mapped) = mapped.as_ref() else {
            return FastPull::Miss;
        };
        let row_bytes = mapped.row_bytes();
        let fits = out.len() == keys.len() * row_bytes && statuses.len() == keys.len();
        let begun_ns = now_ns();
        if !fits || mapped.router.is_restoring || mapped.is_due(begun_ns) {
            return FastPull::Miss;
        }
        let mut out = Out {
            rows: out,
            statuses: &mut *statuses,
            row_bytes,
        };
        let Ok(rest) = mapped.read(keys, options.missing, &mut out) else {
            return FastPull::Miss; // the ordinary path reports the same error
        };
        // I-7: the rows are valid only if the lease and the map are still valid after the read.
        let ended_ns = now_ns();
        if !mapped.is_valid(ended_ns) || !self.map.is_current(&mapped.router) {
            return FastPull::Miss;
        }
        if rest.is_empty() {
            mapped.observe(keys.len(), row_bytes, ended_ns - begun_ns);
            self.count_in_place(&mapped.router, keys, &[], ended_ns - begun_ns);
            return FastPull::Done(check_missing(keys, statuses, options.missing), ended_ns);
        }
        if mapped.is_partial {
            return FastPull::Miss; // more of the table may be worth mapping
        }
        self.count_in_place(&mapped.router, keys, &rest, ended_ns - begun_ns);
        FastPull::Partial((mapped.router.clone(), Some(rest)))
    }

    /// Counts a read of `keys`, without those at the ascending positions `rest`.
    #[inline]
    fn count_in_place(&self, router: &Router, keys: &[u64], rest: &[u32], took_ns: u64) {
        if rest.len() < keys.len() {
            let key_at = |at: usize| rest.binary_search(&(at as u32)).is_err().then(|| keys[at]);
            (self.read_in_place).count(router, keys.len(), key_at, took_ns);
        }
    }

    /// Reads the mapped rows of a pull, and first maps the table if that pays off. Returns the
    /// positions that must be requested from their nodes, or `None` for all positions.
    ///
    /// # Errors
    /// [`Refusal::RowOutOfRange`].
    pub(super) async fn read(
        &self,
        router: &Arc<Router>,
        keys: &[u64],
        options: FrameOptions,
        out: &mut Out<'_>,
        deadline: Instant,
    ) -> Result<Option<Vec<u32>>, Refusal> {
        for _ in 0..READS_MAX {
            let Some(mapped) = self.ready(router, keys.len(), options.path, deadline).await else {
                return Ok(None);
            };
            let begun_ns = now_ns();
            let rest = mapped.read(keys, options.missing, out)?;
            let ended_ns = now_ns();
            if mapped.is_valid(ended_ns) && self.map.is_current(router) {
                if rest.len() < keys.len() {
                    mapped.observe(keys.len(), out.row_bytes, ended_ns - begun_ns);
                }
                self.count_in_place(router, keys, &rest, ended_ns - begun_ns);
                return Ok(Some(rest));
            }
        }
        Ok(None)
    }

    /// The table's mapped shards under a valid lease, after attaching or renewing if necessary.
    /// Returns `None` if nothing is mapped or the lease is not valid.
    async fn ready(
        &self,
        router: &Arc<Router>,
        keys: usize,
        path: PathChoice,
        deadline: Instant,
    ) -> Option<Arc<MappedShards>> {
        let mut mapped = self.mapped.follow(router);
        if mapped.as_ref().is_none_or(|m| m.is_partial || !m.is_open()) {
            let background = self.cluster.endpoint.background();
            let attach = || {
                let table = self.mapped.clone();
                let cluster = self.cluster.clone();
                let router = router.clone();
                async move { table.attach(&cluster.nodes, &router, path).await }
            };
            match self
                .mapped
                .decide_attach(&self.cluster.nodes, router, keys, path, deadline)
            {
                AttachDecision::Skip => {}
                // This pull cannot wait, so attach in the background for later pulls.
                AttachDecision::InBackground => {
                    drop(self.mapped.attaching.begin(background, attach))
                }
                AttachDecision::Wait(deadline) => {
                    self.mapped
                        .attaching
                        .join(background, deadline, attach)
                        .await;
                    mapped = self.mapped.of(router);
                }
            }
        }
        let found = mapped?;
        if found.is_due(now_ns()) {
            self.mapped.renew_leases(found, deadline).await;
        }
        // The renewal may have removed regions.
        let found = self.mapped.of(router)?;
        found.is_valid(now_ns()).then_some(found)
    }
}
