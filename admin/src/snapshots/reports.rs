//! What operations on snapshots report, as values and as text.

use std::time::{Duration, UNIX_EPOCH};

use mneme_net::date::utc;
use mneme_proto::snapshot::{Removed, SnapshotInfo, SnapshotState};
use mneme_proto::tenant::listed_name;
use mneme_snapshot::Manifest;
use serde::Serialize;

use super::Snapshots;
use crate::text::{bytes, columns, count, listed, of, warning_lines};

/// A snapshot that was taken.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Created {
    /// The snapshot as `PLACE@NAME`.
    pub snapshot: String,
    /// Its name.
    pub name: String,
    /// Its tables.
    pub tables: Vec<String>,
    /// The rows of all tables.
    pub rows: u64,
    /// The base snapshot, if this one is incremental.
    pub since: Option<String>,
    /// The rows that were written. The others equal those of the base snapshot.
    pub written_rows: u64,
    /// The size of the new files, including the list of all keys with their hashes.
    pub written_bytes: u64,
    /// How long it took to fix the snapshot's point in time on all shards, in milliseconds.
    pub begin_ms: f64,
    /// Why tables were written in full although a base was named, and why it was taken again.
    pub warnings: Vec<String>,
    /// The names of its tables as the text report shows them.
    #[serde(skip)]
    pub(super) listed_names: Vec<String>,
}

impl Created {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let written = count(self.written_rows);
        let changed = self.since.as_ref().map_or(String::new(), |since| {
            format!(", {written} new or changed since '{since}'")
        });
        let line = format!(
            "snapshot {}: {} of {}{changed}, {} written",
            self.snapshot,
            of(self.rows, "row"),
            self.listed_names.join(", "),
            bytes(self.written_bytes)
        );
        line + &warning_lines(&self.warnings)
    }
}

/// A snapshot of all tables that was taken.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct CreatedAll {
    /// The snapshot. Tables of other tenants than the client's are listed as `TENANT/TABLE`.
    #[serde(flatten)]
    pub created: Created,
    /// Whether it has a backup of the catalogue.
    pub catalogue: bool,
    /// The number of distinct points in time at which its tables were captured.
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
    pub(super) fn shortfall(&self) -> String {
        let names = listed(self.left_out.iter().map(|of| of.table.as_str()));
        let first = self.left_out.first();
        let lack = first.map(|first| format!("it lacks {names}: {}", first.why));
        let all = Vec::from_iter(lack.into_iter().chain(self.faults.iter().cloned()));
        let snapshot = &self.created.snapshot;
        format!("snapshot {snapshot} was taken, but {}", all.join("; "))
    }
}

/// A snapshot that was restored.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Restored {
    /// The snapshot as `PLACE@NAME`.
    pub snapshot: String,
    /// Its name.
    pub name: String,
    /// The tables that were restored.
    pub tables: Vec<RestoredTable>,
    /// Whether the catalogue was filled from the snapshot's backup of it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub catalogue: bool,
    /// Whether nothing was changed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// Warnings about a tenant or setting that unexpectedly differs from the snapshot's, and about
    /// a time to live or eviction that removes restored rows.
    pub warnings: Vec<String>,
}

/// One table that was restored.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct RestoredTable {
    /// The table's name in the cluster.
    pub table: String,
    /// Its tenant.
    pub tenant: String,
    /// The table's name as the text report shows it.
    #[serde(skip)]
    pub(super) listed_name: String,
    /// Its rows.
    pub rows: u64,
    /// Its shards.
    pub shards: u32,
    /// `mutable`, `sealed`, or `waiting` for its publication.
    pub state: &'static str,
    /// Whether the table existed, and its rows were replaced.
    pub replaced: bool,
    /// The number of its sealed version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// The quantization error, if the restore has quantized the rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quantized: Option<crate::Quantized>,
}

impl Restored {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let snapshot = &self.snapshot;
        let mut text = String::new();
        if self.catalogue {
            text +=
                &format!("tenants, quotas, grants, repositories and settings: from {snapshot}\n");
        }
        for table in &self.tables {
            let rows = of(table.rows, "row");
            let shards = of(table.shards.into(), "shard");
            let how = if table.replaced {
                "replaced by"
            } else {
                "from"
            };
            text += &format!(
                "table '{}': {rows} in {shards}, {}, {how} {snapshot}\n",
                table.listed_name, table.state
            );
            text.extend(table.quantized.map(|errors| format!("{errors}\n")));
        }
        text.extend(self.warnings.iter().map(|why| format!("warning: {why}\n")));
        if self.dry_run {
            text += "this was a dry run: nothing has changed\n";
        }
        text
    }
}

/// A snapshot in which no fault was found.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Verified {
    /// The snapshot as `PLACE@NAME`.
    pub snapshot: String,
    /// Its name.
    pub name: String,
    /// Its tables.
    pub tables: Vec<String>,
    /// The rows that were checked.
    pub rows: u64,
    /// The names of its tables as the text report shows them.
    #[serde(skip)]
    pub(super) listed_names: Vec<String>,
}

impl Verified {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let rows = of(self.rows, "row");
        let tables = self.listed_names.join(", ");
        format!("snapshot {} is intact: {rows} of {tables}", self.snapshot)
    }
}

/// The names of a snapshot's tables, as lists show them to a client of the tenant `own`.
pub(super) fn listed_names(manifest: &Manifest, own: &str) -> Vec<String> {
    let specs = manifest.tables.iter().map(|table| &table.spec);
    let names = Vec::from_iter(specs.map(|s| listed_name(&s.tenant, &s.name, own)));
    let Some(all) = &manifest.all else {
        return names;
    };
    let has = if names.is_empty() {
        "none".into()
    } else {
        listed(&names)
    };
    let text = if all.left_out.is_empty() {
        format!("all tables ({has})")
    } else {
        format!("all tables ({has}; without {})", listed(&all.left_out))
    };
    let catalogue = all.catalogue.map(|_| "the catalogue".into());
    [text].into_iter().chain(catalogue).collect()
}

impl Snapshots {
    /// Formats a list of these snapshots as human-readable text, with the tenant of each table.
    #[must_use]
    pub fn text_of(&self, all: &[SnapshotInfo]) -> String {
        let named = |info: &SnapshotInfo| {
            let own = self.own_tenant();
            // Read the manifest: `info` has only the first table's tenant, and does not say whether
            // this is a snapshot of all tables.
            let read = || Manifest::read(self, &info.name).ok().flatten();
            let manifest = (info.state == SnapshotState::Complete).then(read).flatten();
            let mut since = info.since.clone();
            let chain = manifest.as_ref().and_then(|own| own.chain);
            if let Some((since, chain)) = since.as_mut().zip(chain) {
                let began = utc(UNIX_EPOCH + Duration::from_millis(chain.began_ms));
                *since += &format!(" (full on {began:.10})");
            }
            let name = |table: &String| listed_name(&info.tenant, table, own);
            let tables = match manifest {
                Some(manifest) => listed_names(&manifest, own),
                None => info.tables.iter().map(name).collect(),
            };
            SnapshotInfo {
                tables,
                since,
                ..info.clone()
            }
        };
        list_text(&Vec::from_iter(all.iter().map(named)))
    }
}

/// A list of snapshots as human-readable text.
#[must_use]
pub fn list_text(all: &[SnapshotInfo]) -> String {
    if all.is_empty() {
        return "no snapshots".into();
    }
    let row = |info: &SnapshotInfo| {
        let begun = match info.created_ms {
            0 => "-".into(),
            ms => utc(UNIX_EPOCH + Duration::from_millis(ms)),
        };
        let (rows, written) = match info.state {
            SnapshotState::Complete => (count(info.rows), bytes(info.written_bytes)),
            SnapshotState::Unfinished => ("unfinished".into(), "-".into()),
            SnapshotState::Damaged => ("damaged".into(), "-".into()),
        };
        let since = info.since.clone().unwrap_or_else(|| "-".into());
        let tables = listed(&info.tables);
        vec![info.name.clone(), begun, rows, written, since, tables]
    };
    let heads = ["NAME", "BEGUN", "ROWS", "WRITTEN", "SINCE", "TABLES"];
    let faults = all.iter().filter_map(|info| info.fault.as_ref());
    let table = columns(&heads, all.iter().map(row));
    table.trim_end().to_owned() + &String::from_iter(faults.map(|why| format!("\n{why}")))
}

/// The result of a deletion as human-readable text.
#[must_use]
pub fn removed_text(removed: &Removed, is_dry_run: bool) -> String {
    let names = match &removed.removed[..] {
        [] => "no snapshot".into(),
        names => names.join(", "),
    };
    match (&removed.warning, is_dry_run) {
        (None, true) => format!("would delete {names}"),
        (Some(why), true) => format!("would delete {names}\nwarning: {why}"),
        (Some(why), _) => format!("deleted {names}\nwarning: {why}"),
        (None, _) => format!("deleted {names}; {} freed", bytes(removed.freed_bytes)),
    }
}
