//! Health reports: problems of nodes that are still running, and of tables that are still served.

use std::collections::{BTreeMap, BTreeSet};

use mneme_macros::{Word, serializable};
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{NodeId, ShardId, TableGeneration, TableId};
use crate::tags;

/// Why a node that renews its lease cannot do its work.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Word)]
#[non_exhaustive]
pub enum Sickness {
    /// Its disk completes no write.
    #[word = "disk_hung"]
    DiskHung,
    /// Its disk is full.
    #[word = "disk_full"]
    DiskFull,
    /// Its disk reports errors.
    #[word = "disk_failed"]
    DiskFailed,
    /// The node cannot reach the backups of its shards, although they reach each other.
    #[word = "cut_off"]
    CutOff,
}

impl Sickness {
    /// All kinds.
    pub const ALL: [Self; 4] = [
        Self::DiskHung,
        Self::DiskFull,
        Self::DiskFailed,
        Self::CutOff,
    ];
}

/// The health that a node reports with each heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct NodeHealth {
    /// What is wrong with its disk. The heartbeat's disk report has the details.
    pub disk: Option<Sickness>,
    /// For each shard whose primary is this node and reaches none of its backups: their nodes.
    pub unreached: Vec<NodeId>,
    /// The nodes that the catalogue asked this node to probe, and that have just answered.
    pub reached: Vec<NodeId>,
    /// Other things that an operator must see, each as a [`NodeProblem`]'s cause and text.
    pub problems: Vec<(String, String)>,
    /// The state of its sealed versions.
    #[rkyv(with = tags::NodeVersions)]
    pub versions: VersionHealth,
    /// A counter that rises while the node fills new dense shards.
    #[rkyv(with = tags::NodeProgress)]
    pub progress: u64,
    /// The bytes that the files of caches may take on the node; 0 without `--cache-dir`.
    #[rkyv(with = tags::CacheDirBytes)]
    pub cache_dir_bytes: u64,
}

/// What only a node knows of its sealed versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct VersionHealth {
    /// The damaged files that the node could not repair.
    pub damaged: BTreeSet<(ShardId, TableGeneration)>,
    /// The shards on disk that the node has verified since their replica sets got surplus copies.
    pub checked: BTreeSet<(ShardId, TableGeneration)>,
    /// When the node stored each staged version, in seconds since 1970.
    pub staged_at_s: BTreeMap<(TableId, TableGeneration), u64>,
}

/// A version that is loaded and not published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct StagedVersion {
    /// The version's number.
    pub generation: TableGeneration,
    /// Its rows.
    pub rows: u64,
    /// When it was loaded, in seconds since 1970, once a node has reported that.
    pub loaded_at_s: Option<u64>,
}

/// Something about a node that an operator must see.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize, serde::Serialize)]
#[non_exhaustive]
pub struct NodeProblem {
    /// The node's name.
    pub node: String,
    /// The cause's name: `word()` of a [`Sickness`], or one of this type's constants.
    pub cause: String,
    /// What is wrong, and what to do.
    pub what: String,
}

impl NodeProblem {
    /// The node rejects the catalogue, whose history lacks revisions that the node has seen.
    pub const REFUSES_CATALOGUE: &str = "refuses_catalogue";
    /// The node has set files aside instead of deleting them, as the catalogue does not account for
    /// them.
    pub const FILES_ASIDE: &str = "files_aside";
    /// The node has a damaged file that it could not repair.
    pub const DAMAGED_FILE: &str = "damaged_file";
    /// A cache cannot use its file in the node's `--cache-dir`.
    pub const CACHE_DISK: &str = "cache_disk";
    /// The node cannot replace the files of its log, which keep deleted rows.
    pub const LOG_KEPT: &str = "log_kept";

    /// A problem of `node`.
    #[must_use]
    pub fn new(node: &str, cause: &str, what: String) -> Self {
        let node = node.into();
        let cause = cause.into();
        Self { node, cause, what }
    }

    /// Whether the cause is the node's disk.
    #[must_use]
    pub fn is_of_disk(&self) -> bool {
        self.cause.starts_with("disk_")
    }
}

/// Facts that table listings show in addition to a `TableSummary`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TableNotes {
    /// The table.
    pub table: TableId,
    /// Whether a restore has begun and not ended.
    pub is_restoring: bool,
    /// The nodes whose rows are missing from the summary's row count.
    pub uncounted: Vec<String>,
    /// The number of shards with copies that share a failure domain, although another one exists.
    pub shards_in_one_domain: u32,
    /// Whether the table's tier is `disk`, so that the summary's bytes are file sizes.
    pub is_on_disk: bool,
    /// The shards on disk that are served only from damaged files or from failing disks.
    #[rkyv(with = tags::DamagedShards)]
    pub damaged_shards: u32,
    /// The version that `publish` would take.
    #[rkyv(with = tags::Staged)]
    pub staged: Option<StagedVersion>,
    /// While the table is being created or reset, a number that changes as its nodes fill shards.
    #[rkyv(with = tags::TableProgress)]
    pub progress: u64,
}

/// The answer to `CatalogueRequest::Health`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// The problems of nodes.
    pub nodes: Vec<NodeProblem>,
    /// The tables that the principal may read and that have anything to note, ordered by id.
    pub tables: Vec<TableNotes>,
    /// What is wrong with members of the catalogue, by their numbers.
    #[rkyv(with = tags::MemberProblems)]
    pub members: BTreeMap<u64, String>,
}

impl ClusterHealth {
    /// The notes on a table, if there are any.
    #[must_use]
    pub fn of_table(&self, table: TableId) -> Option<&TableNotes> {
        let at = self.tables.binary_search_by_key(&table, |own| own.table);
        self.tables.get(at.ok()?)
    }
}
