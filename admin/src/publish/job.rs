//! A version that many processes write, and that one commit publishes.
//!
//! Each attempt of a task writes files of its own into a repository. The commit has the nodes load
//! the files that its receipts name, so those of other attempts are never read.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::ControlFlow;
use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{CreateOptions, NodeFault};
use mneme_proto::control::NodeRequest;
use mneme_proto::conversion::Errors;
use mneme_proto::ids::TableId;
use mneme_proto::limits::{SHARDS_MAX, SHARDS_PER_NODE_DEFAULT};
use mneme_proto::map::TableState;
use mneme_proto::mix64::shard_of_key;
use mneme_proto::quantization::Quantization;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Optimizer, RowSchema, TableKind, TableSpec, TierChoice};
use mneme_proto::snapshot::{RowShape, SnapshotId, SnapshotRequest};
use mneme_proto::string_ids::KeyType;
use serde::{Deserialize, Serialize};

use super::task::WrittenShard;
use super::version::NewVersion;
use super::{Published, Receipt, check_not_in_use, existing, key_words};
use crate::bulk::LoadEnd;
use crate::bulk::quantize_remedy;
use crate::error::{check_not_cache, check_same_tier};
use crate::import::{elements, not_begun};
use crate::limits::LONG_STEP_DEADLINE;
use crate::setters::setters;
use crate::snapshots::{Earlier, StagedRows, Staging};
use crate::text::of;
use crate::{ImportError, Quantized, capacity};

pub(super) const ENDED: &str = "the job has ended: it was committed, aborted or pruned";

/// The options of a [`VersionJob`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[must_use]
pub struct JobOptions {
    name: String,
    pub(super) through: String,
    create: Option<RowSchema>,
    key_type: Option<KeyType>,
    dense: bool,
    /// The job's spec has it from its start on.
    #[serde(skip)]
    quantize: Option<Quantization>,
    shards: Option<NonZeroU32>,
    replicas: Option<u32>,
    tier: Option<TierChoice>,
    replace_previous: bool,
    min_rows: u64,
    deadline: Option<Duration>,
}

/// A version that is being written. It can be serialized for other processes, and holds no secret.
///
/// ```no_run
/// # fn run(client: &mneme_client::blocking::Client) -> Result<(), mneme_admin::ImportError> {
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
}

/// Fails if the client may not publish a version, so that no rows are staged in vain.
pub(super) fn check_permitted(
    client: &Client,
    name: &str,
    table: Option<&Table>,
) -> Result<(), ImportError> {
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
        let answer = client
            .ask_nodes(&[(&nodes[0], request)], client.config().deadline)?
            .pop();
        if let Some(Err(NodeFault::Refused(refusal @ Refusal::NotPermitted { .. }))) = answer {
            return Err(refusal.into());
        }
    }
    Ok(())
}

impl JobOptions {
    /// A new version of the table `name`, whose rows pass through the repository `through`.
    pub fn new(name: impl Into<String>, through: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            through: through.into(),
            create: None,
            key_type: None,
            dense: false,
            quantize: None,
            shards: None,
            replicas: None,
            tier: None,
            replace_previous: false,
            min_rows: 0,
            deadline: None,
        }
    }

    setters! {
        /// Has the commit create the table with these rows. One that exists must have them.
        pub fn create(impl Into<Option<RowSchema>>);
        /// The keys of a new table, by default integers. One that exists must have them.
        pub fn key_type(impl Into<Option<KeyType>>);
        /// Makes a new table dense. The keys are then the row ids from 0 on, without a gap.
        pub fn dense(bool);
        /// The quantization of a new table. One that exists must have it.
        pub fn quantize(impl Into<Option<Quantization>>);
        /// The shards of the job and of a new table, a power of two. By default the job has as many
        /// as the table, or 16 for each node. A table that exists keeps its own.
        pub fn shards(impl Into<Option<NonZeroU32>>);
        /// The copies of each shard of a new table. One that exists must have as many.
        pub fn replicas(impl Into<Option<u32>>);
        /// The tier of a new table. One that exists must have it.
        pub fn tier(impl Into<Option<TierChoice>>);
        /// Has the commit first release the version that is kept for a rollback.
        pub fn replace_previous(bool);
        /// Has the commit refuse a version with fewer rows.
        pub fn min_rows(u64);
        /// The deadline of each step. `None` stands for [`LONG_STEP_DEADLINE`].
        pub fn deadline(Option<Duration>);
    }

    /// Begins the job. No table changes, and no memory is reserved.
    ///
    /// # Errors
    /// [`ImportError`] if the options do not fit the table, or if the client may not write the
    /// table and the repository.
    pub fn begin(self, client: &Client) -> Result<VersionJob, ImportError> {
        let table = match &self.create {
            Some(_) => existing(client, &self.name)?,
            None => Some(client.table(&self.name)?),
        };
        check_permitted(client, &self.name, table.as_ref())?;
        let spec = self.spec(client, table.as_ref().map(Table::spec).as_deref())?;
        match &table {
            Some(table) => self.check_table(table, &spec)?,
            None => {
                let copies = self
                    .create_options()
                    .table_options()
                    .map_err(Refusal::from)?
                    .copies();
                capacity::check_cluster(client, &self.name, (spec.clone(), copies), 0, true, 0)?;
            }
        }
        let mut repositories = client.repositories()?.into_iter();
        let url = repositories
            .find(|known| known.name == self.through)
            .map(|known| known.url);
        Ok(VersionJob {
            id: Staging::begin(client, &self.through, self.deadline)?.id,
            url: url.unwrap_or_default(),
            spec,
            table: table.map(|table| table.id()),
            options: self,
        })
    }

    fn create_options(&self) -> CreateOptions {
        CreateOptions::default().replicas(self.replicas.unwrap_or(1))
    }

    /// What the options ask for. What they leave open is as in `table`.
    fn spec(&self, client: &Client, table: Option<&TableSpec>) -> Result<TableSpec, ImportError> {
        let mut schema = self
            .create
            .as_ref()
            .or(table.map(|own| &own.schema))
            .expect("`begin` has one")
            .clone();
        if let Some(to) = self.quantize {
            schema = to.schema(&schema.decoded()).map_err(Refusal::from)?;
        }
        let is_dense = self.dense || table.is_some_and(|own| own.kind != TableKind::Hashed);
        let kind = if is_dense {
            TableKind::Dense { rows: 0 }
        } else {
            TableKind::Hashed
        };
        let shards = match self
            .shards
            .map(NonZeroU32::get)
            .or(table.map(|own| own.shards))
        {
            Some(shards) => shards,
            None => (client.status()?.nodes.len() as u32 * SHARDS_PER_NODE_DEFAULT)
                .next_power_of_two()
                .min(SHARDS_MAX),
        };
        let spec = TableSpec {
            tenant: client.config().tenant.clone(),
            key_type: self
                .key_type
                .or(table.map(|own| own.key_type))
                .unwrap_or_default(),
            tier: self.tier.unwrap_or_default(),
            shards,
            ..TableSpec::new(self.name.clone(), kind, schema)
        }
        .with_name_split();
        spec.validate().map_err(Refusal::from)?;
        Ok(spec)
    }

    /// Refuses a table that is being trained, or that differs from `wanted`.
    fn check_table(&self, table: &Table, wanted: &TableSpec) -> Result<(), ImportError> {
        let map = table.map();
        let name = map.spec.full_name();
        check_not_cache(table, "a sealed version")?;
        table.check_restored()?;
        check_same_tier(&map, self.tier)?;
        if map.options.protected {
            let remedy =
                format!("it cannot be replaced until `mneme table set {name} --no-protect`");
            return Err(Refusal::table_state(&self.name, "protected", remedy).into());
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
        Err(ImportError::Mismatch(format!(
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

    fn staging<'a>(&self, client: &'a Client) -> Result<Staging<'a>, ImportError> {
        Ok(Staging::open(
            client,
            &self.options.through,
            self.id,
            self.options.deadline,
        )?)
    }

    /// Ends the job and removes its files. It does nothing if the job has ended.
    ///
    /// # Errors
    /// The repository cannot be reached, or another principal has begun the job.
    pub fn abort(&self, client: &Client) -> Result<(), ImportError> {
        Ok(self.staging(client)?.remove()?)
    }

    /// Publishes the rows of these receipts as one version (I-8), and removes the job's files.
    ///
    /// # Errors
    /// [`ImportError`] if a shard is in no receipt or in two that differ, if a dense table would
    /// lack a row, or if the rows do not fit. The job then stays open, and the commit can be
    /// repeated. No repeat publishes the rows a second time.
    pub fn commit(&self, client: &Client, receipts: &[Receipt]) -> Result<Published, ImportError> {
        let written = self.shards_of(receipts)?;
        let mut staged = StagedRows {
            staging: self.staging(client)?,
            spec: self.spec.clone(),
            shape: RowShape::of(&self.spec, true),
            shards: written
                .iter()
                .filter_map(|shard| shard.stored.clone())
                .collect(),
        };
        if !staged.staging.exists()? {
            return Err(ImportError::Options(ENDED.into()));
        }
        let rows = staged.rows();
        let target = self.target(client, rows, &written)?;
        let earlier = target
            .existing
            .as_ref()
            .map(|table| staged.staging.settle(table));
        let mut published = match earlier.transpose()? {
            Some(Earlier::Published(generation)) => Published {
                generation: generation.0,
                rows,
                bytes: rows * u64::from(self.spec.row_bytes()),
                ..Published::default()
            },
            _ => target.publish(client, &mut staged, &mut |_| ControlFlow::Continue(()))?,
        };
        let mut errors = Errors::default();
        receipts.iter().for_each(|receipt| errors += receipt.errors);
        published.quantized = Quantized::of(&self.spec.schema, errors);
        published.table = self.options.name.clone();
        published.from = self.options.through.clone();
        if let rows @ 1.. = written.iter().map(|shard| shard.non_finite_rows).sum() {
            published
                .warnings
                .push(format!("NaN or infinity in {}", of(rows, "row")));
        }
        published
            .warnings
            .extend(staged.staging.remove().err().map(|error| error.to_string()));
        Ok(published)
    }

    /// Returns one attempt for each shard, in order.
    fn shards_of<'r>(&self, receipts: &'r [Receipt]) -> Result<Vec<&'r WrittenShard>, ImportError> {
        let refuse = |why: String| Err(ImportError::Mismatch(why));
        if receipts.iter().any(|receipt| receipt.job != self.id) {
            return refuse("a receipt is of another job".into());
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
    ) -> Result<NewVersion, ImportError> {
        let options = &self.options;
        let name = self.spec.full_name();
        let mut spec = TableSpec {
            name: name.clone(),
            shards: options.shards.map_or(0, NonZeroU32::get),
            ..self.spec.clone()
        };
        let last = written
            .iter()
            .map(|shard| shard.last_key)
            .max()
            .unwrap_or(0);
        match &mut spec.kind {
            _ if rows == 0 => {
                return Err(ImportError::Mismatch(format!(
                    "the job has no rows for table '{name}'"
                )));
            }
            TableKind::Dense { .. } if last >= rows => {
                return Err(ImportError::Mismatch(format!(
                    "the job has {rows} rows and the key {last}, and dense table '{name}' needs \
                     all rows from 0 on"
                )));
            }
            TableKind::Dense { rows: own } => *own = rows,
            TableKind::Hashed => {}
        }
        let existing = existing(client, &name)?;
        if self.table.is_some() && self.table != existing.as_ref().map(Table::id) {
            return Err(Refusal::conflict(
                format!("table '{name}'"),
                "it was dropped during the job",
            )
            .into());
        }
        existing
            .iter()
            .try_for_each(|table| options.check_table(table, &spec))?;
        Ok(NewVersion {
            end: LoadEnd::Publish,
            existing,
            spec,
            options: options.create_options(),
            replace_previous: options.replace_previous,
            min_rows: options.min_rows,
            deadline: options.deadline.or(Some(LONG_STEP_DEADLINE)),
        })
    }
}
