//! Exports the difference between two snapshots of a table. It compares their lists of hashes, and
//! reads only the chunks that hold changed rows.

use std::collections::HashMap;
use std::path::PathBuf;

use mneme_client::blocking::Client;
use mneme_files::delta::{Changes, DeltaEnd, DeltaNote, check_name};
use mneme_files::{Column, RowKeys};
use mneme_proto::snapshot::StoredShard;
use mneme_snapshot::{Index, Row, RowHashes, StoredTable, group_of, read_rows};
use serde::Serialize;

use super::{Place, SnapshotError, SnapshotRef, Snapshots};
use crate::s3::Outgoing;
use crate::text::{bytes, of};

/// An export of the rows that differ between two snapshots, for [`Import::delta`](crate::Import).
#[derive(Debug, Clone)]
#[must_use]
pub struct DeltaExport {
    table: String,
    file: PathBuf,
    since: SnapshotRef,
    until: SnapshotRef,
    state: bool,
}

/// A delta that was written.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct DeltaExported {
    /// The table's name in the snapshots.
    pub table: String,
    /// The name of the earlier snapshot.
    pub since: String,
    /// The name of the later snapshot.
    pub until: String,
    /// The rows that are new or changed.
    pub rows: u64,
    /// The keys that were deleted.
    pub deleted_rows: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The file.
    pub files: Vec<PathBuf>,
}

impl DeltaExported {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        format!(
            "table '{}' from '{}' to '{}': {} new or changed, {} deleted, {} in {}",
            self.table,
            self.since,
            self.until,
            of(self.rows, "row"),
            of(self.deleted_rows, "row"),
            bytes(self.bytes),
            self.files[0].display()
        )
    }
}

/// The table in one of the two snapshots.
struct Side {
    snapshots: Snapshots,
    table: StoredTable,
    end: DeltaEnd,
}

/// A shard's index, with the hashes of its rows.
type ShardHashes = (Index, Vec<RowHashes>);

impl Side {
    /// Reads the row hashes of a group of shards, and adds them to the digest.
    fn list(
        &mut self,
        group: u32,
        other_count: u32,
        with_state: bool,
    ) -> Result<Vec<ShardHashes>, SnapshotError> {
        let table = &self.table;
        let mut all = Vec::new();
        let is_in = |s: &&StoredShard| group_of(&table.spec, s.shard.0, other_count) == group;
        for shard in table.shards.iter().filter(is_in) {
            let index = Index::read(&self.snapshots, shard)?;
            let hashes = index.read_hashes(&self.snapshots, shard, table.shape())?;
            let rows = hashes.iter().filter(|row| self.counts(row));
            let terms = rows.map(|row| row.term(with_state));
            self.end.digest = terms.fold(self.end.digest, u64::wrapping_add);
            all.push((index, hashes));
        }
        Ok(all)
    }

    /// Whether a row is part of digests and deltas. The padding row cannot be read or written.
    fn counts(&self, row: &RowHashes) -> bool {
        Some(row.key) != self.table.spec.padding_key
    }

    /// Calls `each` with the rows for which `is_wanted` holds.
    fn read(
        &self,
        lists: Vec<ShardHashes>,
        mut is_wanted: impl FnMut(&RowHashes) -> bool,
        mut each: impl FnMut(&Row<'_>),
    ) -> Result<(), SnapshotError> {
        for (mut index, hashes) in lists {
            let wanted = hashes.iter().map(|row| self.counts(row) && is_wanted(row));
            index.retain(&Vec::from_iter(wanted));
            let shape = self.table.shape();
            let chunks = 0..index.chunks();
            read_rows(&self.snapshots, &index, shape, chunks, |rows| {
                rows.iter().for_each(&mut each);
                Ok(())
            })?;
        }
        Ok(())
    }
}

impl DeltaExport {
    /// An export of the changes of `table` to a `.safetensors` or `.parquet` file.
    pub fn new(
        table: &str,
        file: impl Into<PathBuf>,
        since: SnapshotRef,
        until: SnapshotRef,
    ) -> Self {
        Self {
            table: table.to_owned(),
            file: file.into(),
            since,
            until,
            state: false,
        }
    }

    /// Compares and writes the optimizer state too.
    pub fn state(self, state: bool) -> Self {
        Self { state, ..self }
    }

    /// Whether a snapshot is in a repository, so that [`DeltaExport::run`] needs a client.
    #[must_use]
    pub fn needs_client(&self) -> bool {
        let is_remote = |of: &SnapshotRef| matches!(of.place, Place::Repository(_));
        is_remote(&self.since) || is_remote(&self.until)
    }

    /// Writes the delta.
    ///
    /// # Errors
    /// A snapshot is missing or damaged, the table has other columns in one of them, or the file
    /// cannot be written. An existing file is then unchanged.
    pub fn run(&self, client: Option<&Client>) -> Result<DeltaExported, SnapshotError> {
        check_name(&self.file)?;
        let mut old = self.side(client, &self.since)?;
        let mut new = self.side(client, &self.until)?;
        let state = self.state_columns(&old.table, &new.table)?;
        let changes = compare(&mut old, &mut new, &state)?;
        let spec = new.table.spec;
        let has_counts = spec.state_parts().iter().any(|part| part.count);
        let note = DeltaNote {
            counts_updates: self.state && has_counts && !spec.optimizer.catches_up(),
            table: self.table.clone(),
            kind: spec.kind,
            schema: spec.schema,
            key_type: spec.key_type,
            with_state: !state.is_empty(),
            since: old.end,
            until: new.end,
        };
        let outgoing = Outgoing::to(&self.file)?;
        let path = outgoing.as_ref().map_or(&self.file, |to| &to.copy.path);
        let mut files = vec![note.write(path, &state, &changes)?];
        let bytes = path.metadata().map_or(0, |about| about.len());
        if let Some(outgoing) = &outgoing {
            outgoing.upload(&mut files)?;
        }
        let deleted_rows = changes.deleted.iter().filter(|deleted| **deleted).count() as u64;
        Ok(DeltaExported {
            table: note.table,
            since: note.since.snapshot,
            until: note.until.snapshot,
            rows: changes.deleted.len() as u64 - deleted_rows,
            deleted_rows,
            bytes,
            files,
        })
    }

    fn side(&self, client: Option<&Client>, of: &SnapshotRef) -> Result<Side, SnapshotError> {
        let snapshots = match (client, &of.place) {
            (_, Place::Directory(path)) => Snapshots::in_directory(path),
            (Some(client), place) => Snapshots::open(client, place)?,
            (None, place) => {
                let why = format!("repository '{place}' is read through a client");
                return Err(SnapshotError::Options(why));
            }
        };
        let tables = std::slice::from_ref(&self.table);
        let manifest = snapshots.manifest(of.name.as_deref(), tables)?;
        let table = manifest.table(&self.table).cloned();
        let table = table.expect("`manifest` has checked that the snapshot has the table");
        let end = DeltaEnd {
            snapshot: manifest.name,
            digest: 0,
        };
        Ok(Side {
            snapshots,
            table,
            end,
        })
    }

    /// Checks that both snapshots can be compared, and returns the state columns to be written.
    fn state_columns(
        &self,
        old: &StoredTable,
        new: &StoredTable,
    ) -> Result<Vec<Column>, SnapshotError> {
        let parts = new.spec.state_parts();
        let why = if !old.has_rows_like(&new.spec) || old.spec.padding_key != new.spec.padding_key {
            "has other columns or keys in one of the snapshots"
        } else if !self.state {
            return Ok(Vec::new());
        } else if old.sealed || new.sealed || old.spec.state_parts() != parts {
            "is sealed or has another optimizer in one of the snapshots: leave --state out"
        } else {
            return Ok(parts.iter().map(Column::from).collect());
        };
        let table = &self.table;
        Err(SnapshotError::Options(format!("table '{table}' {why}")))
    }
}

/// Finds the changes, one group of shards at a time, and computes both digests.
fn compare(old: &mut Side, new: &mut Side, state: &[Column]) -> Result<Changes, SnapshotError> {
    let old_count = old.table.spec.shards;
    let new_count = new.table.spec.shards;
    let shape = new.table.shape();
    let with_state = !state.is_empty();
    let stride = shape.row_bytes as usize + state.iter().map(Column::bytes).sum::<usize>();
    let mut changes = Changes::default();
    let mut ids = Vec::new();
    let mut add = |key: u64, id: Option<&str>, record: Option<&[u8]>, previous: u64| {
        changes.keys.numbers.push(key);
        ids.extend(id.map(str::to_owned));
        let record_bytes = record.map_or(&[][..], |record| &record[..stride]);
        changes.records.extend_from_slice(record_bytes);
        changes.deleted.push(record.is_none());
        changes.records.resize(changes.deleted.len() * stride, 0);
        changes.previous.push(previous);
    };
    for group in 0..old_count.min(new_count) {
        let old_lists = old.list(group, new_count, with_state)?;
        let new_lists = new.list(group, old_count, with_state)?;
        let rows = old_lists.iter().flat_map(|(_, rows)| rows);
        let rows = rows.filter(|row| old.counts(row));
        let mut before: HashMap<u64, u64> =
            rows.map(|row| (row.key, row.term(with_state))).collect();
        // Each changed key moves here with its earlier hash, so the deleted keys stay in `before`.
        let mut changed = HashMap::new();
        for row in new_lists.iter().flat_map(|(_, rows)| rows) {
            let previous = before.remove(&row.key);
            if previous != Some(row.term(with_state)) {
                changed.insert(row.key, previous.unwrap_or(0));
            }
        }
        let is_changed = |row: &RowHashes| changed.contains_key(&row.key);
        new.read(new_lists, is_changed, |row| {
            let previous = changed.get(&row.key).copied().unwrap_or(0);
            add(row.key, row.id, Some(row.record), previous);
        })?;
        let is_deleted = |row: &RowHashes| before.contains_key(&row.key);
        old.read(old_lists, is_deleted, |row| {
            let previous = before.get(&row.key).copied().unwrap_or(0);
            add(row.key, row.id, None, previous);
        })?;
    }
    if shape.has_ids {
        changes.keys = RowKeys::of_strings(ids);
    }
    Ok(changes)
}
