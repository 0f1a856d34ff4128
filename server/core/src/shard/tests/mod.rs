//! The shard core against plain models: known numerical results, and exactly-once delivery.

use std::assert_matches;

use super::*;
use crate::replica::Replica;
use crate::testing::{adagrad, bytes, part_data, push_part, spec, uniform, wrong_epoch};
use mneme_proto::frame::PushMode;
use mneme_proto::ids::TableId;
use mneme_proto::limits::SESSION_WINDOW;
use mneme_proto::schema::{Dtype, Initializer, Optimizer, RowSchema, TableKind, TableSpec};
use proptest::prelude::*;
use std::collections::BTreeMap;

mod blocks;
mod format;
mod log;
mod narrow;
mod replicas;

/// These tests also order and receive entries by hand.
impl<R: Rows> std::ops::DerefMut for Replica<R> {
    fn deref_mut(&mut self) -> &mut Shard<R> {
        self.unlogged()
    }
}

struct Bench {
    shard: Replica<PlainRows>,
    rules: Arc<TableRules>,
    work: Work,
    session: SessionId,
    sequence: u64,
}

const EPOCH: Epoch = Epoch(3);

impl Bench {
    fn new(spec: &TableSpec) -> Self {
        spec.validate().expect("a valid spec");
        Self::with_rules(TableRules::new(TableId(7), spec))
    }

    fn with_rules(rules: TableRules) -> Self {
        let rules = Arc::new(rules);
        let rows = log::plain(&rules);
        let mut shard = Replica::new(Shard::new(Arc::clone(&rules), 0, EPOCH, rows));
        let session = shard.open_session(EPOCH, 0, || 11).expect("room");
        Self {
            shard,
            rules,
            work: Work::default(),
            session,
            sequence: 0,
        }
    }

    fn part(&self, keys: usize, sequence: u64) -> PushPart {
        push_part(EPOCH, self.session, sequence, keys)
    }

    fn deliver(
        &mut self,
        sequence: u64,
        mode: PushMode,
        keys: &[u64],
        payload: &[u8],
    ) -> Result<Outcome, Refusal> {
        let check = match payload.len().checked_div(keys.len()) {
            Some(value_bytes) => self.rules.check_push(mode, value_bytes as u32, 0),
            None => Ok(()),
        };
        let part = self.part(keys.len(), sequence);
        let keys: Vec<U64> = keys.iter().map(|k| (*k).into()).collect();
        let data = part_data(mode, &keys, payload);
        self.shard.push(&part, check, data, 0, &mut self.work)
    }

    fn push(&mut self, mode: PushMode, keys: &[u64], values: &[f32]) -> Outcome {
        self.sequence += 1;
        self.deliver(self.sequence, mode, keys, &bytes(values))
            .expect("ordered")
    }

    fn row(&self, key: u64) -> Vec<f32> {
        self.shard.rows().get(key).expect("a row").0
    }

    fn state(&self, key: u64) -> Vec<f32> {
        self.shard.rows().get(key).expect("a row").1
    }
}

fn sgd(lr: f64) -> Optimizer {
    Optimizer::sgd(lr)
}

fn table(dim: u32, optimizer: Optimizer) -> TableSpec {
    TableSpec {
        schema: RowSchema::single(Dtype::F32, dim),
        optimizer,
        ..spec("t")
    }
}

/// I-2: a retried delete reports the same missing keys as its first attempt.
#[test]
fn a_repeated_delete_by_key_reports_the_same_keys() {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    t.push(PushMode::Assign, &[1, 31], &[1.0, 2.0]);
    let (part, keys) = (t.part(32, 2), Vec::from_iter((0..32).map(U64::new)));
    let mut data = part_data(PushMode::Delete, &keys, &[]);
    data.extras.by_key = true;
    for _ in 0..2 {
        let outcome = t.shard.push(&part, Ok(()), data, 0, &mut t.work);
        assert_eq!(
            applied(&outcome.expect("ordered")),
            (2, !(1 << 1 | 1 << 31))
        );
    }
}

/// The part of an outcome that a repeat must match: everything except the log index.
fn told(outcome: Outcome) -> Outcome {
    match outcome {
        Outcome::Applied { rows, ignored, .. } => Outcome::Applied {
            index: 0,
            rows,
            ignored,
        },
        other => other,
    }
}

fn applied(outcome: &Outcome) -> (u32, u32) {
    match outcome {
        Outcome::Applied { rows, ignored, .. } => (*rows, *ignored),
        other => panic!("{other:?}"),
    }
}

fn refused(outcome: Outcome) -> Refusal {
    match outcome {
        Outcome::Refused(refusal) => *refusal,
        other => panic!("{other:?}"),
    }
}

/// The summed gradients of a key make one step.
#[test]
fn sums_step_once() {
    let mut t = Bench::new(&table(1, sgd(0.5)));
    t.push(PushMode::Assign, &[42], &[1.0]);
    t.push(PushMode::Gradient, &[42], &[0.875]);
    assert_eq!(t.row(42), [0.5625]);

    let mut t = Bench::new(&table(1024, sgd(1.0)));
    for _ in 0..1000 {
        t.push(PushMode::Gradient, &[9], &[-1.0; 1024]);
    }
    assert_eq!(t.row(9), [1000.0; 1024]);
}

/// The accumulator is state, and no push is lost.
#[test]
fn adagrad_keeps_its_accumulator() {
    let mut t = Bench::new(&table(1, adagrad(0.1, 1e-10, 7.0)));
    t.push(PushMode::Assign, &[5], &[1.0]);
    assert_eq!(t.state(5), [7.0], "a new row gets fresh state");
    t.push(PushMode::Gradient, &[5], &[3.0]);
    assert_eq!(t.state(5), [16.0]);
    assert!((t.row(5)[0] - 0.925).abs() < 1e-7);
    t.push(PushMode::Assign, &[5], &[1.0]);
    t.push(PushMode::Add, &[5], &[0.5]);
    assert_eq!(
        (t.row(5)[0], t.state(5)[0]),
        (1.5, 16.0),
        "assign and add keep state"
    );
    assert_eq!(applied(&t.push(PushMode::Delete, &[4, 5], &[])), (1, 0));
    t.push(PushMode::Add, &[5], &[0.5]);
    assert_eq!((t.row(5)[0], t.state(5)[0]), (0.5, 7.0), "delete drops it");
}

/// Rows that are not in a push do not move; a zero gradient moves one with momentum.
#[test]
fn untouched_rows_stay() {
    let momentum = Optimizer::Sgd {
        lr: 0.5,
        momentum: 0.5,
        weight_decay: 0.25,
    };
    let mut t = Bench::new(&table(2, momentum));
    t.push(PushMode::Gradient, &[1], &[1.0, 2.0]);
    let before = t.shard.rows().get(1);
    for _ in 0..9 {
        t.push(PushMode::Gradient, &[2], &[1.0, 1.0]);
    }
    assert_eq!(t.shard.rows().get(1), before);
    t.push(PushMode::Gradient, &[1], &[0.0, 0.0]);
    assert_ne!(t.shard.rows().get(1), before);
}

/// SGD with lr 0 changes no weight. Negative and NaN rates never reach a node.
#[test]
fn a_learning_rate_of_zero_is_a_no_op() {
    let mut t = Bench::new(&table(1, sgd(0.0)));
    t.push(PushMode::Assign, &[1], &[2.0]);
    t.push(PushMode::Gradient, &[1], &[5.0]);
    assert_eq!(t.row(1), [2.0]);
    for lr in [-1.0, f64::NAN, f64::INFINITY] {
        assert_eq!(
            table(1, sgd(lr)).validate().expect_err("refused").field,
            "lr"
        );
    }
}

/// A part with one bad gradient, or one bad result, changes no row; the key is named.
#[test]
fn what_is_not_finite_is_refused_whole() {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    t.push(PushMode::Assign, &[1, 2, 3], &[1.0, f32::MAX, 3.0]);
    let before = t.shard.rows().all().clone();
    for bad in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, f32::MIN] {
        let refusal = refused(t.push(PushMode::Gradient, &[1, 2, 3], &[0.5, bad, 0.5]));
        assert_matches!(refusal, Refusal::NonFinite { key: 2, .. });
        assert_eq!(t.shard.rows().all(), &before);
    }
    let refusal = refused(t.push(PushMode::Add, &[2, 9], &[f32::MAX, 1.0]));
    assert_matches!(refusal, Refusal::NonFinite { key: 2, .. });
    assert_eq!(t.shard.rows().all(), &before);
    t.push(PushMode::Assign, &[7], &[f32::NAN]);
    assert!(t.row(7)[0].is_nan(), "an assign is stored as it is");
}

/// Each element of a row, at any dim, is updated as it would be in a table of dim 1.
#[test]
fn lanes_do_not_depend_on_the_dim() {
    let adagrad = adagrad(0.1, 1e-10, 0.5);
    let run = |dim: usize| {
        let mut t = Bench::new(&table(dim as u32, adagrad));
        for _ in 0..100 {
            t.push(PushMode::Gradient, &[7], &vec![1.0; dim]);
        }
        (t.row(7), t.state(7))
    };
    let (row, state) = run(1);
    for dim in [8, 12, 20, 128] {
        assert_eq!(
            run(dim),
            (vec![row[0]; dim], vec![state[0]; dim]),
            "dim {dim}"
        );
    }
}

#[test]
fn the_padding_key_is_ignored_and_counted() {
    let padded = TableSpec {
        padding_key: Some(0),
        ..table(1, sgd(1.0))
    };
    let mut t = Bench::new(&padded);
    assert_eq!(
        applied(&t.push(PushMode::Gradient, &[0, 1], &[1.0, 1.0])),
        (1, 1)
    );
    assert_eq!((t.shard.rows().get(0), t.row(1)), (None, vec![-1.0]));
    let mut t = Bench::new(&table(1, sgd(1.0)));
    assert_eq!(applied(&t.push(PushMode::Gradient, &[0], &[1.0])), (1, 0));
    assert_eq!(t.row(0), [-1.0]);
}

/// A new row starts with the initializer's values, whether a gradient, an add or `init` creates it.
#[test]
fn new_rows_come_from_the_initializer() {
    let init = uniform(-1.0, 1.0);
    let mut t = Bench::new(&TableSpec {
        init,
        ..table(3, sgd(1.0))
    });
    t.push(PushMode::Gradient, &[1], &[0.0; 3]);
    let keys: Vec<U64> = [2u64, 1, 2].map(U64::new).to_vec();
    t.shard.init(EPOCH, &keys, 0, &mut t.work).expect("room");
    assert_eq!(t.shard.rows().all().len(), 2);
    t.push(PushMode::Add, &[3], &[0.0; 3]);
    for key in [1, 2, 3] {
        let mut row = vec![0.0; 3];
        t.rules.init.fill(&[key], &mut row);
        assert_eq!(t.row(key), row);
    }
    let (last, rows) = (t.shard.last(), t.shard.rows().all().clone());
    t.shard
        .init(EPOCH, &keys, 0, &mut t.work)
        .expect("nothing to do");
    assert_eq!((t.shard.last(), t.shard.rows().all()), (last, &rows));
}

#[test]
fn a_dense_row_is_reset_by_delete_and_out_of_range_is_named() {
    let init = Initializer::Constant(2.5);
    let mut t = Bench::new(&TableSpec {
        kind: TableKind::Dense { rows: 4 },
        init,
        ..table(1, adagrad(1.0, 1e-10, 0.5))
    });
    t.push(PushMode::Gradient, &[3], &[1.0]);
    assert_ne!((t.row(3)[0], t.state(3)[0]), (2.5, 0.5));
    assert_eq!(applied(&t.push(PushMode::Delete, &[3], &[])), (1, 0));
    assert_eq!((t.row(3)[0], t.state(3)[0]), (2.5, 0.5));
    let refusal = refused(t.push(PushMode::Assign, &[0, 4], &[1.0, 1.0]));
    assert_eq!(refusal, Refusal::RowOutOfRange { row: 4, rows: 4 });
    assert_eq!(t.row(0), [2.5]);
}

#[test]
fn byte_planes_take_assign_and_delete() {
    let bytes_table = TableSpec {
        schema: RowSchema::single(Dtype::U8, 3),
        ..spec("t")
    };
    let mut t = Bench::new(&bytes_table);
    let assigned = t.deliver(1, PushMode::Assign, &[1, 2], &[1, 2, 3, 4, 5, 6]);
    assert_eq!(applied(&assigned.expect("ordered")), (2, 0));
    assert_eq!(t.shard.rows().all()[&2].0, [4, 5, 6]);
    let outcome = t.deliver(2, PushMode::Add, &[1], &[0; 12]);
    let refusal = refused(outcome.expect("ordered"));
    assert_matches!(refusal, Refusal::Mode { .. });
    let outcome = t.deliver(3, PushMode::Assign, &[1], &[0; 4]);
    let refusal = refused(outcome.expect("ordered"));
    assert_matches!(refusal, Refusal::Shape { .. });
}

/// I-12: a part that does not fit the pool is refused, and existing rows are unchanged.
#[test]
fn a_full_pool_refuses_the_part() {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    t.push(PushMode::Gradient, &[1], &[1.0]);
    t.shard.rows.room = Some(2);
    let refusal = refused(t.push(PushMode::Gradient, &[1, 2, 3], &[1.0; 3]));
    assert_matches!(
        refusal,
        Refusal::Limit {
            asked: 2,
            used: 1,
            limit: 2,
            ..
        }
    );
    assert_eq!((t.row(1), t.shard.rows().all().len()), (vec![-1.0], 1));
}

#[test]
fn keys_must_ascend() {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    for keys in [[2, 1], [2, 2]] {
        let refusal = refused(t.push(PushMode::Gradient, &keys, &[1.0; 2]));
        assert_matches!(refusal, Refusal::Malformed { .. });
    }
    assert!(t.shard.rows().all().is_empty());
    assert_eq!(applied(&t.push(PushMode::Gradient, &[], &[])), (0, 0));
}

/// I-3: the refusal of a wrong epoch names the current epoch, and leaves the sequence unsettled.
#[test]
fn the_refusal_of_a_wrong_epoch_names_the_current_one() {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    let mut part = t.part(1, 1);
    part.epoch = 2.into();
    let keys = [U64::new(1)];
    let data = part_data(PushMode::Gradient, &keys, &[0; 4]);
    let pushed = t.shard.push(&part, Ok(()), data, 0, &mut t.work);
    assert_eq!(pushed, Err(wrong_epoch(Epoch(2), EPOCH)));
    let shard = ShardIndex(0);
    let repeat = |t: &mut Bench| t.deliver(1, PushMode::Gradient, &[1], &[0; 4]);
    t.shard.replace(Epoch(4));
    assert_eq!(repeat(&mut t), Err(wrong_epoch(EPOCH, Epoch(4))));
    // The shard was sealed or its table dropped, so its epoch is unchanged.
    t.shard.replace(EPOCH);
    assert_eq!(repeat(&mut t), Err(Refusal::NotServed { shard }));
    t.shard.replaced = None;
    t.shard.seal(TableGeneration(1), true, 0);
    assert_matches!(repeat(&mut t), Err(Refusal::TableState { .. }));
    t.shard.seal(TableGeneration(1), false, 0);
    t.push(PushMode::Gradient, &[1], &[1.0]);
}

/// I-2: session ids are random, so a log never accepts a session of another log.
#[test]
fn session_ids_come_from_the_random_source() {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    let mut drawn = [0, t.session.0, 0, 12].into_iter();
    let draw = || drawn.next().expect("not drawn on");
    let opened = t.shard.open_session(EPOCH, 0, draw).expect("room");
    assert_eq!(opened, SessionId(12), "neither 0 nor one in use");
    let mut successor = Bench::new(&table(1, sgd(1.0)));
    successor.session = opened;
    let shard = ShardIndex(0);
    let refusal = successor.deliver(1, PushMode::Assign, &[1], &bytes(&[1.0]));
    assert_eq!(refusal, Err(Refusal::UnknownSession { shard }));
}

#[test]
fn a_voided_sequence_never_takes_effect() {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    t.shard.void(t.session, 1, 0).expect("open");
    t.shard.void(t.session, 1, 0).expect("again");
    let late = t
        .deliver(1, PushMode::Gradient, &[1], &bytes(&[1.0]))
        .expect("answered");
    assert_eq!(late, Outcome::Voided);
    assert!(t.shard.rows().all().is_empty());
    let unknown = t.shard.void(SessionId(99), 1, 0).expect_err("unknown");
    let shard = ShardIndex(0);
    assert_eq!(unknown, Refusal::UnknownSession { shard });
}

#[derive(Debug, Clone)]
struct Planned {
    mode: u8,
    keys: Vec<u64>,
    value: i8,
}

fn planned() -> impl Strategy<Value = Planned> {
    let keys = prop::collection::btree_set(0u64..12, 0..6).prop_map(|k| k.into_iter().collect());
    (0u8..4, keys, any::<i8>()).prop_map(|(mode, keys, value)| Planned { mode, keys, value })
}

proptest! {
    /// I-2, I-10: parts of one session that arrive in any order, repeatedly and some never, take
    /// effect once each, in the order of their entries; repeats get the first answer.
    #[test]
    fn parts_take_effect_exactly_once(
        plans in prop::collection::vec(planned(), 1..40),
        arrivals in prop::collection::vec(any::<prop::sample::Index>(), 0..160),
    ) {
        let mut t = Bench::new(&table(2, sgd(1.0)));
        let mut model: BTreeMap<u64, f32> = BTreeMap::new();
        let mut answers: BTreeMap<u64, Outcome> = BTreeMap::new();
        for arrival in arrivals {
            let at = arrival.index(plans.len());
            let (plan, sequence) = (&plans[at], at as u64 + 1);
            let lowest = (1..).find(|s| !answers.contains_key(s)).expect("endless");
            let value = f32::from(plan.value);
            let modes =
                [PushMode::Gradient, PushMode::Add, PushMode::Assign, PushMode::Delete];
            let mode = modes[plan.mode as usize];
            let lanes = if mode == PushMode::Delete { 0 } else { plan.keys.len() * 2 };
            let payload = bytes(&vec![value; lanes]);
            let last = t.shard.last();
            let answer = t.deliver(sequence, mode, &plan.keys, &payload);
            if let Some(before) = answers.get(&sequence) {
                prop_assert_eq!(&told(answer.expect("kept")), before);
                prop_assert_eq!(t.shard.last(), last);
                continue;
            }
            prop_assert!(sequence < lowest + SESSION_WINDOW);
            for key in &plan.keys {
                match mode {
                    PushMode::Gradient => *model.entry(*key).or_default() -= value,
                    PushMode::Add => *model.entry(*key).or_default() += value,
                    PushMode::Assign => { model.insert(*key, value); }
                    PushMode::Delete => { model.remove(key); }
                }
            }
            answers.insert(sequence, told(answer.expect("ordered")));
            let held: BTreeMap<u64, f32> =
                t.shard.rows().all().keys().map(|k| (*k, t.row(*k)[1])).collect();
            prop_assert_eq!(&held, &model);
        }
    }
}
