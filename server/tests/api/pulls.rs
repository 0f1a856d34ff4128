//! Frames of pulls over TCP, which a serving thread answers in one pass.

use std::assert_matches;

use mneme_proto::batch;
use mneme_proto::frame::{FrameKind, Missing, PULL_WITH_STATE, PulledView, PushMode, Status};
use mneme_proto::ids::{Epoch, NodeId, TableGeneration};
use mneme_proto::map::TableState;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Initializer, TableKind, TableSpec};
use mneme_proto::sums::FIRST;
use mneme_server::NodeHandle;

use crate::support::{
    Client, TABLE, World, begin, bytes, floats, http, in_memory, metric, pull_body, sgd, spec,
    until,
};

const FOUND: u8 = Status::Found as u8;
const DEFAULT: u8 = Status::Default as u8;

/// A node whose table has the row of key 7, its owner over QUIC, and a reader of that row.
fn warm() -> (World, NodeHandle, Client, Client) {
    let (world, node, owner) = World::with_table(in_memory(spec(1, sgd(1.0))));
    owner.assign_one(1, owner.open(1).unwrap(), 1).unwrap();
    let reader = world.tcp_client(&node, "c1");
    assert_eq!(reader.row(1, 0, 7), Ok((FOUND, vec![1.0])));
    (world, node, owner, reader)
}

fn batch_of(pulls: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let item = |body: Vec<u8>| Some((FrameKind::Pull, vec![body.into()]));
    batch::encode(pulls.into_iter().map(item).collect()).concat()
}

/// I-13
#[test]
fn a_thread_follows_the_grants_of_each_client() {
    let (world, node, _owner, reader) = warm();
    let is_refused =
        |client: &Client| matches!(client.row(1, 0, 7), Err(Refusal::NotPermitted { .. }));
    // Some of them share the reader's thread.
    assert!((0..6).all(|_| is_refused(&world.tcp_client(&node, "ann"))));
    let mut grants = Vec::new();
    world.change(|map| grants = std::mem::take(&mut map.grants));
    until("the revocation", || is_refused(&reader));
    world.change(|map| map.grants = grants);
    assert_eq!(reader.row(1, 0, 7), Ok((FOUND, vec![1.0])));
}

/// I-3, I-8
#[test]
fn a_thread_follows_a_reset_and_each_version() {
    let (world, _node, owner, reader) = warm();
    world.change(|map| begin(map, 2));
    owner.open(2).unwrap();
    assert_matches!(reader.row(1, 0, 7), Err(Refusal::WrongEpoch { .. }));
    assert_eq!(reader.row(2, 0, 7).unwrap().0, Status::Missing as u8);
    for version in 1..=3 {
        let row = vec![version as f32];
        owner.begin(world.begin_load(version), 1).unwrap();
        owner.load(version, 0, Some(&[7]), &row, 1).unwrap();
        owner.finish(version).unwrap();
        world.change(|map| {
            map.state = TableState::Sealed;
            map.generation = TableGeneration(version);
            map.previous = TableGeneration(version - 1);
        });
        assert_eq!(reader.row(2, version, 7), Ok((FOUND, row)));
    }
    assert_eq!(reader.row(2, 2, 7), Ok((FOUND, vec![2.0])));
    for gone in [0, 1] {
        assert_matches!(reader.row(2, gone, 7), Err(Refusal::GenerationGone { .. }));
    }
}

/// I-3
#[test]
fn a_thread_stops_reading_a_shard_that_has_moved() {
    let (world, _node, _owner, reader) = warm();
    world.change(|map| {
        let mut other = map.nodes[0].clone();
        other.node = NodeId(2);
        map.nodes.push(other);
        map.shards[0].epoch = Epoch(2);
        map.shards[0].replicas[0].node = 1;
    });
    until("the move", || reader.row(1, 0, 7).is_err());
    assert!(reader.row(2, 0, 7).is_err());
}

#[test]
fn idle_threads_keep_no_memory_of_a_dropped_table() {
    let (world, node, _owner, _reader) = warm();
    let readers = [(); 6].map(|()| world.tcp_client(&node, "c1"));
    assert!(readers.iter().all(|reader| reader.row(1, 0, 7).is_ok()));
    let used = || metric(&node, "mneme_pool_used_bytes");
    assert!(used() > 0);
    world.drop_table();
    until("its memory to be free", || used() == 0);
    assert!(readers.iter().all(|reader| reader.row(1, 0, 7).is_err()));
}

/// I-12
#[test]
fn the_sums_of_a_batch_share_one_limit_and_count_towards_the_rates() {
    let (_world, node, owner) = World::with_table(in_memory(spec(1024, sgd(1.0))));
    let pull = |terms: Vec<u32>| {
        let pull = pull_body(TABLE.0, 0, Missing::Default, 0, &[(0, 1, &[7])]);
        Vec::from_iter(
            pull.into_iter()
                .chain(terms.into_iter().flat_map(u32::to_le_bytes)),
        )
    };
    owner.open(1).unwrap();
    owner.call(FrameKind::Pull, pull(vec![FIRST; 256])).unwrap();
    assert!(metric(&node, "mneme_tenant_bytes_total") >= 1 << 20);
    let long = pull([vec![FIRST], vec![0; 9000]].concat());
    let answer = owner
        .call(FrameKind::Batch, batch_of(vec![long; 2]))
        .unwrap();
    let items = batch::parse(&answer).unwrap().into_iter().flatten();
    assert_eq!(items.filter(|item| item.0 == FrameKind::Refused).count(), 1);
}

/// The sizes cross the limits of a prefetched group, of a TLS record and of the thread's buffer.
#[test]
fn batches_of_every_size_are_answered_and_counted_once() {
    const DIM: usize = 64;
    let (world, node, owner) = World::with_table(in_memory(spec(DIM as u32, sgd(1.0))));
    let stored = Vec::from_iter((0..64).step_by(2));
    let values = Vec::from_iter(stored.iter().flat_map(|key| [*key as f32; DIM]));
    let session = owner.open(1).unwrap();
    let pushed = owner.push(1, session, 1, PushMode::Assign, &stored, &bytes(&values));
    pushed.unwrap();
    let reader = world.tcp_client(&node, "c1");
    let expected = |key: &u64| match key % 2 {
        0 => (FOUND, vec![*key as f32; DIM]),
        _ => (DEFAULT, vec![0.5; DIM]),
    };
    let shapes = [(1, 2), (26, 2), (3, 8), (3, 10), (40, 2), (200, 2), (9, 64)];
    let mut answer_bytes = 0;
    for (pulls, keys) in shapes {
        let keys = Vec::from_iter(0..keys);
        let pull = |epoch| pull_body(TABLE.0, 0, Missing::Default, 0, &[(0, epoch, &keys)]);
        // The pull with an old epoch gets no answer, and holds up no other.
        let body = batch_of([pull(0)].into_iter().chain(vec![pull(1); pulls]));
        let answer = reader.call(FrameKind::Batch, body).unwrap();
        let items = batch::parse(&answer).unwrap();
        assert_eq!((items.len(), items[0]), (pulls + 1, None));
        for item in &items[1..] {
            let body = item.unwrap().1;
            answer_bytes += body.len() as u64;
            let view = PulledView::parse(body).unwrap();
            let rows = view.rows.chunks(4 * DIM).map(floats);
            let found = view.statuses.iter().copied().zip(rows);
            assert!(found.eq(keys.iter().map(expected)));
        }
    }
    let pulls = shapes.iter().map(|(pulls, _)| *pulls as u64).sum();
    let keys: u64 = shapes.iter().map(|(n, keys)| *n as u64 * keys).sum();
    for (name, count) in [
        ("mneme_pulls_total", pulls),
        ("mneme_pulled_rows_total", keys / 2),
        ("mneme_pulled_missing_total", keys / 2),
        ("mneme_pulled_bytes_total", answer_bytes),
    ] {
        assert_eq!(metric(&node, name), count, "{name}");
    }
    let by_tcp = format!("mneme_answered_total{{path=\"tcp\"}} {}\n", shapes.len());
    assert_contains!(http(&node, "/metrics"), &by_tcp);
}

/// The keys of [`random_pull`] are below this. A hashed table lacks every third.
const KEYS: u64 = 200;

/// A pull of one or two groups, of which some are refused.
fn random_pull(generation: u64, below: &mut impl FnMut(u64) -> u64) -> Vec<u8> {
    let mut group = || {
        let count = [1, 1, 2, 7, 8, 9, 40, 150][below(8) as usize];
        let span = [5, KEYS][below(2) as usize];
        let mut keys = Vec::from_iter((0..count).map(|_| below(span)));
        let (mut shard, mut epoch) = (0, 1);
        match below(16) {
            0 => shard = 1,
            1 => epoch = 0,
            2 => keys.push(KEYS),
            _ => {}
        }
        (shard, epoch, keys)
    };
    let groups = [group(), group()];
    let groups = (groups.each_ref()).map(|(shard, epoch, keys)| (*shard, *epoch, &keys[..]));
    let missing = [Missing::Default, Missing::Error][below(2) as usize];
    pull_body(
        TABLE.0,
        generation,
        missing,
        0,
        &groups[below(2) as usize..],
    )
}

/// Sends random batches twice: as they are, and with a pull of state, which makes the whole frame
/// take the general code. Returns how many pulls the one pass has answered, and how many skipped.
fn compare_with_general_code(reader: &Client, generation: u64, seed: u64) -> [usize; 2] {
    let mut state = mix64(seed);
    let mut below = |end: u64| {
        state = mix64(state + 1);
        state % end
    };
    let of_state = pull_body(
        TABLE.0,
        generation,
        Missing::Default,
        PULL_WITH_STATE,
        &[(0, 1, &[0])],
    );
    let [mut answered, mut skipped] = [0; 2];
    for frame in 0..60 {
        let pulls = Vec::from_iter((0..=below(6)).map(|_| random_pull(generation, &mut below)));
        let answers = [None, Some(of_state.clone())].map(|last| {
            let body = batch_of(pulls.iter().cloned().chain(last));
            reader.call(FrameKind::Batch, body).unwrap()
        });
        let [fast, general] = answers.each_ref().map(|own| batch::parse(own).unwrap());
        assert_eq!(fast.len(), pulls.len());
        for (fast, general) in fast.into_iter().zip(general) {
            let (kind, body) = general.expect("the general code skips no pull");
            if fast.is_some() {
                assert_eq!(fast, general, "seed {seed}, frame {frame}");
                answered += 1;
                continue;
            }
            let is_refused =
                kind == FrameKind::Refused || !PulledView::parse(body).unwrap().refusals.is_empty();
            assert!(
                is_refused,
                "seed {seed}, frame {frame}: a good pull was skipped"
            );
            skipped += 1;
        }
    }
    [answered, skipped]
}

#[test]
fn one_pass_gives_the_bytes_of_the_general_code() {
    let dense = TableKind::Dense { rows: KEYS };
    let tables = [
        (dense, 1, Some(3)),
        (dense, 70, None),
        (TableKind::Hashed, 5, Some(2)),
        (TableKind::Hashed, 70, Some(3)),
        (TableKind::Hashed, 1, None),
    ];
    for (seed, (kind, dim, padding_key)) in (0..).zip(tables) {
        let (world, node, owner) = World::with_table(TableSpec {
            kind,
            padding_key,
            init: Initializer::Constant(9.0),
            default_value: if kind == dense { 0.0 } else { 0.5 },
            ..in_memory(spec(dim, sgd(1.0)))
        });
        let is_stored = |key: &u64| kind == dense || !key.is_multiple_of(3);
        let keys = Vec::from_iter((0..KEYS).filter(is_stored));
        let values = Vec::from_iter((1..=keys.len() * dim as usize).map(|at| at as f32));
        let session = owner.open(1).unwrap();
        (owner.push(1, session, 1, PushMode::Assign, &keys, &bytes(&values))).unwrap();
        let reader = world.tcp_client(&node, "c1");
        let of_mutable = compare_with_general_code(&reader, 0, seed);

        let (count, keyed) = (keys.len(), (kind != dense).then_some(&keys[..]));
        owner.begin(world.begin_load(1), count as u64).unwrap();
        owner.load(1, 0, keyed, &values, count as u32).unwrap();
        owner.finish(1).unwrap();
        world.change(|map| (map.state, map.generation) = (TableState::Sealed, TableGeneration(1)));
        assert_eq!(reader.row(1, 1, 1).unwrap().0, FOUND);
        for [answered, skipped] in [of_mutable, compare_with_general_code(&reader, 1, !seed)] {
            assert!(answered > 100 && skipped > 4, "{answered}, {skipped}");
        }
    }
}
