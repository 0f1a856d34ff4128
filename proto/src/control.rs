//! Control messages: what clients and nodes ask of the catalogue, and clients of nodes.
//!
//! Each is one rkyv archive in a `Control` frame. Archives are positional: `released.rs` says
//! what a change here needs.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};

use crate::grant::{Grant, Level};
use crate::heartbeat::{Assignments, Roster, Vitals};
use crate::ids::{
    ClusterId, Epoch, Generation, Incarnation, NodeId, Revision, ShardId, ShardIndex,
    TableGeneration, TableId,
};
use crate::map::{Descriptor, Medium};
use crate::records::{NodeRecords, RebuildPlan};
use crate::recovery::{CopyPosition, NodeState};
use crate::refusal::Refusal;
use crate::revocation::{Revocation, Revocations};
use crate::schema::TableSpec;
use crate::table_options::TableOptions;

pub use crate::attached::{AttachedShard, PoolEntry};
pub use crate::member::{MemberRole, MemberStatus};
pub use crate::node_control::*;
pub use crate::status::{ClusterStatus, DiskReport, NodeStatus, PoolReport, TableSummary};

/// A table by name (with its tenant) or by id.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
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
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub enum Held {
    /// A sealed generation, whole, with this digest.
    Sealed {
        generation: TableGeneration,
        digest: u64,
    },
    /// A mutable shard that never took a push since its last reset: nothing can be lost.
    Untouched,
    /// Mutable rows that began in this epoch (see [`ShardEntry::began`](crate::map::ShardEntry)),
    /// in the memory or on the disk of the process that says so.
    Rows { began: Epoch },
}

/// What a starting node holds.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct HeldShard {
    /// The shard.
    pub shard: ShardId,
    /// What of it.
    pub held: Held,
}

/// A node introduces itself; the answer gives it an incarnation.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct NodeRegistration {
    /// Its name, as in its certificate.
    pub name: String,
    /// `host:port` where clients reach it.
    pub address: String,
    /// Failure domain.
    pub domain: String,
    /// Its memory.
    pub pools: Vec<PoolReport>,
    /// The same, as readers find it.
    pub media: Vec<Medium>,
    /// What survived in its data directory.
    pub held: Vec<HeldShard>,
    /// The life of this node that is known to have ended: the data directory was its, and is
    /// locked by this process now. Any other is replaced only when it is dead.
    pub succeeds: Option<Incarnation>,
}

/// What became of a shard on a node.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub enum ShardStatus {
    /// Served; the region is the node's word on itself.
    Serving(Descriptor),
    /// It could not be made; the line says why (for example a full pool).
    Failed(String),
}

/// A node's report on one shard.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct ShardReport {
    /// The shard.
    pub shard: ShardId,
    /// The epoch that the node follows.
    pub epoch: Epoch,
    /// The table generation that the region holds; 0 for mutable.
    pub generation: TableGeneration,
    /// What became of it.
    pub status: ShardStatus,
}

/// One replica's sealed contents, as `publish` must find them (I-8).
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct SealedReplica {
    /// Which shard.
    pub shard: ShardIndex,
    /// On which node.
    pub node: NodeId,
    /// In which of its lives.
    pub incarnation: Incarnation,
    /// Its region, with generation and digest.
    pub region: Descriptor,
}

/// Asked of the catalogue.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub enum CatalogueRequest {
    /// Which cluster is this?
    Hello,
    /// Node only: enter the cluster with a new incarnation.
    Register(NodeRegistration),
    /// Node only: still alive.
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
    /// Node only: a block of region generations.
    TakeGenerations {
        node: NodeId,
        incarnation: Incarnation,
        count: u32,
    },
    /// Node only: maps of all tables with a replica on this node.
    NodeTables { node: NodeId, after: TableId },
    /// Make a table. `request` makes a retry harmless: a random number of the caller's. With
    /// `loading` it has no rows until a generation is published.
    /// A hashed table is placed for `expected_rows`.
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
    ResetTable { table: TableRef },
    /// Allocate a generation to load, or to seal a mutable table into.
    /// With `stand_ins`, each shard of a dead node gets a replica on a live one. The map lists it
    /// last and as lost; it takes the shard over if the generation is published with it.
    BeginLoad { table: TableRef, stand_ins: bool },
    /// Flip the table to a generation whose every replica is as named (I-8).
    Publish {
        table: TableId,
        generation: TableGeneration,
        replicas: Vec<SealedReplica>,
    },
    /// All tables that the principal may read.
    ListTables,
    /// A table's map.
    GetMap { table: TableRef },
    /// What changed after `from`, of what the principal may read; waits up to `wait_ms` for
    /// something to. A node hears only of what it must act on.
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
    /// Say what a client principal may do with a table; nothing without a level.
    Grant {
        table: TableRef,
        principal: String,
        level: Option<Level>,
    },
    /// A table's grants.
    Grants { table: TableRef },
    /// Catalogue member only: it wants to be one of the group, on this disk, at this address.
    Join {
        member: u64,
        disk: u64,
        address: String,
    },
    /// Let in the new disk that offers itself as this member, and finish a change of members that
    /// was cut short.
    AddMember { member: u64 },
    /// Take a member out of the group, for ever.
    RemoveMember { member: u64 },
    /// The members, and whether they answer.
    Members,
    /// Node only: what it remembers of a cluster whose catalogue is lost.
    Remember(NodeRecords),
    /// Make the catalogue again of what nodes remember; without `sure` only when all nodes have
    /// answered, with `dry_run` not at all.
    Rebuild { dry_run: bool, sure: bool },
    /// The members as the one that is asked knows them, and whether they answer it: for when nobody
    /// leads.
    Answering,
    /// Refuse certificates from now on.
    Revoke(Revocation),
    /// Take all revocations of a name back.
    Unrevoke { name: String },
    /// The certificates that are revoked.
    Revocations,
    /// Give up the generation that a rollback would go back to, and its memory.
    ReleasePrevious { table: TableRef },
    /// Forget a dead node, and the rows that only it held.
    RemoveNode { name: String },
    /// Make a sealed table the mutable table again that it replaced. The published version becomes
    /// a staged one. Answered with the map.
    RestoreMutable { table: TableRef },
    /// Delete the mutable rows that a sealed version replaced.
    ReleaseMutable { table: TableRef },
    /// What the catalogue knows of a node's data directory. Any node may ask.
    NodeState { node: NodeId },
    /// Node only: how far its mutable copies have come.
    ReportPositions {
        node: NodeId,
        incarnation: Incarnation,
        positions: Vec<CopyPosition>,
    },
    /// Give a dead node another name; it keeps its data directory.
    RenameNode { from: String, to: String },
    /// Begin the lost shards of dead and removed nodes anew, empty, on live nodes.
    ReplaceLostShards { table: TableRef },
}

/// A table's sealed generations.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct TableVersions {
    /// The table.
    pub table: TableId,
    /// Published; 0 while mutable.
    pub published: TableGeneration,
    /// What a rollback goes back to; none when there is none or a node lost its part of it.
    pub previous: Option<SealedVersion>,
    /// Loaded whole and not published, oldest first.
    pub staged: Vec<SealedVersion>,
}

/// A sealed generation of which every replica stands.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct SealedVersion {
    /// Which.
    pub generation: TableGeneration,
    /// What `Publish` names.
    pub replicas: Vec<SealedReplica>,
}

/// What changed.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
pub enum Change {
    /// A table was made, or its map changed.
    Table(TableId),
    /// A table is gone.
    Dropped(TableId),
    /// A node registered, died, returned or was removed: so changed the maps of all its tables.
    Node(NodeId),
}

/// Answered by the catalogue.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub enum CatalogueResponse {
    /// To `Hello`.
    Hello {
        cluster: ClusterId,
        revision: Revision,
        leader: Option<(u64, String)>,
        /// Where all members are.
        members: Vec<String>,
        /// How often the catalogue was rebuilt.
        term: u64,
        /// Whether it never had a table: it may stand in the place of one that was lost.
        young: bool,
    },
    /// To `Register`: generations `first..first + count` are this incarnation's to use.
    Registered {
        cluster: ClusterId,
        node: NodeId,
        incarnation: Incarnation,
        first_generation: Generation,
        generations: u32,
        revision: Revision,
        term: u64,
    },
    /// To `Heartbeat`. The lease counts once the node has let go of what was taken from it by then.
    Alive {
        revision: Revision,
        term: u64,
        /// When the list of revoked certificates was last changed.
        revoked: Revision,
        /// What changed for the node after the revision that it named.
        assignments: Assignments,
        /// If the node has another one.
        roster: Option<Roster>,
        /// Where all members are.
        members: Vec<String>,
    },
    /// To `Report`, `DropTable`, `Publish`, `SetTable`, `Grant`, `Revoke`, `Unrevoke`: done at this
    /// revision.
    Done { revision: Revision },
    /// To `TakeGenerations`.
    Generations { first: Generation, count: u32 },
    /// To `CreateTable`, `ResetTable`, `GetMap`: an archived `TableMap`.
    Map(Vec<u8>),
    /// To `NodeTables`: archived `TableMap`s at this revision, as many as an answer holds, by id;
    /// none when there are no more. They tell a node of its own shards, and of others their epochs.
    Maps {
        revision: Revision,
        maps: Vec<Vec<u8>>,
    },
    /// To `BeginLoad`: the generation to load and an archived `TableMap`.
    Load {
        generation: TableGeneration,
        map: Vec<u8>,
    },
    /// To `ListTables`.
    Tables(Vec<TableSummary>),
    /// To `Watch`: changes up to `revision`, oldest first.
    Changes {
        revision: Revision,
        changes: Vec<Change>,
    },
    /// To `Watch`: `from` is no longer kept; reload everything, then watch from `revision`.
    Compacted { revision: Revision },
    /// To `Status`.
    Status(ClusterStatus),
    /// This member does not lead; ask the one that does.
    NotLeader { leader: Option<(u64, String)> },
    /// Refused.
    Refused(Refusal),
    /// To `Versions`.
    Versions(TableVersions),
    /// To `Grants`: by principal.
    Grants(Vec<Grant>),
    /// To `Members`, `Answering`, `AddMember` and `RemoveMember`: by number.
    Members(Vec<MemberStatus>),
    /// To `Remember`: the next part to tell; none if all is known.
    Remembered { missing: Option<u32> },
    /// To `Rebuild`.
    Rebuilt(RebuildPlan),
    /// To `Revocations`.
    Revocations(Revocations),
    /// To `NodeState`.
    NodeState(NodeState),
}
