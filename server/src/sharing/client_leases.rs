//! Leases of clients that read this node's regions in place (DESIGN 10): who may still be reading
//! what, and when a region that is dropped can be released (I-6). No clock and no I/O: the caller
//! says what time it is, and holds on to the regions themselves.
//!
//! A session attaches regions and renews one lease for all of them. A region to be dropped
//! *drains*: it can no longer be attached, and every answer to a renewal names it until the
//! client says that it has taken it out of its map. The lease in such an answer does not hold for
//! the regions that it names, so that a drain lasts no longer than the leases that stood when it
//! began. A client without a grant is told to detach in the same way.

use std::collections::BTreeMap;

use mneme_proto::ids::{RegionId, TableId};
use rustc_hash::FxHashMap;

use crate::limits::CLIENT_LEASE;

/// A session of a client that reads in place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionNumber(pub u64);

/// The leases of all sessions.
#[derive(Debug, Default)]
pub struct ClientLeases {
    sessions: FxHashMap<SessionNumber, ReaderLease>,
    /// Sessions by what they have attached. A region that drains is not among them.
    holders: FxHashMap<RegionId, Vec<SessionNumber>>,
    /// Regions to be released, with those that may still read them and until when.
    draining: FxHashMap<RegionId, FxHashMap<SessionNumber, u64>>,
    /// Number of the last time that anything had to be detached.
    revision: u64,
}

#[derive(Debug, Default)]
struct ReaderLease {
    /// End of its lease, as counted from the answer to its renewal.
    until_ms: u64,
    attached: BTreeMap<(TableId, RegionId), Option<Detach>>,
}

/// A region that a session must take out of its map.
#[derive(Debug, Clone, Copy)]
struct Detach {
    revision: u64,
    /// End of the lease under which it may still be read.
    until_ms: u64,
}

/// A renewal's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// For how long sealed regions may be read.
    pub sealed_ms: u32,
    /// The same of mutable ones.
    pub mutable_ms: u32,
    /// What the next renewal names when `detach` was done.
    pub drained: u64,
    /// Regions that the lease does not hold for.
    pub detach: Vec<RegionId>,
}

/// How many there are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaseFigures {
    /// Clients' leases that stand.
    pub leases: u64,
    /// Regions that clients have attached.
    pub attached: u64,
    /// Regions that wait for their readers before they are released.
    pub draining: u64,
}

impl ClientLeases {
    /// A session may read a region from now on, under the lease that it has or gets. The caller
    /// has seen that the region is not to be dropped, and tells the client what
    /// [`ClientLeases::drained`] was before: if it knows a newer one by the time it hears of this,
    /// it must ask again.
    pub fn attach(&mut self, session: SessionNumber, table: TableId, region: RegionId) {
        let state = self.sessions.entry(session).or_default();
        state.attached.insert((table, region), None);
        let holders = self.holders.entry(region).or_default();
        if !holders.contains(&session) {
            holders.push(session);
        }
    }

    /// The newest [`Renewal::drained`].
    #[must_use]
    pub const fn drained(&self) -> u64 {
        self.revision
    }

    /// How many regions a session has attached.
    #[must_use]
    pub fn attached_by(&self, session: SessionNumber) -> usize {
        self.sessions
            .get(&session)
            .map_or(0, |state| state.attached.len())
    }

    /// Renews a session's lease. `applied` is the newest [`Renewal::drained`] that it has done;
    /// `may_read` says whose regions it may go on reading; `own_ms` is what is left of the node's
    /// own lease, past which nobody may read mutable rows (I-3).
    pub fn renew(
        &mut self,
        session: SessionNumber,
        applied: u64,
        now_ms: u64,
        own_ms: u64,
        mut may_read: impl FnMut(TableId) -> bool,
    ) -> Renewal {
        self.detached(session, applied);
        let revision = self.revision + 1;
        let state = self.sessions.entry(session).or_default();
        let (mut detach, mut asked) = (Vec::new(), None);
        for ((table, region), wanted) in &mut state.attached {
            // In the order of tables: each is asked for once.
            let may = match asked {
                Some((of, may)) if of == *table => may,
                _ => may_read(*table),
            };
            asked = Some((*table, may));
            if !may && wanted.is_none() {
                let until_ms = state.until_ms;
                *wanted = Some(Detach { revision, until_ms });
                self.revision = revision;
            }
            if wanted.is_some() {
                detach.push(*region);
            }
        }
        let lease_ms = CLIENT_LEASE.as_millis() as u64;
        state.until_ms = now_ms + lease_ms;
        Renewal {
            sealed_ms: lease_ms as u32,
            mutable_ms: lease_ms.min(own_ms) as u32,
            drained: self.revision,
            detach,
        }
    }

    /// The session has detached all that it was told to up to `applied`.
    fn detached(&mut self, session: SessionNumber, applied: u64) {
        let Some(state) = self.sessions.get_mut(&session) else {
            return;
        };
        let done = |detach: &Option<Detach>| detach.is_some_and(|d| d.revision <= applied);
        let regions = state.attached.iter().filter(|(_, detach)| done(detach));
        let regions: Vec<RegionId> = regions.map(|((_, region), _)| *region).collect();
        state.attached.retain(|_, detach| !done(detach));
        for region in regions {
            self.holds_no_more(session, region);
            if let Some(readers) = self.draining.get_mut(&region) {
                readers.remove(&session);
            }
        }
    }

    fn holds_no_more(&mut self, session: SessionNumber, region: RegionId) {
        if let Some(holders) = self.holders.get_mut(&region) {
            holders.retain(|holder| *holder != session);
            if holders.is_empty() {
                self.holders.remove(&region);
            }
        }
    }

    /// A region is to be dropped: true if nobody can be reading it, so that it may go at once.
    /// Otherwise [`ClientLeases::released`] names it when its time has come. The caller has made
    /// sure that it is not attached again.
    pub fn drain(&mut self, table: TableId, region: RegionId, now_ms: u64) -> bool {
        let Some(holders) = self.holders.remove(&region) else {
            return true;
        };
        self.revision += 1;
        let revision = self.revision;
        let mut readers = FxHashMap::default();
        for session in holders {
            let Some(state) = self.sessions.get_mut(&session) else {
                continue;
            };
            let until_ms = state.until_ms;
            let wanted = state.attached.entry((table, region)).or_default();
            // Told to detach before, for another reason: then its lease ended earlier.
            let detach = wanted.get_or_insert(Detach { revision, until_ms });
            if detach.until_ms > now_ms {
                readers.insert(session, detach.until_ms);
            }
        }
        if readers.is_empty() {
            return true;
        }
        self.draining.insert(region, readers);
        false
    }

    /// Regions that nobody can be reading any more; each is named once.
    pub fn released(&mut self, now_ms: u64) -> Vec<RegionId> {
        let mut released = Vec::new();
        self.draining.retain(|region, readers| {
            readers.retain(|_, until_ms| *until_ms > now_ms);
            if readers.is_empty() {
                released.push(*region);
            }
            !readers.is_empty()
        });
        released
    }

    /// When the next region is released at the latest; none while none drains.
    #[must_use]
    pub fn next_release_ms(&self) -> Option<u64> {
        let ends = self.draining.values();
        ends.map(|readers| readers.values().copied().max().unwrap_or(0))
            .min()
    }

    /// A session is over, and so is its lease.
    pub fn forget(&mut self, session: SessionNumber) {
        let Some(state) = self.sessions.remove(&session) else {
            return;
        };
        for (_, region) in state.attached.into_keys() {
            self.holds_no_more(session, region);
        }
    }

    /// Leases that stand, regions that are attached, and regions that drain.
    #[must_use]
    pub fn figures(&self, now_ms: u64) -> LeaseFigures {
        let live = |session: &&ReaderLease| session.until_ms > now_ms;
        LeaseFigures {
            leases: self.sessions.values().filter(live).count() as u64,
            attached: self.holders.len() as u64,
            draining: self.draining.len() as u64,
        }
    }
}

#[cfg(test)]
mod tests;
