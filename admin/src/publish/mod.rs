//! Publishes the rows of one table as a new sealed version of another, without a file.
//!
//! The source takes pushes meanwhile. Each row is whole, and has the value that it had when it was
//! read. Readers of the target switch to the new version at once (I-8).
//!
//! `job` publishes the rows that many processes have written, each as a `task`.

mod job;
mod task;
mod version;

pub use job::{JobOptions, VersionJob};
pub use task::{Receipt, TaskWriter};

use std::ops::ControlFlow;
use std::time::Duration;

use self::version::{NewVersion, VersionRows};
use crate::bulk::LoadEnd;
use crate::capacity::Incoming;
use crate::snapshots::StagedRows;
use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, CreateOptions, PullOptions};
use mneme_files::Spool;
use mneme_proto::conversion::Conversion;
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::quantization::Quantization;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableKind, TableSpec, TierChoice};
use serde::Serialize;

use crate::bulk::{self, Converter, Load, PulledRows, ReadVersion, RowSink, RowSource};
use crate::engram::other_rule;
use crate::error::{check_not_cache, check_same_nodes, check_same_tier};
use crate::import::{elements, find};
use crate::limits::LONG_STEP_DEADLINE;
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::text::{bytes, of, warning_lines};
use crate::{ImportError, Quantized};

/// A new version of a table, made from another table. Its options are those of
/// `mneme table publish --from`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Publish {
    name: String,
    source: String,
    through: Option<String>,
    cast: Option<Dtype>,
    quantize: Option<Quantization>,
    tier: Option<TierChoice>,
    nodes: Option<u32>,
    no_publish: bool,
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
    /// The table whose rows it has, or the repository of a [`VersionJob`].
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

/// Refuses a mutable table with rows, whose pushes a version from `source` would end.
fn check_not_in_use(table: &Table, name: &str, source: &str) -> Result<(), ImportError> {
    if table.state() != TableState::Mutable {
        return Ok(());
    }
    let report = table.describe()?;
    if report.rows == 0 {
        return Ok(report.check_counted()?);
    }
    let remedy = format!(
        "a version from {source} would replace its rows and end its pushes; publish into another \
         table, or seal this one first"
    );
    Err(Refusal::table_state(name, "mutable", remedy).into())
}

fn key_words(spec: &TableSpec) -> String {
    match spec.kind {
        TableKind::Hashed => format!("hashed {} keys", spec.key_type.word()),
        TableKind::Dense { .. } => "dense row ids".into(),
    }
}

/// Opens a table if it exists.
fn existing(client: &Client, name: &str) -> Result<Option<Table>, ClientError> {
    find(client, name)?
        .map(|found| client.table_by_id(found.table))
        .transpose()
}

/// The rows of the table that is read, in the dtype or quantization of the new version.
struct CastRows<'a> {
    pulled: PulledRows<'a>,
    converter: Option<Converter>,
    /// Fails if the table is no longer the one whose keys were listed.
    check: &'a dyn Fn() -> Result<(), ImportError>,
}

impl RowSource<ImportError> for CastRows<'_> {
    fn total_rows(&self) -> u64 {
        self.pulled.rows
    }

    fn send_to(&mut self, sink: RowSink<'_, ImportError>) -> Result<(), ImportError> {
        match &mut self.converter {
            Some(converter) => self.pulled.send_to(&mut converter.before(sink)),
            None => self.pulled.send_to(sink),
        }
    }
}

impl VersionRows for CastRows<'_> {
    fn rows(&self) -> u64 {
        self.pulled.rows
    }

    fn incoming(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<Incoming, ImportError> {
        if reads_all {
            bulk::copy(self, &mut |_| Ok(()), progress)?;
        }
        Ok(Incoming::of(to, self.pulled.rows, self.pulled.keys)?)
    }

    fn fill(
        &mut self,
        _: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<Option<Quantized>, ImportError> {
        bulk::copy(self, &mut |batch| load.put(batch), progress)?;
        (self.check)()?;
        Ok(self.converter.as_ref().and_then(Converter::report))
    }
}

impl VersionRows for StagedRows<'_> {
    fn rows(&self) -> u64 {
        self.rows()
    }

    fn incoming(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<Incoming, ImportError> {
        self.count(to, reads_all, progress)
    }

    fn fill(
        &mut self,
        table: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<Option<Quantized>, ImportError> {
        self.staging.claim(table, load.loader.generation())?;
        let errors = self.load(table, load, progress)?;
        load.seal()?;
        if !self.staging.exists()? {
            return Err(ImportError::Options(job::ENDED.into()));
        }
        Ok(Quantized::of(&table.spec().schema, errors).filter(|_| errors.count > 0))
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
            through: None,
            quantize: None,
            tier: None,
            nodes: None,
            no_publish: false,
            replace_previous: false,
            min_rows: 0,
            deadline: Some(LONG_STEP_DEADLINE),
        }
    }

    setters! {
        /// A repository through which the nodes pass the rows to each other, so that none passes
        /// through this process. Each shard is then from one moment.
        pub fn through(impl Into<Option<String>>);
        /// Rounds the rows to this float dtype, to nearest even. A value that overflows it is
        /// refused.
        pub fn cast(impl Into<Option<Dtype>>);
        /// Quantizes the rows. All versions of a table have the same quantization. A row with a NaN
        /// or an infinity is refused, and so is one whose scale or bias overflows.
        pub fn quantize(impl Into<Option<Quantization>>);
        /// The tier of a new table, by default the source's. An existing table must be in this
        /// tier.
        pub fn tier(impl Into<Option<TierChoice>>);
        /// The nodes that each copy of a new table is placed on, by default as for the source.
        pub fn nodes(impl Into<Option<u32>>);
        /// First releases the version that is kept for a rollback.
        pub fn replace_previous(bool);
        /// Refuses a version with fewer rows, before anything is changed.
        pub fn min_rows(u64);

        /// Only stages the version, for [`Table::publish`].
        pub fn no_publish(bool);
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
        let converter = self.converter(&begun.spec, &spec.schema)?;
        if let Some(converter) = &converter {
            spec.schema = converter.conversion.to.clone();
        }
        let existing = existing(client, &self.name)?;
        if let Some(target) = &existing {
            check_same_tier(&target.map(), self.tier)?;
            check_same_nodes(&target.map(), self.nodes)?;
            self.check_target(target, &spec, begun)?;
        }
        let pad_ends_text = begun.options.pad_ends_text;
        let target = NewVersion {
            existing,
            spec,
            options: CreateOptions::default()
                .pad_ends_text(pad_ends_text)
                .replicas(begun.options.copies())
                .nodes(self.nodes.or(Some(begun.options.nodes).filter(|n| *n > 0))),
            replace_previous: self.replace_previous,
            min_rows: self.min_rows,
            end: if self.no_publish {
                LoadEnd::Stage
            } else {
                LoadEnd::Publish
            },
            deadline: self.deadline,
        };
        let publish = |source: &mut dyn VersionRows, progress: OnProgress<'_>| match source.rows() {
            0 => Err(ImportError::Mismatch(format!(
                "table '{}' has no rows to publish",
                begun.spec.full_name()
            ))),
            _ => target.publish(client, source, progress),
        };
        let mut published = if let Some(repository) = &self.through {
            job::check_permitted(client, &self.name, target.existing.as_ref())?;
            let (mut rows, warnings) =
                StagedRows::take(client, &table, repository, self.deadline, progress)?;
            let published = publish(&mut rows, progress);
            let left = rows.staging.remove().err().map(|error| error.to_string());
            let mut published = published?;
            published.warnings.extend(warnings.into_iter().chain(left));
            published
        } else {
            let keys = bulk::sorted_keys::<ImportError>(
                &table,
                Spool::new(begun.spec.key_type),
                self.deadline,
            )?;
            let options = PullOptions {
                deadline: self.deadline,
                ..PullOptions::default()
            };
            let mut rows = CastRows {
                pulled: PulledRows::new(&table, &begun.spec, keys.as_ref(), options),
                converter,
                check: &|| {
                    version.check().map_err(ImportError::Mismatch)?;
                    self.check_source(client, begun)
                },
            };
            let published = publish(&mut rows, progress)?;
            Published {
                deleted_rows: rows.pulled.not_found,
                ..published
            }
        };
        published.from = self.source.clone();
        published.warnings.splice(
            ..0,
            target
                .existing
                .and_then(|table| other_rule(&table.map(), pad_ends_text)),
        );
        Ok(published)
    }

    /// Creates a converter, unless the rows of `from` are as wanted. `cast` is their schema after
    /// any cast.
    fn converter(
        &self,
        from: &TableSpec,
        cast: &RowSchema,
    ) -> Result<Option<Converter>, ImportError> {
        if self.quantize.is_some() && self.cast.is_some() {
            let line = "--cast and --quantize: only one can be given";
            return Err(ImportError::Options(line.into()));
        }
        let origin = format!("table '{}'", from.full_name());
        if *cast != from.schema {
            let conversion = Conversion::new(from.schema.clone(), cast.clone());
            return Ok(Some(Converter { conversion, origin }));
        }
        self.quantize
            .filter(|to| from.schema.quantization() != Some(*to))
            .map(|to| Converter::quantizing(to, from.schema.clone(), origin))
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
        if has_other_use {
            check_not_in_use(target, &self.name, &format!("'{source}'"))?;
        }

        let planes = |spec: &TableSpec| {
            let names = Vec::from_iter(spec.schema.planes.iter().map(|p| p.name.as_str()));
            format!("the planes {}", names.join(", "))
        };
        let padding = |spec: &TableSpec| match spec.padding_key {
            Some(key) => format!("the padding key {key}"),
            None => "no padding key".into(),
        };
        let default = |spec: &TableSpec| format!("the default value {}", spec.default_value);
        let (has, gives) = if key_words(&spec) != key_words(wanted) {
            (key_words(&spec), key_words(wanted))
        } else if !spec.schema.is_stored_like(&wanted.schema) {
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
}
