//! A version that many processes write, and that one commit publishes.
//!
//! Each attempt of a task writes files of its own into a repository. The commit has the nodes load
//! the files that its receipts name, so those of other attempts are never read.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::ControlFlow;
use std::time::UNIX_EPOCH;

use mneme_client::blocking::{Client, Table};
use mneme_client::{CreateOptions, NodeFault};
use mneme_proto::control::NodeRequest;
use mneme_proto::conversion::Errors;
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::limits::{SHARDS_MAX, SHARDS_PER_NODE_DEFAULT};
use mneme_proto::map::TableState;
use mneme_proto::mix64::shard_of_key;
use mneme_proto::publish::check_published;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Optimizer, RowSchema, TableKind, TableSpec, TierChoice};
use mneme_proto::snapshot::{RowShape, SnapshotId, SnapshotRequest};
use mneme_proto::string_ids::KeyType;
use serde::{Deserialize, Serialize};

use super::task::WrittenShard;
use super::{Receipt, check_not_in_use, existing, key_words};
use crate::bulk::{ConvertedRows, elements, quantize_remedy};
use crate::capacity::{self, Incoming};
use crate::error::{check_not_cache, check_same_tier, table_conflict};
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::snapshots::{Earlier, StagedRows, Staging};
use crate::text::of;
use crate::version::{
    Began, Changes, Load, MergedRows, NewVersion, Target, VersionOptions, VersionRows,
    check_mergeable, check_nothing_staged, no_base_warning, not_begun, version_setters,
};
use crate::{AdminError, Definition, Meaning, Merged, Published, Quantized, RowKeys};

/// Fails if the job's files have been removed.
fn check_open(staging: &Staging<'_>) -> Result<(), AdminError> {
    if !staging.exists()? {
        let why = "the job has ended: it was committed, aborted or pruned";
        return Err(AdminError::Options(why.into()));
    }
    Ok(())
}

/// The options of a [`VersionJob`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[must_use]
pub struct JobOptions {
    name: String,
    pub(super) through: String,
    create: Option<RowSchema>,
    key_type: Option<KeyType>,
    dense: bool,
    replicas: Option<u32>,
    tier: Option<TierChoice>,
    #[serde(default)]
    merge: bool,
    definition: Option<Definition>,
    #[serde(flatten)]
    version: VersionOptions,
}

/// A version that is being written. It can be serialized for other processes, and holds no secret.
///
/// ```no_run
/// # fn run(client: &mneme_client::blocking::Client) -> Result<(), mneme_admin::AdminError> {
/// let job = mneme_admin::JobOptions::new("items", "staging").begin(client)?;
/// // Each task gets all rows of some shards. This one has them all.
/// let mut task = job.writer(0..job.shards())?;
/// task.put(&[7, 42], &[0.5, 0.5, 1.0, 1.0])?;
/// job.commit(client, &[task.finish()?])?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Serialize, Deserialize)]
#[must_use]
pub struct VersionJob {
    pub(super) options: JobOptions,
    pub(super) id: SnapshotId,
    /// Where the repository's files are.
    pub(super) url: String,
    /// The keys, rows and shards of the files.
    pub(super) spec: TableSpec,
    /// The table, if it existed when the job began.
    table: Option<TableId>,
    /// The table's version when the job began.
    #[serde(default)]
    began: TableGeneration,
    /// The table's last erasure when the job began, or that time if there was no table. A job of
    /// release 0.6.0 has none.
    #[serde(default)]
    erased_ms: Option<u64>,
    /// No digest of a table covers this key's row.
    pub(super) padding_key: Option<u64>,
}

/// The rows of a job. They are published once, and only while the job is open.
struct JobRows<'a> {
    rows: &'a mut dyn VersionRows,
    staging: &'a Staging<'a>,
    written: &'a [&'a WrittenShard],
}

impl VersionRows for JobRows<'_> {
    fn rows(&self) -> u64 {
        self.rows.rows()
    }

    fn merged(&self) -> Option<Merged> {
        self.rows.merged()
    }

    fn is_sent_from_here(&self) -> bool {
        self.rows.is_sent_from_here()
    }

    fn non_finite_rows(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<u64, AdminError> {
        match self.merged() {
            Some(_) => self.rows.non_finite_rows(to, reads_all, progress),
            None => Ok(self.written.iter().map(|own| own.non_finite_rows).sum()),
        }
    }

    fn incoming(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<Incoming, AdminError> {
        self.rows.incoming(to, reads_all, progress)
    }

    fn fill(
        &mut self,
        table: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        self.staging.claim(table, load.loader.generation())?;
        self.rows.fill(table, load, progress)?;
        // No node has seen the rows before their conversion.
        let mut filled = self.written.iter().filter(|own| own.stored.is_some());
        let digest = filled.try_fold(0, |sum, own| Some(own.source_digest?.wrapping_add(sum)));
        load.has_source_digest = digest.is_some() && self.merged().is_none();
        load.sums.source_digest = digest.unwrap_or(0);
        Ok(())
    }

    fn confirm(&self) -> Result<(), AdminError> {
        check_open(self.staging)
    }
}

/// Fails if the client may not publish a version, so that no rows are staged in vain.
pub(super) fn check_permitted(
    client: &Client,
    name: &str,
    table: Option<&Table>,
) -> Result<(), AdminError> {
    let Some(table) = table else {
        return Ok(client.check_quota(name, 0)?);
    };
    if table.state() == TableState::Mutable {
        // Only an admin of the table may list its grants.
        client
            .grants(name)
            .map_err(|error| not_begun(error, name))?;
    } else if table.state() == TableState::Sealed
        && let Ok((_, nodes)) = table.serving_nodes()
    {
        // This needs the grant `write`, and changes nothing.
        let request = SnapshotRequest::RenewLoad {
            generation: 0.into(),
        };
        let request = NodeRequest::Snapshot {
            table: table.id(),
            request,
        };
        let mut answers = client.ask_nodes(&[(&nodes[0], request)], client.config().deadline)?;
        if let Some(Err(NodeFault::Refused(refusal @ Refusal::NotPermitted { .. }))) = answers.pop()
        {
            return Err(refusal.into());
        }
    }
    Ok(())
}

impl JobOptions {
    /// A new version of the table `name`, whose rows pass through the repository `through`. By
    /// default the job has as many shards as the table, or 16 for each node. A table that exists
    /// keeps its own.
    pub fn new(name: impl Into<String>, through: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            through: through.into(),
            create: None,
            key_type: None,
            dense: false,
            replicas: None,
            tier: None,
            merge: false,
            definition: None,
            version: VersionOptions::default(),
        }
    }

    setters! {
        /// Makes the commit create the table with this row schema. An existing table must have the
        /// same.
        pub fn create(impl Into<Option<RowSchema>>);
        /// The keys of a new table, by default integers. An existing table must have the same.
        pub fn key_type(impl Into<Option<KeyType>>);
        /// Makes a new table dense. The keys are then the row ids from 0 on, without a gap.
        pub fn dense(bool);
        /// The copies of each shard of a new table. An existing table must have as many.
        pub fn replicas(impl Into<Option<u32>>);
        /// The tier of a new table. An existing table must have the same.
        pub fn tier(impl Into<Option<TierChoice>>);
        /// Makes the version from the one that the table has when the job begins: the job's rows
        /// replace those of their keys, or are added. They pass through the process that commits.
        pub fn merge(bool);
        /// Gives a new table the definition of the table that the rows come from.
        #[doc(hidden)]
        pub fn definition(Option<Definition>);
    }

    version_setters!(version);

    /// Begins the job. No table changes, and no memory is reserved.
    ///
    /// # Errors
    /// [`AdminError`] if the options do not fit the table, or if the client may not write the
    /// table and the repository.
    pub fn begin(self, client: &Client) -> Result<VersionJob, AdminError> {
        let table = match &self.create {
            Some(_) => existing(client, &self.name)?,
            None => Some(client.table(&self.name)?),
        };
        check_permitted(client, &self.name, table.as_ref())?;
        let began = match &table {
            Some(table) => Began::of(&table.map()),
            None => Began {
                version: TableGeneration(0),
                erased_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
            },
        };
        let spec = self.spec(client, table.as_ref().map(Table::spec).as_deref())?;
        if let Some(required) = self.version.if_version {
            check_published(&spec, began.version, required.into())?;
        }
        match &table {
            Some(table) => self.check_table(table, &spec)?,
            None => {
                let options = self.new_table(spec.clone()).1.table_options();
                let copies = options.map_err(Refusal::from)?.copies();
                capacity::check_cluster(client, &self.name, (spec.clone(), copies), 0, true, 0)?;
            }
        }
        let mut repositories = client.repositories()?.into_iter();
        let repository = repositories.find(|known| known.name == self.through);
        Ok(VersionJob {
            id: Staging::begin(client, &self.through, self.version.deadline)?.id,
            url: repository.map(|known| known.url).unwrap_or_default(),
            spec,
            padding_key: match &table {
                Some(table) => table.spec().padding_key,
                None => self.definition.as_ref().and_then(|own| own.padding_key),
            },
            table: table.map(|table| table.id()),
            began: began.version,
            erased_ms: Some(began.erased_ms),
            options: self,
        })
    }

    /// Completes the spec of a table that the job creates.
    fn new_table(&self, mut spec: TableSpec) -> (TableSpec, CreateOptions) {
        let mut options = CreateOptions::default().replicas(self.replicas.unwrap_or(1));
        if let Some(definition) = &self.definition {
            definition.apply(&mut spec, &mut options);
        }
        (spec, options)
    }

    /// The spec that the options ask for. Unset options take their values from `table`.
    fn spec(&self, client: &Client, table: Option<&TableSpec>) -> Result<TableSpec, AdminError> {
        let defined = self.definition.as_ref().map(Definition::schema);
        let dim = self.create.as_ref().map(RowSchema::dim);
        let has_dim = |own: &&RowSchema| own.validate().is_ok() && dim == Some(own.dim());
        let given = defined.as_ref().filter(has_dim).or(self.create.as_ref());
        let given = given
            .or(table.map(|own| &own.schema))
            .expect("`begin` has one");
        let schema = self.version.schema_of(given, "the job")?;
        let is_dense = self.dense || table.is_some_and(|own| own.kind != TableKind::Hashed);
        let kind = if is_dense {
            TableKind::Dense { rows: 0 }
        } else {
            TableKind::Hashed
        };
        let shards = self.version.shards.map(NonZeroU32::get);
        let shards = match shards.or(table.map(|own| own.shards)) {
            Some(shards) => shards,
            None => (client.status()?.nodes.len() as u32 * SHARDS_PER_NODE_DEFAULT)
                .next_power_of_two()
                .min(SHARDS_MAX),
        };
        let key_type = self.key_type.or(table.map(|own| own.key_type));
        let spec = TableSpec {
            tenant: client.config().tenant.clone(),
            key_type: key_type.unwrap_or_default(),
            tier: self.tier.unwrap_or_default(),
            shards,
            ..TableSpec::new(self.name.clone(), kind, schema)
        }
        .with_name_split();
        spec.validate().map_err(Refusal::from)?;
        Ok(spec)
    }

    /// Refuses a table that is being trained, or that differs from `wanted`.
    fn check_table(&self, table: &Table, wanted: &TableSpec) -> Result<(), AdminError> {
        let map = table.map();
        let name = map.spec.full_name();
        check_not_cache(table, "a sealed version")?;
        table.check_restored()?;
        check_same_tier(&map, self.tier)?;
        if map.state != TableState::Loading {
            let is_sealed = map.generation.0 != 0;
            let options = &map.options;
            let checked = options.check_unprotected(&map.spec, "replaced", is_sealed);
            checked.map_err(|refusal| refusal.of_table(&self.name))?;
        }
        if self.merge {
            check_mergeable(&map, &RowKeys::default())?;
            check_nothing_staged(table, self.version.no_publish)?;
        }
        if map.spec.optimizer != Optimizer::None {
            check_not_in_use(table, &self.name, "this job")?;
        }
        let traits = |spec: &TableSpec, copies: u32| {
            [
                key_words(spec),
                format!("rows of {}", elements(&spec.schema)),
                of(copies.into(), "replica"),
            ]
        };
        let copies = map.options.copies();
        let mut pairs = traits(&map.spec, copies)
            .into_iter()
            .zip(traits(wanted, self.replicas.unwrap_or(copies)));
        let Some((has, gives)) = pairs.find(|(has, gives)| has != gives) else {
            return Ok(());
        };
        let remedy = quantize_remedy(&map.spec.schema, &wanted.schema)
            .unwrap_or_else(|| "leave that option out, or publish into another table".into());
        Err(AdminError::Mismatch(format!(
            "table '{name}' has {has}, and the job {gives}: {remedy}"
        )))
    }
}

impl VersionJob {
    /// The number of shards. All rows of a shard must go to one task.
    #[must_use]
    pub const fn shards(&self) -> u32 {
        self.spec.shards
    }

    /// The shard of an integer key, or of the [`string_key`](mneme_client::string_key) of an id.
    #[must_use]
    pub fn shard_of(&self, key: u64) -> u32 {
        match self.spec.dense_layout() {
            Some(layout) => layout.shard_of(key),
            None => shard_of_key(key, self.spec.shards),
        }
    }

    fn staging<'a>(&self, client: &'a Client) -> Result<Staging<'a>, AdminError> {
        let through = &self.options.through;
        let deadline = self.options.version.deadline;
        Ok(Staging::open(client, through, self.id, deadline)?)
    }

    /// Ends the job and removes its files. It does nothing if the job has ended.
    ///
    /// # Errors
    /// The repository cannot be reached, or another principal has begun the job.
    pub fn abort(&self, client: &Client) -> Result<(), AdminError> {
        Ok(self.staging(client)?.remove()?)
    }

    /// Publishes the rows of these receipts as one version (I-8), and removes the job's files.
    ///
    /// # Errors
    /// [`AdminError`] if a shard is in no receipt or in two that differ, if a dense table would
    /// lack a row, or if the rows do not fit. The job then stays open, and the commit can be
    /// repeated. No repeat publishes the rows a second time.
    pub fn commit(&self, client: &Client, receipts: &[Receipt]) -> Result<Published, AdminError> {
        let go_on = &mut |_| ControlFlow::Continue(());
        self.commit_with(client, receipts, RowKeys::default(), go_on)
    }

    /// Lets the commit publish a version that the checks refuse: see [`JobOptions::force`]. A job
    /// that they have refused is still open.
    pub const fn force(mut self, force: bool) -> Self {
        self.options.version.force = force;
        self
    }

    /// Records in the table the metadata that the tasks found in their data frames, unless it is
    /// recorded already.
    #[doc(hidden)]
    pub fn with_meaning(mut self, meaning: Meaning) -> Self {
        self.options.definition.get_or_insert_default().meaning = meaning;
        self
    }

    /// As [`VersionJob::commit`]. A merge also deletes the keys `deleted`. `progress` is called
    /// meanwhile, and may stop the commit.
    ///
    /// # Errors
    /// As [`VersionJob::commit`].
    pub fn commit_with(
        &self,
        client: &Client,
        receipts: &[Receipt],
        deleted: RowKeys,
        progress: OnProgress<'_>,
    ) -> Result<Published, AdminError> {
        if !(self.options.merge || deleted.numbers.is_empty()) {
            return Err(AdminError::Options("--delete-keys needs --merge".into()));
        }
        let deleted = deleted.into_type(self.spec.key_type);
        let deleted = deleted.map_err(AdminError::Mismatch)?;
        let written = self.shards_of(receipts)?;
        let stored = written.iter().filter_map(|shard| shard.stored.clone());
        let staged = StagedRows {
            staging: self.staging(client)?,
            spec: self.spec.clone(),
            shape: RowShape::of(&self.spec, true),
            shards: stored.collect(),
        };
        check_open(&staged.staging)?;
        let target = self.target(client, staged.rows(), &written)?;
        let earlier = match &target {
            Target::Existing(table, _) => Some(staged.staging.settle(table)?),
            Target::New(_) => None,
        };
        let mut published = match earlier {
            Some(Earlier::Published(generation)) => Published {
                table: self.options.name.clone(),
                generation: generation.0,
                rows: staged.rows(),
                bytes: staged.rows() * u64::from(self.spec.row_bytes()),
                ..Published::default()
            },
            _ => self.publish(client, target, (&staged, &written), &deleted, progress)?,
        };
        let mut errors = Errors::default();
        receipts.iter().for_each(|receipt| errors += receipt.errors);
        published.quantized = Quantized::of(&self.spec.schema, errors);
        published.from = self.options.through.clone();
        let left = staged.staging.remove().err().map(|error| error.to_string());
        published.warnings.extend(left);
        Ok(published)
    }

    /// Whether the job's rows are merged into a version. The first one has nothing to merge into.
    const fn merges(&self) -> bool {
        self.options.merge && self.began.0 != 0
    }

    fn publish(
        &self,
        client: &Client,
        target: Target,
        (staged, written): (&StagedRows<'_>, &[&WrittenShard]),
        deleted: &RowKeys,
        progress: OnProgress<'_>,
    ) -> Result<Published, AdminError> {
        let mut options = self.options.version.clone();
        if self.options.merge {
            options.if_version = Some(self.began.0);
        }
        let name = self.spec.full_name();
        let mut version = NewVersion::new(client, &name, target.clone(), &options);
        if let Some(definition) = &self.options.definition {
            version.meaning = definition.meaning.clone();
        }
        let rows: &mut dyn VersionRows = match &target {
            Target::Existing(table, base) if self.merges() => {
                check_mergeable(&table.map(), deleted)?;
                let mut read = staged.for_nodes(1);
                let changes = Changes {
                    base: base.version,
                    rows: ConvertedRows::new(&mut read, None),
                    deleted,
                    dense_rows: None,
                    deadline: options.deadline(),
                };
                &mut MergedRows::plan(client, table, changes, progress)?
            }
            Target::Existing(table, _) => &mut staged.for_nodes(table.map().options.copies()),
            Target::New(_) => &mut staged.for_nodes(self.options.replicas.unwrap_or(1)),
        };
        let mut rows = JobRows {
            rows,
            staging: &staged.staging,
            written,
        };
        let mut published = version.publish(&mut rows, progress)?;
        if self.options.merge && !self.merges() {
            published.warnings.push(no_base_warning(&name));
        }
        published.table.clone_from(&self.options.name);
        Ok(published)
    }

    /// Returns one attempt for each shard, in order.
    fn shards_of<'r>(&self, receipts: &'r [Receipt]) -> Result<Vec<&'r WrittenShard>, AdminError> {
        let refuse = |why: String| Err(AdminError::Mismatch(why));
        if receipts.iter().any(|receipt| receipt.job != self.id) {
            return refuse("a receipt belongs to another job".into());
        }
        let mut shards = BTreeMap::new();
        for (shard, own) in receipts.iter().flat_map(|receipt| &receipt.shards) {
            if shards.entry(*shard).or_insert(own).digest != own.digest {
                return refuse(format!(
                    "shard {shard} is in two receipts with different rows: give all rows of a \
                     shard to one task, and commit one attempt of each task"
                ));
            }
        }
        if let Some(shard) = (0..self.shards()).find(|shard| !shards.contains_key(shard)) {
            return refuse(format!(
                "shard {shard} is in no receipt: a task is missing, or has not named a shard for \
                 which it got no rows"
            ));
        }
        Ok(shards.into_values().collect())
    }

    /// Checks the rows as a whole, and the table as it is now.
    fn target(
        &self,
        client: &Client,
        rows: u64,
        written: &[&WrittenShard],
    ) -> Result<Target, AdminError> {
        let options = &self.options;
        let name = self.spec.full_name();
        let mut spec = TableSpec {
            name: name.clone(),
            shards: options.version.shards.map_or(0, NonZeroU32::get),
            ..self.spec.clone()
        };
        let last = written.iter().map(|own| own.last_key).fold(0, u64::max);
        match &mut spec.kind {
            _ if self.merges() => {}
            TableKind::Dense { .. } if rows == 0 => {
                return Err(AdminError::Mismatch(format!(
                    "the job has no rows for table '{name}'"
                )));
            }
            TableKind::Dense { .. } if last >= rows => {
                return Err(AdminError::Mismatch(format!(
                    "the job has {rows} rows and the key {last}, and dense table '{name}' needs \
                     all rows from 0 on"
                )));
            }
            TableKind::Dense { rows: own } => *own = rows,
            TableKind::Hashed => {}
        }
        let existing = existing(client, &name)?;
        if self.table.is_some() && self.table != existing.as_ref().map(Table::id) {
            return Err(table_conflict(&self.spec, "it was dropped during the job").into());
        }
        let Some(table) = existing else {
            return Ok(Target::New(options.new_table(spec).into()));
        };
        options.check_table(&table, &spec)?;
        let began = Began {
            version: self.began,
            erased_ms: self.erased_ms.unwrap_or(table.map().options.erased_ms),
        };
        Ok(Target::Existing(table, began))
    }
}
