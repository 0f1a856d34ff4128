//! What a snapshot of all tables reports, as values and as text.

use mneme_proto::snapshot::Removed;
use serde::Serialize;

use crate::snapshots::{Created, removed_text};

/// A snapshot of all tables that was taken.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct CreatedAll {
    /// The snapshot. Tables of other tenants than the client's are listed as `TENANT/TABLE`.
    #[serde(flatten)]
    pub created: Created,
    /// Whether it has a backup of the catalogue.
    pub catalogue: bool,
    /// The points in time at which its tables were taken.
    pub points: u32,
    /// The caches, which no snapshot holds, as `TENANT/TABLE`.
    pub caches: Vec<String>,
    /// The tables that could not be taken.
    pub left_out: Vec<LeftOut>,
    /// The older snapshots that were deleted for it.
    pub pruned: Option<Removed>,
    /// What else has failed: the backup of the catalogue, or the pruning.
    pub faults: Vec<String>,
}

/// A table that a snapshot of all tables lacks.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct LeftOut {
    /// The table, as `TENANT/TABLE`.
    pub table: String,
    /// Why it could not be taken.
    pub why: String,
}

impl CreatedAll {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let mut lines = vec![self.created.text()];
        if self.points > 1 {
            lines.push(format!("taken at {} points in time", self.points));
        }
        if !self.caches.is_empty() {
            lines.push(format!("without the caches {}", self.caches.join(", ")));
        }
        let left_out = self.left_out.iter();
        lines.extend(left_out.map(|of| format!("left out {}: {}", of.table, of.why)));
        let pruned = self.pruned.iter();
        lines.extend(pruned.map(|removed| format!("verified; {}", removed_text(removed, false))));
        lines.join("\n")
    }

    /// One line about what is missing or has failed.
    pub(crate) fn shortfall(&self) -> String {
        let names = mneme_files::listed(self.left_out.iter().map(|of| of.table.as_str()));
        let first = self.left_out.first();
        let lack = first.map(|first| format!("it lacks {names}: {}", first.why));
        let all = Vec::from_iter(lack.into_iter().chain(self.faults.iter().cloned()));
        let snapshot = &self.created.snapshot;
        format!("snapshot {snapshot} was taken, but {}", all.join("; "))
    }
}
