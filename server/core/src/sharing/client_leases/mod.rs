//! Leases of clients that read this node's regions in place. They track who may still be reading
//! which region, and so when a dropped region can be released (I-6). This module has no clock and
//! no I/O: the caller passes the time and owns the regions.
//!
//! A session attaches regions and renews one lease for all of them. A region that is to be dropped
//! *drains*: it cannot be attached any more, and every answer to a renewal lists it until the
//! client confirms that it has detached it. The renewed lease does not cover the listed regions, so
//! a drain lasts no longer than the leases that were valid when it began. A client that has lost
//! its grant is told to detach in the same way.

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
    /// The sessions that have attached each region. Draining regions are not listed.
    holders: FxHashMap<RegionId, Vec<SessionNumber>>,
    /// For each draining region, the sessions that may still read it, and until when.
    draining: FxHashMap<RegionId, FxHashMap<SessionNumber, u64>>,
    /// Incremented whenever some session has to detach a region.
    revision: u64,
}

#[derive(Debug, Default)]
struct ReaderLease {
    /// The end of the session's lease, counted from when the node answered the renewal.
    until_ms: u64,
    attached: BTreeMap<(TableId, RegionId), Option<Detach>>,
}

/// An order to a session to detach a region.
#[derive(Debug, Clone, Copy)]
struct Detach {
    revision: u64,
    /// The end of the last lease that covers the region.
    until_ms: u64,
}

/// A renewal's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    /// How long sealed regions may be read.
    pub sealed_ms: u32,
    /// How long mutable regions may be read.
    pub mutable_ms: u32,
    /// The revision of this answer. The client sends it as `applied` once it has detached `detach`.
    pub drained: u64,
    /// The regions to detach. The lease does not cover them.
    pub detach: Vec<RegionId>,
}

/// Counts of leases and regions, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaseFigures {
    /// Client leases that have not expired.
    pub leases: u64,
    /// Regions that clients have attached.
    pub attached: u64,
    /// Regions that wait for their readers before they are released.
    pub draining: u64,
}

impl ClientLeases {
    /// Lets a session read a region under its current or next lease.
    ///
    /// The caller must have checked that the region is not being dropped, and must send the client
    /// the value of [`ClientLeases::drained`] from before this call. A client that has already seen
    /// a newer value when the answer arrives must attach again.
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

    /// Renews a session's lease. `applied` is the newest [`Renewal::drained`] whose regions the
    /// client has detached. `may_read` says which tables it may still read. `own_ms` is the rest of
    /// the node's own lease, which bounds the lease on mutable rows (I-3).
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
        let mut detach = Vec::new();
        let mut asked = None;
        for ((table, region), wanted) in &mut state.attached {
            // Regions are ordered by table, so `may_read` is called once per table.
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

    /// Orders a session to detach the regions that `withdrawn` returns for each of its tables.
    pub(crate) fn recall(
        &mut self,
        session: SessionNumber,
        withdrawn: impl Fn(TableId) -> Vec<RegionId>,
    ) {
        let Some(state) = self.sessions.get_mut(&session) else {
            return;
        };
        let order = Detach {
            revision: self.revision + 1,
            until_ms: state.until_ms,
        };
        let mut tables = Vec::from_iter(state.attached.keys().map(|(table, _)| *table));
        tables.dedup();
        for table in tables {
            for region in withdrawn(table) {
                if let Some(wanted @ None) = state.attached.get_mut(&(table, region)) {
                    *wanted = Some(order);
                    self.revision = order.revision;
                }
            }
        }
    }

    /// Removes the regions that the session was told to detach up to revision `applied`.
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

    /// Starts draining a region. Returns true if no client can be reading it, so that it may be
    /// released at once. Otherwise [`ClientLeases::released`] returns it later. The caller must
    /// ensure that the region is not attached again.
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
            // An earlier order to detach stays in force, with its earlier end of lease.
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

    /// The draining regions that no client can be reading any more. Each is returned once.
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

    /// The latest time by which the next region can be released; `None` if none is draining.
    #[must_use]
    pub fn next_release_ms(&self) -> Option<u64> {
        let ends = self.draining.values();
        ends.map(|readers| readers.values().copied().max().unwrap_or(0))
            .min()
    }

    /// Removes a session whose lease has expired.
    pub fn forget(&mut self, session: SessionNumber) {
        let Some(state) = self.sessions.remove(&session) else {
            return;
        };
        for (_, region) in state.attached.into_keys() {
            self.holds_no_more(session, region);
        }
    }

    /// Counts valid leases, attached regions and draining regions.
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
