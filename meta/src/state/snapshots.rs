//! When each table had its last snapshot, and the cluster its last backup. The catalogue only
//! repeats what clients have told it: it never looks at a place.

use std::collections::BTreeMap;

use mneme_proto::backup::BackupStage;
use mneme_proto::ids::TableId;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::command::Outcome;

/// A snapshot that a client has reported.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NotedSnapshot {
    /// When it was begun, in milliseconds since 1970.
    pub begun_ms: u64,
    /// The tables that it holds.
    pub tables: Vec<TableId>,
    /// Set if it is an admin's snapshot of all tables.
    pub backup: Option<BackupStage>,
}

/// The times of the newest snapshots, in milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SnapshotTimes {
    /// When the last snapshot of each table was begun.
    pub tables: BTreeMap<TableId, u64>,
    /// When the last complete backup was begun. Until there is one, when the first was attempted.
    pub backup_ms: Option<u64>,
    /// The tables that the last backup lacks, and that have had no snapshot since.
    pub left_out: Vec<TableId>,
}

impl State {
    /// The times of the newest snapshots.
    #[must_use]
    pub const fn snapshot_times(&self) -> &SnapshotTimes {
        &self.snapshot_times
    }

    /// Times only grow, so a note that is repeated or late hides no newer snapshot.
    pub(super) fn note_snapshot(&mut self, noted: NotedSnapshot) -> Outcome {
        let mut times = self.snapshot_times.clone();
        for &table in &noted.tables {
            let last_ms = times.tables.entry(table).or_default();
            *last_ms = noted.begun_ms.max(*last_ms);
        }
        match noted.backup {
            Some(BackupStage::Begun) => times.backup_ms = times.backup_ms.or(Some(noted.begun_ms)),
            Some(BackupStage::Complete(left_out)) => {
                times.backup_ms = times.backup_ms.max(Some(noted.begun_ms));
                times.left_out.extend(left_out);
                times.left_out.sort_unstable();
                times.left_out.dedup();
            }
            None => {}
        }
        times.tables.retain(|id, _| self.tables.contains_key(id));
        let backup_ms = times.backup_ms;
        let is_lacking = |id: &TableId| {
            self.tables.contains_key(id) && times.tables.get(id).copied() < backup_ms
        };
        times.left_out.retain(is_lacking);
        if times != self.snapshot_times {
            self.advance();
            self.snapshot_times = times;
        }
        self.done()
    }
}
