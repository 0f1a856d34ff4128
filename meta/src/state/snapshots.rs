//! When each table had its last snapshot, and the cluster its last backup. The catalogue only
//! repeats what clients have told it: it never reads a snapshot.

use std::collections::BTreeMap;

use mneme_host::sort::SharedSort;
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
    /// Whether there are bundles, and the client is of a release that does not know them.
    #[serde(
        deserialize_with = "mneme_proto::since::version::<7, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<7, _>"
    )]
    pub lacks_bundles: bool,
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
    /// Whether the last backup lacks the records of bundles.
    #[serde(
        deserialize_with = "mneme_proto::since::version::<7, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<7, _>"
    )]
    pub lacks_bundles: bool,
}

impl SnapshotTimes {
    /// Records a snapshot. Times never decrease, so a late or repeated report hides no newer one.
    fn note(&mut self, noted: NotedSnapshot, exists: impl Fn(&TableId) -> bool) {
        for &table in &noted.tables {
            let last_ms = self.tables.entry(table).or_default();
            *last_ms = noted.begun_ms.max(*last_ms);
        }
        match noted.backup {
            Some(BackupStage::Begun) => self.backup_ms = self.backup_ms.or(Some(noted.begun_ms)),
            Some(BackupStage::Complete(left_out)) => {
                self.backup_ms = self.backup_ms.max(Some(noted.begun_ms));
                self.lacks_bundles = noted.lacks_bundles;
                self.left_out.extend(left_out);
                self.left_out.shared_sort();
                self.left_out.dedup();
            }
            None => {}
        }
        self.tables.retain(|id, _| exists(id));
        let backup_ms = self.backup_ms;
        let is_lacking = |id: &TableId| exists(id) && self.tables.get(id).copied() < backup_ms;
        self.left_out.retain(is_lacking);
    }
}

impl State {
    /// The times of the newest snapshots.
    #[must_use]
    pub const fn snapshot_times(&self) -> &SnapshotTimes {
        &self.snapshot_times
    }

    pub(super) fn note_snapshot(&mut self, noted: NotedSnapshot) -> Outcome {
        let mut times = self.snapshot_times.clone();
        times.note(noted, |id| self.tables.get(*id).is_some());
        if times != self.snapshot_times {
            self.advance();
            self.snapshot_times = times;
        }
        self.done()
    }
}
