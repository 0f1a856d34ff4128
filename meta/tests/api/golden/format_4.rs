//! What format 4 added: replicas, moves, tenants, repositories, retention and caches.

use mneme_meta::state::fail_over::Promotion;
use mneme_meta::state::maintenance::Announcer;
use mneme_meta::state::moves::MovePlan;
use mneme_proto::control::CopyRemoval;
use mneme_proto::ids::LogIndex;
use mneme_proto::maintenance::{Maintenance, MoveCause, Versions};
use mneme_proto::moves::{FinishedMove, MoveEnd};
use mneme_proto::recovery::{CopyPosition, LogPosition};
use mneme_proto::repository::RepositoryChange;
use mneme_proto::retention::{Eviction, Retention};
use mneme_proto::table_options::TableOptions;
use mneme_proto::tenant::{Quota, TenantChange, TenantEdit};

use super::*;

const NODE: NodeId = NodeId(2);
const INCARNATION: Incarnation = Incarnation(3);
const TABLE: TableId = TableId(4);
const SHARD: ShardId = ShardId {
    table: TABLE,
    shard: ShardIndex(5),
};
const EPOCH: Epoch = Epoch(6);

fn create(options: TableOptions) -> Command {
    Command::CreateTable {
        creator: None,
        request: 7,
        spec: spec_of_3(),
        loading: false,
        candidates: vec![],
        placed: vec![NodeId(1), NodeId(2), NodeId(2), NodeId(1)],
        options,
    }
}

/// Commands that apply to any cluster with the node `n1`.
fn settings() -> Vec<Command> {
    let limited = TenantChange::default().limit(Quota::Bytes, 8).weight(9);
    let freed = TenantChange::default().no_limit(Quota::Tables);
    let repository = || "backups".to_owned();
    let maintain = |change| Command::Maintain {
        change,
        members: vec![1],
    };
    vec![
        Command::EditTenant(TenantEdit::Create {
            name: "red".into(),
            change: limited.admin("ann"),
        }),
        Command::EditTenant(TenantEdit::Set {
            name: "red".into(),
            change: freed.limit(Quota::RowsPerS, 10).limit(Quota::BytesPerS, 11),
        }),
        Command::ChangeRepository(RepositoryChange::Add {
            name: repository(),
            url: "s3://bucket/prefix".into(),
        }),
        Command::ChangeRepository(RepositoryChange::Grant {
            name: repository(),
            principal: "ann".into(),
            level: Some(Level::Write),
        }),
        maintain(Maintenance::Set {
            repair_after_ms: Some(120_000),
            copy_bytes_per_s: Some(13 << 20),
        }),
        maintain(Maintenance::Rebalance { runs: true }),
        maintain(Maintenance::Drain {
            node: "n1".into(),
            drains: true,
        }),
        maintain(Maintenance::Finalize),
        Command::Announce {
            who: Announcer::Member(1),
            versions: Versions::new(1, 1, "0.3.0"),
        },
    ]
}

fn commands_of_tables() -> Vec<Command> {
    let table = || TableRef::Id(TABLE);
    let moves = || vec![(SHARD.shard, NODE)];
    let mut options = TableOptions::default();
    options.protected = true;
    options.restoring = true;
    options.cache_layout = Some("{}".into());
    options.age_resets = 14;
    options.retention = Retention::default()
        .with_admit_after(15)
        .with_sketch_bytes(16)
        .with_ttl(std::time::Duration::from_secs(17))
        .with_eviction(Eviction::Lfu);
    vec![
        create(options),
        Command::ResetTable {
            restore_id: 0,
            keeps_rows: false,
            table: table(),
            moves: moves(),
        },
        Command::Publish {
            table: TABLE,
            generation: TableGeneration(18),
            replicas: vec![],
            keep_mutable: true,
        },
        Command::RestoreMutable { table: table() },
        Command::ReleaseMutable { table: table() },
        Command::ReplaceLostShards {
            table: table(),
            moves: moves(),
        },
        Command::EditTenant(TenantEdit::Drop { name: "red".into() }),
        Command::ChangeRepository(RepositoryChange::Remove { name: "old".into() }),
    ]
}

fn commands_of_nodes() -> Vec<Command> {
    let position = CopyPosition {
        shard: SHARD,
        began: EPOCH,
        position: LogPosition {
            index: LogIndex(19),
            journal: 20,
        },
    };
    vec![
        Command::Register(registration("n1", vec![])),
        Command::ReportPositions {
            node: NODE,
            incarnation: INCARNATION,
            positions: vec![position],
        },
        Command::RenameNode {
            from: "n1".into(),
            to: "n3".into(),
        },
        Command::NodeStopped {
            node: NODE,
            incarnation: INCARNATION,
        },
        Command::Announce {
            who: Announcer::Node(NODE, INCARNATION),
            versions: Versions::new(1, 21, "0.3.0"),
        },
    ]
}

fn commands_of_copies() -> Vec<Command> {
    let copies = || {
        vec![CopyRemoval {
            shard: SHARD.shard,
            epoch: EPOCH,
            node: NODE,
        }]
    };
    let causes = [
        MoveCause::Repair,
        MoveCause::Trim,
        MoveCause::Drain,
        MoveCause::Tier,
        MoveCause::Relocate,
        MoveCause::Rebalance,
    ];
    let plan = |cause| MovePlan {
        cause,
        joiner: Some(NodeId(22)),
        leaver: Some(NodeId(23)),
        successor: Some(NodeId(24)),
    };
    let copied = MoveEnd::Copied {
        versions: vec![(TableGeneration(25), 26)],
        has_mutable: true,
    };
    let ends = [MoveEnd::Ready, copied, MoveEnd::Failed("no room".into())];
    let finished = |end| FinishedMove {
        shard: SHARD.shard,
        epoch: EPOCH,
        end,
    };
    vec![
        Command::Promote(vec![Promotion {
            shard: SHARD,
            epoch: EPOCH,
            node: NODE,
            incarnation: INCARNATION,
        }]),
        Command::RemoveCopies {
            by: (NODE, INCARNATION),
            table: TABLE,
            copies: copies(),
        },
        Command::RestoreRemoved {
            table: TableRef::Id(TABLE),
            copies: copies(),
        },
        Command::StartMoves(causes.map(|cause| (SHARD, EPOCH, plan(cause))).into()),
        Command::FinishMoves {
            by: (NODE, INCARNATION),
            table: TABLE,
            moves: ends.map(finished).into(),
        },
        Command::CancelMoves(vec![(SHARD, EPOCH)]),
    ]
}

/// A cluster with a tenant, a repository, a draining node and a replicated table. One of its shards
/// is being handed over.
pub(super) fn cluster() -> State {
    let mut cluster = Cluster::new();
    let mut nodes = [
        cluster.register("n1", vec![]),
        cluster.register("n2", vec![]),
    ];
    let mut options = TableOptions::default();
    options.replicas = 2;
    options.min_replicas = 1;
    let table = fixture::table_of(&cluster.state.apply(create(options)));
    for node in &mut nodes {
        cluster.serve(table, node);
    }
    let shard = ShardId {
        table,
        shard: ShardIndex(0),
    };
    let epoch = cluster.state.tables().next().unwrap().shards[0].epoch;
    let plan = MovePlan {
        cause: MoveCause::Drain,
        joiner: None,
        leaver: None,
        successor: Some(NodeId(2)),
    };
    let hand_over = Command::StartMoves(vec![(shard, epoch, plan)]);
    for command in settings().into_iter().chain([hand_over]) {
        cluster.state.apply(command);
    }
    assert!(
        cluster
            .state
            .tables()
            .all(|table| table.move_of(shard.shard).is_some())
    );
    cluster.state
}

#[test]
fn what_format_4_added_opens() {
    let commands = [
        settings(),
        commands_of_tables(),
        commands_of_nodes(),
        commands_of_copies(),
    ]
    .concat();
    check_added(4, &commands, &cluster());
}
