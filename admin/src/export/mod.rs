//! Exports: a table's rows into a file.
//!
//! A dense table's rows are written in id order and a hashed table's in key order, so two exports
//! of the same rows are identical. Each row of a mutable table has the value that it had when it
//! was read.

mod partial;
mod scanned;

use std::path::PathBuf;
use std::time::Duration;

use mneme_client::blocking::Table;
use mneme_client::{ClientError, KeyType, Plane, PullOptions, Refusal, Status};
use mneme_files::limits::FILE_CHUNK_BYTES;
use mneme_files::{Column, Form, Format, KeyColumn, RowKeys, RowWriter};
use mneme_proto::frame::Missing;
use mneme_proto::map::TableMap;
use mneme_proto::retention::Usage;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use serde::Serialize;

use crate::error::check_not_cache;
use crate::limits::LONG_STEP_DEADLINE;
use crate::missing::{missing_line, missing_shards};
use crate::s3::Outgoing;
use crate::text::{bytes, of, shards_text};
use crate::{ExportError, Progress, keyed};

/// An export to a `.safetensors`, `.npy`, `.npz` or `.parquet` file, with its options.
#[derive(Debug, Clone)]
#[must_use]
pub struct Export {
    file: PathBuf,
    state: bool,
    partial: bool,
    min_count: u32,
    deadline: Option<Duration>,
}

/// What was exported.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Exported {
    /// The table's name.
    pub table: String,
    /// The table's tenant.
    pub tenant: String,
    /// Rows that were written.
    pub rows: u64,
    /// The bytes of the written rows, without their keys.
    pub bytes: u64,
    /// The file, and the file of its keys if it has one.
    pub files: Vec<PathBuf>,
    /// Whether the table has optimizer state that was not written to the file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub state_left_out: bool,
    /// How many of the keys given to [`Export::run_keys`] have no row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_found: Option<u64>,
    /// Shards that a partial export left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_shards: Vec<u32>,
}

impl Exported {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let files: Vec<String> = self.files.iter().map(|f| f.display().to_string()).collect();
        let (rows, size) = (of(self.rows, "row"), bytes(self.bytes));
        let note = match self.not_found {
            Some(keys) => format!("; the default row for {}", of(keys, "key")),
            None if !self.missing_shards.is_empty() => {
                format!(
                    "; missing shards: {} (by number)",
                    shards_text(&self.missing_shards)
                )
            }
            None if self.state_left_out => "; optimizer state is left out (--state adds it)".into(),
            None => String::new(),
        };
        format!(
            "table '{}': {rows}, {size} in {}{note}",
            listed_name(&self.tenant, &self.table, TENANT_DEFAULT),
            files.join(", ")
        )
    }
}

impl Export {
    /// An export to `file`, whose extension gives the format. An existing file is replaced once the
    /// new one is complete. `file` may be an `s3://` URL, which is written with the credentials in
    /// this process's environment.
    pub fn new(file: impl Into<PathBuf>) -> Self {
        Self {
            file: file.into(),
            state: false,
            partial: false,
            min_count: 0,
            deadline: Some(LONG_STEP_DEADLINE),
        }
    }

    /// Writes the optimizer state too, and the seed of the table's initializer.
    pub fn state(self, state: bool) -> Self {
        Self { state, ..self }
    }

    /// If shards are out of service, writes the rows of the others with their keys.
    pub fn partial(self, partial: bool) -> Self {
        Self { partial, ..self }
    }

    /// Leaves out the rows that were pushed to fewer than `min_count` times. Only a mutable table
    /// with a [`Retention`](mneme_client::Retention) counts them.
    pub fn min_count(self, min_count: u32) -> Self {
        Self { min_count, ..self }
    }

    /// Refuses a minimum count that the table cannot compare.
    fn check_min_count(&self, map: &TableMap) -> Result<(), ExportError> {
        let (name, most) = (&map.spec.full_name(), Usage::COUNT_MAX);
        Err(ExportError::Options(match self.min_count {
            0 | 1 => return Ok(()),
            _ if map.generation.0 != 0 => {
                format!("table '{name}' is sealed and has no counts: leave --min-count out")
            }
            _ if !map.options.retention.keeps_usage() => format!(
                "table '{name}' does not count pushes: --min-count needs a table with \
                 --admit-after, --ttl or --evict"
            ),
            count if count > most => format!("--min-count: pushes are counted up to {most}"),
            _ => return Ok(()),
        }))
    }

    /// The deadline of each step. `None` stands for [`LONG_STEP_DEADLINE`].
    pub fn deadline(self, deadline: Option<Duration>) -> Self {
        Self {
            deadline: deadline.or(Some(LONG_STEP_DEADLINE)),
            ..self
        }
    }

    /// Writes the table's rows.
    ///
    /// # Errors
    /// [`ExportError`]; the file is then unchanged.
    pub fn run(&self, table: &Table) -> Result<Exported, ExportError> {
        self.run_with(table, &mut |_| ())
    }

    /// As [`Export::run`], and calls `progress` after each chunk of rows.
    ///
    /// # Errors
    /// [`ExportError`]; the file is then unchanged.
    pub fn run_with(
        &self,
        table: &Table,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Exported, ExportError> {
        check_not_cache(table, "an export")?;
        table.note_export()?;
        self.through_copy(|export| export.write_all(table, progress))
    }

    /// Calls `write` with this export, or for an S3 URL with one to a local copy that is uploaded.
    fn through_copy(
        &self,
        write: impl FnOnce(&Self) -> Result<Exported, ExportError>,
    ) -> Result<Exported, ExportError> {
        let Some(outgoing) = Outgoing::to(&self.file)? else {
            return write(self);
        };
        let mut exported = write(&Self {
            file: outgoing.copy.path.clone(),
            ..self.clone()
        })?;
        outgoing.upload(&mut exported.files)?;
        Ok(exported)
    }

    fn write_all(
        &self,
        table: &Table,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Exported, ExportError> {
        table.check_restored().map_err(ClientError::Refused)?;
        let missing = missing_shards(table, self.partial)?;
        // The map is taken before the keys are read: keys and rows must be of one version.
        let begun = table.map();
        let spec = &begun.spec;
        // An unknown format is reported before the table is scanned.
        Format::of(&self.file)?;
        let is_sealed = begun.generation.0 != 0;
        if self.state && is_sealed {
            return Err(ExportError::Options(format!(
                "table '{}' is sealed: it keeps no optimizer state; leave --state out",
                spec.full_name()
            )));
        }
        self.check_min_count(&begun)?;
        let is_scanned = self.min_count > 1 || begun.options.retention.removes_rows() && !is_sealed;
        match missing_line(spec, &missing) {
            Some(line) if !self.partial => return Err(ExportError::MissingShards(line)),
            _ if is_scanned => {
                return scanned::export_scanned(self, (table, &begun), &missing, progress);
            }
            Some(_) => return partial::export_rest(self, table, &missing),
            None => {}
        }
        let keys = (spec.kind == TableKind::Hashed)
            .then(|| sorted_keys(table, self.deadline))
            .transpose()?;
        // A key that was deleted since the scan is an error, not a row of zeros.
        let options = PullOptions {
            with_state: self.state,
            ..PullOptions::missing(Missing::Error)
        };
        Ok(Exported {
            state_left_out: !self.state && !is_sealed && spec.state_bytes() > 0,
            ..write(self, table, &begun, keys.as_ref(), options, progress)?
        })
    }

    /// Writes the rows of these keys, in their order. `options` say what a missing key gives and
    /// whether the optimizer state is written.
    ///
    /// # Errors
    /// [`ExportError`]; the file is then unchanged.
    pub fn run_keys(
        &self,
        table: &Table,
        keys: &RowKeys,
        options: PullOptions,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Exported, ExportError> {
        table.note_export()?;
        self.through_copy(|export| {
            write(export, table, &table.map(), Some(keys), options, progress)
        })
    }
}

pub(crate) fn columns_of(spec: &TableSpec) -> Vec<Column> {
    let column = |plane: &Plane| Column {
        name: plane.name.clone(),
        dtype: plane.dtype,
        width: plane.width,
        form: Form::Plain,
    };
    spec.schema.planes.iter().map(column).collect()
}

/// All keys, ascending.
pub(crate) fn sorted_keys(
    table: &Table,
    deadline: Option<Duration>,
) -> Result<RowKeys, ClientError> {
    let (mut keys, mut ids) = (Vec::new(), Vec::new());
    let (mut scan, mut restarts) = (table.scan(deadline)?, 0..2 * table.spec().shards);
    loop {
        match scan.next(u32::MAX) {
            Ok(Some(piece)) => {
                keys.extend(piece.keys);
                ids.extend(piece.ids);
            }
            Ok(None) => break,
            // The shard has moved in the middle.
            Err(ClientError::Refused(Refusal::Conflict { .. })) if restarts.next().is_some() => {
                scan.restart_shard();
            }
            Err(error) => return Err(error),
        }
    }
    Ok(match table.spec().key_type {
        KeyType::U64 => sorted_once(keys).into(),
        KeyType::String => RowKeys::of_strings(sorted_once(ids)),
    })
}

/// Sorts and deduplicates keys. A scan may see a key twice if it was deleted and inserted again.
fn sorted_once<T: Ord>(mut keys: Vec<T>) -> Vec<T> {
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Fails if the table's generation has changed since the export began, because a file must hold a
/// single version (I-8).
fn check_version(table: &Table, begun: &TableMap) -> Result<(), ExportError> {
    if table.map().generation == begun.generation {
        return Ok(());
    }
    Err(ExportError::Changed(format!(
        "table '{}' got another version while it was read: try again",
        begun.spec.full_name()
    )))
}

/// Pulls the rows of `keys` into a file. If `keys` is `None`, it pulls all rows of a dense table.
fn write(
    export: &Export,
    table: &Table,
    begun: &TableMap,
    keys: Option<&RowKeys>,
    mut options: PullOptions,
    progress: &mut dyn FnMut(Progress),
) -> Result<Exported, ExportError> {
    options.deadline = export.deadline;
    let spec = &begun.spec;
    let mut columns = columns_of(spec);
    if options.with_state {
        columns.extend(spec.state_parts().iter().map(Column::from));
    }
    let all = spec.dense_layout().map_or(0, |layout| layout.rows());
    let rows = keys.map_or(all, |keys| keys.numbers.len() as u64);
    let key_column = keys.map_or(KeyColumn::None, KeyColumn::of);
    let seed = options
        .with_state
        .then(|| begun.options.row_seed_of(begun.table, spec));
    let mut writer = RowWriter::create_seeded(&export.file, &columns, rows, key_column, seed)?;
    let stride: usize = columns.iter().map(Column::bytes).sum();
    let chunk_rows = (FILE_CHUNK_BYTES / stride).max(1);
    let (mut piece, mut not_found) = (Vec::new(), 0);
    for first in (0..rows).step_by(chunk_rows) {
        let end = rows.min(first + chunk_rows as u64);
        piece.resize((end - first) as usize * stride, 0);
        let own = keys.map(|keys| keys.select(first as usize..end as usize));
        let statuses = match &own {
            Some(keys) => keyed::pull(table, keys, &mut piece, &options)?,
            None => table.pull(&Vec::from_iter(first..end), &mut piece, &options)?,
        };
        not_found += statuses.iter().filter(|s| **s != Status::Found).count() as u64;
        writer.write(&own.unwrap_or_default(), &piece)?;
        progress(Progress {
            done_rows: end,
            total_rows: rows,
        });
    }
    check_version(table, begun)?;
    Ok(Exported {
        table: spec.name.clone(),
        tenant: spec.tenant.clone(),
        rows,
        bytes: rows * stride as u64,
        files: writer.finish()?,
        state_left_out: false,
        missing_shards: Vec::new(),
        not_found: Some(not_found).filter(|keys| *keys > 0),
    })
}
