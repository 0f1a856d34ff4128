//! Publishes the rows of one table as a new sealed version of another, without a file.
//!
//! The source takes pushes meanwhile. Each row is whole, and has the value that it had when it was
//! read. Readers of the target switch to the new version at once (I-8).
//!
//! `job` publishes the rows that many processes have written, each as a `task`.

mod job;
mod task;

pub use job::{JobOptions, VersionJob};
pub use task::{Receipt, TaskWriter};

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, CreateOptions, Missing};
use mneme_files::Spool;
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::publish::{KnownErasure, Source};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Optimizer, TableKind, TableSpec, TierChoice};

use crate::bulk::{
    self, Batch, ConvertedRows, Converter, Keys, PulledRows, ReadVersion, RowSink, RowSource,
    SpooledRows, elements,
};
use crate::engram::check_rule;
use crate::error::{check_not_cache, check_same_nodes, check_same_tier};
use crate::import::find;
use crate::progress::{OnProgress, report};
use crate::setters::setters;
use crate::snapshots::StagedRows;
use crate::text::in_full;
use crate::version::{
    Loaded, NewVersion, Origin, Target, VersionOptions, VersionRows, publish_all, version_setters,
};
use crate::{AdminError, Meaning, Progress, Published};

/// A new version of a table, made from another table. Its options are those of
/// `mneme table publish --from`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Publish {
    name: String,
    source: String,
    through: Option<String>,
    tier: Option<TierChoice>,
    nodes: Option<u32>,
    version: VersionOptions,
}

/// Refuses a mutable table with rows: a version from `source` would make it read-only.
fn check_not_in_use(table: &Table, name: &str, source: &str) -> Result<(), AdminError> {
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

/// Whether keys can come and go while the table is read.
fn may_lose_keys(table: &TableMap) -> bool {
    table.generation.0 == 0 && table.spec.kind == TableKind::Hashed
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

/// The rows of a table, and a check that follows each pass over them.
struct CheckedRows<'a> {
    rows: &'a mut dyn RowSource<AdminError>,
    /// Fails if the table was replaced or reset since the read began.
    check: &'a dyn Fn() -> Result<(), AdminError>,
}

impl RowSource<AdminError> for CheckedRows<'_> {
    fn total_rows(&self) -> u64 {
        self.rows.total_rows()
    }

    fn keys(&self) -> Option<&Spool> {
        self.rows.keys()
    }

    fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        self.rows.send_to(sink)?;
        (self.check)()
    }
}

/// Rows of `stride` bytes in memory, from row 0 on.
struct RowsInMemory<'a> {
    bytes: &'a [u8],
    stride: usize,
}

impl RowSource<AdminError> for RowsInMemory<'_> {
    fn total_rows(&self) -> u64 {
        (self.bytes.len() / self.stride) as u64
    }

    fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        bulk::batch_ranges(self.bytes.len() / self.stride, self.stride).try_for_each(|ids| {
            let rows = self.bytes[ids.start * self.stride..ids.end * self.stride].to_vec();
            let keys = Keys::Range(ids.start as u64..ids.end as u64);
            sink(&Batch::new(keys, rows))
        })
    }
}

/// Publishes `bytes` as a version of the dense table `name`, which must have as many rows.
///
/// # Errors
/// As [`Publish::run`].
pub fn publish_bytes(
    client: &Client,
    name: &str,
    bytes: &[u8],
    progress: OnProgress<'_>,
) -> Result<Published, AdminError> {
    let table = client.table(name)?;
    let stride = table.spec().row_bytes() as usize;
    let given = bytes.len() as u64;
    let layout = table.spec().dense_layout();
    if layout.is_none_or(|all| all.rows() * stride as u64 != given) {
        let line = format!("table '{name}' is not a dense table with exactly {given} B of rows");
        return Err(AdminError::Mismatch(line));
    }
    let mut rows = RowsInMemory { bytes, stride };
    let options = VersionOptions::default();
    let version = NewVersion::new(client, name, Target::existing(&table), &options);
    version.publish(&mut ConvertedRows::new(&mut rows, None), progress)
}

impl Publish {
    /// A new version of the table `name` with the rows of the table `source`. If `name` does not
    /// exist, it is created with the keys, planes and number of copies of `source`, and with its
    /// shards if it is a mutable hashed table, which may still grow.
    pub fn new(name: impl Into<String>, source: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            source: source.into(),
            through: None,
            tier: None,
            nodes: None,
            version: VersionOptions::default(),
        }
    }

    setters! {
        /// A repository through which the nodes pass the rows to each other, so that none passes
        /// through this process. Each shard is then from one moment.
        pub fn through(impl Into<Option<String>>);
        /// The tier of a new table, by default the source's. An existing table must be in this
        /// tier.
        pub fn tier(impl Into<Option<TierChoice>>);
        /// The nodes that each copy of a new table is placed on, by default as for the source.
        pub fn nodes(impl Into<Option<u32>>);
    }

    version_setters!(version);

    /// Copies the rows and publishes them.
    ///
    /// # Errors
    /// [`AdminError`] if the tables do not fit each other, a value does not fit the dtype, or a
    /// call fails. The table then serves what it served before; one that was created for
    /// this version is dropped.
    pub fn run(&self, client: &Client) -> Result<Published, AdminError> {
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
    ) -> Result<Published, AdminError> {
        Ok(Self::run_all(std::slice::from_ref(self), client, progress)?.remove(0))
    }

    /// Copies the rows of several tables, and then publishes all versions at once, or none.
    ///
    /// # Errors
    /// As [`Publish::run`].
    pub fn run_all(
        all: &[Self],
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<Vec<Published>, AdminError> {
        let mut names = BTreeSet::new();
        let mut full = all.iter().map(|own| in_full(client, &own.name));
        if let Some(name) = full.find(|name| !names.insert(name.clone())) {
            let line = format!("table '{name}' is named twice: give it one source");
            return Err(AdminError::Options(line));
        }
        // Each table's version is noted before any is loaded.
        let targets = all.iter().map(|own| existing(client, &own.name));
        let targets = targets.map(|found| Ok(found?.as_ref().map(Target::existing)));
        let targets: Vec<_> = targets.collect::<Result<_, AdminError>>()?;
        let open = |own: &Self| (client.table(&own.source)).map(|table| (table.resets(), table));
        let sources: Vec<_> = all.iter().map(open).collect::<Result<_, _>>()?;
        let load = |(own, target)| Self::load(own, client, target, all.len() > 1, progress);
        let loaded = all.iter().zip(targets).map(load);
        let loaded = loaded.collect::<Result<_, _>>()?;
        // A restore may have come between two sources.
        for (own, (resets, table)) in all.iter().zip(sources) {
            let name = &own.source;
            let event = match client.table_by_id(table.id()) {
                Err(ClientError::Refused(Refusal::UnknownTable { .. })) => Some("dropped"),
                now => (now?.resets() != resets).then_some("restored or reset"),
            };
            if let Some(event) = event {
                return Err(AdminError::Mismatch(format!(
                    "table '{name}' was {event} during the publish: no table has switched"
                )));
            }
        }
        publish_all(loaded)
    }

    fn load<'a>(
        &'a self,
        client: &'a Client,
        target: Option<Target>,
        waits: bool,
        progress: OnProgress<'_>,
    ) -> Result<Loaded<'a>, AdminError> {
        let table = client.table(&self.source)?.without_staleness();
        table.check_restored()?;
        check_not_cache(&table, "a sealed version")?;
        let read = ReadVersion::of(&table);
        let begun = &read.map;
        let origin = format!("table '{}'", begun.spec.full_name());
        let (spec, options) = self.wanted_table(begun, &origin)?;
        let schema = spec.schema.clone();
        let converter = || Converter::between(&begun.spec.schema, &schema, &origin);
        let mut warnings = Vec::new();
        let existing = match &target {
            Some(Target::Existing(own, _)) => Some(own.clone()),
            _ => None,
        };
        if let Some(own) = &existing {
            self.check_target(own, &spec, begun)?;
            let pad_ends_text = begun.options.pad_ends_text;
            warnings.extend(check_rule(
                &own.map(),
                pad_ends_text,
                self.version.checks(),
            )?);
        }
        let target = target.unwrap_or_else(|| Target::New((spec, options).into()));
        let mut version = NewVersion::new(client, &self.name, target, &self.version);
        version.meaning = Meaning::of(&begun.options);
        version.origin = Origin {
            sources: Source::of_copy(&begun.spec, &begun.options.sources),
            erasures: vec![KnownErasure::of(begun)],
        };
        let load = |source: &mut dyn VersionRows, progress: OnProgress<'_>| {
            version.load(source, waits, progress)
        };
        let deadline = Some(self.version.deadline());
        let mut loaded = if let Some(repository) = &self.through {
            job::check_permitted(client, &self.name, existing.as_ref())?;
            let (rows, retries) = StagedRows::take(client, &table, repository, deadline, progress)?;
            let copies = existing.map_or(begun.options.copies(), |own| own.map().options.copies());
            let loaded = load(&mut rows.for_nodes(copies), progress);
            let left = rows.staging.remove().err().map(|error| error.to_string());
            warnings.extend(retries.into_iter().chain(left));
            loaded?
        } else {
            let check = &|| {
                read.check().map_err(AdminError::Mismatch)?;
                self.check_source(client, begun)
            };
            let spool = || Spool::new(begun.spec.key_type);
            let copy = |rows: &mut dyn RowSource<_>, progress: OnProgress<'_>| {
                let rows = &mut CheckedRows { rows, check };
                load(&mut ConvertedRows::new(rows, converter()), progress)
            };
            let pull = |progress: OnProgress<'_>| {
                let keys = bulk::sorted_keys::<AdminError>(&table, spool(), deadline)?;
                let mut options = bulk::pull_options(false, deadline);
                if may_lose_keys(begun) {
                    options.missing = Missing::Error;
                }
                let mut rows = PulledRows::new(&table, &begun.spec, keys.as_ref(), options);
                copy(&mut rows, progress)
            };
            let removes_rows = may_lose_keys(begun) && begun.options.retention.removes_rows();
            let is_gone = |pulled: &Result<_, _>| match pulled {
                Err(AdminError::Client { cause, .. }) => bulk::is_key_gone(cause),
                _ => false,
            };
            let pulled = (!removes_rows).then(|| pull(progress));
            if let Some(pulled) = pulled.filter(|pulled| !is_gone(pulled)) {
                pulled?
            } else {
                let scans = (0..begun.spec.shards).map(|shard| table.scan_shard(shard, deadline));
                let stride = begun.spec.row_bytes() as usize;
                let go_on = || report(progress, Progress::new(0, 0), AdminError::Interrupted);
                let mut rows = SpooledRows::scan(&table, scans, stride, spool(), go_on)?;
                copy(&mut rows, progress)?
            }
        };
        loaded.report.from.clone_from(&self.source);
        loaded.report.warnings.splice(..0, warnings);
        Ok(loaded)
    }

    /// The table that is created if none exists.
    fn wanted_table(
        &self,
        from: &TableMap,
        origin: &str,
    ) -> Result<(TableSpec, CreateOptions), AdminError> {
        if self.name == self.source {
            return Err(AdminError::Options(format!(
                "--from names the table itself: publish into another, or end its training with \
                 `mneme table seal {}`",
                from.spec.full_name()
            )));
        }
        let schema = self.version.schema_of(&from.spec.schema, origin)?;
        let copies = from.options.copies();
        let mut options = CreateOptions::default()
            .pad_ends_text(from.options.pad_ends_text)
            .replicas(copies)
            .nodes(self.nodes.or(Some(from.options.nodes).filter(|n| *n > 0)));
        let mut shards = self.version.shards.map_or(0, Into::into);
        // A growing table's first version does not predict the size of later ones.
        if shards == 0 && may_lose_keys(from) && self.nodes.is_none_or(|n| n <= from.spec.shards) {
            let sets = from.shards.iter().flat_map(|set| &set.replicas);
            let nodes = BTreeSet::from_iter(sets.map(|copy| copy.node)).len() as u32;
            options = options.nodes_max(nodes.div_ceil(copies));
            shards = from.spec.shards;
        }
        let spec = TableSpec {
            key_type: from.spec.key_type,
            default_value: from.spec.default_value,
            padding_key: from.spec.padding_key,
            engram: from.spec.engram.clone(),
            rdma_reads: from.spec.rdma_reads,
            tier: self.tier.unwrap_or(from.options.tier_of(&from.spec)),
            shards,
            ..TableSpec::new(self.name.clone(), from.spec.kind, schema)
        };
        Ok((spec, options))
    }

    /// Refuses a table that is being trained, or whose keys or rows differ from `wanted`.
    fn check_target(
        &self,
        target: &Table,
        wanted: &TableSpec,
        from: &TableMap,
    ) -> Result<(), AdminError> {
        let spec = target.spec();
        let name = spec.full_name();
        check_same_tier(&target.map(), self.tier)?;
        check_same_nodes(&target.map(), self.nodes)?;
        if self.version.shards.is_some_and(|n| n.get() != spec.shards) {
            return Err(AdminError::Mismatch(format!(
                "table '{name}' keeps its {} shards: leave --shards out, or use a new table",
                spec.shards
            )));
        }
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
        let needs_cast =
            |own: &_| wanted.schema.dtype() != Some(*own) && self.version.quantize.is_none();
        let remedy = match spec.schema.dtype().filter(needs_cast) {
            Some(dtype) => format!("give --cast {dtype}"),
            None => bulk::quantize_remedy(&spec.schema, &wanted.schema)
                .unwrap_or_else(|| "publish into another table".into()),
        };
        Err(AdminError::Mismatch(format!(
            "table '{name}' has {has}, and '{source}' would give it {gives}: {remedy}"
        )))
    }

    /// Refuses a source whose rows were replaced as a whole while they were read.
    fn check_source(&self, client: &Client, begun: &TableMap) -> Result<(), AdminError> {
        let now = client.table_by_id(begun.table)?.map();
        // A reset creates every shard again. A fail-over or a move changes only some of them.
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
        Err(AdminError::Mismatch(line))
    }
}
