//! What an import reports.

use std::path::PathBuf;

use mneme_client::blocking::Client;
use mneme_files::delta::DeltaNote;
use serde::{Serialize, Serializer};

use super::Import;
use super::source::FileRows;
use crate::bulk::elements;
use crate::limits::{PREVIEW_ROWS, PREVIEW_VALUES};
use crate::text::{
    as_listed, bytes, columns, fields, in_full, joined, listed, number, of, special, warning_lines,
};
use crate::version::replaced_line;
use crate::{AdminError, Merged, Published, Quantized};

const DRY_RUN: &str = "dry run";

/// What was imported.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Imported {
    /// The table's name.
    pub table: String,
    /// Rows that were stored.
    pub rows: u64,
    /// The bytes of the stored rows, without their keys.
    pub bytes: u64,
    /// `mutable`, `sealed`, `waiting` for its publication, or `dry run`.
    pub state: &'static str,
    /// The number of the version; 0 for a mutable table.
    pub generation: u64,
    /// The rows of the mutable table that the version replaced, if it had any. They are kept for a
    /// rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_rows: Option<u64>,
    /// Whether the replaced mutable table had shards that were lost or on dead nodes. A rollback is
    /// then impossible.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replaced_incomplete: bool,
    /// The column of the file that the keys were taken from.
    pub key_column: Option<String>,
    /// Columns of the file that are neither keys nor values.
    pub left_out: Vec<String>,
    /// The columns or tensors of the values, in the order of a row.
    pub value_columns: Vec<String>,
    /// The elements in a row.
    #[serde(skip_serializing_if = "is_zero")]
    pub dim: u64,
    /// The elements of a row with their types, such as `64 x f32`.
    #[serde(skip)]
    pub elements: String,
    /// The copies of each shard that were asked for with `create`, or 0.
    #[serde(skip)]
    pub replicas: u32,
    /// The files that were read.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "as_text")]
    pub files: Vec<PathBuf>,
    /// Files of the folder that were not read, and are not hidden.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "as_text")]
    pub left_out_files: Vec<PathBuf>,
    /// Bad rows that were skipped.
    #[serde(skip_serializing_if = "is_zero")]
    pub skipped_rows: u64,
    /// Why the first skipped row is bad.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_skipped: Option<String>,
    /// Rows that were left out because another row has their key.
    #[serde(skip_serializing_if = "is_zero")]
    pub duplicate_rows: u64,
    /// Whether the table was emptied first, or would be.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub emptied: bool,
    /// The seed of the initializer that the table took from the file, as `SEED:SALT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub row_seed: Option<String>,
    /// The snapshot that a delta leads to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The changes, if the version is a merge.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merged: Option<Merged>,
    /// The keys that a delta or a merge deleted.
    #[serde(skip_serializing_if = "is_zero")]
    pub deleted_rows: u64,
    /// Whether the table held the result of a delta before, so that nothing was stored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub already_applied: bool,
    /// The quantization error, if the import quantized the rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quantized: Option<Quantized>,
    /// What the user should check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The first rows of a dry run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub first_rows: Vec<PreviewRow>,
    #[serde(skip)]
    has_key_file: bool,
    /// The table's name as the text report shows it.
    #[serde(skip)]
    listed_name: String,
    /// The table's name in suggested commands.
    #[serde(skip)]
    full_name: String,
}

/// A row that a dry run would store.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct PreviewRow {
    /// The row's key as the file has it, or the row's position if the file has no keys.
    pub key: String,
    /// The values of all planes of the row. In JSON, values that are not finite are written as
    /// words.
    #[serde(serialize_with = "as_numbers")]
    pub values: Vec<f32>,
}

const fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// Serialises paths lossily, so that a name that is not UTF-8 cannot fail a successful import.
fn as_text<S: Serializer>(paths: &[PathBuf], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(paths.iter().map(|path| path.to_string_lossy()))
}

fn as_numbers<S: Serializer>(values: &[f32], to: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Value {
        Finite(f32),
        Word(&'static str),
    }
    let shown = |value: &f32| special(*value).map_or(Value::Finite(*value), Value::Word);
    to.collect_seq(values.iter().map(shown))
}

/// Reads the first rows that would be stored.
pub(super) fn preview(source: &mut FileRows) -> Result<Vec<PreviewRow>, AdminError> {
    let count = source.rows().min(PREVIEW_ROWS) as usize;
    let keys = source.keys.as_ref().map(|keys| keys.reader().take(count));
    let keys = keys.transpose()?;
    let mut keeps = source.dropped.keeps();
    let mut rows = Vec::new();
    let mut bytes = vec![0; source.file.row_bytes()];
    let schema = source.file_schema();
    for at in 0.. {
        if rows.len() == count {
            break;
        } else if !keeps(at)? {
            continue;
        }
        source.file.read(at, &mut bytes)?;
        let mut values = vec![0.0; schema.dim() as usize];
        schema.widen_row(&bytes[..schema.row_bytes() as usize], &mut values);
        if !source.schema.is_stored_like(&schema) {
            let schema = &source.schema;
            let mut stored = vec![0; schema.row_bytes() as usize];
            schema.narrow_row(&values, &mut stored);
            schema.widen_row(&stored, &mut values);
        }
        let key = match &keys {
            Some((keys, _)) => source.key_text(keys, rows.len()),
            None => at.to_string(),
        };
        rows.push(PreviewRow { key, values });
    }
    Ok(rows)
}

/// Quotes and joins names. A long list is shortened to its first names and its last.
fn quoted(names: &[String]) -> String {
    let quote = |names: &[String]| joined(names.iter().map(|name| format!("'{name}'")), ", ");
    match names {
        [first @ .., last] if first.len() > PREVIEW_VALUES => format!(
            "{}, ... '{last}' ({} columns)",
            quote(&first[..3]),
            names.len()
        ),
        _ => quote(names),
    }
}

fn listed_paths(paths: &[PathBuf]) -> String {
    listed(paths.iter().map(|path| path.display()))
}

impl Import {
    /// The value of [`Imported::state`] after this import.
    pub(crate) const fn state_word(&self, is_sealed: bool) -> &'static str {
        if self.dry_run {
            DRY_RUN
        } else if self.version.no_publish {
            "waiting"
        } else if is_sealed {
            "sealed"
        } else {
            "mutable"
        }
    }
}

impl Imported {
    /// Creates a report that lists no columns, for rows that did not come from named columns.
    #[must_use]
    pub fn new(table: &str, rows: u64, bytes: u64, state: &'static str, generation: u64) -> Self {
        Self {
            table: table.to_owned(),
            listed_name: table.to_owned(),
            full_name: table.to_owned(),
            rows,
            bytes,
            state,
            generation,
            ..Self::default()
        }
    }

    /// Sets the table names for the text report, using the tenant of the importing `client`.
    pub fn name_for(&mut self, client: &Client) {
        self.listed_name = as_listed(client, &self.table);
        self.full_name = in_full(client, &self.table);
    }

    /// Creates the report on a checked file. The generation is filled in after the rows are stored.
    pub(super) fn of(import: &Import, source: &FileRows) -> Self {
        let state = import.state_word(import.seal);
        let rows = source.rows();
        let schema = &source.schema;
        let record_bytes = if import.seal {
            schema.row_bytes().into()
        } else {
            source.file.row_bytes() as u64
        };
        let mut selection = source.file.selection().clone();
        selection.files.extend(source.key_file.clone());
        Self {
            key_column: source.file.key_column().map(str::to_owned),
            left_out: selection.left_out,
            value_columns: selection.value_columns,
            dim: schema.dim().into(),
            elements: elements(schema),
            files: selection.files,
            left_out_files: selection.left_out_files,
            skipped_rows: selection.skipped_rows.len() as u64,
            first_skipped: selection.first_skipped,
            duplicate_rows: source.duplicate_rows,
            emptied: import.replace,
            has_key_file: source.key_file.is_some(),
            warnings: [selection.warnings, source.warnings.clone()].concat(),
            ..Self::new(&import.name, rows, rows * record_bytes, state, 0)
        }
    }

    /// Adds what the loader reports of the sealed version.
    pub(crate) fn add(&mut self, version: Published) {
        self.generation = version.generation;
        self.replaced_rows = version.replaced_rows;
        self.replaced_incomplete = version.replaced_incomplete;
        self.quantized = version.quantized;
        self.merged = version.merged;
        if self.snapshot.is_none() {
            self.deleted_rows = version.merged.map_or(0, |merged| merged.deleted_rows);
        }
        self.warnings.extend(version.warnings);
    }

    /// Creates the report on a delta, still without its counts.
    pub(super) fn of_delta(import: &Import, note: &DeltaNote, is_sealed: bool) -> Self {
        let state = import.state_word(is_sealed);
        Self {
            snapshot: Some(note.until.snapshot.clone()),
            dim: note.schema.dim().into(),
            files: vec![import.file.clone()],
            ..Self::new(&import.name, 0, 0, state, 0)
        }
    }

    fn delta_text(&self, snapshot: &str) -> String {
        let table = &self.listed_name;
        let name = &self.full_name;
        let version = self.generation;
        let set = of(self.rows, "row");
        let deleted = of(self.deleted_rows, "row");
        let outcome = match self.state {
            _ if self.already_applied => {
                return format!("table '{table}' is at snapshot '{snapshot}' already");
            }
            DRY_RUN => "dry run, nothing was stored".into(),
            "waiting" => format!("version {version} waits for `mneme table publish {name}`"),
            "sealed" => format!("version {version} is published"),
            _ => "applied in place".into(),
        };
        format!("table '{table}' to snapshot '{snapshot}': {set} set, {deleted} deleted; {outcome}")
    }

    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        if let Some(snapshot) = &self.snapshot {
            let errors = String::from_iter(self.quantized.map(|errors| format!("\n{errors}")));
            return self.delta_text(snapshot) + &errors + &warning_lines(&self.warnings);
        }
        let head = match self.state {
            DRY_RUN => self.plan_text(),
            _ => format!("{}{}", self.summary(), self.values_text()),
        };
        let mut lines = vec![head];
        lines.extend(self.merged.map(|merged| merged.to_string()));
        lines.extend(self.quantized.map(|errors| errors.to_string()));
        if self.replicas > 1 {
            let copies = self.replicas;
            let all = bytes(self.bytes.saturating_mul(copies.into()));
            lines.push(format!("{copies} copies of each row, {all} in all"));
        }
        if let Some(why) = &self.first_skipped {
            let rows = of(self.skipped_rows, "bad row");
            lines.push(format!("skipped {rows}, the first: {why}"));
        }
        if self.duplicate_rows > 0 {
            let rows = of(self.duplicate_rows, "row");
            lines.push(format!("left out {rows} of duplicate keys"));
        }
        if !self.left_out_files.is_empty() {
            let files = listed_paths(&self.left_out_files);
            lines.push(format!(
                "left out files that are not parquet parts: {files}"
            ));
        }
        if let Some(seed) = &self.row_seed {
            lines.push(format!(
                "new keys are initialized with the file's seed, {seed}"
            ));
        }
        lines.join("\n") + &warning_lines(&self.warnings) + &self.replaced_text()
    }

    /// The first line of [`Imported::text`]: table, rows and keys.
    #[must_use]
    pub fn summary(&self) -> String {
        let rows = of(self.rows, "row");
        let size = bytes(self.bytes);
        let how = match self.generation {
            0 if self.emptied => format!("{}, emptied first", self.state),
            0 => self.state.to_owned(),
            generation => format!("{} as generation {generation}", self.state),
        };
        let keys = self.keys_text();
        format!("table '{}': {rows}, {size}, {how}{keys}", self.listed_name)
    }

    fn values_text(&self) -> String {
        let from = match &self.value_columns[..] {
            [] => String::new(),
            names => format!(" from {}", quoted(names)),
        };
        match self.dim {
            0 => String::new(),
            dim => format!(
                "\nvalues{from}: dim {dim} ({}), {}",
                self.elements,
                of(self.files.len() as u64, "file")
            ),
        }
    }

    /// What a dry run has found, with its first rows.
    fn plan_text(&self) -> String {
        let column_names = |names: &[String]| match names {
            [] => "no column".into(),
            _ => quoted(names),
        };
        let left_out = match &self.left_out[..] {
            [] => "none".into(),
            names => names.join(", "),
        };
        let size = format!("{}, {}", of(self.rows, "row"), bytes(self.bytes));
        let head = fields([
            ("table", self.listed_name.clone()),
            ("rows", size),
            ("keys", column_names(self.key_column.as_slice())),
            ("values", column_names(&self.value_columns)),
            ("dim", format!("{} ({})", self.dim, self.elements)),
            ("left out", left_out),
            ("files", listed_paths(&self.files)),
        ]);
        let rows = self.first_rows.iter().map(|row| {
            let first = row.values.iter().take(PREVIEW_VALUES);
            let shown = first.map(|value| number(*value));
            let more = (row.values.len() > PREVIEW_VALUES).then(|| "...".to_owned());
            [row.key.clone(), Vec::from_iter(shown.chain(more)).join(" ")]
        });
        let emptied = if self.emptied {
            "; the import would empty the table first"
        } else {
            ""
        };
        format!(
            "{head}\n\n{}\n\ndry run: nothing was stored{emptied}",
            columns(&["key", "values"], rows)
        )
    }

    fn replaced_text(&self) -> String {
        let line = |rows| replaced_line(&self.full_name, rows, self.replaced_incomplete);
        String::from_iter(self.replaced_rows.map(|rows| format!("\n{}", line(rows))))
    }

    /// The summary's suffix that names the key column and the unused columns, if there are any.
    fn keys_text(&self) -> String {
        let others = listed(self.left_out.iter().map(|name| format!("'{name}'")));
        match (&self.key_column, others.is_empty()) {
            (None, true) => String::new(),
            (None, false) if self.has_key_file => format!("; left out: {others}"),
            (None, false) => {
                format!("; row ids are positions (--keys NAME takes a column), left out: {others}")
            }
            (Some(column), true) => format!("; keys from '{column}'"),
            (Some(column), false) => format!("; keys from '{column}', left out: {others}"),
        }
    }
}
