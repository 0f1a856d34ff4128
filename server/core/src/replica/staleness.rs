//! How far the rows of a copy may lag behind the acknowledged pushes (I-15).
//!
//! A push is acknowledged only after every listed copy has confirmed its entry. So the rows of a
//! listed copy lack no push that was acknowledged before its oldest unapplied entry arrived. A
//! primary's own entries do not count until it is a backup: either it applies them before it
//! acknowledges them, or it confirms them to its successor.

use super::{LogStore, Replica, Role, Stage};
use crate::shard::rows::Rows;

impl<R: Rows, S: LogStore<R>> Replica<R, S> {
    /// Notes the arrival of the entries that are new since the last call. Call it between
    /// [`Replica::accept`] and its reply. An entry that is sent again keeps its time.
    pub(crate) fn note_arrivals(&mut self, now_ms: u64) {
        let held = self.shard.held().index;
        self.arrivals.retain_mut(|(last, _)| {
            // A new primary may have shortened the log.
            *last = held.min(*last);
            *last > self.shard.last()
        });
        let noted = self.arrivals.last().map(|(last, _)| *last);
        if noted.unwrap_or(self.shard.last()) < held {
            self.arrivals.push((held, now_ms));
        }
    }

    /// The rows have every push that was acknowledged before this time while the copy was listed.
    /// It is 0 if nothing is known, and `u64::MAX` if they lack none.
    pub(crate) fn current_until_ms(&self) -> u64 {
        let is_unfit =
            self.stage != Stage::Complete || self.is_outdated() || self.shard.is_replaced();
        if is_unfit || self.is_starting {
            0
        } else {
            self.oldest_change_ms().unwrap_or(u64::MAX)
        }
    }

    /// Whether the copy is a new primary whose rows lag until its opening entry is committed.
    pub(super) fn lags_until_open(&self) -> bool {
        matches!(self.role, Role::Opening(_))
            && !self.is_starting
            && self.oldest_change_ms().is_some()
    }

    /// When the oldest unapplied entry that changes rows has arrived.
    fn oldest_change_ms(&self) -> Option<u64> {
        let mut unapplied = self.shard.uncommitted_after(self.shard.last());
        let oldest = unapplied.find(|entry| !entry.effects.is_empty())?;
        let arrival = self.arrivals.iter().find(|(last, _)| oldest.index <= *last);
        arrival.map(|(_, at_ms)| *at_ms)
    }
}
