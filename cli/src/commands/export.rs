//! `mneme export`: a table's rows into a file.
//!
//! The rows of a dense table stand in order of their ids, those of a hashed one in order of
//! their keys: two exports of the same rows are the same bytes. Of a mutable table every row is
//! as it was when it was read.

mod partial;

use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use clap::Args;
use mneme_client::blocking::Table;
use mneme_client::{KeyType, Plane, PullOptions, Status, TableState};
use mneme_proto::frame::Missing;
use mneme_proto::map::TableMap;
use mneme_proto::schema::{TableKind, TableSpec};
use serde::Serialize;

use super::Session;
use super::import::progress;
use crate::files::{Column, Form, Format, KeyColumn, RowKeys, RowWriter};
use crate::limits::FILE_CHUNK_BYTES;
use crate::output::{bytes, of};
use partial::{MissingShards, shards_text};

/// Write a table's rows to a file: .safetensors, .npy, .npz or .parquet.
///
/// The file holds a tensor (or column) for every plane, named as it is, and `keys` where the table
/// is hashed. Of a hashed table FILE.npy holds the rows, their planes one after the other, and
/// FILE.keys.npy the keys. npy and npz have no names for bf16 and fp8: `import --dtype` says them.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The table.
    name: String,
    /// The file; what is there is replaced once the new one is complete.
    file: PathBuf,
    /// Write the optimizer state too, as `state_acc`, `state_m` and so on; not to .npy.
    #[arg(long)]
    state: bool,
    /// Where shards are lost or on dead nodes, write the rows of the others, with their keys.
    #[arg(long, conflicts_with = "state")]
    partial: bool,
}

/// What was exported.
#[derive(Debug, Serialize)]
pub struct Exported {
    table: String,
    rows: u64,
    bytes: u64,
    files: Vec<PathBuf>,
    /// The table has optimizer state, and the file has not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    state_left_out: bool,
    /// Keys of a pull that have no row.
    #[serde(skip_serializing_if = "Option::is_none")]
    not_found: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_shards: Vec<u32>,
}

impl Exported {
    /// What was exported, for people.
    pub(super) fn text(&self) -> String {
        let files: Vec<String> = self.files.iter().map(|f| f.display().to_string()).collect();
        let (rows, size) = (of(self.rows, "row"), bytes(self.bytes));
        let note = match self.not_found {
            Some(keys) => format!("; the default row for {}", of(keys, "key")),
            None if !self.missing_shards.is_empty() => {
                format!("; missing shards: {}", shards_text(&self.missing_shards))
            }
            None if self.state_left_out => "; optimizer state is left out (--state adds it)".into(),
            None => String::new(),
        };
        format!(
            "table '{}': {rows}, {size} in {}{note}",
            self.table,
            files.join(", ")
        )
    }
}

/// Runs the command.
///
/// # Errors
/// One line; the file then is what it was before.
pub fn run(args: &ExportArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    let exported = match MissingShards::of(&table) {
        Some(missing) => missing.export_rest(args.partial, &table, &args.file, session)?,
        None => export(&table, &args.file, args.state, session)?,
    };
    client.close();
    session.output.print(&exported, || exported.text())?;
    Ok(())
}

/// Writes a table's rows to a file.
///
/// # Errors
/// One line; the file then is what it was before.
pub fn export(
    table: &Table,
    file: &Path,
    with_state: bool,
    session: &Session,
) -> anyhow::Result<Exported> {
    // Before the keys are read: they must be of the rows' version.
    let begun = table.map();
    let spec = &begun.spec;
    // An unknown format is told before the table is read through.
    Format::of(file)?;
    let is_sealed = table.state() == TableState::Sealed;
    if with_state && is_sealed {
        bail!(
            "table '{}' is sealed: it keeps no optimizer state; leave --state out",
            spec.name
        );
    }
    let keys = (spec.kind == TableKind::Hashed)
        .then(|| sorted_keys(table, session))
        .transpose()?;
    // A key that went since the scan is an error, not a row of zeros.
    let options = PullOptions {
        with_state,
        ..PullOptions::missing(Missing::Error)
    };
    Ok(Exported {
        state_left_out: !with_state && !is_sealed && spec.state_bytes() > 0,
        ..write(table, &begun, keys.as_ref(), file, options, session)?
    })
}

fn columns_of(spec: &TableSpec) -> Vec<Column> {
    let column = |plane: &Plane| Column {
        name: plane.name.clone(),
        dtype: plane.dtype,
        width: plane.width,
        form: Form::Plain,
    };
    spec.schema.planes.iter().map(column).collect()
}

/// All keys, ascending.
fn sorted_keys(table: &Table, session: &Session) -> anyhow::Result<RowKeys> {
    let (mut keys, mut ids) = (Vec::new(), Vec::new());
    for piece in table.scan(session.step_deadline())? {
        let piece = piece?;
        keys.extend(piece.keys);
        ids.extend(piece.ids);
    }
    Ok(match table.spec().key_type {
        KeyType::U64 => sorted_once(keys).into(),
        KeyType::String => RowKeys::of_strings(sorted_once(ids)),
    })
}

/// A key of a mutable table that was removed and made again may have been seen twice.
fn sorted_once<T: Ord>(mut keys: Vec<T>) -> Vec<T> {
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// I-8: a file holds one version.
fn check_version(table: &Table, begun: &TableMap) -> anyhow::Result<()> {
    ensure!(
        table.map().generation == begun.generation,
        "table '{}' got another version while it was read: try again",
        begun.spec.name
    );
    Ok(())
}

/// Pulls the rows of `keys` into a file; without keys all rows of a dense table.
pub(super) fn write(
    table: &Table,
    begun: &TableMap,
    keys: Option<&RowKeys>,
    file: &Path,
    mut options: PullOptions,
    session: &Session,
) -> anyhow::Result<Exported> {
    options.deadline = session.step_deadline();
    let spec = &begun.spec;
    let mut columns = columns_of(spec);
    if options.with_state {
        columns.extend(spec.state_parts().iter().map(Column::from));
    }
    let all = spec.dense_layout().map_or(0, |layout| layout.rows());
    let rows = keys.map_or(all, |keys| keys.numbers.len() as u64);
    let keyed = keys.map_or(KeyColumn::None, KeyColumn::of);
    let mut writer = RowWriter::create(file, &columns, rows, keyed)?;
    let stride: usize = columns.iter().map(Column::bytes).sum();
    let chunk_rows = (FILE_CHUNK_BYTES / stride).max(1);
    let progress = progress(session, rows);
    let (mut piece, mut not_found) = (Vec::new(), 0);
    for first in (0..rows).step_by(chunk_rows) {
        let end = rows.min(first + chunk_rows as u64);
        piece.resize((end - first) as usize * stride, 0);
        let own = keys.map(|keys| keys.select(first as usize..end as usize));
        let statuses = match &own {
            Some(keys) => keys.pull(table, &mut piece, &options)?,
            None => table.pull(&Vec::from_iter(first..end), &mut piece, &options)?,
        };
        not_found += statuses.iter().filter(|s| **s != Status::Found).count() as u64;
        writer.write(&own.unwrap_or_default(), &piece)?;
        progress.set_position(end);
    }
    progress.finish_and_clear();
    check_version(table, begun)?;
    Ok(Exported {
        table: spec.name.clone(),
        rows,
        bytes: rows * stride as u64,
        files: writer.finish()?,
        state_left_out: false,
        missing_shards: Vec::new(),
        not_found: Some(not_found).filter(|keys| *keys > 0),
    })
}
