//! The log between replicas: groups in flight, entries as bytes, repeats, copies.

use std::assert_matches;

use super::*;
use crate::testing::store;
use mneme_memory::{MutableWriter, Pool, PoolSpec};

/// One replica, and what it works with.
pub(super) struct Member<R> {
    pub(super) shard: Replica<R>,
    pub(super) work: Work,
}

pub(super) fn plain(rules: &Arc<TableRules>) -> PlainRows {
    let mut rows = PlainRows::default();
    for local in 0..rules.dense.map_or(0, |layout| layout.rows()) {
        let (mut row, mut state) = (vec![0; rules.row_bytes], vec![0; rules.state_bytes]);
        rules.fresh(local, &mut row, &mut state, &mut Vec::new());
        rows.set(local, None, &row, &state);
    }
    rows
}

pub(super) fn memory(rules: &TableRules) -> MutableWriter {
    let pool = Pool::open(PoolSpec::dram(64 << 20)).expect("a pool");
    store(rules, 0, &pool)
}

pub(super) fn keys_of(keys: &[u64]) -> Vec<U64> {
    keys.iter().map(|key| U64::new(*key)).collect()
}

type Content = BTreeMap<u64, (Vec<u8>, Vec<u8>)>;

impl<R: Rows> Member<R> {
    pub(super) fn new(rules: &Arc<TableRules>, rows: R) -> Self {
        Self {
            shard: Replica::new(Shard::new(Arc::clone(rules), 0, EPOCH, rows)),
            work: Work::default(),
        }
    }

    /// The replica's whole state: sessions and time as bytes, and the rows.
    pub(super) fn state(&self) -> (Vec<u8>, Content) {
        let (mut head, mut rows) = (Vec::new(), Content::new());
        self.shard.copy_head(&mut head);
        let mut give = |local_key: u64, row: &[u8], state: &[u8]| {
            let before = rows.insert(local_key, (row.to_vec(), state.to_vec()));
            assert!(before.is_none(), "{local_key} is given twice");
        };
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            cursor = self.shard.rows().each_from(from, 5, &mut give);
        }
        (head, rows)
    }

    /// Holds the entry that was just ordered, and answers its bytes.
    pub(super) fn hold(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.work.entry.encode(&mut bytes);
        self.shard.hold(&mut self.work);
        bytes
    }

    pub(super) fn receive(&mut self, bytes: &[u8]) -> Result<(), Unfit> {
        self.work.entry.decode(bytes).expect("an entry");
        self.shard.receive(&mut self.work).map(drop)
    }

    pub(super) fn commit(&mut self, to: LogIndex) {
        self.shard.unlogged().commit(to, &mut self.work);
    }

    /// Applies an entry `times` times, ignoring its index.
    pub(super) fn apply(&mut self, bytes: &[u8], times: u32) {
        for _ in 0..times {
            self.work.entry.decode(bytes).expect("an entry");
            self.shard.admit(&mut self.work).expect("room");
            self.shard.apply(&self.work.entry);
        }
    }

    pub(super) fn order(&mut self, push: &Push, now_ms: u64) -> Result<Ordered, Refusal> {
        let (part, keys) = (push.part(), keys_of(&push.keys));
        let data = push.data(&keys);
        let check = push.check(&self.shard.rules);
        self.shard
            .order_push(&part, check, data, now_ms, &mut self.work)
    }

    /// Orders a push that must become a new entry, holds the entry and returns its bytes.
    #[track_caller]
    fn hold_push(&mut self, push: &Push, now_ms: u64) -> Vec<u8> {
        assert_eq!(self.order(push, now_ms), Ok(Ordered::Entry));
        self.hold()
    }

    pub(super) fn push(&mut self, push: &Push, now_ms: u64) -> Result<Outcome, Refusal> {
        let (part, keys) = (push.part(), keys_of(&push.keys));
        let data = push.data(&keys);
        let check = push.check(&self.shard.rules);
        self.shard.push(&part, check, data, now_ms, &mut self.work)
    }
}

/// A push part of one client.
#[derive(Debug, Clone)]
pub(super) struct Push {
    pub(super) session: SessionId,
    pub(super) sequence: u64,
    pub(super) mode: PushMode,
    pub(super) keys: Vec<u64>,
    pub(super) payload: Vec<u8>,
}

impl Push {
    pub(super) fn part(&self) -> PushPart {
        push_part(EPOCH, self.session, self.sequence, self.keys.len())
    }

    pub(super) fn data<'a>(&'a self, keys: &'a [U64]) -> PartData<'a> {
        part_data(self.mode, keys, &self.payload)
    }

    pub(super) fn check(&self, rules: &TableRules) -> Result<(), Refusal> {
        let each = self.payload.len().checked_div(self.keys.len());
        each.map_or(Ok(()), |bytes| rules.check_push(self.mode, bytes as u32, 0))
    }
}

/// Adds 1 to a row of one f32.
fn add(session: SessionId, sequence: u64, keys: &[u64]) -> Push {
    Push {
        session,
        sequence,
        mode: PushMode::Add,
        keys: keys.to_vec(),
        payload: bytes(&vec![1.0; keys.len()]),
    }
}

fn opened<R: Rows>(replica: &mut Member<R>, id: u64) -> SessionId {
    replica.shard.open_session(EPOCH, 0, || id).expect("room")
}

fn counter() -> Arc<TableRules> {
    Arc::new(TableRules::new(TableId(7), &table(1, sgd(1.0))))
}

/// I-2: retrying or voiding a push whose entry is uncommitted orders no new entry. Both are
/// answered when the existing entry is applied.
#[test]
fn a_repeat_of_a_push_in_flight_waits_for_it() {
    let mut t = Member::new(&counter(), PlainRows::default());
    let session = opened(&mut t, 3);
    let push = add(session, 1, &[5]);
    t.hold_push(&push, 0);
    let index = LogIndex(2);
    assert_eq!(t.order(&push, 0), Ok(Ordered::InFlight(index)));
    let void = t.shard.order_void(session, 1, 0, &mut t.work);
    assert_eq!(void, Ok(Ordered::InFlight(index)));
    assert!(
        t.shard.rows().all().is_empty(),
        "I-4: nothing is applied yet"
    );
    t.commit(index);
    let settled = Settled::Applied { missing: 0 };
    assert_eq!(t.order(&push, 0), Ok(Ordered::Settled(settled)));
    assert_eq!(t.shard.rows().get(5).expect("a row").0, [1.0]);
    assert_eq!(t.shard.last(), index);
}

/// I-2: each part of a group is worked out on the results of the parts before it.
#[test]
fn parts_of_one_group_build_on_each_other() {
    let mut t = Member::new(&counter(), PlainRows::default());
    let session = opened(&mut t, 3);
    let delete = Push {
        mode: PushMode::Delete,
        payload: vec![],
        ..add(session, 3, &[5, 8])
    };
    let pushes = [
        add(session, 1, &[5, 6]),
        add(session, 2, &[5, 7]),
        delete,
        add(session, 4, &[5]),
        add(session, 5, &[5, 6]),
    ];
    for push in &pushes {
        t.hold_push(push, 0);
    }
    t.commit(LogIndex(u64::MAX));
    let rows = [5, 6, 7].map(|key| t.shard.rows().get(key).expect("a row").0[0]);
    assert_eq!(rows, [2.0, 2.0, 1.0]);
    let repeat = t.push(&pushes[2], 0).map(|outcome| applied(&outcome));
    assert_eq!(repeat, Ok((1, 0)), "a repeat is told that key 8 had no row");
}

/// I-2: an expiring session takes no push, even while the expiry is uncommitted. A session that
/// waits for an outcome does not expire.
#[test]
fn a_session_that_ends_takes_no_push() {
    let mut t = Member::new(&counter(), PlainRows::default());
    let (idle, busy) = (opened(&mut t, 3), opened(&mut t, 4));
    t.hold_push(&add(busy, 1, &[5]), 100_000);
    let until_ms = t.shard.waiting.first().expect("it waits").time_ms - 1;
    t.shard
        .order(&mut t.work, 100_001, Body::Expire { until_ms });
    t.hold();
    let refusal = t.order(&add(idle, 1, &[6]), 100_002).expect_err("it ends");
    assert_matches!(refusal, Refusal::Unavailable { .. });
    t.commit(LogIndex(u64::MAX));
    let shard = ShardIndex(0);
    let refusal = t.push(&add(idle, 1, &[6]), 100_003);
    assert_eq!(refusal, Err(Refusal::UnknownSession { shard }));
    let repeat = t.push(&add(busy, 1, &[5]), 100_003).expect("it is known");
    assert_eq!(applied(&repeat), (1, 0));
    assert_eq!(t.shard.rows().all().len(), 1);
    assert_eq!(t.shard.rows().get(5).expect("a row").0, [1.0]);
}

/// I-12: memory is reserved for all entries that wait together, so that a commit never finds the
/// pool full.
#[test]
fn uncommitted_entries_reserve_memory_separately() {
    let wide = Arc::new(TableRules::new(TableId(7), &table(64, sgd(1.0))));
    let mut primary = Member::new(&wide, memory(&wide));
    let pool = Pool::open(PoolSpec::dram(1 << 20)).expect("a pool");
    let mut backup = Member::new(&wide, store(&wide, 0, &pool));
    let session = primary.shard.order_open(0, || 3, &mut primary.work);
    let open = primary.hold();
    backup.receive(&open).expect("the first");
    primary.commit(LogIndex(1));
    let mut held = 0;
    let refusal = loop {
        let keys: Vec<u64> = (held..held + 500).collect();
        let push = Push {
            payload: bytes(&vec![1.0; 500 * 64]),
            ..add(session, held / 500 + 1, &keys)
        };
        let entry = primary.hold_push(&push, 0);
        match backup.receive(&entry) {
            Ok(()) => held += 500,
            Err(refusal) => break refusal,
        }
    };
    assert_matches!(refusal, Unfit::Room(Refusal::Limit { .. }));
    assert!((1000..4000).contains(&held), "{held} rows in 1 MiB");
    assert_eq!(backup.shard.rows().len(), 0);
    backup.commit(LogIndex(u64::MAX));
    assert_eq!(backup.shard.rows().len(), held);
    // On a primary, the part is refused and the waiting entries are still applied.
    let mut full = Member::new(&counter(), PlainRows::default());
    let session = opened(&mut full, 3);
    full.shard.rows.room = Some(3);
    for (sequence, keys) in [(1, [1, 2]), (2, [3, 4]), (3, [2, 3])] {
        full.hold_push(&add(session, sequence, &keys), 0);
    }
    full.commit(LogIndex(u64::MAX));
    let rows: Vec<u64> = full.shard.rows().all().keys().copied().collect();
    assert_eq!(rows, [1, 2, 3]);
}

/// Entries must arrive in order; those of a new epoch replace uncommitted ones.
#[test]
fn a_later_epoch_replaces_uncommitted_entries() {
    let rules = counter();
    let mut old = Member::new(&rules, PlainRows::default());
    let mut new = Member::new(&rules, PlainRows::default());
    let mut backup = Member::new(&rules, PlainRows::default());
    let session = old.shard.order_open(0, || 3, &mut old.work);
    let open = old.hold();
    for replica in [&mut new, &mut backup] {
        replica.receive(&open).expect("the first");
        replica.commit(LogIndex(1));
    }
    old.commit(LogIndex(1));
    let mut lost = Vec::new();
    for sequence in 1..=3 {
        lost.push(old.hold_push(&add(session, sequence, &[9]), 0));
    }
    let gap = backup.receive(&lost[1]).expect_err("a gap");
    let (expected, found) = (LogIndex(2), LogIndex(3));
    assert_eq!(gap, Unfit::Order { expected, found });
    lost.iter()
        .for_each(|entry| backup.receive(entry).expect("in order"));
    new.shard.epoch = Epoch(EPOCH.0 + 1);
    backup.receive(&lost[0]).expect("it is there");
    assert_eq!(backup.shard.next(), LogIndex(5), "what is behind it stays");
    let push = add(session, 1, &[5]);
    let mut part = push.part();
    part.epoch = new.shard.epoch().0.into();
    let keys = keys_of(&push.keys);
    let ordered = new
        .shard
        .order_push(&part, Ok(()), push.data(&keys), 7, &mut new.work);
    assert_eq!(ordered, Ok(Ordered::Entry));
    let entry = new.hold();
    let early = backup
        .receive(&entry)
        .expect_err("I-3: it has no such epoch");
    assert_matches!(early, Unfit::Epoch { .. });
    for replica in [&mut backup, &mut old] {
        replica.shard.enter(new.shard.epoch());
        replica.receive(&entry).expect("it replaces three");
        replica.commit(LogIndex(u64::MAX));
    }
    new.commit(LogIndex(u64::MAX));
    assert_eq!(backup.state(), new.state());
    assert_eq!(old.state(), new.state());
    assert_eq!(new.shard.rows().all().keys().collect::<Vec<_>>(), [&5]);
    let last = backup.shard.last();
    backup
        .shard
        .order(&mut backup.work, 8, Body::Open(SessionId(4)));
    backup.hold();
    backup.shard.drop_waiting();
    assert_eq!(backup.shard.next(), LogIndex(last.0 + 1));
}

/// One shard holds the push sessions of 40,000 clients. At its limit it refuses a new session,
/// until others have been idle long enough to expire.
#[test]
fn many_clients_push_to_one_shard() {
    let mut t = Member::new(&counter(), PlainRows::default());
    let mut ids = 1..;
    for _ in 0..40_000 {
        let session = opened(&mut t, ids.next().expect("endless"));
        t.push(&add(session, 1, &[5]), 0).expect("ordered");
    }
    assert_eq!(t.shard.rows().get(5).expect("a row").0, [40_000.0]);
    let mut open = |now_ms| {
        let id = ids.next().expect("endless");
        t.shard.open_session(EPOCH, now_ms, || id)
    };
    let refusal = loop {
        if let Err(refusal) = open(1) {
            break refusal;
        }
    };
    assert_matches!(refusal, Refusal::Limit { .. });
    open(100_000).expect("the others are idle");
}

/// An entry of another table or out of a dense shard's range is refused.
#[test]
fn rows_of_another_shape_are_refused() {
    let dense = TableSpec {
        kind: TableKind::Dense { rows: 4 },
        ..table(1, sgd(1.0))
    };
    let rules = Arc::new(TableRules::new(TableId(7), &dense));
    let mut t = Member::new(&rules, memory(&rules));
    for (dim, key) in [(1, 4), (2, 3)] {
        let other = Arc::new(TableRules::new(TableId(7), &table(dim, sgd(1.0))));
        let mut other = Member::new(&other, PlainRows::default());
        let Member { shard, work } = &mut other;
        shard.init(EPOCH, &keys_of(&[key]), 0, work).expect("room");
        let mut entry = Vec::new();
        work.entry.encode(&mut entry);
        assert_eq!(t.receive(&entry), Err(Unfit::Shape(LogIndex(1))));
    }
}
