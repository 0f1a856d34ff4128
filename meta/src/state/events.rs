//! Recent changes for watchers, in a bounded ring. A watcher that is further behind is told to
//! reload.

use std::collections::VecDeque;

use mneme_host::limit;
use mneme_proto::control::Change;
use mneme_proto::ids::{Revision, TableId};
use serde::{Deserialize, Serialize};

use crate::limits::EVENTS_KEPT;

/// The newest changes with their revisions, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Events {
    ring: VecDeque<(Revision, Change)>,
    /// The revision of the newest change that is no longer kept.
    compacted: Revision,
}

/// The changes that a watcher has missed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Since {
    /// All missed changes, oldest first; empty when nothing happened.
    Changes(Vec<Change>),
    /// Some of the changes were discarded, so the watcher must reload everything.
    Compacted,
}

/// The table of a change, or `None` if it may concern every table.
pub(crate) const fn table_of(change: &Change) -> Option<TableId> {
    match change {
        Change::Table(table) | Change::Dropped(table) => Some(*table),
        Change::Node(_) => None,
    }
}

impl Events {
    /// An empty ring that treats all changes up to and including `revision` as discarded.
    pub(super) fn from(revision: Revision) -> Self {
        Self {
            ring: VecDeque::new(),
            compacted: revision,
        }
    }

    pub(super) fn push(&mut self, revision: Revision, change: Change) {
        if self.ring.len() == limit!(EVENTS_KEPT)
            && let Some((revision, _)) = self.ring.pop_front()
        {
            self.compacted = revision;
        }
        self.ring.push_back((revision, change));
    }

    /// The changes after revision `from`, if all of them are kept.
    #[must_use]
    pub fn since(&self, from: Revision) -> Since {
        if from < self.compacted {
            return Since::Compacted;
        }
        let start = self.ring.partition_point(|(revision, _)| *revision <= from);
        Since::Changes(self.ring.range(start..).map(|(_, c)| c.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(n: u64) -> Change {
        Change::Table(TableId(n))
    }

    #[test]
    fn a_watcher_gets_the_changes_after_its_revision() {
        let mut events = Events::default();
        events.push(Revision(1), change(1));
        events.push(Revision(3), change(2));
        events.push(Revision(3), change(3));
        assert_eq!(
            events.since(Revision(0)),
            Since::Changes(vec![change(1), change(2), change(3)])
        );
        assert_eq!(
            events.since(Revision(2)),
            Since::Changes(vec![change(2), change(3)])
        );
        assert_eq!(events.since(Revision(3)), Since::Changes(vec![]));
    }

    #[test]
    fn a_gap_is_reported_and_never_skipped() {
        let mut events = Events::default();
        for n in 1..=EVENTS_KEPT as u64 + 10 {
            events.push(Revision(n), change(n));
        }
        assert_eq!(events.since(Revision(9)), Since::Compacted);
        let Since::Changes(all) = events.since(Revision(10)) else {
            panic!("revision 10 is the newest that is compacted: all after it is kept")
        };
        assert_eq!(all.len(), EVENTS_KEPT);
        assert_eq!(all[0], change(11));
    }

    /// One command may change more tables than the ring keeps.
    #[test]
    fn the_changes_of_one_revision_are_never_split() {
        let mut events = Events::default();
        for n in 1..=EVENTS_KEPT as u64 + 1 {
            events.push(Revision(7), change(n));
        }
        assert_eq!(events.since(Revision(6)), Since::Compacted);
        assert_eq!(events.since(Revision(7)), Since::Changes(vec![]));
    }
}
