//! The options of an import, and the check that they agree with each other.

use std::num::NonZeroU32;
use std::path::PathBuf;

use mneme_client::CreateOptions;
use mneme_client::blocking::Client;
use mneme_files::{OnDuplicate, RowKeys};
use mneme_proto::schema::{Dtype, KeyType, RowSchema, TableKind, TableSpec, TierChoice};

use super::redis::RedisOptions;
use crate::AdminError;
use crate::setters::setters;
use crate::version::{VersionOptions, version_setters};

/// An import of a file or folder into a table. Its options are those of `mneme import`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Import {
    pub(crate) name: String,
    pub(crate) file: PathBuf,
    pub(super) tensor: Option<String>,
    pub(super) keys: Option<PathBuf>,
    pub(super) no_keys: bool,
    pub(super) dtype: Option<Dtype>,
    pub(super) key_type: Option<KeyType>,
    pub(super) state: bool,
    pub(crate) create: bool,
    pub(crate) seal: bool,
    pub(crate) tier: Option<TierChoice>,
    pub(crate) replicas: Option<u32>,
    pub(crate) min_replicas: Option<u32>,
    pub(crate) nodes: Option<u32>,
    pub(super) on_duplicate: OnDuplicate,
    pub(super) values: Vec<String>,
    pub(super) skip_bad_rows: bool,
    pub(super) replace: bool,
    pub(super) dry_run: bool,
    pub(super) delta: bool,
    pub(super) redis: RedisOptions,
    pub(super) merge: bool,
    pub(super) delete_keys: RowKeys,
    pub(crate) version: VersionOptions,
}

impl Import {
    /// An import of `file` into the table `name` of the client's tenant. `file` may be an `s3://`
    /// URL, which is read with the credentials in this process's environment, or a `redis://` URL:
    /// see [`Import::matching`].
    pub fn new(name: impl Into<String>, file: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            file: file.into(),
            tensor: None,
            keys: None,
            no_keys: false,
            dtype: None,
            key_type: None,
            state: false,
            create: false,
            seal: false,
            tier: None,
            replicas: None,
            min_replicas: None,
            nodes: None,
            on_duplicate: OnDuplicate::Refuse,
            values: Vec::new(),
            skip_bad_rows: false,
            replace: false,
            dry_run: false,
            delta: false,
            redis: RedisOptions::default(),
            merge: false,
            delete_keys: RowKeys::default(),
            version: VersionOptions::default(),
        }
    }

    setters! {
        /// The tensor or column that holds the rows, or a prefix of its name.
        pub fn tensor(impl Into<Option<String>>);
        /// The rows' keys: a column of the file, a `.npy` file, or text with a key on each line.
        pub fn keys(impl Into<Option<PathBuf>>);
        /// Uses no column as keys. Each row's id is then its position in the file, counted from 0.
        pub fn no_keys(bool);
        /// The dtype of untyped bytes, or of integers of the same width. Nothing is converted.
        pub fn dtype(impl Into<Option<Dtype>>);
        /// The key type of a new table. By default it is that of the file.
        pub fn key_type(impl Into<Option<KeyType>>);
        /// Sets the optimizer state too, from a file that was exported with it.
        pub fn state(bool);
        /// Creates the table: dense, or hashed if the rows have keys.
        pub fn create(bool);
        /// Loads a sealed version and publishes it whole. Otherwise the rows are assigned.
        pub fn seal(bool);
        /// Makes the sealed version from the published one: the file's rows replace those of their
        /// keys, or are added. It is refused if the table gets another version meanwhile.
        pub fn merge(bool);
        /// The keys that a merge deletes. Those without a row are ignored.
        pub fn delete_keys(impl Into<RowKeys>);
        /// The tier of the new table; `disk` needs `seal`. A later version may repeat it.
        pub fn tier(impl Into<Option<TierChoice>>);
        /// The copies of each shard of the new table, 1 by default. Needs `create`.
        pub fn replicas(impl Into<Option<u32>>);
        /// The copies below which a shard of the new table refuses pushes. Needs `create`.
        pub fn min_replicas(impl Into<Option<u32>>);
        /// The nodes that each copy of the new table is placed on. Needs `create`.
        pub fn nodes(impl Into<Option<u32>>);
        /// What to do when a key occurs twice. By default the file is refused.
        pub fn on_duplicate(OnDuplicate);
        /// Leaves out rows with a null or an unreadable cell, and counts them. No other row changes
        /// its id.
        pub fn skip_bad_rows(bool);
        /// Replaces all rows of the mutable table, if the file passes the checks of a version. The
        /// nodes keep the old rows on disk until the import is complete.
        pub fn replace(bool);
        /// Checks everything and stores nothing. The report has the first rows.
        pub fn dry_run(bool);
        /// Applies a delta from [`DeltaExport`](crate::snapshots::DeltaExport): in place to a
        /// mutable table, and as a new version to a sealed one. The table must hold the rows of the
        /// delta's earlier snapshot.
        pub fn delta(bool);
        /// The pattern of the keys to import from Redis, such as `item:*`. The prefix before the
        /// first wildcard is stripped from each Redis key to give the row's key. A value is one
        /// row.
        pub fn matching(impl Into<Option<String>>) in redis;
        /// The prefix to strip from each Redis key, instead of the pattern's literal start.
        pub fn prefix(impl Into<Option<String>>) in redis;
        /// Stores each Redis value with a length prefix, as the gateway does in a padded table.
        pub fn padded(bool) in redis;
    }

    /// The columns of the values, in order. `emb_*` stands for all that start with `emb_`.
    pub fn values(self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let values = columns.into_iter().map(Into::into).collect();
        Self { values, ..self }
    }

    version_setters!(version);

    /// The spec of the table that the import creates.
    pub(crate) fn new_spec(
        &self,
        client: &Client,
        kind: TableKind,
        schema: RowSchema,
    ) -> TableSpec {
        TableSpec {
            tenant: client.config().tenant.clone(),
            shards: self.version.shards.map_or(0, NonZeroU32::get),
            tier: self.tier.unwrap_or_default(),
            ..TableSpec::new(self.name.clone(), kind, schema)
        }
        .with_name_split()
    }

    /// The spec of an existing table, with the schema in which its rows are read from the source.
    pub(super) fn source_spec(&self, table: &TableSpec) -> TableSpec {
        match self.version.quantize {
            Some(_) => table.decoded(),
            None => table.clone(),
        }
    }

    pub(crate) fn create_options(&self) -> CreateOptions {
        CreateOptions::default()
            .replicas(self.replicas.unwrap_or(1))
            .min_replicas(self.min_replicas.unwrap_or(1))
            .nodes(self.nodes)
    }

    /// Whether an option chooses or converts rows, or makes or empties the table.
    fn shapes_rows(&self) -> bool {
        let chooses = self.tensor.is_some() || self.keys.is_some() || !self.values.is_empty();
        let converts = self.dtype.or(self.version.cast).is_some() || self.key_type.is_some();
        let skips = self.no_keys || self.skip_bad_rows || self.on_duplicate != OnDuplicate::Refuse;
        chooses || converts || skips || self.create || self.replace
    }

    /// Refuses mutually exclusive options, and options given without an option that they require.
    pub(super) fn validate(&self) -> Result<(), AdminError> {
        let version = &self.version;
        let why = if self.delta && self.shapes_rows() {
            "a delta is applied as it is, to a table that exists: leave out --create, --replace, \
             and the options that choose or convert rows"
        } else if self.tensor.is_some() && !self.values.is_empty() {
            "--tensor and --values: only one can be given"
        } else if version.quantize.is_some() && !self.seal && !self.delta {
            "--quantize needs --seal: a quantized table has only sealed versions"
        } else if self.replace && self.seal {
            "--seal replaces all rows already: leave --replace out"
        } else if self.replace && self.create {
            "--replace is for a table that exists: leave it or --create out"
        } else if self.state && self.seal {
            "a sealed table keeps no optimizer state: leave --state out to serve the rows, or \
             import into a mutable table without --seal to go on training"
        } else if self.no_keys && self.keys.is_some() {
            "--keys and --no-keys: only one can be given"
        } else if version.no_publish && !self.seal {
            "--no-publish: only versions are published, give --seal"
        } else if version.replace_previous && !self.seal {
            "--replace-previous needs --seal"
        } else if version.min_rows > 0 && !(self.seal || self.replace || self.delta) {
            "--min-rows needs --seal or --replace"
        } else if version.if_version.is_some() && !self.seal {
            "--if-version needs --seal"
        } else if self.merge && !self.seal {
            "--merge needs --seal: without both, the rows are assigned to a mutable table"
        } else if self.merge && self.delta {
            "a delta is merged anyway: leave --merge out"
        } else if !self.delete_keys.numbers.is_empty() && !self.merge {
            "--delete-keys needs --merge"
        } else if version.shards.is_some() && !self.create {
            "--shards needs --create"
        } else if self.tier.is_some() && !self.create && (self.delta || !self.seal) {
            "--tier needs --create"
        } else if self.tier == Some(TierChoice::Disk) && !self.seal {
            "--tier disk is for sealed rows: give --seal"
        } else if self.replicas.or(self.min_replicas).is_some() && !self.create {
            "--replicas and --min-replicas need --create"
        } else if self.nodes.is_some() && !self.create {
            "--nodes needs --create"
        } else {
            return Ok(());
        };
        Err(AdminError::Options(why.into()))
    }
}
