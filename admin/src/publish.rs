//! Publishes the rows of one table as a new sealed version of another, without a file.
//!
//! The source takes pushes meanwhile. Each row is whole, and has the value that it had when it was
//! read. Readers of the target switch to the new version at once (I-8).

use std::ops::ControlFlow;
use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{CreateOptions, PullOptions, check_version_rows};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::numeric::{all_finite, narrow};
use mneme_proto::quantization::Quantization;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableKind, TableSpec, TierChoice};
use serde::Serialize;

use crate::bulk::{
    self, Batch, Keys, Load, LoadEnd, PulledRows, Quantizer, ReadVersion, RowSink, RowSource,
};
use crate::engram::other_rule;
use crate::error::{check_not_cache, check_same_tier};
use crate::import::{elements, find};
use crate::limits::LONG_STEP_DEADLINE;
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::text::{bytes, of, warning_lines};
use crate::{ImportError, Quantized, capacity};

/// A new version of a table, made from another table. Its options are those of
/// `mneme table publish --from`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Publish {
    name: String,
    source: String,
    cast: Option<Dtype>,
    quantize: Option<Quantization>,
    tier: Option<TierChoice>,
    replace_previous: bool,
    min_rows: u64,
    deadline: Option<Duration>,
}

/// What was published.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Published {
    /// The table that has the new version.
    pub table: String,
    /// The table whose rows it has.
    pub from: String,
    /// The version's number.
    pub generation: u64,
    /// The version's rows.
    pub rows: u64,
    /// The bytes of these rows, without their keys.
    pub bytes: u64,
    /// Whether the table was created for this version.
    pub created: bool,
    /// Keys that were deleted from the source while it was read. They have its default row.
    pub deleted_rows: u64,
    /// The quantization error, if the rows were quantized for this version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quantized: Option<Quantized>,
    /// What the user should check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Published {
    /// The report as human-readable text.
    #[must_use]
    pub fn text(&self) -> String {
        let did = if self.created {
            "created and published"
        } else {
            "published"
        };
        let rows = of(self.rows, "row");
        let size = bytes(self.bytes);
        let note = match self.deleted_rows {
            0 => String::new(),
            keys => format!(
                "; the default row for {} deleted meanwhile",
                of(keys, "key")
            ),
        };
        format!(
            "table '{}' {did}, generation {}: {rows}, {size} from '{}'{note}",
            self.table, self.generation, self.from
        ) + &String::from_iter(self.quantized.map(|errors| format!("\n{errors}")))
            + &warning_lines(&self.warnings)
    }
}

/// Whether a table has rows. Fails if the count is 0 but some node's rows were not counted.
fn has_rows(table: &Table) -> Result<bool, ImportError> {
    let report = table.describe()?;
    if report.rows == 0 {
        report.check_counted()?;
    }
    Ok(report.rows > 0)
}

/// The rows of the table that is read, in the dtype or quantization of the new version.
struct CastRows<'a> {
    publish: &'a Publish,
    pulled: PulledRows<'a>,
    quantizer: Option<Quantizer>,
    begun: &'a ReadVersion<'a>,
}

impl RowSource<ImportError> for CastRows<'_> {
    fn total_rows(&self) -> u64 {
        self.pulled.rows
    }

    fn send_to(&mut self, sink: RowSink<'_, ImportError>) -> Result<(), ImportError> {
        if let Some(quantizer) = &mut self.quantizer {
            return self.pulled.send_to(&mut quantizer.before(sink));
        }
        let from = &self.begun.map.spec.schema;
        let Some(dtype) = self.publish.cast.filter(|to| from.dtype() != Some(*to)) else {
            return self.pulled.send_to(sink);
        };
        self.pulled.send_to(&mut |batch| {
            let overflow = |at| self.publish.overflow(&batch.keys, at, dtype);
            let rows = cast(from, &batch.rows, dtype).map_err(overflow)?;
            sink(&Batch::new(batch.keys.clone(), rows))
        })
    }
}

impl Publish {
    /// A new version of the table `name` with the rows of the table `source`. If `name` does not
    /// exist, it is created with the keys, planes and number of copies of `source`.
    pub fn new(name: impl Into<String>, source: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            source: source.into(),
            cast: None,
            quantize: None,
            tier: None,
            replace_previous: false,
            min_rows: 0,
            deadline: Some(LONG_STEP_DEADLINE),
        }
    }

    setters! {
        /// Rounds the rows to this float dtype, to nearest even. A value that overflows it is
        /// refused.
        pub fn cast(impl Into<Option<Dtype>>);
        /// Quantizes the rows. All versions of a table have the same quantization. A row with a NaN
        /// or an infinity is refused, and so is one whose scale or bias overflows.
        pub fn quantize(impl Into<Option<Quantization>>);
        /// The tier of a new table, by default the source's. An existing table must be in this
        /// tier.
        pub fn tier(impl Into<Option<TierChoice>>);
        /// First releases the version that is kept for a rollback.
        pub fn replace_previous(bool);
        /// Refuses a version with fewer rows, before anything is changed.
        pub fn min_rows(u64);
    }

    /// The deadline of each step. `None` stands for [`LONG_STEP_DEADLINE`].
    pub fn deadline(self, deadline: Option<Duration>) -> Self {
        Self {
            deadline: deadline.or(Some(LONG_STEP_DEADLINE)),
            ..self
        }
    }

    /// Copies the rows and publishes them.
    ///
    /// # Errors
    /// [`ImportError`] if the tables do not fit each other, a value does not fit the dtype, or a
    /// call fails. The table then serves what it served before; one that was created for
    /// this version is dropped.
    pub fn run(&self, client: &Client) -> Result<Published, ImportError> {
        self.run_with(client, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`Publish::run`]. `progress` is called before each chunk of rows and may stop it.
    ///
    /// # Errors
    /// As [`Publish::run`].
    pub fn run_with(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<Published, ImportError> {
        let table = client.table(&self.source)?.without_staleness();
        table.check_restored()?;
        check_not_cache(&table, "a sealed version")?;
        let version = ReadVersion::of(&table);
        let begun = &version.map;
        let mut spec = self.wanted_spec(&begun.spec)?;
        spec.tier = self.tier.unwrap_or(begun.options.tier_of(&begun.spec));
        let quantizer = self.quantizer(&begun.spec)?;
        if let Some(quantizer) = &quantizer {
            spec.schema = quantizer.schema.clone();
        }
        let existing = find(client, &self.name)?.map(|found| client.table_by_id(found.table));
        let existing = existing.transpose()?;
        if let Some(target) = &existing {
            check_same_tier(&target.map(), self.tier)?;
            self.check_target(target, &spec, begun)?;
        }
        let keys = bulk::sorted_keys(&table, self.deadline)?;
        let options = PullOptions {
            deadline: self.deadline,
            ..PullOptions::default()
        };
        let mut source = CastRows {
            publish: self,
            pulled: PulledRows::new(&table, &begun.spec, keys.as_ref(), options),
            quantizer,
            begun: &version,
        };
        if source.total_rows() == 0 {
            let line = format!("table '{}' has no rows to publish", begun.spec.full_name());
            return Err(ImportError::Mismatch(line));
        }
        if let Some(target) = existing {
            return self.load(client, &mut source, &target, progress);
        }
        let options = CreateOptions::default()
            .to_load(true)
            .pad_ends_text(begun.options.pad_ends_text)
            .expected_rows(Some(source.total_rows()));
        let target = client.create_table_with(spec, options.replicas(begun.options.copies()))?;
        let published = self.load(client, &mut source, &target, progress);
        if published.is_err() {
            bulk::drop_if_unpublished(client, &self.name, &target);
        }
        Ok(Published {
            created: true,
            ..published?
        })
    }

    /// Creates a quantizer, unless none is wanted or `from` already has the wanted quantization.
    fn quantizer(&self, from: &TableSpec) -> Result<Option<Quantizer>, ImportError> {
        if self.quantize.is_some() && self.cast.is_some() {
            let line = "--cast and --quantize: only one can be given";
            return Err(ImportError::Options(line.into()));
        }
        let origin = format!("table '{}'", from.full_name());
        self.quantize
            .filter(|to| from.schema.quantization() != Some(*to))
            .map(|to| Quantizer::new(to, from.schema.clone(), origin))
            .transpose()
    }

    /// Derives the target table's spec from the source's spec `from`, before any quantization.
    fn wanted_spec(&self, from: &TableSpec) -> Result<TableSpec, ImportError> {
        if self.name == self.source {
            return Err(ImportError::Options(format!(
                "--from names the table itself: publish into another, or end its training with \
                 `mneme table seal {}`",
                from.full_name()
            )));
        }
        let mut schema = from.schema.clone();
        if let Some(to) = self.cast.filter(|to| schema.dtype() != Some(*to)) {
            schema = schema.decoded();
            if !(to.is_float() && schema.is_float()) {
                return Err(ImportError::Options(format!(
                    "--cast rounds floats to floats, not the {} of table '{}' to {to}",
                    elements(&schema),
                    from.full_name()
                )));
            }
            schema.planes.iter_mut().for_each(|plane| plane.dtype = to);
        }
        Ok(TableSpec {
            key_type: from.key_type,
            default_value: from.default_value,
            padding_key: from.padding_key,
            engram: from.engram.clone(),
            rdma_reads: from.rdma_reads,
            ..TableSpec::new(self.name.clone(), from.kind, schema)
        })
    }

    /// Refuses a table that is being trained, or whose keys or rows differ from `wanted`.
    fn check_target(
        &self,
        target: &Table,
        wanted: &TableSpec,
        from: &TableMap,
    ) -> Result<(), ImportError> {
        let spec = target.spec();
        let name = spec.full_name();
        let source = from.spec.full_name();
        let has_other_use = spec.optimizer != Optimizer::None || from.state == TableState::Sealed;
        if target.state() == TableState::Mutable && has_other_use && has_rows(target)? {
            let remedy = format!(
                "a version from '{source}' would replace its rows and end its pushes; publish \
                 into another table, or seal this one first"
            );
            return Err(Refusal::table_state(&self.name, "mutable", remedy).into());
        }
        let layout =
            |schema: &RowSchema| Vec::from_iter(schema.planes.iter().map(|p| (p.dtype, p.width)));
        let keys = |spec: &TableSpec| match spec.kind {
            TableKind::Hashed => format!("hashed {} keys", spec.key_type.word()),
            TableKind::Dense { .. } => "dense row ids".into(),
        };
        let planes = |spec: &TableSpec| {
            let names = Vec::from_iter(spec.schema.planes.iter().map(|p| p.name.as_str()));
            format!("the planes {}", names.join(", "))
        };
        let padding = |spec: &TableSpec| match spec.padding_key {
            Some(key) => format!("the padding key {key}"),
            None => "no padding key".into(),
        };
        let default = |spec: &TableSpec| format!("the default value {}", spec.default_value);
        let (has, gives) = if keys(&spec) != keys(wanted) {
            (keys(&spec), keys(wanted))
        } else if layout(&spec.schema) != layout(&wanted.schema)
            || spec.schema.quantization() != wanted.schema.quantization()
        {
            (elements(&spec.schema), elements(&wanted.schema))
        } else if spec.schema.planes.len() > 1 && spec.schema != wanted.schema {
            (planes(&spec), planes(wanted))
        } else if spec.padding_key != wanted.padding_key {
            (padding(&spec), padding(wanted))
        } else if spec.default_value.to_bits() != wanted.default_value.to_bits() {
            (default(&spec), default(wanted))
        } else if spec.engram != wanted.engram {
            ("Engram numbers of its own".into(), "others".into())
        } else {
            return Ok(());
        };
        let cast = spec
            .schema
            .dtype()
            .filter(|own| wanted.schema.dtype() != Some(*own) && self.quantize.is_none());
        let remedy = cast
            .map(|dtype| format!("give --cast {dtype}"))
            .or_else(|| bulk::quantize_remedy(&spec.schema, &wanted.schema))
            .unwrap_or_else(|| "publish into another table".into());
        Err(ImportError::Mismatch(format!(
            "table '{name}' has {has}, and '{source}' would give it {gives}: {remedy}"
        )))
    }

    fn load(
        &self,
        client: &Client,
        source: &mut CastRows<'_>,
        target: &Table,
        progress: OnProgress<'_>,
    ) -> Result<Published, ImportError> {
        let PulledRows { keys, rows, .. } = source.pulled;
        let shrinks = check_version_rows(&self.name, rows, target.published_rows(), self.min_rows)?;
        let numbers = keys.iter().flat_map(|keys| &keys.numbers);
        let ids = keys.and_then(|keys| keys.strings.as_deref());
        let incoming = capacity::Incoming::of(target, rows, numbers, ids)?;
        if self.replace_previous && target.versions()?.previous.is_some() {
            // Read and convert all rows first, so that a fault does not cost the previous version.
            bulk::copy(source, &mut |_| Ok(()), progress)?;
        }
        capacity::ensure_version_fits(client, target, &incoming, self.replace_previous)?;
        let load = Load::begin(target, rows, &incoming.counts, self.deadline)?;
        let generation = load.run(LoadEnd::Publish, |load| {
            bulk::copy(source, &mut |batch| load.put(batch), progress)?;
            source.begun.check().map_err(ImportError::Mismatch)?;
            self.check_source(client, &source.begun.map)
        })?;
        let warning = other_rule(&target.map(), source.begun.map.options.pad_ends_text);
        Ok(Published {
            table: self.name.clone(),
            from: self.source.clone(),
            generation: generation.0,
            rows,
            bytes: rows * u64::from(target.spec().row_bytes()),
            created: false,
            deleted_rows: source.pulled.not_found,
            quantized: source.quantizer.as_ref().map(Quantizer::report),
            warnings: warning.into_iter().chain(shrinks).collect(),
        })
    }

    /// Refuses a source whose rows were replaced as a whole while they were read.
    fn check_source(&self, client: &Client, begun: &TableMap) -> Result<(), ImportError> {
        let now = client.table_by_id(begun.table)?.map();
        // A reset makes every shard anew. A fail-over or a move changes only some of them.
        let mut shards = begun.shards.iter().zip(&now.shards);
        let event = if now.generation != begun.generation {
            "got another version"
        } else if now.state != TableState::Sealed && shards.all(|(a, b)| a.began != b.began) {
            "was reset, or changed all its primaries,"
        } else {
            return Ok(());
        };
        let name = &self.source;
        let line = format!("table '{name}' {event} while it was read: try again");
        Err(ImportError::Mismatch(line))
    }

    fn overflow(&self, keys: &Keys<'_>, at: usize, dtype: Dtype) -> ImportError {
        let key = keys.text(at);
        ImportError::Mismatch(format!(
            "key {key} of table '{}' has a value that {dtype} does not hold: cast to a wider dtype",
            self.source
        ))
    }
}

/// Rounds rows to `dtype`. The error is the position of a row with a value that overflows.
fn cast(from: &RowSchema, rows: &[u8], dtype: Dtype) -> Result<Vec<u8>, usize> {
    let mut values = vec![0.0; from.dim() as usize];
    let row_bytes = from.row_bytes() as usize;
    let cast_bytes = values.len() * dtype.bytes() as usize;
    let mut cast = vec![0; rows.len() / row_bytes * cast_bytes];
    let pairs = rows
        .chunks_exact(row_bytes)
        .zip(cast.chunks_exact_mut(cast_bytes));
    for (at, (row, to)) in pairs.enumerate() {
        from.widen_row(row, &mut values);
        narrow(dtype, &values, to);
        if !all_finite(dtype, to) && values.iter().all(|value| value.is_finite()) {
            return Err(at);
        }
    }
    Ok(cast)
}
