//! The state of each mutable copy on this node, and what a map asks to be done with it. Nothing
//! here does I/O: `mutable` takes the steps. A copy is *listed* if it is in its shard's replica
//! set. Its *journal* is its checkpoint and its records in the write-ahead log.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_proto::ids::{Epoch, ShardIndex};

use crate::tables::{MutableShard, Outage};

/// Where a copy's rows are. A copy that a move is still filling has no `CopyState`. The shard's
/// file of removed or replaced rows is tracked separately, since it may belong to another copy.
#[derive(Debug)]
pub(crate) enum CopyState {
    /// In memory. They are served if the map lists the copy and the table takes pushes.
    Loaded(Arc<MutableShard>),
    /// Removed from its replica set. The rows stay in memory, closed, until written to a file.
    Removed(Arc<MutableShard>),
    /// Only on disk.
    Out(Outage),
}

/// The mutable copies of one table.
#[derive(Debug, Default)]
pub(crate) struct Copies(pub(super) BTreeMap<ShardIndex, CopyState>);

impl CopyState {
    fn loaded(&self) -> Option<&Arc<MutableShard>> {
        match self {
            Self::Loaded(rows) => Some(rows),
            _ => None,
        }
    }

    pub(super) fn in_memory(&self) -> Option<&Arc<MutableShard>> {
        match self {
            Self::Loaded(rows) | Self::Removed(rows) => Some(rows),
            Self::Out(_) => None,
        }
    }
}

impl Copies {
    pub(crate) fn set(&mut self, shard: ShardIndex, state: CopyState) {
        self.0.insert(shard, state);
    }

    /// The rows of a copy that is loaded.
    pub(crate) fn rows(&self, shard: ShardIndex) -> Option<&Arc<MutableShard>> {
        self.0.get(&shard)?.loaded()
    }

    /// Whether `rows` is still the shard's loaded copy. The copy may have been replaced while the
    /// table was unlocked.
    pub(crate) fn has(&self, shard: ShardIndex, rows: &Arc<MutableShard>) -> bool {
        self.rows(shard).is_some_and(|held| Arc::ptr_eq(held, rows))
    }

    pub(crate) fn outage(&self, shard: ShardIndex) -> Option<&Outage> {
        match self.0.get(&shard)? {
            CopyState::Out(outage) => Some(outage),
            _ => None,
        }
    }

    pub(crate) fn loaded(&self) -> impl Iterator<Item = (ShardIndex, &Arc<MutableShard>)> {
        (self.0.iter()).filter_map(|(shard, state)| Some((*shard, state.loaded()?)))
    }

    pub(crate) fn removed(&self) -> impl Iterator<Item = (ShardIndex, &Arc<MutableShard>)> {
        self.0.iter().filter_map(|(shard, state)| match state {
            CopyState::Removed(rows) => Some((*shard, rows)),
            _ => None,
        })
    }

    /// Takes a removed copy out, if `is_wanted` accepts it.
    pub(crate) fn take_removed(
        &mut self,
        shard: ShardIndex,
        is_wanted: impl FnOnce(&MutableShard) -> bool,
    ) -> Option<Arc<MutableShard>> {
        match self.0.get(&shard)? {
            CopyState::Removed(rows) if is_wanted(rows) => {
                self.0.remove(&shard)?.in_memory().cloned()
            }
            _ => None,
        }
    }

    /// The shards whose copies are only on disk.
    pub(crate) fn out(&self) -> impl Iterator<Item = ShardIndex> {
        let shards = self.0.keys().copied();
        shards.filter(|shard| self.outage(*shard).is_some())
    }
}

/// The state that a map requires of one shard here. A copy's id is the epoch of its creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The map lists a copy here. If it `is_lost` it must not be recreated, as it would be empty.
    Listed { copy: Epoch, is_lost: bool },
    /// The map lists no copy here. The node is to keep a removed copy, or gets a new one, or both.
    Unlisted {
        kept: Option<Epoch>,
        joiner: Option<Epoch>,
    },
    /// A version has replaced the mutable rows, which are kept for a rollback.
    Replaced,
    /// The table has no mutable rows.
    Nothing,
}

/// What the node has of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) rows: Rows,
    /// The copy that the data directory has a record of, perhaps with a journal.
    pub(super) record: Option<Epoch>,
    /// The removed or replaced copy that is in a file.
    pub(super) file: Option<Epoch>,
}

/// The facts about a [`CopyState`] that `steps` needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rows {
    Absent,
    /// `is_fit` is false if the copy lacks committed entries or its log failed: it must not serve.
    InMemory {
        copy: Epoch,
        is_fit: bool,
    },
    OnDisk {
        is_readable: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Refuse further requests, and keep the rows.
    Close,
    /// Refuse further requests, and have the rows written to the file of a removed copy.
    Remove,
    /// Free the memory, and keep the files.
    TakeOut,
    /// Free the memory.
    DropRows,
    /// Forget the record and the journal.
    DropRecord,
    DeleteFile,
    /// Make the listed copy: empty, or from its file.
    Make,
}

/// The steps that lead from what the node has to what a map wants, in order.
pub(super) fn steps(wanted: Wanted, found: Found) -> Vec<Step> {
    let Found { rows, record, file } = found;
    let (in_memory, is_fit) = match rows {
        Rows::InMemory { copy, is_fit } => (Some(copy), is_fit),
        _ => (None, false),
    };
    let is_other = |id: Option<Epoch>, ids: &[_]| id.is_some() && !ids.contains(&id);
    let steps: &[_] = match wanted {
        Wanted::Listed { copy, .. } if in_memory == Some(copy) => &[(Step::TakeOut, !is_fit)],
        Wanted::Listed { copy, is_lost } => {
            let was_reset = is_other(record, &[Some(copy)]);
            let is_out = matches!(rows, Rows::OnDisk { .. }) && !was_reset;
            &[
                (Step::DropRows, in_memory.is_some()),
                (Step::DropRecord, was_reset),
                (Step::Make, !is_lost && !is_out),
            ]
        }
        Wanted::Unlisted { kept, joiner } => {
            let is_kept = in_memory.is_some() && in_memory == kept;
            // A journal without rows in memory gets no checkpoint, and would pin the whole log. It
            // stays only if its rows can still be read.
            let journal = kept.filter(|_| is_kept || rows == Rows::OnDisk { is_readable: true });
            &[
                (Step::Remove, is_kept),
                (Step::DropRows, is_other(in_memory, &[kept])),
                (Step::DropRecord, is_other(record, &[journal, joiner])),
                (Step::DeleteFile, is_other(file, &[kept, joiner])),
            ]
        }
        Wanted::Replaced => &[(Step::Close, in_memory.is_some())],
        Wanted::Nothing => &[
            (Step::DropRows, in_memory.is_some()),
            (Step::DropRecord, record.is_some()),
        ],
    };
    let due = steps.iter().filter(|(_, is_due)| *is_due);
    due.map(|(step, _)| *step).collect()
}

#[cfg(test)]
mod tests {
    use Step::*;

    use super::*;

    const OLD: Epoch = Epoch(1);
    const NEW: Epoch = Epoch(2);
    const IDS: [Option<Epoch>; 3] = [None, Some(OLD), Some(NEW)];

    /// Every state that two copy ids allow. Rows in memory or on disk always have a record.
    fn all_found() -> Vec<Found> {
        let mut all = Vec::new();
        for (record, file) in IDS.into_iter().flat_map(|a| IDS.map(|b| (a, b))) {
            let mut states = vec![Rows::Absent];
            for (copy, is_well) in record.into_iter().flat_map(|id| [(id, true), (id, false)]) {
                let (is_fit, is_readable) = (is_well, is_well);
                states.extend([
                    Rows::InMemory { copy, is_fit },
                    Rows::OnDisk { is_readable },
                ]);
            }
            all.extend(states.into_iter().map(|rows| Found { rows, record, file }));
        }
        all
    }

    /// I-1: a listed copy loses nothing, and is never served empty in place of rows that it had.
    #[test]
    fn a_listed_copy_keeps_its_files_and_an_earlier_one_gives_way() {
        for (found, is_lost) in all_found()
            .into_iter()
            .flat_map(|f| [(f, true), (f, false)])
        {
            let mut expected = match (found.record, found.rows) {
                (Some(NEW), Rows::InMemory { is_fit: false, .. }) => vec![TakeOut],
                (Some(NEW), Rows::InMemory { .. } | Rows::OnDisk { .. }) => vec![],
                (Some(OLD), Rows::InMemory { .. }) => vec![DropRows, DropRecord, Make],
                (Some(OLD), _) => vec![DropRecord, Make],
                _ => vec![Make],
            };
            expected.retain(|step| !(is_lost && *step == Make));
            let wanted = Wanted::Listed { copy: NEW, is_lost };
            assert_eq!(steps(wanted, found), expected, "{found:?}");
        }
    }

    #[test]
    fn a_removed_copy_and_a_joiner_keep_what_is_theirs() {
        let (kept, joiner) = (Some(OLD), Some(NEW));
        for found in all_found() {
            let expected: &[_] = match (found.record, found.rows) {
                (Some(OLD), Rows::InMemory { .. }) => &[Remove],
                (Some(OLD), Rows::Absent | Rows::OnDisk { is_readable: false }) => &[DropRecord],
                (Some(NEW), Rows::InMemory { .. }) => &[DropRows],
                _ => &[],
            };
            let wanted = Wanted::Unlisted { kept, joiner };
            assert_eq!(steps(wanted, found), expected, "{found:?}");
        }
    }

    #[test]
    fn nothing_is_left_of_a_shard_that_has_moved_and_all_of_one_that_is_replaced() {
        let (kept, joiner) = (None, None);
        for found in all_found() {
            let steps = |wanted| steps(wanted, found);
            let is_in_memory = matches!(found.rows, Rows::InMemory { .. });
            let has = [is_in_memory, found.record.is_some(), found.file.is_some()];
            let moved = steps(Wanted::Unlisted { kept, joiner });
            assert_eq!(
                [DropRows, DropRecord, DeleteFile].map(|s| moved.contains(&s)),
                has
            );
            assert_eq!(
                steps(Wanted::Replaced),
                [Close][..usize::from(is_in_memory)]
            );
        }
    }
}
