//! Applies a delta: in place to a mutable table, and as a new version to a sealed one.
//!
//! The table's own rows say whether it may take a delta. The nodes sum the hashes of all rows. That
//! digest must be the one of the delta's earlier snapshot, except for keys of the delta that have
//! their new rows already. So an interrupted import can be repeated, and any other write, a missing
//! delta or one out of order is noticed before a row is changed.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{PullOptions, PushMode, Status, Values, check_version_rows};
use mneme_files::delta::{Changes, DeltaNote, note_of};
use mneme_files::{Column, Spool};
use mneme_proto::control::{NodeRequest, NodeResponse, TableSummary};
use mneme_proto::ids::TableGeneration;
use mneme_proto::limits::DENSE_ROWS_MAX;
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_proto::snapshot::{SnapshotRequest, SnapshotResponse};
use mneme_snapshot::{Row, RowHashes};

use super::source::elements;
use super::{Import, Imported};
use crate::bulk::{self, Batch, Load, ReadVersion, RowSink, RowSource};
use crate::limits::LONG_STEP_DEADLINE;
use crate::progress::OnProgress;
use crate::{ImportError, Removals, capacity, keyed};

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
pub(super) fn refuse_as_rows(file: &std::path::Path) -> Result<(), ImportError> {
    match note_of(file) {
        Ok(Some(note)) => Err(ImportError::Options(format!(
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
    pub(super) fn open(import: &Import, table: &TableSummary) -> Result<Self, ImportError> {
        let file = import.file.display();
        let spec = &table.spec;
        let Some(note) = note_of(&import.file)? else {
            return Err(ImportError::Options(format!(
                "{file} is not a delta: leave --delta out, or write one with `mneme export --since \
                 A --until B`"
            )));
        };
        if let Some(why) = misfit(import, &note, table) {
            return Err(ImportError::Mismatch(format!(
                "{file}: table '{}' {why}",
                spec.full_name()
            )));
        }
        let parts = spec.state_parts().into_iter().filter(|_| note.with_state);
        let state = Vec::from_iter(parts.map(|part| Column::from(&part)));
        let mut delta = Self {
            changes: note.read(&import.file, &state)?,
            stride: bulk::record_bytes(spec, note.with_state),
            note,
            hashes: Vec::new(),
            deadline: import.deadline.unwrap_or(LONG_STEP_DEADLINE),
        };
        let hash = |at| {
            delta
                .row(at)
                .map_or(0, |row| delta.hash(row.key, row.record))
        };
        delta.hashes = (0..delta.changes.deleted.len()).map(hash).collect();
        let since = delta.note.since.digest;
        let until = delta.note.until.digest;
        if since.wrapping_add(sum(&delta.hashes))
            != until.wrapping_add(sum(&delta.changes.previous))
        {
            let why = format!("{file} is damaged: its rows do not add up to its digests");
            return Err(ImportError::Mismatch(why));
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
        progress: OnProgress<'_>,
    ) -> Result<Imported, ImportError> {
        let table = client.table(&import.name)?;
        let begun = ReadVersion::of(&table);
        let (mut generation, digest) = self.digest(client, &table)?;
        let mut report = Imported::of_delta(import, &self.note, generation.0 != 0);
        if digest == self.note.until.digest {
            report.already_applied = true;
        } else {
            let current = self.current_hashes(&table)?;
            self.check_start(import, digest, &current)?;
            report.rows = AssignedRows(self).total_rows();
            report.deleted_rows = self.hashes.len() as u64 - report.rows;
            report.bytes = report.rows * self.stride as u64;
            if generation.0 != 0 {
                let before = table.published_rows();
                let known = self
                    .changes
                    .previous
                    .iter()
                    .filter(|hash| **hash != 0)
                    .count() as u64;
                let rows = (before + report.rows).saturating_sub(known);
                report.warnings.extend(check_version_rows(
                    &import.name,
                    rows,
                    before,
                    import.min_rows,
                )?);
            }
            match (import.dry_run, generation.0) {
                (true, _) => {}
                (false, 0) => {
                    let removals = Removals::before_load(&table);
                    self.apply_in_place(client, &table, progress)?;
                    report.warnings = removals.warnings(&table);
                }
                (false, _) => {
                    generation = self.load(import, client, &table, &begun, progress)?;
                }
            }
        }
        report.generation = generation.0;
        Ok(report)
    }

    /// The table's generation, and the sum of the hashes of its rows.
    fn digest(
        &self,
        client: &Client,
        table: &Table,
    ) -> Result<(TableGeneration, u64), ImportError> {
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
        let mut digest = 0_u64;
        for (node, answer) in nodes
            .iter()
            .zip(client.ask_nodes(&requests, self.deadline)?)
        {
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
    fn current_hashes(&self, table: &Table) -> Result<Vec<u64>, ImportError> {
        let options = PullOptions {
            with_state: self.note.with_state,
            deadline: Some(self.deadline),
            ..PullOptions::default()
        };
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

    /// Checks that the table holds the earlier snapshot, allowing for a partly applied delta.
    fn check_start(
        &self,
        import: &Import,
        digest: u64,
        current: &[u64],
    ) -> Result<(), ImportError> {
        let previous = &self.changes.previous;
        let since = &self.note.since;
        let is_known = |at: usize| [previous[at], self.hashes[at]].contains(&current[at]);
        let undone = digest
            .wrapping_sub(sum(current))
            .wrapping_add(sum(previous));
        if undone == since.digest && (0..current.len()).all(is_known) {
            return Ok(());
        }
        Err(Refusal::table_state(
            import.name.clone(),
            format!(
                "not at snapshot '{}', where this delta starts",
                since.snapshot
            ),
            format!(
                "import the deltas in order; if something else has written to it, restore '{}' \
                 with --replace",
                self.note.until.snapshot
            ),
        )
        .into())
    }

    fn apply_in_place(
        &self,
        client: &Client,
        table: &Table,
        progress: OnProgress<'_>,
    ) -> Result<(), ImportError> {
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
                    keyed::push(
                        table,
                        PushMode::Delete,
                        &deleted,
                        Values::None,
                        settings(false),
                    )?;
                }
            }
            let mut sink = bulk::assign_to(table, settings(self.note.with_state));
            bulk::copy(&mut assigned, &mut sink, progress)
        };
        apply().map_err(|error| error.about("the delta is applied in part, import it again"))
    }

    /// Loads the published rows with the delta's changes as a new version, and returns it.
    fn load(
        &self,
        import: &Import,
        client: &Client,
        table: &Table,
        begun: &ReadVersion<'_>,
        progress: OnProgress<'_>,
    ) -> Result<TableGeneration, ImportError> {
        let spec = TableSpec {
            kind: self.note.kind,
            ..TableSpec::clone(&table.spec())
        };
        let mut counts = vec![0_u64; spec.shards as usize];
        let described = table.describe()?;
        described.check_counted()?;
        for shard in described.shards {
            counts[shard.shard.0 as usize] = shard.region.rows;
        }
        for (at, key) in self.changes.keys.numbers.iter().enumerate() {
            let change =
                i64::from(!self.changes.deleted[at]) - i64::from(self.changes.previous[at] != 0);
            let count = &mut counts[shard_of_key(*key, spec.shards) as usize];
            *count = count.saturating_add_signed(change);
        }
        let rows = spec
            .dense_layout()
            .map_or(counts.iter().sum(), |layout| layout.rows());
        let ids = self.changes.keys.strings.as_deref().unwrap_or_default();
        let id_bytes =
            capacity::mean_id_cost(ids.iter().map(|id| id.len() as u64).sum(), ids.len() as u64);
        let incoming = capacity::Incoming {
            rows,
            counts,
            id_bytes,
        };
        capacity::ensure_version_fits(client, table, &incoming, import.replace_previous)?;
        let load = Load::begin(table, rows, &incoming.counts, Some(self.deadline))?;
        let mut source = PatchedRows {
            delta: self,
            table,
            spec: &spec,
            rows,
            keep_alive: &mut load.keep_alive(client),
        };
        load.run(import.load_end(), |load| {
            bulk::copy(&mut source, &mut |batch| load.put(batch), progress)?;
            load.seal()?;
            if table.versions()?.published == begun.map.generation && begun.check().is_ok() {
                return Ok(());
            }
            let what = format!("table '{}'", spec.full_name());
            let why = "another version was published";
            Err(Refusal::conflict(what, why).into())
        })
    }
}

/// The new and changed rows of a delta.
struct AssignedRows<'a>(&'a Delta);

impl RowSource<ImportError> for AssignedRows<'_> {
    fn total_rows(&self) -> u64 {
        self.0.changes.deleted.iter().filter(|d| !**d).count() as u64
    }

    fn send_to(&mut self, sink: RowSink<'_, ImportError>) -> Result<(), ImportError> {
        self.0.batches().try_for_each(|batch| {
            let rows = Vec::from_iter(batch.filter_map(|at| self.0.row(at)));
            sink(&Batch::gather(&rows, self.0.stride, None))
        })
    }
}

/// The rows of a table's published version with the changes of a delta. New rows come last.
struct PatchedRows<'a> {
    delta: &'a Delta,
    table: &'a Table,
    /// The spec of the new version.
    spec: &'a TableSpec,
    rows: u64,
    keep_alive: &'a mut dyn FnMut(),
}

impl RowSource<ImportError> for PatchedRows<'_> {
    fn total_rows(&self) -> u64 {
        self.rows
    }

    fn send_to(&mut self, sink: RowSink<'_, ImportError>) -> Result<(), ImportError> {
        let delta = self.delta;
        let keys = delta.changes.keys.numbers.iter().copied();
        let positions: HashMap<u64, usize> = keys.zip(0..).collect();
        for piece in self.table.scan(Some(delta.deadline))? {
            let piece = piece?;
            let rows = bulk::scanned_rows(&piece).filter_map(|row| match positions.get(&row.key) {
                Some(at) => delta.row(*at),
                None => Some(row),
            });
            (self.keep_alive)();
            bulk::gather_for_version(self.spec, &mut Vec::from_iter(rows), sink)?;
        }
        delta.batches().try_for_each(|batch| {
            let new = batch.filter(|at| delta.changes.previous[*at] == 0);
            let rows = new.filter_map(|at| delta.row(at));
            bulk::gather_for_version(self.spec, &mut Vec::from_iter(rows), sink)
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
    let why = if elements(&note.schema) != elements(&spec.schema) {
        let own = elements(&spec.schema);
        let other = elements(&note.schema);
        let remedy = match spec.schema.quantization() {
            Some(_) => ": apply it to a table of such rows, and publish from that with --quantize",
            None => "",
        };
        return Some(format!("has rows of {own}, the delta of {other}{remedy}"));
    } else if note.key_type != spec.key_type || is_hashed(note.kind) != is_hashed(spec.kind) {
        "has another kind of keys than the delta"
    } else if matches!(note.kind, TableKind::Dense { rows } if rows > DENSE_ROWS_MAX) {
        "cannot have the number of rows that the delta gives"
    } else if note.kind != spec.kind && !is_sealed {
        "has another number of rows than the delta, which only a sealed table can change"
    } else if note.with_state && (is_sealed || spec.state_bytes() == 0) {
        "keeps no optimizer state: export the delta without --state"
    } else if import.state && !note.with_state {
        "would get no optimizer state: export the delta with --state, or leave that out here"
    } else if import.seal && !is_sealed {
        "is mutable, so the delta is applied in place: leave --seal out"
    } else {
        return None;
    };
    Some(why.into())
}
