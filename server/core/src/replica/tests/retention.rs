//! Admission, time to live and eviction, on a virtual clock.

use std::cell::RefCell;

use mneme_proto::retention::{Eviction, Retention};
use mneme_proto::table_options::TableOptions;

use super::*;
use crate::limits::{RETENTION_INTERVAL, TIME_LOGGED_EVERY_MS};

const TTL_MS: u64 = 100_000;

fn rules(retention: Retention, age_resets: u32) -> Arc<TableRules> {
    let mut options = TableOptions::default();
    (options.retention, options.age_resets) = (retention, age_resets);
    Arc::new(TableRules::with_options(TableId(1), &spec("t"), &options))
}

fn ttl() -> Retention {
    Retention::default().with_ttl(std::time::Duration::from_millis(TTL_MS))
}

/// A primary with a client, and its host's clock.
struct Rig {
    copy: RefCell<Logged>,
    sequence: u64,
    now_ms: u64,
}

impl Rig {
    fn new(retention: Retention) -> Self {
        let mut copy = Replica::new(Shard::new(
            rules(retention, 0),
            0,
            EPOCH,
            PlainRows::default(),
        ));
        copy.open_session(EPOCH, 0, || SESSION.0).expect("opened");
        Self {
            copy: copy.into(),
            sequence: 0,
            now_ms: 0,
        }
    }

    /// Returns the rows that the push has changed.
    fn add(&mut self, key: u64) -> u32 {
        self.sequence += 1;
        self.repeat(key)
    }

    fn repeat(&mut self, key: u64) -> u32 {
        match add_to(self.copy.get_mut(), self.sequence, key, self.now_ms) {
            Ok(Outcome::Applied { rows, .. }) => rows,
            other => panic!("{other:?}"),
        }
    }

    fn pass(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while self.now_ms < until {
            self.now_ms = until.min(self.now_ms + RETENTION_INTERVAL.as_millis() as u64);
            while self
                .copy
                .get_mut()
                .expire_rows(self.now_ms, &mut Work::default())
            {}
        }
    }

    fn evict(&self, policy: Eviction, rows: u64) -> u64 {
        let shards = (1, |_| self.copy.borrow_mut());
        evict(
            shards,
            (policy, rows, rows),
            &|_| false,
            self.now_ms,
            &mut Work::default(),
        )
    }

    fn keys(&self) -> Vec<u64> {
        self.copy.borrow().rows().all().keys().copied().collect()
    }

    /// Goes on with a copy that is read from a checkpoint, on a host with another clock.
    fn restart(&mut self, retention: Retention) {
        let (mut head, mut piece, work) = (Vec::new(), Vec::new(), &mut Work::default());
        let before = self.copy.get_mut();
        before.copy_head(&mut head);
        before.copy_rows(0, usize::MAX, work);
        work.entry.encode(&mut piece);
        work.entry.decode(&piece).expect("rows");
        let rules = rules(retention, before.rules().age_resets);
        let mut shard = Shard::of_copy(rules, 0, &head, PlainRows::default()).expect("a head");
        shard.take_rows(work).expect("room");
        assert_eq!(shard.rows().usages(), before.rows().usages());
        *before = Replica::new(shard);
        self.now_ms += 30 * TTL_MS;
    }
}

/// I-2, I-10: a key is admitted at its third push, and retries of a push do not count.
#[test]
fn a_key_gets_its_row_at_its_nth_push_and_a_repeat_does_not_count() {
    let mut rig = Rig::new(Retention::default().with_admit_after(3));
    let copy = rig.copy.get_mut();
    copy.init(EPOCH, &[KEY.into()], 0, &mut Work::default())
        .expect("nothing to make");
    assert_eq!(
        [rig.add(KEY), rig.repeat(KEY), rig.add(KEY), rig.repeat(KEY)],
        [0; 4]
    );
    assert!(rig.keys().is_empty());
    assert_eq!([rig.add(KEY), rig.add(KEY)], [1, 1]);
    assert_eq!(value(rig.copy.get_mut()), Some(2.0));
    let report = rig.copy.get_mut().retention_report();
    assert_eq!(
        (report.counts, report.sketch_keys),
        ([1, 2, 0, 0].into(), 0)
    );
    assert_eq!(rig.copy.get_mut().rows().usages()[&KEY].count(), 4);
    assert_eq!(rig.evict(Eviction::Lru, 1), 1);
    assert_eq!([rig.add(KEY), rig.add(KEY), rig.add(KEY)], [0, 0, 1]);
    assert_eq!(
        value(rig.copy.get_mut()),
        Some(1.0),
        "the row is a fresh one"
    );
}

#[test]
fn a_full_sketch_forgets_the_keys_that_were_pushed_longest_ago() {
    let mut rig = Rig::new(
        Retention::default()
            .with_admit_after(2)
            .with_sketch_bytes(4096),
    );
    assert!(
        (0..10_000).all(|key| rig.add(key) == 0),
        "no key is admitted early"
    );
    assert_eq!([rig.add(0), rig.add(9999)], [0, 1]);
    assert_eq!(rig.copy.get_mut().retention_report().sketch_bytes, 4096);
}

#[test]
fn rows_expire_after_their_last_push_and_downtime_does_not_count() {
    let mut rig = Rig::new(ttl());
    [1, 2]
        .into_iter()
        .for_each(|key| assert_eq!(rig.add(key), 1));
    rig.pass(40_000);
    rig.add(2);
    rig.pass(20_000);
    rig.restart(ttl());
    rig.pass(20_000);
    // Simulate a long pause of the process, which must not expire the rows.
    rig.now_ms += 30 * TTL_MS;
    rig.pass(18_000);
    assert_eq!(rig.keys(), [1, 2]);
    rig.pass(4000 + TIME_LOGGED_EVERY_MS[0]);
    assert_eq!(rig.keys(), [2]);
    rig.pass(40_000);
    assert!(rig.keys().is_empty());
    assert_eq!(rig.copy.get_mut().retention_report().counts.expired, 2);
}

#[test]
fn switching_a_time_to_live_on_gives_rows_age_zero() {
    for before in [
        Retention::default(),
        Retention::default().with_eviction(Eviction::Lru),
    ] {
        let mut rig = Rig::new(before);
        rig.add(KEY);
        rig.pass(3 * TTL_MS);
        rig.copy.get_mut().unlogged().set_rules(rules(ttl(), 1));
        rig.pass(TTL_MS / 2);
        rig.restart(ttl());
        rig.pass(TTL_MS / 2 - 1000);
        assert_eq!(rig.keys(), [KEY]);
        rig.pass(4000);
        assert!(rig.keys().is_empty());
    }
}

#[test]
fn eviction_takes_the_oldest_or_the_rarest_rows() {
    for (policy, kept) in [(Eviction::Lru, [3, 4]), (Eviction::Lfu, [1, 4])] {
        let mut rig = Rig::new(Retention::default().with_eviction(policy));
        [1, 1, 1, 2, 3, 4]
            .into_iter()
            .for_each(|key| assert_eq!(rig.add(key), 1));
        assert_eq!(rig.evict(policy, 2), 2);
        assert_eq!(rig.keys(), kept);
    }
}

/// I-4, I-12: eviction skips rows with uncommitted pushes. A push to a key whose eviction is still
/// uncommitted reserves memory for a new row.
#[test]
fn uncommitted_pushes_keep_their_rows_and_a_returning_key_reserves_memory() {
    let mut rig = Rig::new(Retention::default().with_eviction(Eviction::Lru));
    [KEY, 2]
        .into_iter()
        .for_each(|key| assert_eq!(rig.add(key), 1));
    rig.copy.get_mut().set_store(Store::default());
    rig.add(2);
    assert_eq!(rig.evict(Eviction::Lru, 2), 1);
    assert_eq!(rig.copy.get_mut().pending_rows(), 1);
    rig.add(KEY);
    let copy = rig.copy.get_mut();
    assert_eq!((copy.rows_promised(), copy.pending_rows()), (1, 2));
    sync(copy, copy.held().index.0);
    assert_eq!(
        (value(copy), copy.rows().usages()[&2].count()),
        (Some(1.0), 2)
    );
}

#[test]
fn a_shard_that_is_being_sealed_removes_nothing() {
    let mut rig = Rig::new(ttl());
    rig.add(KEY);
    rig.copy.get_mut().seal(TableGeneration(1), true, 0);
    rig.pass(2 * TTL_MS);
    assert_eq!((rig.evict(Eviction::Lru, 1), rig.keys()), (0, vec![KEY]));
}
