//! Bytes on disk are fixed: what format N wrote opens for ever. `golden/log-N.bin` has log entries
//! of every kind that format 1 had, `golden/state-N.bin` the state of a small cluster.
//! `golden/added-log-N.bin` and `golden/added-state-N.bin` have what format N added to both.

mod format_4;
mod format_5;
mod format_6;
mod format_7;
mod format_8;
mod raft;

use mneme_meta::log_store::format;
use mneme_meta::raft::{DiskId, MemberNode};
use mneme_meta::records::{Entry, LogId, Membership, Payload};
use mneme_meta::state::State;
use mneme_meta::state::command::{Candidate, Command};
use mneme_meta::state::rebuild::Rebuilt;
use mneme_meta::state::replica_set::{SetChange, SetStep};
use mneme_proto::control::{Held, HeldShard, ShardReport, ShardStatus, TableRef};
use mneme_proto::engram::{EngramLayer, EngramSpec};
use mneme_proto::grant::Level;
use mneme_proto::ids::{
    ClusterId, CopyId, Epoch, Incarnation, NodeId, ShardId, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::revocation::Revocation;
use mneme_proto::schema::{
    Durability, Initializer, KeyType, Optimizer, TableKind, TableSpec, TierChoice,
};

use crate::fixture;
use crate::fixture::{Cluster, registration};

const STATES: [&[u8]; 4] = [
    include_bytes!("../../../golden/state-1.bin"),
    include_bytes!("../../../golden/state-2.bin"),
    include_bytes!("../../../golden/state-3.bin"),
    include_bytes!("../../../golden/state-4.bin"),
];
const LOGS: [&[u8]; 4] = [
    include_bytes!("../../../golden/log-1.bin"),
    include_bytes!("../../../golden/log-2.bin"),
    include_bytes!("../../../golden/log-3.bin"),
    include_bytes!("../../../golden/log-4.bin"),
];

/// A table as all versions can have it: those before 3 kept rows in memory alone.
fn spec(name: &str) -> TableSpec {
    TableSpec {
        durability: Durability::Memory,
        ..fixture::spec(name)
    }
}

/// A spec that uses every field.
fn full_spec(name: &str) -> TableSpec {
    let mut full = spec(name);
    full.optimizer = Optimizer::from_options("adagrad", &[]).unwrap();
    full.init = Initializer::Uniform {
        low: -0.5,
        high: 0.5,
    };
    full.padding_key = Some(u64::MAX);
    full.limits.max_rows = Some(1 << 40);
    full
}

fn engram() -> EngramSpec {
    EngramSpec {
        vocab: 1000,
        orders: vec![2],
        heads: 1,
        pad: 0,
        seed: 7,
        vocabulary: None,
        layers: vec![EngramLayer {
            layer: 15,
            multipliers: vec![3, 5],
            primes: vec![vec![30_517]],
            offsets: vec![0],
            rows: 30_517,
        }],
    }
}

/// Two nodes; a mutable table with an optimizer, a sealed one with a version to go back to.
fn small_cluster() -> State {
    let mut cluster = Cluster::new();
    let mut nodes = [
        cluster.register("n1", vec![]),
        cluster.register("n2", vec![]),
    ];
    cluster.served_table(full_spec("trained"), &mut nodes);
    let mut words = spec("words");
    words.engram = Some(Box::new(engram()));
    words.kind = TableKind::Dense { rows: 30_517 };
    let words = cluster.served_table(words, &mut nodes);
    cluster.import(words, &mut nodes);
    cluster.import(words, &mut nodes);
    cluster.begin_load(words);
    cluster.state.apply(once(Command::Grant {
        table: TableRef::Id(words),
        principal: "ann".into(),
        level: Some(Level::Write),
    }));
    cluster.state
}

fn once(command: Command) -> Command {
    Command::Once {
        caller: "client 'ann'".into(),
        number: 7,
        command: Box::new(command),
    }
}

/// One command of each kind that format 1 had.
fn commands() -> Vec<Command> {
    let state = small_cluster();
    let node = NodeId(2);
    let incarnation = Incarnation(3);
    let id = TableId(4);
    let generation = TableGeneration(5);
    let table = || TableRef::Name {
        tenant: "default".into(),
        name: "words".into(),
    };
    let shard = ShardId {
        table: id,
        shard: ShardIndex(6),
    };
    let report = |status| ShardReport {
        shard,
        epoch: Epoch(7),
        generation,
        status,
    };
    let region = fixture::region(8.into(), 9);
    let held = Held::Sealed {
        generation,
        digest: 10,
    };
    let mut cluster = Cluster::new();
    let mut nodes = [cluster.register("n1", vec![])];
    let served = cluster.served_table(spec("t"), &mut nodes);
    vec![
        Command::Found {
            cluster: ClusterId(11),
        },
        Command::RegisterV3(registration("n1", vec![HeldShard { shard, held }])),
        Command::TakeGenerations {
            node,
            incarnation,
            count: 12,
        },
        Command::Report {
            node,
            incarnation,
            shards: vec![
                report(ShardStatus::Serving(region)),
                report(ShardStatus::Failed("no room".into())),
            ],
        },
        Command::CreateTable {
            creator: Some("ann".into()),
            request: 13,
            spec: full_spec("trained"),
            loading: true,
            candidates: vec![Candidate {
                node,
                free_bytes: 14,
            }],
            placed: vec![],
            options: Default::default(),
        },
        Command::AbandonTable { table: id },
        Command::DropTable { table: table() },
        Command::ResetTable {
            restore_id: 0,
            keeps_rows: false,
            table: table(),
            moves: vec![],
        },
        Command::BeginLoad {
            table: table(),
            stand_ins: vec![],
        },
        Command::Publish {
            keep_mutable: false,
            table: id,
            generation,
            replicas: cluster.sealed(served, &mut nodes),
        },
        Command::SetTable {
            table: table(),
            options: vec![("lr".into(), "0.5".into())],
        },
        Command::Grant {
            table: table(),
            principal: "ann".into(),
            level: Some(Level::Admin),
        },
        Command::NodeDied { node, incarnation },
        Command::NodeReturned { node, incarnation },
        Command::Rebuild(Rebuilt {
            cluster: ClusterId(11),
            term: 15,
            nodes: state.nodes().cloned().collect(),
            tables: state.tables().cloned().collect(),
            revocations: Vec::new(),
        }),
        once(Command::DropTable { table: table() }),
    ]
}

/// All commands, and what Raft itself puts into its log.
fn entries() -> Vec<Entry> {
    let node = MemberNode {
        address: "h:7400".into(),
        disk: DiskId(16),
    };
    let membership = Membership {
        voters: vec![[1].into()],
        nodes: [(1, node)].into(),
    };
    let raft = [Payload::Blank, Payload::Membership(membership)];
    let commands = commands().into_iter().map(Box::new).map(Payload::Command);
    let entry = |(index, payload)| Entry {
        id: LogId {
            term: 17,
            leader: 1,
            index,
        },
        payload,
    };
    (18..).zip(commands.chain(raft)).map(entry).collect()
}

/// Records of one file, each after its length (u32).
fn records(mut file: &[u8]) -> Vec<&[u8]> {
    let mut records = Vec::new();
    while let Some((length, rest)) = file.split_first_chunk() {
        let (record, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        records.push(record);
        file = rest;
    }
    records
}

/// Checks that a released format is still written as its release wrote it, so that the release can
/// read it. `MNEME_BLESS=1` writes a golden file that is missing or empty.
fn check_written(name: &str, bytes: &[u8]) {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let path = folder.join(format!("{name}.bin"));
    let golden = std::fs::read(&path).unwrap_or_default();
    if golden.is_empty() && std::env::var_os("MNEME_BLESS").is_some() {
        return std::fs::write(&path, bytes).unwrap();
    }
    assert!(golden == bytes, "{name}: other bytes need another version");
}

/// Checks that the commands and the state that `version` added are written and read as then.
fn check_added(version: u8, commands: &[Command], state: &State) {
    let log = format::encode("commands", &commands).unwrap();
    let snapshot = format::encode("the state", state).unwrap();
    assert_eq!([log[0], snapshot[0]], [version; 2]);
    check_written(&format!("added-log-{version}"), &log);
    check_written(&format!("added-state-{version}"), &snapshot);
    assert_eq!(
        format::decode::<Vec<Command>>("commands", &log).unwrap(),
        commands
    );
    assert_eq!(
        &format::decode::<State>("the state", &snapshot).unwrap(),
        state
    );
}

#[test]
fn states_of_all_versions_open() {
    let state = small_cluster();
    let written = format::encode("the state", &state).unwrap();
    check_written("state-4", &written);
    for golden in STATES {
        let golden: State = format::decode("the state", golden).unwrap();
        assert_eq!(golden, state);
    }
}

#[test]
fn log_entries_of_all_versions_open() {
    let entries = entries();
    let encode = |entry| format::encode("an entry", entry).unwrap();
    let written: Vec<_> = entries.iter().map(encode).collect();
    let listed = written
        .iter()
        .flat_map(|r| [&(r.len() as u32).to_le_bytes()[..], r].concat());
    check_written("log-4", &listed.collect::<Vec<u8>>());
    for golden in LOGS.map(records) {
        assert_eq!(golden.len(), entries.len());
        for (record, entry) in golden.into_iter().zip(&entries) {
            let found: Entry = format::decode("an entry", record).unwrap();
            assert_eq!(&found, entry);
        }
    }
}

/// A spec with other values than the defaults in the fields that format 3 added.
fn spec_of_3() -> TableSpec {
    TableSpec {
        durability: Durability::Disk,
        key_type: KeyType::String,
        tier: TierChoice::Dram,
        rdma_reads: false,
        padding_key: None,
        shards: 2,
        ..full_spec("named")
    }
}

/// The commands, and the fields of older commands, that format 3 added.
fn commands_of_3() -> Vec<Command> {
    let node = NodeId(2);
    let incarnation = Incarnation(3);
    let id = TableId(4);
    let moves = vec![(ShardIndex(5), node)];
    let change = |step| {
        Command::ChangeSet(SetChange {
            shard: ShardId {
                table: id,
                shard: ShardIndex(6),
            },
            epoch: Epoch(7),
            primary: Incarnation(8),
            step,
        })
    };
    vec![
        Command::CreateTable {
            creator: None,
            request: 9,
            spec: spec_of_3(),
            loading: false,
            candidates: vec![],
            placed: vec![node, NodeId(1)],
            options: Default::default(),
        },
        Command::BeginLoad {
            table: TableRef::Id(id),
            stand_ins: moves.clone(),
        },
        revoke(),
        Command::Unrevoke { name: "bob".into() },
        change(SetStep::Add {
            node,
            incarnation,
            copy: CopyId(10),
        }),
        change(SetStep::Remove { node }),
        change(SetStep::Promote { node, incarnation }),
        Command::MoveShards { table: id, moves },
        Command::ReleasePrevious {
            table: TableRef::Id(id),
        },
        Command::RemoveNode { name: "n2".into() },
    ]
}

fn revoke() -> Command {
    Command::Revoke {
        revocation: Revocation {
            name: "bob".into(),
            role: Some("client".into()),
            issued_until_ms: 11,
        },
        now_ms: 12,
    }
}

/// A cluster with a table of [`spec_of_3`], a revoked certificate and a removed node.
fn cluster_of_3() -> State {
    let mut cluster = Cluster::new();
    let mut nodes = [
        cluster.register("n1", vec![]),
        cluster.register("n2", vec![]),
    ];
    cluster.served_table(spec_of_3(), &mut nodes);
    let entry = &cluster.state.nodes().next().unwrap().entry;
    let node = entry.node;
    let incarnation = entry.incarnation;
    let remove = Command::RemoveNode { name: "n1".into() };
    for command in [revoke(), Command::NodeDied { node, incarnation }, remove] {
        cluster.state.apply(command);
    }
    assert!(cluster.state.node_named("n1").is_none());
    cluster.state
}

#[test]
fn what_format_3_added_opens() {
    let commands = commands_of_3();
    let state = cluster_of_3();
    let golden = include_bytes!("../../../golden/added-log-3.bin");
    assert_eq!(
        format::decode::<Vec<Command>>("commands", golden).unwrap(),
        commands
    );
    let golden = include_bytes!("../../../golden/added-state-3.bin");
    assert_eq!(format::decode::<State>("the state", golden).unwrap(), state);
}
