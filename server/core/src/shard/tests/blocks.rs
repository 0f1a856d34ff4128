//! Parts of many rows, which are computed in blocks, against parts of one row.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::log::{Member, Push, memory, plain};
use super::*;
use crate::limits::BLOCK_BYTES;
use mneme_proto::schema::{Plane, Rounding};

const OPTIMIZERS: [(&str, &[(&str, &str)]); 8] = [
    ("sgd", &[("weight_decay", "0.01")]),
    ("sgd", &[("momentum", "0.9")]),
    ("sgd", &[("momentum", "0.9"), ("step", "catch_up")]),
    ("adagrad", &[]),
    ("rowwise_adagrad", &[]),
    ("adam", &[("weight_decay", "0.01")]),
    ("adamw", &[("eps_form", "torch_sparse")]),
    ("ftrl", &[("l1", "0.1"), ("l2", "0.1")]),
];

fn optimizers() -> [Optimizer; 8] {
    OPTIMIZERS.map(|(word, options)| {
        let options = Vec::from_iter(options.iter().map(|&(k, v)| (k.into(), v.into())));
        Optimizer::from_options(word, &options).expect("legal")
    })
}

fn any_table(rng: &mut StdRng, optimizer: Optimizer, dtype: Dtype) -> TableSpec {
    let mut schema = RowSchema::single(dtype, rng.random_range(1..70));
    if rng.random_bool(0.25) {
        schema.planes.push(Plane {
            name: "more".into(),
            ..RowSchema::single(Dtype::F32, 3).planes.remove(0)
        });
    }
    let is_narrow = dtype != Dtype::F32;
    let mut spec = TableSpec {
        schema,
        init: uniform(-1.0, 1.0),
        padding_key: Some(17),
        master: is_narrow && rng.random(),
        ..table(1, optimizer)
    };
    if is_narrow && !spec.master && rng.random() {
        spec.rounding = Rounding::Stochastic;
    }
    if rng.random() {
        spec.kind = TableKind::Dense { rows: 200 };
    }
    spec
}

/// Works out a part and holds its entry. The salt is the same for all parts.
fn hold<R: Rows>(member: &mut Member<R>, push: &Push, step: u64) {
    let keys = log::keys_of(&push.keys);
    let data = PartData {
        step,
        ..push.data(&keys)
    };
    let (shard, work) = (member.shard.unlogged(), &mut member.work);
    shard.waiting.map();
    work.of_push(&mut shard.view(), data, Salt(0, 1))
        .expect("finite");
    shard.number(work, 0, Body::Init);
    shard.hold_encoded(work);
}

/// I-10. The parts mix stored rows, new rows, rows of uncommitted entries and the padding key.
#[test]
fn a_part_gives_each_row_the_bits_that_it_gets_alone() {
    let rng = &mut StdRng::seed_from_u64(123);
    for optimizer in optimizers() {
        for dtype in [Dtype::F32, Dtype::F16, Dtype::Bf16, Dtype::F8e4m3] {
            let spec = any_table(rng, optimizer, dtype);
            let rules = Arc::new(TableRules::new(TableId(7), &spec));
            let mut whole = Member::new(&rules, memory(&rules));
            let mut alone = Member::new(&rules, plain(&rules));
            for (round, mode) in (1..).zip([PushMode::Gradient, PushMode::Add].repeat(2)) {
                let step = 3 * round * u64::from(optimizer.wants_step());
                let keys = Vec::from_iter((0..200).filter(|_| rng.random_bool(0.6)));
                let values = (0..keys.len() * rules.dim).map(|_| rng.random_range(-1.0..1.0));
                let payload = bytes(&Vec::from_iter(values));
                let push = |keys: &[u64], payload: &[u8]| Push {
                    session: SessionId(1),
                    sequence: 1,
                    mode,
                    keys: keys.to_vec(),
                    payload: payload.to_vec(),
                };
                hold(&mut whole, &push(&keys, &payload), step);
                // The last entry stays uncommitted.
                whole.commit(LogIndex(round - 1));
                for (key, payload) in keys.chunks(1).zip(payload.chunks(4 * rules.dim)) {
                    hold(&mut alone, &push(key, payload), step);
                    alone.commit(LogIndex(u64::MAX));
                }
            }
            whole.commit(LogIndex(u64::MAX));
            assert!(whole.state().1 == alone.state().1, "{spec:?}");
            let mut slots = (0..).map_while(|slot| whole.shard.rows().is_intact(slot));
            assert!(slots.all(|is_intact| is_intact), "{spec:?}");
        }
    }
}

/// Gradients are looked at only if a result is not finite, or if a key has no effect.
#[test]
fn every_rule_refuses_a_gradient_that_is_not_finite() {
    for optimizer in optimizers() {
        for (dtype, lr) in [
            (Dtype::F32, None),
            (Dtype::F8e4m3, optimizer.with_lr(0.0).ok()),
        ] {
            let spec = TableSpec {
                schema: RowSchema::single(dtype, 9),
                padding_key: Some(0),
                ..table(9, lr.unwrap_or(optimizer))
            };
            let mut t = Bench::new(&spec);
            for (key, bad) in [(0, f32::NAN), (1, f32::NAN), (2, f32::NEG_INFINITY)] {
                let mut values = [0.0; 9];
                values[4] = bad;
                t.sequence += 1;
                let outcome = t.deliver(t.sequence, PushMode::Gradient, &[key], &bytes(&values));
                let what = "the gradient".into();
                let wanted = Refusal::NonFinite { what, key };
                assert_eq!(refused(outcome.expect("ordered")), wanted, "{spec:?}");
            }
        }
    }
}

#[test]
fn the_first_bad_row_of_any_block_is_named() {
    let keys = Vec::from_iter(0..BLOCK_BYTES as u64);
    for dtype in [Dtype::F32, Dtype::F16] {
        let mut t = Bench::new(&TableSpec {
            schema: RowSchema::single(dtype, 1),
            padding_key: Some(0),
            ..table(1, sgd(4.0))
        });
        for (mode, value, named) in [
            (PushMode::Gradient, f32::MAX, "the resulting row or state"),
            (PushMode::Gradient, f32::NAN, "the gradient"),
            (PushMode::Add, f32::INFINITY, "the value to add"),
        ] {
            for bad in [1, BLOCK_BYTES / 4, BLOCK_BYTES / 4 + 1, BLOCK_BYTES - 1] {
                let mut values = vec![1.0; keys.len()];
                values[bad..].fill(value);
                let (what, key) = (named.into(), bad as u64);
                let refusal = refused(t.push(mode, &keys, &values));
                assert_eq!(refusal, Refusal::NonFinite { what, key });
                assert!(t.shard.rows().is_empty());
            }
        }
    }
}

#[test]
fn the_keys_of_a_part_get_the_same_local_keys_as_single_keys() {
    let rng = &mut StdRng::seed_from_u64(123);
    // A block of the layout has 32 of these rows.
    let spec = TableSpec {
        kind: TableKind::Dense { rows: 200 },
        shards: 2,
        ..table(16 << 10, sgd(1.0))
    };
    let rules = TableRules::new(TableId(7), &spec);
    for _ in 0..300 {
        let shard = rng.random_range(0..2);
        let mut chance = |key| rng.random_bool(rules.local_key(key, shard).map_or(0.005, |_| 0.3));
        let mut keys = Vec::from_iter((0..230).filter(|key| chance(*key)));
        let alone = Option::from_iter(keys.iter().map(|key| rules.local_key(*key, shard)));
        assert_eq!(rules.make_local(&mut keys, shard).then_some(keys), alone);
    }
}

/// An optimizer may be added to a table while entries wait for a backup.
#[test]
fn an_encoded_entry_gets_its_optimizer_state() {
    let rules = Arc::new(TableRules::new(TableId(7), &table(2, Optimizer::None)));
    let mut member = Member::new(&rules, plain(&rules));
    let push = Push {
        session: SessionId(1),
        sequence: 1,
        mode: PushMode::Assign,
        keys: vec![1, 2],
        payload: bytes(&[1.0, 2.0, 3.0, 4.0]),
    };
    hold(&mut member, &push, 0);
    member.shard.unlogged().waiting.add_state(&bytes(&[9.0]));
    let encoded = member.shard.encoded_after(LogIndex(0)).next();
    let mut entry = Entry::default();
    entry.decode(&encoded.expect("it waits")).expect("intact");
    let wanted = bytes(&[1.0, 2.0, 9.0, 3.0, 4.0, 9.0]);
    assert_eq!(entry.effects.records(0..2), wanted);
}
