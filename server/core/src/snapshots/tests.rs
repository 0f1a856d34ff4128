//! Snapshots of an engine's shards, compared with the rows at the moment each snapshot began.

use std::collections::BTreeMap;

use mneme_proto::frame::PushMode;
use mneme_proto::ids::{Epoch, SessionId};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::schema::{Dtype, RowSchema, TableSpec};
use mneme_proto::snapshot::PieceKind;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use std::time::Duration;

use tokio::time::timeout;

use super::*;
use crate::clock::now_ms;
use crate::engine::Engine;
use crate::limits::{LANE_FULL_MAX_MS, LANE_IDLE_MS};
use crate::testing::{EPOCH, ended, engine, principal, push, push_body, spec, table};

const SHARDS: [ShardIndex; 2] = [ShardIndex(0), ShardIndex(1)];

/// An engine with one table of two shards, and the first byte of each of its rows.
struct Rig {
    engine: Engine,
    table: Arc<Table>,
    peer: Principal,
    sessions: Vec<(SessionId, u64)>,
    model: BTreeMap<u64, u8>,
}

impl Rig {
    fn new(row_bytes: u32) -> Self {
        let spec = TableSpec {
            shards: 2,
            schema: RowSchema::single(Dtype::U8, row_bytes),
            ..spec("t")
        };
        let engine = engine(vec![table(1, spec)]);
        let table = engine.tables.get(TableId(1)).unwrap();
        let sessions = ended(engine.open_sessions(&table, &SHARDS.map(|s| (s, EPOCH))));
        Self {
            sessions: sessions.unwrap().into_iter().map(|id| (id, 0)).collect(),
            peer: principal("ann"),
            model: BTreeMap::new(),
            engine,
            table,
        }
    }

    /// Sets all bytes of the rows of `keys` to `value`, or deletes the rows if it is `None`.
    fn set(&mut self, keys: std::ops::Range<u64>, value: Option<u8>) {
        for (shard, (session, sequence)) in (0..).zip(&mut self.sessions) {
            let own = Vec::from_iter(keys.clone().filter(|key| shard_of_key(*key, 2) == shard));
            let bytes = own.len() * self.table.rules.row_bytes;
            let (mode, payload) = match value {
                Some(value) => (PushMode::Assign, vec![value; bytes]),
                None => (PushMode::Delete, Vec::new()),
            };
            if !own.is_empty() {
                *sequence += 1;
                let body = push_body(1, shard, *session, *sequence, mode, &own, &payload);
                push(&self.engine, &body).unwrap();
            }
        }
        for key in keys {
            match value {
                Some(value) => self.model.insert(key, value),
                None => self.model.remove(&key),
            };
        }
    }

    fn begin(&self, number: u64) -> Result<Arc<Lane>, Refusal> {
        self.engine.lanes.begin(
            &self.table,
            &self.peer,
            number,
            TableGeneration(0),
            false,
            &SHARDS,
        )
    }

    /// Adds the lane's next piece to `taken`. Returns false after the last.
    fn take(&self, lane: &Lane, taken: &mut BTreeMap<u64, u8>) -> bool {
        let Some(piece) = lane.next(&self.engine.tables).unwrap() else {
            return false;
        };
        let records = piece.rows.records.chunks(self.table.rules.row_bytes);
        for (key, record) in piece.rows.keys.iter().zip(records) {
            assert_eq!(shard_of_key(*key, 2), piece.shard.0);
            assert_eq!(taken.insert(*key, record[0]), None, "key {key} came twice");
        }
        if let PieceKind::End { rows, .. } = piece.kind {
            let own = taken
                .keys()
                .filter(|key| shard_of_key(**key, 2) == piece.shard.0);
            assert_eq!(own.count() as u64, rows);
        }
        true
    }
}

/// I-11: rows are changed, deleted and inserted into freed slots while two snapshots are read.
#[test]
fn a_lane_gives_exactly_the_rows_of_its_point() {
    for seed in 0..12 {
        // A chunk has 32 of these rows, so that a walk takes many steps.
        let (mut rig, mut random) = (Rig::new(32 << 10), StdRng::seed_from_u64(seed));
        let mut churn = |rig: &mut Rig| {
            for _ in 0..3 {
                let first = random.random_range(0..500);
                let value = random.random_bool(0.6).then(|| random.random());
                rig.set(first..first + random.random_range(1..30), value);
            }
        };
        rig.set(0..300, Some(0));
        let mut lanes = Vec::new();
        for number in 0..2 {
            churn(&mut rig);
            lanes.push((
                rig.begin(number).unwrap(),
                rig.model.clone(),
                BTreeMap::new(),
            ));
        }
        let mut is_open = true;
        while is_open {
            churn(&mut rig);
            let steps = lanes
                .iter_mut()
                .map(|(lane, _, taken)| rig.take(lane, taken));
            is_open = steps.filter(|has_more| *has_more).count() > 0;
        }
        for (lane, at_point, taken) in lanes {
            assert_eq!(
                (lane.rows, &taken),
                (at_point.len() as u64, &at_point),
                "seed {seed}"
            );
        }
    }
}

/// A rig whose lane has saved as many rows as it may.
fn full() -> (Rig, Arc<Lane>) {
    let mut rig = Rig::new(64 << 10);
    let all = |rig: &mut Rig, value| (0..4).for_each(|at| rig.set(at * 128..at * 128 + 128, value));
    all(&mut rig, Some(1));
    let lane = rig.begin(1).unwrap();
    all(&mut rig, Some(2));
    assert!(lane.is_full());
    (rig, lane)
}

#[test]
fn pushes_wait_until_saved_rows_are_taken() {
    let (rig, lane) = full();
    let mut taken = BTreeMap::new();
    ended(async {
        let mut room = std::pin::pin!(rig.engine.lanes.until_room(rig.table.id));
        tokio::select! {
            biased;
            () = &mut room => panic!("a push may go on"),
            () = rig.engine.lanes.until_room(TableId(2)) => {}
        }
        rig.take(&lane, &mut taken);
        room.await;
    });
    while rig.take(&lane, &mut taken) {}
    assert_eq!(taken, BTreeMap::from_iter((0..512).map(|key| (key, 1))));
}

/// I-12: each of these lanes saves a quarter of its own limit.
#[test]
fn the_saved_rows_of_all_lanes_are_bounded() {
    let mut rig = Rig::new(64 << 10);
    rig.set(0..128, Some(1));
    let lanes = Vec::from_iter((0..LANES_PER_TABLE_MAX as u64).map(|n| rig.begin(n).unwrap()));
    rig.set(0..127, Some(2));
    assert!(!rig.engine.lanes.is_full(rig.table.id));
    rig.set(127..128, Some(2));
    assert!(lanes.iter().all(|lane| lane.is_full()));
    ended(async {
        let mut room = std::pin::pin!(lanes[1].until_room());
        assert!(timeout(Duration::ZERO, &mut room).await.is_err());
        assert!(
            lanes[0]
                .next_if(&rig.engine.tables, false)
                .unwrap()
                .is_some()
        );
        let early = Duration::from_millis(LANE_FULL_MAX_MS * 2 / 3);
        timeout(early, room)
            .await
            .expect("another lane has made room");
    });
    rig.engine.lanes.forget_idle(now_ms() + LANE_IDLE_MS + 1);
    assert_eq!(rig.engine.lanes.saved_bytes(), 0);
}

#[test]
fn a_lane_fails_when_pushes_have_waited_too_long() {
    // Two timeouts: a push has waited too long for a live client, or the client has gone silent.
    for (waited_ms, silent_ms, why) in [
        (LANE_FULL_MAX_MS, 0, "too slowly"),
        (0, LANE_FULL_MAX_MS, "silent"),
    ] {
        let (rig, lane) = full();
        lane.note_request();
        let now_ms = now_ms();
        assert!(lane.wait_left_ms(now_ms + 1 - waited_ms).is_some());
        assert_eq!(lane.wait_left_ms(now_ms + 1 + silent_ms), None);
        assert!(!lane.is_full(), "its memory is free");
        let refusal = lane.next(&rig.engine.tables).unwrap_err();
        assert!(refusal.to_string().contains(why), "{refusal}");
    }
}

#[test]
fn a_copy_that_stops_serving_ends_its_lanes() {
    let mut rig = Rig::new(4);
    rig.set(0..100, Some(1));
    let lane = rig.begin(1).unwrap();
    rig.table.places[0]
        .mutable
        .as_ref()
        .unwrap()
        .replace(Epoch(2));
    let refusal = lane.next(&rig.engine.tables).unwrap_err();
    assert_contains!(refusal, "shard 0 has changed its primary");
}

/// I-12, I-13: a table's lanes are limited, private to their principal, and expire when idle.
#[test]
fn lanes_are_bounded_and_belong_to_their_principal() {
    let rig = Rig::new(4);
    (0..LANES_PER_TABLE_MAX as u64).for_each(|number| drop(rig.begin(number).unwrap()));
    assert!(matches!(rig.begin(99), Err(Refusal::Limit { .. })));
    let bob = principal("bob");
    assert!(rig.engine.lanes.get(&rig.table, &bob, 1).is_err());
    rig.engine.lanes.forget_idle(now_ms() + LANE_IDLE_MS + 1);
    assert!(rig.engine.lanes.get(&rig.table, &rig.peer, 1).is_err());
    assert!(rig.begin(99).is_ok());
}
