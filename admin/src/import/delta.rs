//! Applies a delta: in place to a mutable table, and as a new version to a sealed one.
//!
//! The table's own rows determine whether a delta applies to it. The nodes sum the hashes of all
//! rows. That digest must be the one of the delta's earlier snapshot, except for keys of the delta
//! that have their new rows already. So an interrupted import can be repeated, and any other write,
//! a missing delta or one out of order is noticed before a row is changed. A version whose rows
//! were cast or quantized has other hashes, so the catalogue records the digest of the rows that it
//! was made of.

use std::ops::Range;
use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{PushMode, Status, Values};
use mneme_files::delta::{Changes, DeltaNote, note_of};
use mneme_files::{Column, Spool};
use mneme_proto::control::{NodeRequest, NodeResponse, TableSummary};
use mneme_proto::ids::TableGeneration;
use mneme_proto::limits::DENSE_ROWS_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{RowSchema, TableKind};
use mneme_proto::snapshot::{SnapshotRequest, SnapshotResponse};
use mneme_snapshot::{Row, RowHashes};

use super::{Import, Imported};
use crate::bulk::{self, Batch, ConvertedRows, Converter, RowSink, RowSource, elements};
use crate::incomplete::Mark;
use crate::progress::{OnProgress, Progress, report};
use crate::version::{self, Began, MergedRows, NewVersion, Target};
use crate::{AdminError, Published, Removals, capacity, keyed};

/// A delta that has been read and checked against the table's definition.
pub(super) struct Delta {
    note: DeltaNote,
    changes: Changes,
    /// The size of a row, with its optimizer state if the delta has any.
    stride: usize,
    /// The hash of each key's new row; 0 for a deleted key.
    hashes: Vec<u64>,
    deadline: Duration,
}

/// Refuses a plain import of a file that is a delta.
pub(super) fn refuse_as_rows(file: &std::path::Path) -> Result<(), AdminError> {
    match note_of(file) {
        Ok(Some(note)) => Err(AdminError::Options(format!(
            "{} is a delta from snapshot '{}' to '{}', not all rows of a table: import it with \
             --delta",
            file.display(),
            note.since.snapshot,
            note.until.snapshot
        ))),
        // Leave a damaged file to its format's reader, which gives a better error.
        Ok(None) | Err(_) => Ok(()),
    }
}

impl Delta {
    /// Reads the whole file, and checks that it is intact and fits the table.
    pub(super) fn open(import: &Import, table: &TableSummary) -> Result<Self, AdminError> {
        let file = import.file.display();
        let spec = &table.spec;
        let Some(note) = note_of(&import.file)? else {
            return Err(AdminError::Options(format!(
                "{file} is not a delta: leave --delta out, or write one with `mneme export --since \
                 A --until B`"
            )));
        };
        if let Some(why) = misfit(import, &note, table) {
            let line = format!("{file}: table '{}' {why}", spec.full_name());
            return Err(AdminError::Mismatch(line));
        }
        note.schema.validate().map_err(Refusal::from)?;
        let parts = spec.state_parts().into_iter().filter(|_| note.with_state);
        let state = Vec::from_iter(parts.map(|part| Column::from(&part)));
        let mut delta = Self {
            changes: note.read(&import.file, &state)?,
            stride: note.schema.row_bytes() as usize
                + state.iter().map(Column::bytes).sum::<usize>(),
            note,
            hashes: Vec::new(),
            deadline: import.version.deadline(),
        };
        let hash = |row: Row<'_>| delta.hash(row.key, row.record);
        let hashes = (0..delta.changes.deleted.len()).map(|at| delta.row(at).map_or(0, hash));
        delta.hashes = hashes.collect();
        let since = delta.note.since.digest;
        let until = delta.note.until.digest;
        if since.wrapping_add(sum(&delta.hashes))
            != until.wrapping_add(sum(&delta.changes.previous))
        {
            let why = format!("{file} is damaged: its rows do not add up to its digests");
            return Err(AdminError::Mismatch(why));
        }
        Ok(delta)
    }

    /// The new row of a key; `None` if the key is deleted.
    fn row(&self, at: usize) -> Option<Row<'_>> {
        let keys = &self.changes.keys;
        (!self.changes.deleted[at]).then(|| Row {
            key: keys.numbers[at],
            record: &self.changes.records[at * self.stride..][..self.stride],
            id: keys.strings.as_ref().map(|ids| ids[at].as_str()),
        })
    }

    fn hash(&self, key: u64, record: &[u8]) -> u64 {
        RowHashes::of(key, record, self.note.schema.row_bytes()).term(true)
    }

    /// The positions of the keys, in ranges whose rows fill one request.
    fn batches(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        bulk::batch_ranges(self.hashes.len(), self.stride)
    }

    /// Checks the table's rows, and applies the delta unless it is a dry run.
    pub(super) fn apply(
        &self,
        import: &Import,
        client: &Client,
        mut began: Began,
        progress: OnProgress<'_>,
    ) -> Result<Imported, AdminError> {
        let table = client.table(&import.name)?;
        let mark = Mark::of_whole(&table);
        let is_converted = elements(&self.note.schema) != elements(&table.spec().schema);
        let (generation, digest) = if is_converted {
            self.source_digest(import, &table)?
        } else {
            self.digest(client, &table)?
        };
        let mut report = Imported::of_delta(import, &self.note, generation.0 != 0);
        report.generation = generation.0;
        if digest == self.note.until.digest {
            report.already_applied = true;
            return Ok(report);
        } else if digest != self.note.since.digest
            && (is_converted || !self.is_partly_applied(&table, digest)?)
        {
            return Err(self.not_at_start(import, &table));
        }
        report.rows = AssignedRows(self).total_rows();
        report.deleted_rows = self.hashes.len() as u64 - report.rows;
        report.bytes = report.rows * self.stride as u64;
        if generation.0 != 0 {
            began.version = generation;
            let version = self.merge(import, client, &table, began, progress)?;
            report.add(version);
            report.generation = report.generation.max(generation.0);
        } else if !import.dry_run {
            let removals = Removals::before_load(&table);
            self.apply_in_place(client, &table, progress)?;
            mark.check_now(client, &table)?;
            report.warnings = removals.warnings(&table);
        }
        Ok(report)
    }

    /// The table's generation, and the digest of the rows that it was converted from.
    fn source_digest(
        &self,
        import: &Import,
        table: &Table,
    ) -> Result<(TableGeneration, u64), AdminError> {
        let map = table.map();
        let note = map.options.version_notes.get(&map.generation);
        match note.and_then(|note| note.source_digest) {
            Some(digest) => Ok((map.generation, digest)),
            None => Err(AdminError::Mismatch(format!(
                "{}: table '{}' has rows of {}, the delta of {}, and the table's version has no \
                 digest of its rows before their conversion: restore '{}' with {}, which records \
                 one",
                import.file.display(),
                map.spec.full_name(),
                elements(&map.spec.schema),
                elements(&self.note.schema),
                self.note.until.snapshot,
                self.restore_options(table)
            ))),
        }
    }

    /// The table's generation, and the sum of the hashes of its rows.
    fn digest(&self, client: &Client, table: &Table) -> Result<(TableGeneration, u64), AdminError> {
        let (map, nodes) = table.serving_nodes()?;
        let request = |shards: &[_]| NodeRequest::Snapshot {
            table: map.table,
            request: SnapshotRequest::Digest {
                generation: map.generation,
                shards: shards.to_vec(),
                with_state: self.note.with_state,
            },
        };
        let requests = Vec::from_iter(nodes.iter().map(|node| (node, request(node.shards()))));
        let answers = client.ask_nodes(&requests, self.deadline)?;
        let mut digest = 0_u64;
        for (node, answer) in nodes.iter().zip(answers) {
            let Ok(NodeResponse::Snapshot(SnapshotResponse::Digest(part))) = answer else {
                let fault = answer.err().map(|fault| fault.to_string());
                let why = format!("node '{}': {}", node.name(), fault.unwrap_or_default());
                return Err(Refusal::Unavailable { why }.into());
            };
            digest = digest.wrapping_add(part);
        }
        Ok((map.generation, digest))
    }

    /// The hash of the row that the table has for each key of the delta; 0 where it has none.
    fn current_hashes(&self, table: &Table) -> Result<Vec<u64>, AdminError> {
        let options = bulk::pull_options(self.note.with_state, Some(self.deadline));
        let keys = &self.changes.keys;
        let dense = table.spec().dense_layout();
        let mut hashes = vec![0; self.hashes.len()];
        let mut records = Vec::new();
        for batch in self.batches() {
            let exists = |at: &usize| dense.is_none_or(|d| keys.numbers[*at] < d.rows());
            let positions = batch.filter(exists);
            let own = keys.select(positions.clone());
            records.resize(own.numbers.len() * self.stride, 0);
            let statuses = keyed::pull(&table.without_staleness(), &own, &mut records, &options)?;
            for ((at, status), record) in positions.zip(statuses).zip(records.chunks(self.stride)) {
                if status == Status::Found {
                    hashes[at] = self.hash(keys.numbers[at], record);
                }
            }
        }
        Ok(hashes)
    }

    /// Whether a table with this digest holds the earlier snapshot, and some rows of the delta.
    fn is_partly_applied(&self, table: &Table, digest: u64) -> Result<bool, AdminError> {
        let current = self.current_hashes(table)?;
        let previous = &self.changes.previous;
        let is_known = |at: usize| [previous[at], self.hashes[at]].contains(&current[at]);
        let undone = digest
            .wrapping_sub(sum(&current))
            .wrapping_add(sum(previous));
        Ok(undone == self.note.since.digest && (0..current.len()).all(is_known))
    }

    /// The options with which a restore gives the table the rows of the later snapshot.
    fn restore_options(&self, table: &Table) -> String {
        let map = table.map();
        let schema = &map.spec.schema;
        let converts = match (schema.quantization(), schema.dtype()) {
            _ if elements(&self.note.schema) == elements(schema) => String::new(),
            (Some(to), _) => format!(" --quantize {to}"),
            (None, to) => to.map(|to| format!(" --cast {to}")).unwrap_or_default(),
        };
        let seal = if map.generation.0 == 0 { "" } else { " --seal" };
        format!("--replace{seal}{converts}")
    }

    fn not_at_start(&self, import: &Import, table: &Table) -> AdminError {
        let since = &self.note.since.snapshot;
        let state = format!("not at snapshot '{since}', where this delta starts");
        let remedy = format!(
            "import the deltas in order; if something else has written to it, restore '{}' with {}",
            self.note.until.snapshot,
            self.restore_options(table)
        );
        Refusal::table_state(&import.name, state, remedy).into()
    }

    fn apply_in_place(
        &self,
        client: &Client,
        table: &Table,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        let keys = &self.changes.keys;
        let count = self.hashes.len();
        let mut assigned = AssignedRows(self);
        let deleted_rows = count - assigned.total_rows() as usize;
        // Deleted rows make room for as many new ones, so only the surplus needs memory.
        let is_new = |at: &usize| self.changes.previous[*at] == 0;
        let surplus = (0..count).filter(is_new).skip(deleted_rows);
        let surplus = keys.select(surplus);
        let surplus = Spool::of(surplus.key_type(), surplus.entries())?;
        capacity::for_spooled_keys(client, table, &surplus)?;
        if table.spec().kind == TableKind::Hashed && surplus.count() > 0 {
            capacity::within_limits(client, &table.spec(), surplus.count(), Some(&surplus))?;
            capacity::keys_within_quota(client, table, &surplus)?;
        }
        let settings = |with_state| bulk::push_settings(with_state, Some(self.deadline));
        let mut apply = || {
            for batch in self.batches() {
                let deleted = keys.select(batch.filter(|at| self.changes.deleted[*at]));
                if !deleted.numbers.is_empty() {
                    let start = Progress::new(0, assigned.total_rows());
                    report(progress, start, AdminError::Interrupted)?;
                    let settings = settings(false);
                    keyed::push(table, PushMode::Delete, &deleted, Values::None, settings)?;
                }
            }
            let mut sink = bulk::assign_to(table, settings(self.note.with_state));
            bulk::copy(&mut assigned, &mut sink, progress)
        };
        apply().map_err(|error| error.about("the delta is applied in part, import it again"))
    }

    /// Makes a version from the published one and the delta's changes.
    fn merge(
        &self,
        import: &Import,
        client: &Client,
        table: &Table,
        began: Began,
        progress: OnProgress<'_>,
    ) -> Result<Published, AdminError> {
        let dense_rows = match self.note.kind {
            TableKind::Dense { rows } => Some(rows),
            TableKind::Hashed => None,
        };
        // The deleted rows of a dense table are those beyond its new end.
        let is_deleted = |at: &usize| self.changes.deleted[*at] && dense_rows.is_none();
        let deleted = (0..self.hashes.len()).filter(is_deleted);
        let schema = &table.spec().schema;
        let converter = Converter::between(&self.note.schema, schema, import.file.display())
            .filter(|_| elements(&self.note.schema) != elements(schema));
        let source_digest = converter.as_ref().map(|_| self.note.until.digest);
        let mut assigned = AssignedRows(self);
        let changes = version::Changes {
            base: began.version,
            rows: ConvertedRows::new(&mut assigned, converter),
            deleted: &self.changes.keys.select(deleted),
            dense_rows,
            deadline: self.deadline,
        };
        let mut rows = MergedRows::plan(client, table, changes, progress)?;
        rows.source_digest = source_digest;
        let target = Target::Existing(table.clone(), began);
        let mut version = NewVersion::new(client, &import.name, target, &import.version);
        version.is_delta = true;
        if import.dry_run {
            version.check_merge(table, &rows)
        } else {
            version.publish(&mut rows, progress)
        }
    }
}

/// The new and changed rows of a delta.
struct AssignedRows<'a>(&'a Delta);

impl RowSource<AdminError> for AssignedRows<'_> {
    fn total_rows(&self) -> u64 {
        self.0.changes.deleted.iter().filter(|d| !**d).count() as u64
    }

    fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        self.0.batches().try_for_each(|batch| {
            let rows = Vec::from_iter(batch.filter_map(|at| self.0.row(at)));
            sink(&Batch::gather(&rows, self.0.stride, None))
        })
    }
}

fn sum(hashes: &[u64]) -> u64 {
    hashes.iter().copied().fold(0, u64::wrapping_add)
}

/// Returns why the table's definition or state rules the delta out, if so. It reads no rows.
fn misfit(import: &Import, note: &DeltaNote, table: &TableSummary) -> Option<String> {
    let spec = &table.spec;
    let is_sealed = table.generation.0 != 0;
    let is_hashed = |kind| kind == TableKind::Hashed;
    let is_float = |schema: &RowSchema| schema.decoded().is_float();
    let is_convertible = is_sealed
        && is_float(&note.schema)
        && is_float(&spec.schema)
        && note.schema.dim() == spec.schema.dim();
    let own = elements(&spec.schema);
    let given = elements(&note.schema);
    let quantize = import.version.quantize;
    let why = if given != own && !is_convertible {
        &format!("has rows of {own}, the delta of {given}")
    } else if quantize.is_some() && quantize != spec.schema.quantization() {
        "does not have this quantization, and a delta is quantized like its table: leave \
         --quantize out"
    } else if note.key_type != spec.key_type || is_hashed(note.kind) != is_hashed(spec.kind) {
        "has another kind of keys than the delta"
    } else if matches!(note.kind, TableKind::Dense { rows } if rows > DENSE_ROWS_MAX) {
        "cannot have the number of rows that the delta gives"
    } else if note.kind != spec.kind && !is_sealed {
        "has another number of rows than the delta, which only a sealed table can change"
    } else if note.with_state && (is_sealed || spec.state_bytes() == 0) {
        "keeps no optimizer state: export the delta without --state"
    } else if note.counts_updates && spec.optimizer.catches_up() {
        "has step=catch_up, and the delta has the state of step=row: restore its later snapshot \
         with --replace"
    } else if import.state && !note.with_state {
        "would get no optimizer state: export the delta with --state, or import it without --state"
    } else if import.seal && !is_sealed {
        "is mutable, so the delta is applied in place: leave --seal out"
    } else {
        return None;
    };
    Some(why.into())
}
