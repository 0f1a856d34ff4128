//! Control messages: what clients and nodes ask of the catalogue, and clients of nodes. A *member*
//! is a process of the catalogue's Raft group, and an *incarnation* is one run of a node's process.
//! A table's *generation* numbers a sealed version. A shard's *epoch* rises with each change of its
//! replica set.
//!
//! Each is one rkyv archive in a `Control` frame. Archives are positional: `released` says
//! what a change here needs.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::collections::BTreeMap;

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::backup::{CatalogueBackup, LastSnapshot, SnapshotNote};
use crate::bundle::{BundleEdit, BundleList, BundleName, BundleQuery};
use crate::grant::{Grant, Level};
use crate::health::ClusterHealth;
use crate::heartbeat::{Assignments, Roster, Vitals};
use crate::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, Revision, ShardId, ShardIndex,
    TableGeneration, TableId,
};
use crate::lineage::{Lineage, NodeCall, NodeReply, Position};
use crate::maintenance::{ClusterSettings, Maintenance, MaintenanceStatus, StopObstacle, Versions};
use crate::map::{Descriptor, Medium};
use crate::map_update::MapUpdate;
use crate::moves::{FinishedMove, RemovedCopy};
use crate::publish::{EraseStep, Source, Switch, VersionNote};
use crate::records::{NodeRecords, RebuildPlan};
use crate::recovery::{CopyPosition, NodeState};
use crate::refusal::Refusal;
use crate::repository::{Repository, RepositoryChange};
use crate::revocation::{Revocation, Revocations};
use crate::schema::TableSpec;
use crate::table_options::TableOptions;
use crate::tenant::{TenantRequest, TenantShares, TenantStatus};

pub use crate::attached::{AttachedShard, PoolEntry};
pub use crate::member::{MemberRole, MemberStatus};
pub use crate::node_control::*;
pub use crate::status::{
    ClusterStatus, DiskReport, NodeStatus, PoolReport, TableCopies, TableSummary,
};

/// A table by name (with its tenant) or by id.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableRef {
    /// By name, in a tenant.
    Name { tenant: String, name: String },
    /// By id.
    Id(TableId),
}

impl std::fmt::Display for TableRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Name { name, .. } => f.write_str(name),
            Self::Id(id) => write!(f, "#{id}"),
        }
    }
}

/// What a starting node still holds of a shard, from its data directory.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Held {
    /// A sealed generation, whole, with this digest.
    Sealed {
        generation: TableGeneration,
        digest: u64,
    },
    /// A mutable shard that never took a push since its last reset: nothing can be lost.
    Untouched,
    /// Mutable rows, in the node's memory or on its disk. `began` is the epoch in which they were
    /// created (see [`ShardEntry::began`](crate::map::ShardEntry)).
    Rows { began: Epoch },
}

/// What a starting node holds.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldShard {
    /// The shard.
    pub shard: ShardId,
    /// What the node holds of the shard.
    pub held: Held,
}

/// A node introduces itself; the answer gives it an incarnation.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRegistration {
    /// The node's name, as in its certificate.
    pub name: String,
    /// `host:port` where clients reach it.
    pub address: String,
    /// Failure domain.
    pub domain: String,
    /// The node's memory pools.
    pub pools: Vec<PoolReport>,
    /// The node's memory pools, described for clients that read them directly.
    pub media: Vec<Medium>,
    /// What survived in its data directory.
    pub held: Vec<HeldShard>,
    /// The node's previous incarnation, which must have exited because this process now holds the
    /// data directory's lock. Any other incarnation is replaced only after it is declared dead.
    pub succeeds: Option<Incarnation>,
}

/// The status of a shard on a node.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardStatus {
    /// The shard is served from this region, as the node describes it.
    Serving(Descriptor),
    /// The shard could not be created. The message says why, for example a full pool.
    Failed(String),
    /// The shard's load is to be given up, unless it was published meanwhile. Before cluster
    /// version 3 nodes report `Failed` instead.
    Abandoned(#[serde(serialize_with = "crate::since::needs::<6, _, _>")] ()),
}

/// A node's report on one shard.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardReport {
    /// The shard.
    pub shard: ShardId,
    /// The epoch that the node follows.
    pub epoch: Epoch,
    /// The table generation that the region holds; 0 for mutable.
    pub generation: TableGeneration,
    /// The shard's status.
    pub status: ShardStatus,
}

/// One replica's sealed contents, as `publish` must find them (I-8).
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedReplica {
    /// Which shard.
    pub shard: ShardIndex,
    /// On which node.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The replica's region, with generation and digest.
    pub region: Descriptor,
}

/// A copy that is to be removed from its replica set, or has been removed.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyRemoval {
    /// The shard.
    pub shard: ShardIndex,
    /// The shard's epoch as the sender knows it.
    pub epoch: Epoch,
    /// The node of the copy.
    pub node: NodeId,
}

/// A request to the catalogue.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "requests are few, and a box would change the released archive"
)]
pub enum CatalogueRequest {
    /// Which cluster is this?
    Hello,
    /// Node only: enter the cluster with a new incarnation.
    Register(NodeRegistration),
    /// Node only: renew the node's lease and report its status.
    Heartbeat {
        node: NodeId,
        incarnation: Incarnation,
        pools: Vec<PoolReport>,
        disk: DiskReport,
        vitals: Vitals,
    },
    /// Node only: shards made, sealed or failed.
    Report {
        node: NodeId,
        incarnation: Incarnation,
        shards: Vec<ShardReport>,
    },
    /// Node only: allocate a block of generation numbers for the node's new regions.
    TakeGenerations {
        node: NodeId,
        incarnation: Incarnation,
        count: u32,
    },
    /// Node only: maps of all tables with a replica on this node.
    NodeTables { node: NodeId, after: TableId },
    /// Create a table. `request` is a random number from the caller that makes retries idempotent.
    /// With `loading` the table has no rows until a generation is published. `expected_rows` sizes
    /// the placement of a hashed table.
    CreateTable {
        request: u64,
        spec: TableSpec,
        loading: bool,
        expected_rows: Option<u64>,
        options: TableOptions,
    },
    /// Remove a table and its rows.
    DropTable { table: TableRef },
    /// Empty a mutable or lost table: a new epoch, no rows.
    ResetTable {
        table: TableRef,
        /// Unless it is 0, the table also gets the option `restoring`, with this `restore_id`.
        #[rkyv(with = crate::tags::ResetMark)]
        restore_id: u64,
        /// Whether the nodes keep a whole table's rows on disk until that mark is cleared, so that
        /// `RestoreMutable` can undo the reset.
        #[rkyv(with = crate::tags::ResetKeepsRows)]
        keeps_rows: bool,
    },
    /// Allocate a table generation for a load or a seal. With `stand_ins`, each shard of a dead
    /// node also gets a substitute replica on a live node, which the map lists last and marks as
    /// lost. The substitute takes over the shard if `Publish` includes it.
    BeginLoad { table: TableRef, stand_ins: bool },
    /// Switch the table to a sealed generation, if every replica matches `replicas` (I-8).
    Publish {
        table: TableId,
        generation: TableGeneration,
        replicas: Vec<SealedReplica>,
    },
    /// All tables that the principal may read.
    ListTables,
    /// A table's map.
    GetMap { table: TableRef },
    /// The changes after `from` that the principal may read. If there are none, waits up to
    /// `wait_ms` for one. A node receives only the changes that it must act on.
    Watch { from: Revision, wait_ms: u32 },
    /// The state of the cluster.
    Status,
    /// A table's sealed generations beside the published one.
    Versions { table: TableRef },
    /// Change options of a table's optimizer, by name, for the pushes to come.
    SetTable {
        table: TableRef,
        options: Vec<(String, String)>,
    },
    /// Set the access level of `NAME`, `TENANT/NAME` or `tenant:NAME` for a table. No `level`
    /// removes the grant.
    Grant {
        table: TableRef,
        principal: String,
        level: Option<Level>,
    },
    /// A table's grants.
    Grants { table: TableRef },
    /// Catalogue member only: ask to join the group with this disk and address.
    Join {
        member: u64,
        disk: u64,
        address: String,
    },
    /// Admit a member that has asked to join with a new disk, and finish any interrupted membership
    /// change.
    AddMember { member: u64 },
    /// Remove a member from the Raft group permanently.
    RemoveMember { member: u64 },
    /// The members, and whether they answer.
    Members,
    /// Node only: send the node's records of a cluster whose catalogue is lost.
    Remember(NodeRecords),
    /// Rebuild the catalogue from the nodes' records. Without `sure` this happens only if all nodes
    /// have answered. `dry_run` only returns the plan.
    Rebuild { dry_run: bool, sure: bool },
    /// The members as the receiving member knows them, and whether it can reach them. This works
    /// without a leader.
    Answering,
    /// Refuse certificates from now on.
    Revoke(Revocation),
    /// Cancel all certificate revocations of a name.
    Unrevoke { name: String },
    /// The certificates that are revoked.
    Revocations,
    /// Release the previous version, which a rollback would restore, and free its memory.
    ReleasePrevious { table: TableRef },
    /// Forget a dead node, and the rows that only it held.
    RemoveNode { name: String },
    /// Turn a sealed table back into the mutable table that it replaced. The published version
    /// becomes a staged one. The answer is the table's map.
    RestoreMutable { table: TableRef },
    /// Delete the mutable rows that a sealed version replaced.
    ReleaseMutable { table: TableRef },
    /// What the catalogue knows of a node's data directory. Any node may ask.
    NodeState { node: NodeId },
    /// Node only: report the log positions of the node's mutable copies.
    ReportPositions {
        node: NodeId,
        incarnation: Incarnation,
        positions: Vec<CopyPosition>,
    },
    /// Give a dead node another name; it keeps its data directory.
    RenameNode { from: String, to: String },
    /// Recreate the lost shards of dead and removed nodes as empty shards on live nodes.
    ReplaceLostShards { table: TableRef },
    /// Node only: remove copies from replica sets whose primary is the sender. A removal with an
    /// old epoch is skipped. All removals from one set make one new epoch. The answer is `Done`.
    RemoveCopies {
        node: NodeId,
        incarnation: Incarnation,
        table: TableId,
        copies: Vec<CopyRemoval>,
    },
    /// The state of the replica sets of all replicated tables that the principal may read.
    ListCopies,
    /// Add or remove a repository, or change a grant on it. The answer is `Done`.
    ChangeRepository(RepositoryChange),
    /// The repositories that the principal may read.
    ListRepositories,
    /// Node only: end moves of copies. Each move whose epoch is current ends with a new epoch,
    /// whether or not its replica set can be changed as planned. The answer is `Done`.
    FinishMoves {
        node: NodeId,
        incarnation: Incarnation,
        table: TableId,
        moves: Vec<FinishedMove>,
    },
    /// Node only: the process has permanently stopped serving mutable rows, so fail-over need not
    /// wait for its lease to expire. The answer is `Done`.
    NodeStops {
        node: NodeId,
        incarnation: Incarnation,
    },
    /// Catalogue member only: report the cluster versions that it supports. The answer is `Done`.
    AnnounceMember { member: u64, versions: Versions },
    /// Start or stop a drain or a rebalancing, change cluster settings, or finalize an upgrade.
    Maintain(Maintenance),
    /// The moves, settings and versions. `with_rebalance` adds what a rebalancing would move.
    ListMoves {
        with_rebalance: bool,
        #[cfg(test)]
        #[rkyv(with = crate::tags::tests::AddedField)]
        added: String,
    },
    /// The tables that a stop of this node would leave without service.
    Stoppable { node: String },
    /// The table's copies that were removed from their replica sets, but that live nodes still
    /// keep.
    ListRemovedCopies { table: TableRef },
    /// Make each of these removed copies the only replica of its shard, if the shard is still in
    /// the given epoch. Pushes made since the copy's removal are lost.
    RestoreRemovedCopies {
        table: TableRef,
        copies: Vec<CopyRemoval>,
    },
    /// About tenants and their quotas.
    Tenant(TenantRequest),
    /// Node only: a wrapped request, carried out only if the catalogue's history contains the last
    /// revision that the node has seen.
    Following(NodeCall),
    /// Node only: the node rejects this catalogue, whose history lacks the node's `position`.
    Refuses { name: String, position: Position },
    /// Readmit a node that rejects the catalogue (see `Refuses`). The answer is `Done`.
    RejoinNode { name: String },
    /// Node only: `Remember`, with the history that the records belong to.
    RememberWithLineage(Box<(NodeRecords, Lineage)>),
    /// Get a backup of the catalogue: the state that cannot be rebuilt from the nodes' records.
    Backup,
    /// `Rebuild`, with a backup. If no node awaits a rebuild, the backup fills the new cluster.
    RebuildFrom {
        dry_run: bool,
        sure: bool,
        backup: Box<CatalogueBackup>,
    },
    /// The problems of nodes, and of the tables that the principal may read.
    Health,
    /// Record the start of an export in the audit log. Nodes cannot, because to them an export
    /// looks like ordinary pulls. The answer is `Done`.
    NoteExport { table: TableRef },
    /// Set whether nodes refuse to change a repository's files. The answer is `Done`.
    SetReadOnly { repository: String, read_only: bool },
    /// The names of the read-only repositories that the principal may read.
    ListReadOnly,
    /// Record a snapshot. The answer is `Done`.
    NoteSnapshot(SnapshotNote),
    /// When the table's newest snapshot was begun.
    LastSnapshot { table: TableRef },
    /// Like `Watch`, for the changes of these tables and of their nodes.
    WatchTables {
        from: Revision,
        wait_ms: u32,
        tables: Vec<TableId>,
    },
    /// Asks for the maps of tables, each with the revision of the map that the caller has, or 0.
    UpdateMaps(Vec<(TableId, Revision)>),
    /// `Publish` for several tables, all or none, if each has the version that the caller expects.
    /// A table that has its new version already is skipped.
    PublishAll(Vec<Switch>),
    /// Record something about a version that is being loaded. The answer is `Done`.
    NoteVersion {
        table: TableId,
        generation: TableGeneration,
        note: VersionNote,
        /// The tables that its rows come from.
        #[rkyv(with = crate::tags::VersionSources)]
        sources: Vec<Source>,
    },
    /// Change a bundle. The answer is `BundleBegun` for a `Begin`, and else `Done`.
    EditBundle(Box<(BundleName, BundleEdit)>),
    /// Read bundles, or wait for a label to move.
    ReadBundles(Box<BundleQuery>),
    /// Set whether the primaries are evened out after a node has returned. The answer is
    /// `Maintenance`.
    EvenPrimaries(bool),
    /// Take a step of an erasure. The answer is `Load` for a `BeginLoad`, and else `Done`.
    Erase(Box<(TableRef, EraseStep)>),
    /// Ask for the last erasure of a dropped table, by its tenant and name.
    DroppedErasure(Box<(String, String)>),
}

/// A table's sealed generations.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct TableVersions {
    /// The table.
    pub table: TableId,
    /// Published; 0 while mutable.
    pub published: TableGeneration,
    /// The version that a rollback restores; `None` if there is none or a node lost a part of it.
    pub previous: Option<SealedVersion>,
    /// Loaded whole and not published, oldest first.
    pub staged: Vec<SealedVersion>,
}

/// A sealed generation whose replicas are all present.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct SealedVersion {
    /// The generation.
    pub generation: TableGeneration,
    /// The version's replicas, as `Publish` expects them.
    pub replicas: Vec<SealedReplica>,
}

impl SealedVersion {
    /// The number of its rows.
    #[must_use]
    pub fn rows(&self) -> u64 {
        let by_shard = BTreeMap::from_iter(self.replicas.iter().map(|r| (r.shard, r.region.rows)));
        by_shard.into_values().fold(0, u64::saturating_add)
    }
}

/// What changed.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A table was made, or its map changed.
    Table(TableId),
    /// A table is gone.
    Dropped(TableId),
    /// A node registered, died, returned or was removed, which changes the maps of all its tables.
    Node(NodeId),
}

/// A response from the catalogue.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub enum CatalogueResponse {
    /// The answer to `Hello`.
    Hello {
        cluster: ClusterId,
        revision: Revision,
        leader: Option<(u64, String)>,
        /// The addresses of all catalogue members.
        members: Vec<String>,
        /// How often the catalogue was rebuilt.
        term: u64,
        /// Whether the catalogue has never had a table, and so may be the replacement of a lost
        /// one.
        young: bool,
    },
    /// The answer to `Register`. The incarnation may use region generations `first..first + count`.
    Registered {
        cluster: ClusterId,
        node: NodeId,
        incarnation: Incarnation,
        first_generation: Generation,
        generations: u32,
        revision: Revision,
        term: u64,
    },
    /// The answer to `Heartbeat`. The renewed lease takes effect once the node has stopped serving
    /// the shards that were reassigned up to `revision`.
    Alive {
        revision: Revision,
        term: u64,
        /// When the list of revoked certificates was last changed.
        revoked: Revision,
        /// What changed for the node after the revision that it named.
        assignments: Assignments,
        /// The list of all nodes, if the node's copy differs from it.
        roster: Option<Roster>,
        /// The cluster version.
        version: u32,
        /// The cluster's settings.
        settings: ClusterSettings,
        /// The node's shares of the tenants' quotas.
        tenants: TenantShares,
        /// The addresses of all catalogue members.
        members: Vec<String>,
    },
    /// The answer to `Report`, `DropTable`, `Publish`, `SetTable`, `Grant`, `Revoke`, `Unrevoke`:
    /// done at this revision.
    Done { revision: Revision },
    /// The answer to `TakeGenerations`.
    Generations { first: Generation, count: u32 },
    /// The answer to `CreateTable`, `ResetTable`, `GetMap`: an archived `TableMap`.
    Map(Vec<u8>),
    /// The answer to `NodeTables`: one page of archived `TableMap`s at this revision, ordered by
    /// table id. An empty page ends the list. The maps include regions only for the asking node's
    /// shards, and epochs for all shards.
    Maps {
        revision: Revision,
        maps: Vec<Vec<u8>>,
    },
    /// The answer to `BeginLoad`: the generation to load and an archived `TableMap`.
    Load {
        generation: TableGeneration,
        map: Vec<u8>,
    },
    /// The answer to `ListTables`.
    Tables(Vec<TableSummary>),
    /// The answer to `Watch`: changes up to `revision`, oldest first.
    Changes {
        revision: Revision,
        changes: Vec<Change>,
    },
    /// The answer to `Watch`: `from` is no longer kept; reload everything, then watch from
    /// `revision`.
    Compacted { revision: Revision },
    /// The answer to `Status`.
    Status(ClusterStatus),
    /// This member does not lead; ask the one that does.
    NotLeader { leader: Option<(u64, String)> },
    /// Refused.
    Refused(Refusal),
    /// The answer to `Versions`.
    Versions(TableVersions),
    /// The answer to `Grants`: by principal.
    Grants(Vec<Grant>),
    /// The answer to `Members`, `Answering`, `AddMember` and `RemoveMember`: ordered by member id.
    Members(Vec<MemberStatus>),
    /// The answer to `Remember`: the next part to send; `None` if all parts have arrived.
    Remembered { missing: Option<u32> },
    /// The answer to `Rebuild`.
    Rebuilt(RebuildPlan),
    /// The answer to `Revocations`.
    Revocations(Revocations),
    /// The answer to `NodeState`.
    NodeState(NodeState),
    /// The answer to `ListCopies`, ordered by table id.
    Copies(Vec<TableCopies>),
    /// The answer to `ListRepositories`, ordered by name.
    Repositories(Vec<Repository>),
    /// The answer to `Maintain` and `ListMoves`.
    Maintenance(MaintenanceStatus),
    /// The answer to `Stoppable`; empty if the node can stop.
    StopObstacles(Vec<StopObstacle>),
    /// The answer to `ListRemovedCopies`.
    RemovedCopies(Vec<RemovedCopy>),
    /// The answer to a `List` of tenants, ordered by name.
    Tenants(Vec<TenantStatus>),
    /// The answer to a `Claim`: how many more rows the node may add before it must claim again.
    Claimed { spare_rows: u64 },
    /// The answer to `Following`.
    Followed(NodeReply),
    /// The answer to `Refuses`: whether an operator has readmitted the node with `RejoinNode`.
    Rejoins(bool),
    /// The answer to `Backup`.
    Backup(Box<CatalogueBackup>),
    /// The answer to `Health`.
    Health(ClusterHealth),
    /// The answer to `ListReadOnly`.
    ReadOnly(Vec<String>),
    /// The answer to `LastSnapshot`.
    LastSnapshot(LastSnapshot),
    /// The answer to `UpdateMaps`, for as many of the first tables as fit, and at least for one.
    MapUpdates(Vec<MapUpdate>),
    /// The answer to `ReadBundles`.
    Bundles(BundleList),
    /// The number of the version that was begun.
    BundleBegun(u64),
    /// The `erased_ms` that a new table of that name would take over, or 0.
    DroppedErasure(u64),
}
