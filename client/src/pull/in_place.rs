//! Rows of nodes on this host, read in place: no node is asked for what is mapped here.
//!
//! The shards of a table are mapped when its pulls are worth it, and read under a lease that pulls
//! renew.

use std::sync::Arc;
use std::time::Instant;

use mneme_proto::frame::{Missing, Status};
use mneme_proto::refusal::Refusal;

use super::plan::Ask;
use super::{Begun, Puller, check_missing};
use crate::clock::now_ns;
use crate::error::ClientError;
use crate::limits::READS_MAX;
use crate::options::{Out, PathChoice};
use crate::paths::rows::attach_policy::AttachDecision;
use crate::paths::rows::mapped::MappedShards;
use crate::router::Router;

/// How far a pull came without asking anybody.
pub(crate) enum Now {
    /// To its end, at this time of the leases' clock.
    Done(Result<(), ClientError>, u64),
    /// These rows are read; the others are to be asked of their nodes.
    Begun(Begun),
    /// Nothing of it counts.
    Ask,
}

/// Whether a pull can be answered from mapped memory: state is private to its node, and only a
/// node makes rows.
#[inline]
pub(crate) fn can_read(ask: Ask) -> bool {
    matches!(ask.path, PathChoice::Auto | PathChoice::Local)
        && !ask.with_state
        && ask.missing != Missing::Init
}

impl Puller {
    /// A pull that asks nobody: of rows that are mapped here under a lease that is good for a
    /// while. No system call, no allocation, no other task.
    pub(crate) fn pull_now(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        ask: Ask,
    ) -> Now {
        if !can_read(ask) {
            return Now::Ask;
        }
        let mapped = self.mapped.mapped();
        let Some(mapped) = mapped.as_ref() else {
            return Now::Ask;
        };
        let row_bytes = mapped.row_bytes();
        let fits = out.len() == keys.len() * row_bytes && statuses.len() == keys.len();
        let begun_ns = now_ns();
        if !fits || mapped.is_due(begun_ns) {
            return Now::Ask;
        }
        let mut out = Out {
            rows: out,
            statuses: &mut *statuses,
            row_bytes,
        };
        let Ok(rest) = mapped.read(keys, ask.missing, &mut out) else {
            return Now::Ask; // it finds the same, and says so
        };
        // I-7: what was read counts only if all this holds now.
        let ended_ns = now_ns();
        if !mapped.is_valid(ended_ns) || !self.map.is_current(&mapped.router) {
            return Now::Ask;
        }
        if rest.is_empty() {
            mapped.observe(keys.len(), row_bytes, ended_ns - begun_ns);
            return Now::Done(check_missing(keys, statuses, ask.missing), ended_ns);
        }
        if mapped.is_partial {
            return Now::Ask; // more of it may be worth mapping
        }
        Now::Begun((mapped.router.clone(), Some(rest)))
    }

    /// Reads what is mapped of a pull, mapping it first where that is worth it. Returns the
    /// positions that are to be asked of their nodes; `None` for all.
    ///
    /// # Errors
    /// [`Refusal::RowOutOfRange`].
    pub(super) async fn read(
        &self,
        router: &Arc<Router>,
        keys: &[u64],
        ask: Ask,
        out: &mut Out<'_>,
        by: Instant,
    ) -> Result<Option<Vec<u32>>, Refusal> {
        for _ in 0..READS_MAX {
            let Some(mapped) = self.ready(router, keys.len(), ask.path, by).await else {
                return Ok(None);
            };
            let begun_ns = now_ns();
            let rest = mapped.read(keys, ask.missing, out)?;
            let ended_ns = now_ns();
            if mapped.is_valid(ended_ns) && self.map.is_current(router) {
                if rest.len() < keys.len() {
                    mapped.observe(keys.len(), out.row_bytes, ended_ns - begun_ns);
                }
                return Ok(Some(rest));
            }
        }
        Ok(None)
    }

    /// What is mapped of the table under a valid lease; `None` where nothing is, or should be.
    async fn ready(
        &self,
        router: &Arc<Router>,
        keys: usize,
        path: PathChoice,
        by: Instant,
    ) -> Option<Arc<MappedShards>> {
        let mut mapped = self.mapped.follow(router);
        if mapped.as_ref().is_none_or(|m| m.is_partial || !m.is_open()) {
            let background = self.cluster.endpoint.background();
            let attach = || {
                let (table, cluster) = (self.mapped.clone(), self.cluster.clone());
                let router = router.clone();
                async move { table.attach(&cluster.nodes, &router, path).await }
            };
            match self
                .mapped
                .decide_attach(&self.cluster.nodes, router, keys, path, by)
            {
                AttachDecision::Skip => {}
                // This pull has no time for it, later ones are spared the wait.
                AttachDecision::InBackground => {
                    drop(self.mapped.attaching.begin(background, attach))
                }
                AttachDecision::Wait(by) => {
                    self.mapped.attaching.join(background, by, attach).await;
                    mapped = self.mapped.of(router);
                }
            }
        }
        let found = mapped?;
        if found.is_due(now_ns()) {
            self.mapped.renew_leases(found, by).await;
        }
        // A renewal may have taken regions out.
        let found = self.mapped.of(router)?;
        found.is_valid(now_ns()).then_some(found)
    }
}
