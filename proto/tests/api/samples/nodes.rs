//! What nodes are asked, and what they answer.

use mneme_proto::cache::{CacheRequest, CacheResponse};
use mneme_proto::control::{AttachedShard, NodeRequest, NodeResponse};
use mneme_proto::holders::ViewHolder;
use mneme_proto::ids::{RegionId, SessionId};
use mneme_proto::rdma::{PairAddress, RdmaRequest, RdmaResponse};
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{PlaceRequest, PlaceResponse, SnapshotRequest, SnapshotResponse};
use mneme_proto::table_options::ReplacedShard;
use mneme_proto::traffic::{TableTraffic, TrafficRequest};

use super::{EPOCH, GENERATION, SHARD, TABLE, descriptor, sealed, text};

/// Every control request to a node.
pub fn node_requests() -> Vec<NodeRequest> {
    let later = vec![
        NodeRequest::Scrub { table: TABLE },
        NodeRequest::LeaseView {
            process: 81,
            lease: 82,
            table: TABLE,
            generation: GENERATION,
            shards: vec![SHARD],
            yields: false,
        },
        NodeRequest::RenewView { lease: 82 },
        NodeRequest::CloseView { lease: 82 },
        NodeRequest::TimeDisk {
            table: TABLE,
            shard: SHARD,
        },
        NodeRequest::CloseSessions {
            table: TABLE,
            sessions: vec![(SHARD, 86.into())],
        },
        NodeRequest::Progress(()),
        NodeRequest::CheckStateRoom {
            table: TABLE,
            state_bytes: 88,
        },
        NodeRequest::LocateRows {
            table: TABLE,
            generation: GENERATION,
            keys: vec![89],
        },
        NodeRequest::MergeRows {
            table: TABLE,
            generation: GENERATION,
            step: Box::default(),
        },
        NodeRequest::LastUse(vec![TABLE]),
        NodeRequest::FindRows {
            table: TABLE,
            generation: GENERATION,
            keys: vec![91],
        },
    ];
    [requests_of_wire_3(), later].concat()
}

fn requests_of_wire_3() -> Vec<NodeRequest> {
    vec![
        NodeRequest::OpenSessions {
            table: TABLE,
            shards: vec![(SHARD, EPOCH)],
        },
        NodeRequest::VoidSequence {
            table: TABLE,
            shard: SHARD,
            session: SessionId(18),
            sequence: 19,
        },
        NodeRequest::BeginLoad {
            table: TABLE,
            generation: GENERATION,
            shards: vec![(SHARD, 20)],
        },
        NodeRequest::FinishLoad {
            table: TABLE,
            generation: GENERATION,
        },
        NodeRequest::AbandonLoad {
            table: TABLE,
            generation: GENERATION,
        },
        NodeRequest::SealShards {
            table: TABLE,
            generation: GENERATION,
        },
        NodeRequest::Scan {
            table: TABLE,
            shard: SHARD,
            generation: GENERATION,
            cursor: 21,
            rows_max: 22,
            with_state: false,
            min_count: 0,
            keys_only: false,
        },
        NodeRequest::Describe { table: TABLE },
        NodeRequest::LocalAccess,
        NodeRequest::LocalHello { ticket: [41; 32] },
        NodeRequest::Renew { applied: 42 },
        NodeRequest::Attach {
            table: TABLE,
            generation: GENERATION,
            shards: vec![SHARD],
        },
        NodeRequest::Persist { table: TABLE },
        NodeRequest::PoolAccess,
        NodeRequest::PoolRenew {
            session: 51,
            applied: 52,
        },
        NodeRequest::PoolAttach {
            session: 53,
            table: TABLE,
            generation: GENERATION,
            shards: vec![SHARD],
        },
        NodeRequest::Rdma(RdmaRequest::Connect {
            pairs: vec![pair()],
            reads: None,
        }),
        NodeRequest::Replaced { table: TABLE },
        NodeRequest::ResolveSequence {
            table: TABLE,
            shard: SHARD,
            epoch: EPOCH,
            session: SessionId(56),
            sequence: 57,
        },
        NodeRequest::RefreshTable { table: TABLE },
        NodeRequest::Inspect { table: TABLE },
        NodeRequest::Salvage {
            table: TABLE,
            apply: true,
            only: Some(vec![SHARD]),
        },
        NodeRequest::Digests { table: TABLE },
        NodeRequest::TcpTicket,
        NodeRequest::Snapshot {
            table: TABLE,
            request: SnapshotRequest::Begin {
                lane: 77,
                generation: GENERATION,
                shards: vec![SHARD],
                with_usage: true,
                state_bytes: 0,
            },
        },
        NodeRequest::Repository {
            name: text("backups"),
            request: PlaceRequest::List,
        },
        NodeRequest::RemovedRows { table: TABLE },
        NodeRequest::Cache {
            table: TABLE,
            request: CacheRequest::Confirm(Vec::new()),
        },
        NodeRequest::View {
            table: TABLE,
            generation: GENERATION,
            shards: vec![SHARD],
            process: 80,
            yields: false,
        },
        NodeRequest::Holders {
            table: Some(TABLE),
            revoke: true,
        },
        NodeRequest::Traffic(TrafficRequest::Rates),
        NodeRequest::CountIdleRows {
            table: TABLE,
            ms: 78,
        },
    ]
}

/// Every control answer of a node.
pub fn node_responses() -> Vec<NodeResponse> {
    vec![
        NodeResponse::Sessions(vec![SessionId(23)]),
        NodeResponse::Done,
        NodeResponse::Sealed(vec![sealed()]),
        NodeResponse::Rows {
            ids: Vec::new(),
            keys: vec![u64::MAX, 24],
            rows: vec![25, 26],
            next: Some(27),
        },
        NodeResponse::Shards(vec![(SHARD, descriptor())]),
        NodeResponse::Refused(Refusal::UnknownTable { table: text("emb") }),
        NodeResponse::LocalAccess {
            socket: text("mneme-43"),
            ticket: [44; 32],
        },
        NodeResponse::LocalSession { session: [45; 32] },
        NodeResponse::Lease {
            sealed_ms: 46,
            mutable_ms: 47,
            drained: 48,
            detach: vec![RegionId(49)],
        },
        NodeResponse::Attached {
            drained: 50,
            shards: vec![AttachedShard {
                shard: SHARD,
                epoch: EPOCH,
                region: descriptor(),
                has_file: true,
                entry: None,
            }],
        },
        NodeResponse::PoolSession { session: 54 },
        NodeResponse::Rdma(RdmaResponse::Connected {
            session: 51,
            pairs: vec![pair()],
        }),
        NodeResponse::Replaced(vec![(SHARD, ReplacedShard::Kept(55))]),
        NodeResponse::Resolved {
            applied: true,
            missing: 58,
        },
        super::recovery::inspected(),
        super::recovery::salvaged(),
        super::recovery::digests(),
        NodeResponse::TcpTicket { ticket: [76; 32] },
        NodeResponse::Snapshot(SnapshotResponse::Rows(78)),
        NodeResponse::Repository(PlaceResponse::Bytes(Some(vec![79]))),
        NodeResponse::RemovedRows(Vec::new()),
        NodeResponse::Cache(CacheResponse::Existed(vec![true])),
        NodeResponse::Holders(vec![ViewHolder::default()]),
        NodeResponse::Traffic(vec![TableTraffic::default()]),
        NodeResponse::IdleRows(79),
        NodeResponse::Scrubbed(Default::default()),
        NodeResponse::ViewLease { ms: 83 },
        NodeResponse::Clients(vec![Default::default()]),
        NodeResponse::DiskTimes {
            read_ns: 84,
            cached_read_ns: 85,
        },
        NodeResponse::Progress(87),
        NodeResponse::Slots(vec![90]),
        NodeResponse::LastUse(Vec::new()),
        NodeResponse::Found(Box::default()),
    ]
}

fn pair() -> PairAddress {
    PairAddress {
        qos: Default::default(),
        gid: [52; 16],
        lid: 53,
        mtu_bytes: 1024,
        number: 54,
        first_packet: 55,
        reads_max: 16,
    }
}
