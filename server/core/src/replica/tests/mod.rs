//! When a replica commits, over a store that the test makes durable.

mod retention;
mod sets;

use std::sync::Arc;

use mneme_proto::frame::PushMode;
use mneme_proto::ids::TableId;

use super::*;
use crate::shard::PlainRows;
use crate::shard::rules::TableRules;
use crate::testing::{bytes, part_data, push_part, spec};

const EPOCH: Epoch = Epoch(1);
const SESSION: SessionId = SessionId(5);
const KEY: u64 = 7;

#[derive(Debug, Default)]
struct Store {
    appended: Vec<LogIndex>,
    durable: Option<LogIndex>,
}

impl LogStore<PlainRows> for Store {
    fn append(&mut self, entry: &Entry, _: &Shard<PlainRows>) {
        self.appended.push(entry.index);
    }

    fn take_durable(&mut self) -> Option<LogIndex> {
        self.durable.take()
    }
}

type Logged = Replica<PlainRows, Store>;

/// A replica whose first entry opened the session, before it got its store.
fn replica() -> Logged {
    let rules = Arc::new(TableRules::new(TableId(1), &spec("t")));
    let mut replica = Replica::new(Shard::new(rules, 0, EPOCH, PlainRows::default()));
    replica
        .open_session(EPOCH, 0, || SESSION.0)
        .expect("opened");
    replica.set_store(Store::default());
    replica
}

fn add_one(replica: &mut Logged, sequence: u64) -> Outcome {
    add_to(replica, sequence, KEY, 0).expect("ordered")
}

fn add_to(replica: &mut Logged, sequence: u64, key: u64, now_ms: u64) -> Result<Outcome, Refusal> {
    let part = push_part(replica.epoch(), SESSION, sequence, 1);
    let keys = [U64::new(key)];
    let payload = bytes(&vec![1.0; spec("t").schema.dim() as usize]);
    let data = part_data(PushMode::Add, &keys, &payload);
    replica.push(&part, Ok(()), data, now_ms, &mut Work::default())
}

fn sync(replica: &mut Logged, index: u64) {
    replica.store.as_mut().expect("it has one").durable = Some(LogIndex(index));
    replica.commit(&mut Work::default());
}

fn value(replica: &Logged) -> Option<f32> {
    replica.rows().get(KEY).map(|(row, _)| row[0])
}

/// I-1, I-4: an entry is applied only once it is durable, or at once if there is no store.
#[test]
fn an_entry_is_applied_when_it_is_durable() {
    let mut replica = replica();
    for sequence in [1, 2, 1] {
        add_one(&mut replica, sequence);
    }
    let appended = &replica.store().expect("it has one").appended;
    assert_eq!(
        appended,
        &[LogIndex(2), LogIndex(3)],
        "a repeat is no entry"
    );
    assert_eq!(value(&replica), None);
    sync(&mut replica, 2);
    assert_eq!(value(&replica), Some(1.0));
    replica.detach();
    assert_eq!(value(&replica), Some(2.0));
    add_one(&mut replica, 3);
    assert_eq!(value(&replica), Some(3.0), "without a store nothing waits");
}

/// I-2: voiding a sequence returns the same outcome before and after its entry is committed.
#[test]
fn voiding_returns_the_outcome_before_and_after_the_commit() {
    let mut replica = replica();
    add_one(&mut replica, 1);
    for _ in 0..2 {
        let applied = Settled::Applied { missing: 0 };
        assert_eq!(replica.void(SESSION, 1, 0), Ok(applied));
        assert_eq!(replica.void(SESSION, 2, 0), Ok(Settled::Voided));
        assert_eq!(add_one(&mut replica, 2), Outcome::Voided);
        sync(&mut replica, 3);
    }
    assert_eq!(value(&replica), Some(1.0));
}
