//! Exports: a table's rows into a file.
//!
//! A dense table's rows are written in id order and a hashed table's in key order, so two exports
//! of the same rows are identical. Each row of a mutable table has the value that it had when it
//! was read.

mod partial;

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use mneme_client::blocking::Table;
use mneme_client::{ClientError, Plane, PullOptions};
use mneme_files::{
    CATCH_UP, Column, Form, Format, KeyColumn, RowKeys, RowWriter, Spool, has_npy_type,
};
use mneme_proto::frame::Missing;
use mneme_proto::map::TableMap;
use mneme_proto::retention::Usage;
use mneme_proto::schema::{Dtype, TableSpec};
use mneme_proto::tenant::{TENANT_DEFAULT, listed_name};
use serde::Serialize;

use crate::bulk::{
    self, ConvertedRows, Converter, DecodedRows, PulledRows, ReadVersion, RowSource, SpooledRows,
    cast_to, record_bytes,
};
use crate::error::check_not_cache;
use crate::limits::LONG_STEP_DEADLINE;
use crate::missing::{missing_line, missing_shards};
use crate::s3::Outgoing;
use crate::setters::setters;
use crate::text::{bytes, joined, of, shards_text};
use crate::{Definition, ExportError, Progress};
use partial::ShardRows;

/// An export to a `.safetensors`, `.npy`, `.npz` or `.parquet` file, with its options.
#[derive(Debug, Clone)]
#[must_use]
pub struct Export {
    file: PathBuf,
    state: bool,
    partial: bool,
    raw: bool,
    cast: Option<Dtype>,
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
    /// Rows in bad blocks on disk that a partial export left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_rows: Option<NonZeroU64>,
    /// What a table that is created from the file alone would lack, such as `default value`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub not_kept: Vec<&'static str>,
}

impl Exported {
    pub(crate) fn new(spec: &TableSpec, rows: u64, with_state: bool, files: Vec<PathBuf>) -> Self {
        Self {
            table: spec.name.clone(),
            tenant: spec.tenant.clone(),
            rows,
            bytes: rows * record_bytes(spec, with_state) as u64,
            files,
            state_left_out: false,
            missing_shards: Vec::new(),
            lost_rows: None,
            not_found: None,
            not_kept: Vec::new(),
        }
    }

    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let files = joined(self.files.iter().map(|file| file.display()), ", ");
        let rows = of(self.rows, "row");
        let size = bytes(self.bytes);
        let note = match self.not_found {
            Some(keys) => format!("; the default row for {}", of(keys, "key")),
            None if !self.missing_shards.is_empty() => {
                let shards = shards_text(&self.missing_shards);
                format!("; missing shards: {shards} (by number)")
            }
            None if self.state_left_out => "; optimizer state is left out (--state adds it)".into(),
            None => String::new(),
        };
        let lost = match self.lost_rows {
            Some(rows) => format!("; lost in bad blocks: {}", of(rows.get(), "row")),
            None => String::new(),
        };
        let remedy = match (&self.not_kept[..], &self.files[..]) {
            (["keys"], [_, keys]) => format!("add --keys {}", keys.display()),
            ([.., "quantization"], _) => "export to .parquet or .safetensors with --raw".into(),
            _ => "export to .parquet or .safetensors".into(),
        };
        let not_kept = match self.not_kept.join(", ") {
            none if none.is_empty() => none,
            all => format!(
                "\n`import --create` of this file alone would lack the table's {all}: {remedy}"
            ),
        };
        format!(
            "table '{}': {rows}, {size} in {files}{note}{lost}{not_kept}",
            listed_name(&self.tenant, &self.table, TENANT_DEFAULT)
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
            raw: false,
            cast: None,
            min_count: 0,
            deadline: None,
        }
    }

    setters! {
        /// Writes the optimizer state too, and the seed of the table's initializer.
        pub fn state(bool);
        /// Skips shards that are out of service and bad blocks on disk, and writes the remaining
        /// rows with their keys.
        pub fn partial(bool);
        /// Writes the codes, scales and biases of a quantized table instead of its values as f32.
        /// The rows of other tables are always written as they are stored.
        pub fn raw(bool);
        /// Rounds the values to this float dtype, such as f32 for a reader that has no bf16.
        pub fn cast(impl Into<Option<Dtype>>);
        /// Leaves out the rows that were pushed to fewer than `min_count` times. Only a mutable
        /// table with a [`Retention`](mneme_client::Retention) counts them.
        pub fn min_count(u32);
        /// The deadline of each step. `None` stands for [`LONG_STEP_DEADLINE`].
        pub fn deadline(Option<Duration>);
    }

    /// Refuses `min_count` if the table keeps no push counts, or cannot count that high.
    fn check_min_count(&self, map: &TableMap) -> Result<(), ExportError> {
        let name = &map.spec.full_name();
        let most = Usage::COUNT_MAX;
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

    fn step_deadline(&self) -> Option<Duration> {
        self.deadline.or(Some(LONG_STEP_DEADLINE))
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
        self.through_copy(|export| match export.write_all(table, false, progress) {
            Err(ExportError::Client(cause)) if bulk::is_key_gone(&cause) => {
                export.write_all(table, true, progress)
            }
            done => done,
        })
    }

    /// Calls `write` with this export. For an S3 URL it writes a local file, which is then
    /// uploaded.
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

    /// `has_lost_key` says that a key has vanished between its listing and its pull.
    fn write_all(
        &self,
        table: &Table,
        has_lost_key: bool,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Exported, ExportError> {
        table.check_restored().map_err(ClientError::Refused)?;
        let missing = missing_shards(table, self.partial)?;
        // The map is taken before the keys are read: keys and rows must be of one version.
        let begun = ReadVersion::of(table);
        let spec = &begun.map.spec;
        // An unknown format is reported before the table is scanned.
        Format::of(&self.file)?;
        let is_sealed = begun.map.generation.0 != 0;
        if self.state && is_sealed {
            return Err(ExportError::Options(format!(
                "table '{}' is sealed: it keeps no optimizer state; leave --state out",
                spec.full_name()
            )));
        }
        self.check_min_count(&begun.map)?;
        if let Some(line) = missing_line(spec, &missing).filter(|_| !self.partial) {
            return Err(ExportError::MissingShards(line));
        }
        let missing = Vec::from_iter(missing.iter().map(|missing| missing.shard.0));
        let readable = Vec::from_iter((0..spec.shards).filter(|shard| !missing.contains(shard)));
        let may_lack_rows = !missing.is_empty() || self.partial && begun.map.options.on_disk;
        let may_lose_keys = has_lost_key || begun.map.options.retention.removes_rows();
        // The rows of a mutable hashed shard have other slots after a fail-over.
        let has_fixed_slots = is_sealed || spec.dense_layout().is_some();
        let is_spooled = !has_fixed_slots && (may_lose_keys || may_lack_rows) || self.min_count > 1;
        let listed = (may_lack_rows && !is_spooled)
            .then(|| ShardRows::list(self, table, &readable))
            .transpose()?;
        let lost_rows = listed.as_ref().map_or(0, |(source, _)| source.lost_rows);
        let spool = || Spool::beside(&self.file, spec.key_type);
        let exported = if is_spooled {
            let scan = |shard: &u32| {
                let scan = table.scan_shard(*shard, self.step_deadline());
                scan.with_state(self.state).min_count(self.min_count)
            };
            let stride = record_bytes(spec, self.state);
            let scans = readable.iter().map(scan);
            let mut source =
                SpooledRows::scan::<ExportError>(table, scans, stride, spool(), || Ok(()))?;
            let key_column = source.rows.key_column();
            self.write(&begun, &mut source, key_column, progress)?
        } else if let Some((mut source, key_column)) =
            listed.filter(|_| !missing.is_empty() || lost_rows > 0)
        {
            self.write(&begun, &mut source, key_column, progress)?
        } else {
            let keys = bulk::sorted_keys::<ExportError>(table, spool(), self.step_deadline())?;
            // A key that another version lacks is an error, not a row of zeros.
            let options = PullOptions::missing(Missing::Error);
            let table = table.without_staleness();
            self.write_pulled(&table, &begun, keys.as_ref(), options, progress)?
        };
        Ok(Exported {
            state_left_out: !self.state && !is_sealed && spec.state_bytes() > 0,
            missing_shards: missing,
            lost_rows: NonZeroU64::new(lost_rows),
            ..exported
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
        let export = self.clone().state(options.with_state);
        export.through_copy(|export| {
            let mut listed = Spool::beside(&export.file, keys.key_type());
            keys.entries().try_for_each(|entry| listed.push(entry))?;
            let begun = ReadVersion::of(table);
            let mut exported =
                export.write_pulled(table, &begun, Some(&listed), options, progress)?;
            exported.not_kept.clear();
            Ok(exported)
        })
    }

    /// Pulls the rows of `keys` into the file. `None` stands for all rows of a dense table.
    fn write_pulled(
        &self,
        table: &Table,
        begun: &ReadVersion<'_>,
        keys: Option<&Spool>,
        mut options: PullOptions,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Exported, ExportError> {
        options.with_state = self.state;
        options.deadline = self.step_deadline();
        let mut source = PulledRows::new(table, &begun.map.spec, keys, options);
        let key_column = keys.map_or(KeyColumn::None, Spool::key_column);
        let mut exported = self.write(begun, &mut source, key_column, progress)?;
        exported.not_found = Some(source.not_found).filter(|keys| *keys > 0);
        Ok(exported)
    }

    /// Writes the file. `begun` is the table's version from before any of its keys or rows were
    /// read.
    fn write(
        &self,
        begun: &ReadVersion<'_>,
        source: &mut dyn RowSource<ExportError>,
        key_column: KeyColumn,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Exported, ExportError> {
        let spec = &begun.map.spec;
        let (spec, source): (_, &mut dyn RowSource<_>) = match spec.schema.quantization() {
            Some(_) if !self.raw => (
                &spec.decoded(),
                &mut DecodedRows {
                    stored: source,
                    spec,
                },
            ),
            _ => (spec, source),
        };
        let origin = format!("table '{}'", spec.full_name());
        let schema = cast_to(&spec.schema, self.cast, &origin).map_err(ExportError::Options)?;
        let converter = Converter::between(&spec.schema, &schema, &origin);
        if self.cast.is_some() && (self.state || self.raw) {
            let line = "--state and --raw keep the stored bits: leave them or --cast out";
            return Err(ExportError::Options(line.into()));
        }
        let source = &mut ConvertedRows {
            source,
            converter,
            refuse: ExportError::Options,
        };
        let spec = &TableSpec {
            schema,
            ..spec.clone()
        };
        let definition = Definition::of(&begun.map, &spec.schema);
        let is_signed = definition.meaning.signed_keys;
        let note = (!definition.beyond_rows().is_empty()).then(|| {
            let text = serde_json::to_string(&definition).expect("plain values are JSON");
            (Definition::NOTE, text)
        });
        let mut columns = columns_of(spec);
        let mut seed = None;
        if self.state {
            columns.extend(spec.state_parts().iter().map(Column::from));
            seed = Some(begun.map.options.row_seed_of(begun.map.table, spec));
        }
        let catches_up = self.state && spec.optimizer.catches_up();
        let rule = catches_up.then(|| (CATCH_UP, true.to_string()));
        let rows = source.total_rows();
        let keys = (key_column, is_signed);
        let notes = note.into_iter().chain(rule);
        let mut writer = RowWriter::create_noted(&self.file, &columns, rows, keys, seed, notes)?;
        bulk::write_file(source, &mut writer, progress)?;
        // A file must hold a single version (I-8).
        begun.check().map_err(ExportError::Changed)?;
        let mut exported = Exported::new(spec, rows, self.state, writer.finish()?);
        let not_kept = &mut exported.not_kept;
        if matches!(Format::of(&self.file)?, Format::Npy | Format::Npz) {
            not_kept.extend(definition.beyond_rows());
            let mut planes = spec.schema.planes.iter();
            let is_typed = planes.all(|plane| has_npy_type(plane.dtype));
            not_kept.extend((!is_typed).then_some("dtype"));
            not_kept.extend((exported.files.len() > 1).then_some("keys"));
        }
        let is_decoded = begun.map.spec.schema.quantization() != spec.schema.quantization();
        not_kept.extend(is_decoded.then_some("quantization"));
        Ok(exported)
    }
}

pub(crate) fn columns_of(spec: &TableSpec) -> Vec<Column> {
    spec.schema.planes.iter().map(column_of).collect()
}

pub(crate) fn column_of(plane: &Plane) -> Column {
    Column {
        name: plane.name.clone(),
        dtype: plane.dtype,
        width: plane.width,
        form: Form::Plain,
    }
}
