//! A whole node over real links, beside a scripted catalogue.

use std::assert_matches;

use mneme_net::Role;
use mneme_proto::control::{Held, HeldShard, NodeRequest, NodeResponse};
use mneme_proto::frame::{FrameKind, Missing, PushMode, Status};
use mneme_proto::ids::{Epoch, SessionId, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::{PathKind, RegionState, TableState, TierChoice};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Initializer, Optimizer, TableKind, TableSpec};
use mneme_server::limits::{BACKGROUND_THREADS, HEARTBEAT_INTERVAL, TICK_INTERVAL};

use crate::support::{TABLE, World, begin, bytes, http, in_memory, sgd, spec, until};

const FOUND: u8 = Status::Found as u8;
const DEFAULT: u8 = Status::Default as u8;
const MISSING: u8 = Status::Missing as u8;
const SHARD: ShardIndex = ShardIndex(0);

const EPOCH_1_IS_OVER: Refusal = Refusal::WrongEpoch {
    shard: SHARD,
    asked: Epoch(1),
    current: Epoch(2),
};

const fn gone(asked: u64, current: u64) -> Refusal {
    Refusal::GenerationGone {
        asked: TableGeneration(asked),
        current: TableGeneration(current),
    }
}

/// Pushes and pulls end to end: exactly once (I-2), missing keys, and optimizer state.
#[test]
fn pushes_are_applied_once_and_pulled() {
    let (world, node, client) = World::with_client();
    world.create(spec(
        2,
        Optimizer::Adagrad {
            lr: 1.0,
            eps: 0.0,
            acc0: 1.0,
        },
    ));
    until("the shard to be reported", || world.reports_of(1, 0) == 1);

    let session = client.open(1).unwrap();
    let ones = bytes(&[1.0; 4]);
    let push = |sequence, mode, payload: &[u8]| {
        client.push(1, session, sequence, mode, &[3, u64::MAX], payload)
    };
    let first = push(1, PushMode::Assign, &ones).unwrap();
    assert_eq!((first.rows.get(), first.ignored.get()), (2, 0));
    let again = push(1, PushMode::Assign, &bytes(&[9.0; 4])).unwrap();
    assert_eq!(again.index.get(), first.index.get());
    let gradient = bytes(&[3.0f32.sqrt(), 0.0, 0.0, 0.0]);
    push(2, PushMode::Gradient, &gradient).unwrap();

    let rows = client
        .pull(1, 0, Missing::Default, &[u64::MAX, 3, 4, 3])
        .unwrap();
    assert_eq!(rows[0], (FOUND, vec![1.0, 1.0]));
    assert_eq!(rows[2], (DEFAULT, vec![0.5, 0.5]));
    assert_eq!(rows[1], rows[3]);
    assert_eq!(client.row(1, 0, 4), Ok((MISSING, vec![0.0, 0.0])));
    let state = client.pull_state(1, &[u64::MAX, 4]).unwrap();
    assert_eq!(
        state,
        [(FOUND, vec![1.0, 1.0, 1.0, 1.0]), (MISSING, vec![0.0; 4])]
    );
    assert!(client.pull(1, 0, Missing::Default, &[]).unwrap().is_empty());

    let refusal = push(3, PushMode::Gradient, &bytes(&[0.0, f32::NAN, 0.0, 0.0])).unwrap_err();
    assert_matches!(refusal, Refusal::NonFinite { key: 3, .. });
    let unknown = client
        .push(1, SessionId(99), 1, PushMode::Delete, &[3], &[])
        .unwrap_err();
    assert_eq!(unknown, Refusal::UnknownSession { shard: SHARD });
    let void = NodeRequest::ResolveSequence {
        table: TABLE,
        shard: SHARD,
        epoch: 1.into(),
        session,
        sequence: 4,
    };
    assert_matches!(
        client.control(void),
        Ok(NodeResponse::Resolved { applied: false, .. })
    );
    assert!(push(4, PushMode::Assign, &ones).is_err());

    let scan = |cursor, rows_max| {
        let answer = client.control(NodeRequest::Scan {
            table: TABLE,
            shard: SHARD,
            generation: TableGeneration(0),
            cursor,
            rows_max,
            with_state: false,
            min_count: 0,
            keys_only: false,
        });
        match answer {
            Ok(NodeResponse::Rows {
                keys, rows, next, ..
            }) => (keys, rows, next),
            other => panic!("{other:?}"),
        }
    };
    let (keys, _, next) = scan(0, 1);
    assert_eq!(keys, [3]);
    let rest = scan(next.unwrap(), 10);
    assert_eq!(rest, (vec![u64::MAX], bytes(&[1.0, 1.0]), None));

    let region = client.region();
    assert_eq!((region.rows, region.state), (2, RegionState::Mutable));
    let quic = world.medium(&region).path(PathKind::Quic).cloned();
    assert_eq!(quic.unwrap().locator, node.local_addr().to_string());
}

/// I-3: a reset empties the shard and fences the old epoch. The node fetches the new map on demand.
#[test]
fn a_reset_begins_a_new_epoch() {
    let (world, _node, client) = World::with_client();
    world.create(spec(1, sgd(1.0)));
    let session = client.open(1).unwrap();
    client.assign_one(1, session, 1).unwrap();
    world.change(|map| begin(map, 2));
    // The request names a newer epoch than the node knows, so the node fetches the map first.
    assert_eq!(client.row(2, 0, 7).unwrap().0, MISSING);
    let refusal = client.assign_one(1, session, 2).unwrap_err();
    assert_eq!(refusal, EPOCH_1_IS_OVER);
    assert_eq!(client.row(1, 0, 7).unwrap_err(), EPOCH_1_IS_OVER);
    let refusal = client.assign_one(2, session, 2).unwrap_err();
    assert_eq!(refusal, Refusal::UnknownSession { shard: SHARD });
    assert_eq!(client.row(1, 5, 7).unwrap_err(), gone(5, 0));
}

/// I-3: a renewal takes effect only after the node has stopped serving its reassigned shards,
/// whether or not its watch delivers changes meanwhile.
#[test]
fn a_lease_renewal_stops_reassigned_shards() {
    let (world, node, client) = World::with_client();
    world.create(spec(1, sgd(1.0)));
    let session = client.open(1).unwrap();
    let push = |sequence| client.assign_one(1, session, sequence);
    push(1).unwrap();
    world.script.lock().unwrap().deaf = true;
    world.change(|map| map.shards[0].epoch = Epoch(2));
    until("the shard to be let go of", || {
        client.pull(1, 0, Missing::Default, &[7]) == Err(EPOCH_1_IS_OVER)
    });
    assert_eq!(push(2).unwrap_err(), EPOCH_1_IS_OVER);
    assert!(node.ready(), "its lease goes on");
}

/// A node reloads all its maps if the catalogue has compacted changes that the node has not seen.
#[test]
fn a_compacted_watch_reloads_the_maps() {
    let world = World::new();
    let _node = world.start();
    world.create(spec(1, sgd(1.0)));
    until("the shard to be reported", || world.reports_of(1, 0) == 1);
    {
        let mut script = world.script.lock().unwrap();
        script.compacted = script.revision + 1;
    }
    world.change(|map| begin(map, 2));
    until("the change in the gap", || world.reports_of(2, 0) == 1);
}

/// A pull with `init` inserts the initializer's row, which is the same after a restart.
#[test]
fn initial_rows_are_inserted_by_a_pull() {
    let init = Initializer::Uniform {
        low: -0.05,
        high: 0.05,
    };
    let (world, node, client) = World::with_table(in_memory(TableSpec {
        init,
        ..spec(4, sgd(1.0))
    }));
    until("the table", || client.open(1).is_ok());
    let read = client.pull(1, 0, Missing::Init, &[5, 12345, 5]).unwrap();
    assert!(read.iter().all(|(status, _)| *status == FOUND));
    assert_eq!(read[0], read[2]);
    assert_eq!(client.row(1, 0, 12345).unwrap(), read[1]);
    drop(client);
    node.shutdown();

    let node = world.start();
    assert_eq!(
        world.script.lock().unwrap().held,
        [HeldShard {
            shard: ShardId {
                table: TABLE,
                shard: SHARD
            },
            held: Held::Untouched,
        }]
    );
    let client = world.client(&node);
    until("the table", || client.open(2).is_ok());
    assert_eq!(
        client.pull(2, 0, Missing::Init, &[12345]).unwrap()[0],
        read[1]
    );
}

/// Rows that were lost with an earlier process are never served as an empty shard.
#[test]
fn lost_rows_are_refused_until_a_reset() {
    let (world, node, client) = World::with_table(in_memory(spec(1, sgd(1.0))));
    let session = client.open(1).unwrap();
    client.assign_one(1, session, 1).unwrap();
    drop(client);
    node.shutdown();

    world.script.lock().unwrap().loses = true;
    let node = world.start();
    assert_eq!(
        world.script.lock().unwrap().held,
        [],
        "a touched shard is not held"
    );
    let client = world.client(&node);
    let lost = Refusal::TableLost { table: "t".into() };
    assert_eq!(client.pull(2, 0, Missing::Default, &[7]).unwrap_err(), lost);
    assert_eq!(client.open(2).unwrap_err(), lost);
    world.change(|map| {
        begin(map, 3);
        map.shards[0].replicas[0].lost = false;
    });
    assert_eq!(
        client.pull(3, 0, Missing::Default, &[7]).unwrap()[0].0,
        DEFAULT
    );
}

/// I-8: a load becomes visible atomically when it is published, and survives a restart of the node.
/// The previous version is kept, and older ones are dropped.
#[test]
fn sealed_generations_are_published_kept_and_dropped() {
    let (world, node, client) = World::with_table(TableSpec {
        kind: TableKind::Dense { rows: 3 },
        default_value: 0.0,
        ..spec(1, sgd(1.0))
    });
    until("the table", || client.open(1).is_ok());
    assert_eq!(client.row(1, 0, 2), Ok((FOUND, vec![0.0])));

    let begin = |generation| client.begin(world.begin_load(generation), 3);
    begin(1).unwrap();
    client.load(1, 1, None, &[2.0, 3.0], 2).unwrap();
    let refusal = client.finish(1).unwrap_err();
    assert_contains!(refusal, "row 0");
    assert!(client.load(1, 2, None, &[2.0, 3.0], 2).is_err());
    client.load(1, 0, None, &[1.0], 1).unwrap();
    let Ok(NodeResponse::Sealed(replicas)) = client.finish(1) else {
        panic!()
    };
    assert_eq!(
        client.finish(1).unwrap(),
        NodeResponse::Sealed(replicas.clone())
    );
    assert_eq!((replicas.len(), replicas[0].region.rows), (1, 3));
    assert!(client.row(1, 1, 2).is_err(), "not published yet");

    let publish = |generation, previous| {
        world.change(|map| {
            map.state = TableState::Sealed;
            map.generation = TableGeneration(generation);
            map.previous = TableGeneration(previous);
        });
    };
    publish(1, 0);
    let rows = client.pull(1, 1, Missing::Error, &[2, 0]).unwrap();
    assert_eq!(rows, [(FOUND, vec![3.0]), (FOUND, vec![1.0])]);
    let refusal = client.row(1, 1, 3).unwrap_err();
    assert_eq!(refusal, Refusal::RowOutOfRange { row: 3, rows: 3 });
    let refusal = client.row(1, 0, 2).unwrap_err();
    assert_eq!(refusal, gone(0, 1));
    let refusal = client.open(1).unwrap_err();
    assert_matches!(refusal, Refusal::TableState { .. });

    for generation in [2, 3] {
        begin(generation).unwrap();
        client
            .load(generation, 0, None, &[generation as f32; 3], 3)
            .unwrap();
        client.finish(generation).unwrap();
        publish(generation, generation - 1);
        let rows = client.pull(1, generation, Missing::Error, &[1]).unwrap();
        assert_eq!(rows, [(FOUND, vec![generation as f32])]);
    }
    assert_eq!(client.row(1, 2, 1), Ok((FOUND, vec![2.0])));
    assert_eq!(client.row(1, 1, 1).unwrap_err(), gone(1, 3));
    drop(client);
    node.shutdown();

    let node = world.start();
    let held = world.script.lock().unwrap().held.clone();
    let generations: Vec<_> = held
        .iter()
        .map(|h| match h.held {
            Held::Sealed { generation, digest } => (generation.0, digest != 0),
            ref other => panic!("the mutable shard is gone: {other:?}"),
        })
        .collect();
    assert_eq!(generations, [(2, true), (3, true)]);
    let client = world.client(&node);
    assert_eq!(client.row(2, 3, 1), Ok((FOUND, vec![3.0])));
    assert_eq!(client.row(2, 2, 1), Ok((FOUND, vec![2.0])));
    assert_eq!(world.reports_of(2, 3), 1);
}

/// While a mutable table is being sealed, pushes are refused. They succeed again after an abort.
#[test]
fn a_mutable_table_is_sealed() {
    let (world, _node, client) = World::with_table(spec(1, sgd(1.0)));
    let session = client.open(1).unwrap();
    let keys: Vec<u64> = (0..3000).collect();
    let values: Vec<f32> = keys.iter().map(|k| *k as f32).collect();
    client
        .push(1, session, 1, PushMode::Assign, &keys, &bytes(&values))
        .unwrap();
    let seal = NodeRequest::SealShards {
        table: TABLE,
        generation: world.begin_load(1),
    };
    let Ok(NodeResponse::Sealed(replicas)) = client.control(seal) else {
        panic!()
    };
    assert_eq!(replicas[0].region.rows, 3000);
    let push = |sequence| client.push(1, session, sequence, PushMode::Delete, &[1], &[]);
    assert!(matches!(push(2).unwrap_err(), Refusal::TableState { .. }));
    let abandon = NodeRequest::AbandonLoad {
        table: TABLE,
        generation: TableGeneration(1),
    };
    assert_eq!(client.control(abandon).unwrap(), NodeResponse::Done);
    push(2).unwrap();

    let seal = NodeRequest::SealShards {
        table: TABLE,
        generation: world.begin_load(2),
    };
    client.control(seal).unwrap();
    world.change(|map| {
        map.state = TableState::Sealed;
        map.generation = TableGeneration(2);
    });
    let rows = client.pull(1, 2, Missing::Default, &[1, 2, 2999]).unwrap();
    assert_eq!(
        rows,
        [
            (DEFAULT, vec![0.5]),
            (FOUND, vec![2.0]),
            (FOUND, vec![2999.0])
        ]
    );
}

/// I-3, I-9: without the catalogue mutable rows stop with the lease and sealed ones go on; a
/// dropped table is gone; a replaced process stops.
#[test]
fn a_lease_ends_and_a_stale_process_stops() {
    let (world, node, client) = World::with_table(spec(1, sgd(1.0)));
    until("the table", || client.open(1).is_ok());
    world.script.lock().unwrap().silent = true;
    until("the end of the lease", || {
        matches!(client.row(1, 0, 1), Err(Refusal::Unavailable { .. }))
    });
    world.script.lock().unwrap().silent = false;
    until("a new lease", || client.row(1, 0, 1).is_ok());

    world.drop_table();
    until("the table to go", || {
        matches!(
            client.row(1, 0, 1),
            Err(Refusal::NotPermitted { has: None, .. })
        )
    });
    world.script.lock().unwrap().stale_below = 99;
    let error = world.runtime.block_on(node.failed());
    assert_contains!(error, "registered again");
}

/// I-12: bytes that are no request are refused, and the link goes on.
#[test]
fn hostile_requests_are_refused() {
    let (world, node, client) = World::with_table(spec(1, sgd(1.0)));
    until("the table", || client.open(1).is_ok());
    let garbage: Vec<u8> = (0..5000u32).map(|i| ((i * 7919) >> 3) as u8).collect();
    let kinds = [
        FrameKind::Pull,
        FrameKind::Push,
        FrameKind::Load,
        FrameKind::Control,
    ];
    for kind in kinds {
        for bytes in [&garbage[..], &garbage[..32], &[0xFF; 24], &[]] {
            let refusal = client.call(kind, bytes.to_vec()).unwrap_err();
            let known = matches!(
                refusal,
                Refusal::Malformed { .. } | Refusal::NotPermitted { .. } | Refusal::Conflict { .. }
            );
            assert!(known, "{kind:?}: {refusal}");
        }
    }
    for kind in [FrameKind::Pulled, FrameKind::Pushed] {
        let refusal = client.call(kind, vec![0; 64]).unwrap_err();
        assert_contains!(refusal, "an answer, not a request");
    }
    let unknown = NodeRequest::Describe {
        table: TableId(404),
    };
    let refusal = client.control(unknown.clone()).unwrap_err();
    assert_matches!(refusal, Refusal::NotPermitted { .. });
    let admin = world.peer(&node, Role::Admin, "ops");
    let refusal = admin.control(unknown).unwrap_err();
    assert_matches!(refusal, Refusal::UnknownTable { .. });
    assert_eq!(client.row(1, 0, 1).unwrap().0, MISSING);
}

/// Principals with the node or catalogue role have no access to rows.
#[test]
fn other_principals_are_denied() {
    let world = World::new();
    let node = world.start();
    world.create(spec(1, sgd(1.0)));
    let other = world.peer(&node, Role::Node, "n2");
    let refusal = other.row(1, 0, 1).unwrap_err();
    assert_matches!(refusal, Refusal::PermissionDenied { .. });
}

/// The counter of non-finite pushes, and the node's health, over HTTP.
#[test]
fn http_serves_health_and_metrics() {
    let (_world, node, client) = World::with_table(spec(1, sgd(1.0)));
    let session = client.open(1).unwrap();
    let nan = bytes(&[f32::NAN]);
    let pushed = client.push(1, session, 1, PushMode::Gradient, &[7], &nan);
    assert!(pushed.is_err());
    client
        .push(1, session, 2, PushMode::Gradient, &[7], &bytes(&[1.0]))
        .unwrap();
    client.pull(1, 0, Missing::Error, &[7, 8]).unwrap();

    assert!(http(&node, "/healthz").starts_with("HTTP/1.1 200"));
    let metrics = http(&node, "/metrics");
    for line in [
        "mneme_push_rejected_nonfinite_total 1",
        "mneme_pulls_total 1",
        "mneme_pulled_rows_total 1",
        "mneme_pulled_missing_total 1",
        "mneme_pushed_rows_total 1",
        "mneme_table_rows{tenant=\"default\",table=\"t\"} 1",
        "mneme_links 1",
        "mneme_lease_live 1",
        "mneme_refusals_total{kind=\"non_finite\"} 1",
    ] {
        assert!(
            metrics.lines().any(|l| l == line),
            "{line} is not in\n{metrics}"
        );
    }
}

/// A large entry holds its shard's lock for long on a busy host. Periodic work and scrapes that
/// wait for the lock must leave the runtime free for heartbeats.
#[test]
fn heartbeats_go_on_while_a_shard_is_locked() {
    let mut spec = spec(1, sgd(1.0));
    spec.tier = TierChoice::Dram;
    let (world, node, client) = World::with_table(spec);
    until("the table", || client.open(1).is_ok());
    client.assign_one(1, client.open(1).unwrap(), 1).unwrap();
    let table = node.node().engine().tables.get(TABLE).unwrap();
    let (_, shard) = table.shards().next().unwrap();
    let heartbeats = || world.script.lock().unwrap().heartbeats;
    std::thread::scope(|scope| {
        let _applying = shard.core();
        let before = heartbeats();
        for _ in 0..BACKGROUND_THREADS {
            scope.spawn(|| http(&node, "/metrics"));
        }
        let two_ticks = 2 * TICK_INTERVAL.as_millis() / HEARTBEAT_INTERVAL.as_millis();
        until("heartbeats", || heartbeats() > before + two_ticks as u64);
    });
}
