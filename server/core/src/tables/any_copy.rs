//! Which copies answer a pull of mutable rows that has a bound of staleness (I-15).

use std::sync::atomic::Ordering;

use mneme_proto::frame::{PullGroup, PullView};
use mneme_proto::ids::Epoch;
use mneme_proto::refusal::Refusal;

use super::{MutableShard, Table};
use crate::clock::Moment;

impl Table {
    /// This node's copy of a group's shard, if the pull has a bound and the copy is within it. The
    /// copy's role does not matter, and neither does the end of the node's lease.
    #[inline]
    pub(crate) fn recent_copy(
        &self,
        view: &PullView<'_>,
        group: &PullGroup,
        moment: impl FnOnce() -> Moment,
    ) -> Option<&MutableShard> {
        let bound_ms = view.header.max_staleness_ms()?;
        let local = self.places.get(group.shard.get() as usize)?;
        let is_listed = local.mine && !local.lost && self.is_mutable();
        let copy = local.mutable.as_deref();
        let copy = copy.filter(|_| is_listed && Epoch(group.epoch.get()) >= local.began)?;
        let moment = moment();
        let listed_ms = moment
            .renewed_ms
            .min(self.lapsed_ms.load(Ordering::Relaxed));
        // A backup that has yet to apply the last rows of an import has only a part of the table.
        let applied_ms = Some(copy.current_until_ms()).filter(|ms| *ms > self.completed_ms)?;
        let current_ms = listed_ms.min(applied_ms);
        // Like a lease, the bound ends a tenth early, because clocks drift.
        (current_ms > 0 && moment.now_ms < current_ms + bound_ms / 10 * 9).then_some(copy)
    }

    /// Notes that the lease which was renewed at `renewed_ms` has expired. The node may have missed
    /// a change of grants since, so later renewals count for its copies only once it has a new map.
    pub fn note_lapse(&self, renewed_ms: u64) {
        self.lapsed_ms.fetch_min(renewed_ms, Ordering::Relaxed);
    }

    /// Whether [`Table::note_lapse`] was called since the map was fetched.
    pub fn has_lapsed(&self) -> bool {
        self.lapsed_ms.load(Ordering::Relaxed) < u64::MAX
    }

    /// Refuses a pull with `max_staleness` for which [`Table::recent_copy`] has found no copy. It
    /// passes if the node is the primary and has its lease, or if a later check refuses it.
    pub(crate) fn check_not_stale(&self, group: &PullGroup, moment: Moment) -> Result<(), Refusal> {
        let shard = group.shard.get();
        let local = self.places.get(shard as usize);
        let why =
            match local.filter(|own| own.mutable.is_some() && own.epoch.0 == group.epoch.get()) {
                Some(_) if !moment.lease_live => "the node has no lease with the catalogue",
                Some(local) if !local.is_primary() => "the primary has not confirmed this copy",
                _ => return Ok(()),
            };
        let name = self.spec.full_name();
        let why = format!("this node's rows of '{name}' may be older than max_staleness: {why}");
        Err(Refusal::unavailable(why))
    }
}
