//! Control messages between clients and nodes. [`control`](crate::control) exports them. A
//! *generation* is the number of a table's sealed version, and a *ticket* is a single-use token
//! that authenticates a client on a connection without TLS.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};

use crate::attached::AttachedShard;
use crate::cache::{CacheRequest, CacheResponse};
use crate::control::SealedReplica;
use crate::holders::ViewHolder;
use crate::ids::{Epoch, RegionId, SessionId, ShardIndex, TableGeneration, TableId};
use crate::map::Descriptor;
use crate::moves::RemovedRows;
use crate::publish::{FoundRows, MergeStep};
use crate::rdma::{RdmaRequest, RdmaResponse};
use crate::recovery::{CopyDigest, Inspection, Salvaged};
use crate::refusal::Refusal;
use crate::scrub::ScrubReport;
use crate::snapshot::{PlaceRequest, PlaceResponse, SnapshotRequest, SnapshotResponse};
use crate::table_options::ReplacedShard;
use crate::traffic::{ClientTraffic, LastUse, TableTraffic, TrafficRequest};

/// A request to a node. Pulls, pushes and loads travel in data frames instead.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub enum NodeRequest {
    /// Open push sessions on shards of a table, all or none (I-2).
    OpenSessions {
        table: TableId,
        shards: Vec<(ShardIndex, Epoch)>,
    },
    /// Cancel the push with this sequence number: if it was not applied yet, it never will be.
    VoidSequence {
        table: TableId,
        shard: ShardIndex,
        session: SessionId,
        sequence: u64,
    },
    /// Allocate memory for a generation, given the number of rows of each shard on this node.
    BeginLoad {
        table: TableId,
        generation: TableGeneration,
        shards: Vec<(ShardIndex, u64)>,
    },
    /// All rows were sent: check, seal and persist the shards of this node.
    FinishLoad {
        table: TableId,
        generation: TableGeneration,
    },
    /// Forget a load that will not be published.
    AbandonLoad {
        table: TableId,
        generation: TableGeneration,
    },
    /// Copy the mutable shards of this node into a sealed generation; pushes are refused from
    /// now on until it is published or abandoned.
    SealShards {
        table: TableId,
        generation: TableGeneration,
    },
    /// Rows of one shard from `cursor` on, for export: keys and rows in slot order.
    /// `cursor` is 0, or `next` of the last answer. `with_state` puts the optimizer state behind
    /// each mutable row. Mutable rows with fewer than `min_count` pushes are left out.
    Scan {
        table: TableId,
        shard: ShardIndex,
        generation: TableGeneration,
        cursor: u64,
        rows_max: u32,
        with_state: bool,
        min_count: u32,
        /// Whether the answer may leave the rows out.
        #[rkyv(with = crate::tags::KeysOnly)]
        keys_only: bool,
    },
    /// Rows and bytes of the table's shards on this node, now.
    Describe { table: TableId },
    /// Get a ticket for the node's local socket, for a client on its host. It is sent over QUIC, so
    /// that the certificate identifies the client.
    LocalAccess,
    /// The first request on each connection to the local socket. It presents the ticket from
    /// `LocalAccess`, or on further connections the token from `LocalSession`.
    LocalHello { ticket: [u8; 32] },
    /// Over the local socket: renew the session's lease. `applied` is the `drained` number of the
    /// newest `Lease` answer whose `detach` regions the client has stopped reading.
    Renew { applied: u64 },
    /// Over the local socket: the regions of a sealed generation's shards, or with generation 0 of
    /// the mutable ones; at most `LOCAL_FILES_MAX` shards.
    Attach {
        table: TableId,
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
    },
    /// Apply the table's current map, and answer when its rows are as durable as that map requires.
    Persist { table: TableId },
    /// Open a session for a client on another host that maps the node's shared pools.
    PoolAccess,
    /// Like `Renew`, for a session that `PoolAccess` opened.
    PoolRenew { session: u64, applied: u64 },
    /// Like `Attach`, for a session that `PoolAccess` opened. Regions that the client may map are
    /// named by their entry in the device's directory; no file descriptor is sent.
    PoolAttach {
        session: u64,
        table: TableId,
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
    },
    /// Set up or maintain RDMA queue pairs and registered memory.
    Rdma(RdmaRequest),
    /// What the node has of the mutable table that a sealed version replaced.
    Replaced { table: TableId },
    /// `VoidSequence` at the shard's epoch, answered with the sequence's final outcome.
    ResolveSequence {
        table: TableId,
        shard: ShardIndex,
        epoch: Epoch,
        session: SessionId,
        sequence: u64,
    },
    /// Fetch the table's map, and answer once the node has applied it.
    RefreshTable { table: TableId },
    /// Like `Describe`, but it also answers while shards are out of service.
    Inspect { table: TableId },
    /// Read what is intact of the mutable shards that are lost or damaged. With `apply` the node
    /// serves the salvaged rows from then on; without it nothing changes. `only` limits the request
    /// to some shards, so that just one copy of a replicated shard is salvaged.
    Salvage {
        table: TableId,
        apply: bool,
        only: Option<Vec<ShardIndex>>,
    },
    /// The position and the digest of each mutable copy of the table on this node, backups too.
    Digests { table: TableId },
    /// Get a ticket for one TCP connection without encryption.
    TcpTicket,
    /// Take or restore a snapshot of a table's shards on this node.
    Snapshot {
        table: TableId,
        request: SnapshotRequest,
    },
    /// About the snapshots in a repository.
    Repository { name: String, request: PlaceRequest },
    /// The row counts and log positions of the node's copies that were removed from replica sets.
    RemovedRows { table: TableId },
    /// About the values of a cache.
    Cache {
        table: TableId,
        request: CacheRequest,
    },
    /// Over the local socket: like `Attach`, for sealed dense shards that stay in memory until this
    /// connection ends. `process` is the client's process id.
    View {
        table: TableId,
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
        process: u32,
        /// See [`ViewHolder::yields`].
        #[rkyv(with = crate::tags::ViewYields)]
        yields: bool,
    },
    /// List the zero-copy views of one table or of all. With `revoke`, first end the views that
    /// hold shards which the node has released.
    Holders {
        table: Option<TableId>,
        revoke: bool,
    },
    /// Report or ask for counts of pulls and pushes.
    Traffic(TrafficRequest),
    /// Count the rows in this node's primary shards of the table that had no push in the last `ms`.
    CountIdleRows { table: TableId, ms: u64 },
    /// Verify the table's files on this node, and rewrite the damaged ones.
    Scrub { table: TableId },
    /// Like `View`, also for shards on a shared device. The shards stay in memory while the client
    /// renews `lease`, an id that it draws at random. Over the network no file descriptor is sent,
    /// and the answer omits the shards that other hosts may not map.
    LeaseView {
        process: u32,
        lease: u64,
        table: TableId,
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
        #[rkyv(with = crate::tags::LeasedViewYields)]
        yields: bool,
    },
    /// Renew the lease of a `LeaseView`.
    RenewView { lease: u64 },
    /// End the lease of a `LeaseView`, unless it has ended.
    CloseView { lease: u64 },
    /// Measure the read of one block of a shard that is served from disk.
    TimeDisk { table: TableId, shard: ShardIndex },
    /// End push sessions whose outcomes the client will never ask for.
    CloseSessions {
        table: TableId,
        sessions: Vec<(ShardIndex, SessionId)>,
    },
    /// Ask whether the node's long-running work is making progress.
    Progress(()),
    /// Check that the node has room for optimizer state in its copies of a table that has none.
    CheckStateRoom { table: TableId, state_bytes: u32 },
    /// Ask in which slots of their shards a sealed version of a hashed table has these keys.
    LocateRows {
        table: TableId,
        generation: TableGeneration,
        keys: Vec<u64>,
    },
    /// Copy rows of the published version into the load `generation`.
    MergeRows {
        table: TableId,
        generation: TableGeneration,
        step: Box<MergeStep>,
    },
    /// Ask when these tables were last used at this node.
    LastUse(Vec<TableId>),
    /// Ask which of these keys a published, previous or staged version has. Version 0 stands for
    /// the mutable rows that the first version replaced.
    FindRows {
        table: TableId,
        generation: TableGeneration,
        keys: Vec<u64>,
    },
}

/// A response from a node.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub enum NodeResponse {
    /// The answer to `OpenSessions`, in request order.
    Sessions(Vec<SessionId>),
    /// Done.
    Done,
    /// The answer to `FinishLoad` and `SealShards`: this node's replicas, for `Publish`.
    Sealed(Vec<SealedReplica>),
    /// The answer to `Scan`: keys and rows from `cursor`; `next` is the cursor to go on from, or
    /// none.
    Rows {
        keys: Vec<u64>,
        rows: Vec<u8>,
        next: Option<u64>,
        /// The string ids of the keys as an `IdList`; empty where keys are integers.
        ids: Vec<u8>,
    },
    /// The answer to `Describe`: shard, region, rows and bytes.
    Shards(Vec<(ShardIndex, Descriptor)>),
    /// Refused.
    Refused(Refusal),
    /// The answer to `LocalAccess`: the abstract name of the node's socket, and a ticket that is
    /// good once and for a few seconds.
    LocalAccess { socket: String, ticket: [u8; 32] },
    /// The answer to `LocalHello`: the token that this client's further connections present.
    LocalSession { session: [u8; 32] },
    /// The answer to `Renew`: how long regions may be read, counted from the sending of the
    /// renewal. The client must stop using the regions in `detach` before it relies on the new
    /// lease. `drained` numbers this `detach` list for the next `Renew`.
    Lease {
        sealed_ms: u32,
        mutable_ms: u32,
        drained: u64,
        detach: Vec<RegionId>,
    },
    /// The answer to `Attach`: shards and their file descriptors, in request order. If a `Lease`
    /// with a higher `drained` number arrived first, this is stale and the client must ask again.
    Attached {
        drained: u64,
        shards: Vec<AttachedShard>,
    },
    /// The answer to `PoolAccess`.
    PoolSession { session: u64 },
    /// The answer to `Rdma`.
    Rdma(RdmaResponse),
    /// The answer to `Replaced`: every shard of the table on this node.
    Replaced(Vec<(ShardIndex, ReplacedShard)>),
    /// The answer to `ResolveSequence`. `missing` counts the keys of an applied delete that had no
    /// row.
    Resolved { applied: bool, missing: u32 },
    /// The answer to `Inspect`.
    Inspected(Inspection),
    /// The answer to `Salvage`.
    Salvaged(Vec<Salvaged>),
    /// The answer to `Digests`.
    Digests(Vec<CopyDigest>),
    /// The answer to `TcpTicket`. The ticket is good once and for a few seconds.
    TcpTicket { ticket: [u8; 32] },
    /// The answer to `Snapshot`.
    Snapshot(SnapshotResponse),
    /// The answer to `Repository`.
    Repository(PlaceResponse),
    /// The answer to `RemovedRows`. Copies that cannot be read are left out.
    RemovedRows(Vec<RemovedRows>),
    /// The answer to `Cache`, and to a `Fill` frame.
    Cache(CacheResponse),
    /// The answer to `Holders`, without the node's name.
    Holders(Vec<ViewHolder>),
    /// The answer to `TrafficRequest::Rates`, the busiest table first.
    Traffic(Vec<TableTraffic>),
    /// The answer to `CountIdleRows`.
    IdleRows(u64),
    /// The answer to `Scrub`.
    Scrubbed(ScrubReport),
    /// The answer to `RenewView`: how long the shards are held, from when the request was sent.
    ViewLease { ms: u32 },
    /// The answer to `TrafficRequest::Clients`, the busiest client first.
    Clients(Vec<ClientTraffic>),
    /// The answer to `TimeDisk`: the median read from the disk, and from the page cache.
    DiskTimes { read_ns: u64, cached_read_ns: u64 },
    /// The answer to `Progress`: a number that grows while the node reads or writes rows in bulk.
    Progress(u64),
    /// The answer to `LocateRows`, with `u64::MAX` for a key that has no row.
    Slots(Vec<u64>),
    /// The answer to `LastUse`, for the tables that the node has and the principal may read.
    LastUse(Vec<(TableId, LastUse)>),
    /// The answer to `FindRows`.
    Found(Box<FoundRows>),
}
