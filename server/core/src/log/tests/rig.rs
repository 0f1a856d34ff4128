//! Shards over a log whose writer and checkpointer are stepped by the test, beside a model that
//! knows each shard after each of its entries.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_memory::{Pool, PoolSpec};
use mneme_proto::frame::PushMode;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableSpec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use zerocopy::little_endian::U64;

use crate::limits::SEGMENT_BYTES_MIN;
use crate::log::checkpointer::Checkpointer;
use crate::log::disk::{Disk, Result};
use crate::log::queue::Renewal;
use crate::log::writer::Writer;
use crate::log::{JournalRecord, Log, Primary};
use crate::shard::Shard;
use crate::shard::rows::Rows;
use crate::shard::rules::TableRules;
use crate::shard::session::Outcome;
use crate::shard::work::Work;
use crate::testing::{self, EPOCH};

pub(super) const SHARDS: usize = 2;
/// Not so few that no segment is reused in between.
const ROUNDS_PER_RENEWAL: u64 = 15;
const DIM: usize = 16;
const SESSION: u64 = 9;

/// A shard's head, and row and state of each key.
pub(super) type Contents = (Vec<u8>, BTreeMap<u64, Vec<u8>>);

pub(super) fn empty_shard() -> Arc<Mutex<Primary>> {
    let spec = TableSpec {
        schema: RowSchema::single(Dtype::F32, DIM as u32),
        optimizer: Optimizer::adagrad(0.1),
        ..testing::spec("t")
    };
    let rules = Arc::new(TableRules::new(TableId(1), &spec));
    let pool = Pool::open(PoolSpec::dram(64 << 20)).expect("a pool");
    let rows = testing::store(&rules, 0, &pool);
    Arc::new(Mutex::new(Primary::new(Shard::new(rules, 0, EPOCH, rows))))
}

pub(super) fn contents(shard: &Primary) -> Contents {
    let (mut head, mut rows) = Contents::default();
    shard.copy_head(&mut head);
    shard
        .rows()
        .each_from(0, usize::MAX, &mut |key, row, state| {
            rows.insert(key, [row, state].concat());
        });
    (head, rows)
}

/// Orders entry `index` of the one history that all shards have: a session, then pushes.
pub(super) fn order(shard: &mut Primary, index: u64) -> Option<Outcome> {
    try_order(shard, index).expect("it is in the window")
}

pub(super) fn try_order(
    shard: &mut Primary,
    index: u64,
) -> std::result::Result<Option<Outcome>, Refusal> {
    if index == 1 {
        shard.open_session(EPOCH, 0, || SESSION).expect("room");
        return Ok(None);
    }
    // A hash, not a generator: the files in `golden/` hold this history.
    let draw = |what: u64| mneme_proto::mix64::mix64(index << 32 | what);
    let keys = (0..48).filter(|key| draw(*key) % 3 == 0);
    let keys: Vec<U64> = keys.map(U64::new).collect();
    let (mode, lanes) = match index % 5 {
        0 => (PushMode::Delete, 0),
        _ => (PushMode::Gradient, (keys.len() * DIM) as u64),
    };
    let values: Vec<f32> = (0..lanes).map(|lane| draw(lane) as i8 as f32).collect();
    let part = testing::push_part(shard.epoch(), SESSION.into(), index - 1, keys.len());
    let payload = testing::bytes(&values);
    let data = testing::part_data(mode, &keys, &payload);
    let pushed = shard.push(&part, Ok(()), data, 0, &mut Work::default());
    pushed.map(Some)
}

/// The contents of a shard in memory alone, after each entry of the test history.
pub(super) struct Model(Vec<Contents>);

impl Model {
    pub(super) fn new() -> Self {
        let shard = empty_shard();
        let mut states = vec![contents(&lock(&shard))];
        for index in 1..200 {
            order(&mut lock(&shard), index);
            states.push(contents(&lock(&shard)));
        }
        Self(states)
    }

    /// Checks that a shard has at least the acknowledged entries, and is exact for those it has.
    pub(super) fn check(&self, shard: &Mutex<Primary>, acknowledged: u64, case: &str) {
        let shard = lock(shard);
        let last = shard.last().0;
        assert!(last >= acknowledged, "{case}: {last} of {acknowledged}");
        assert!(contents(&shard) == self.0[last as usize], "{case}: {last}");
    }
}

/// One process.
pub(super) struct Rig {
    pub(super) log: Arc<Log>,
    pub(super) writer: Writer,
    pub(super) records: Vec<JournalRecord>,
    pub(super) shards: Vec<Arc<Mutex<Primary>>>,
    ordered: Vec<u64>,
}

impl Rig {
    /// Opens and scans the log without recovering any shard.
    pub(super) fn open(disk: impl Disk + 'static, records: &[JournalRecord]) -> Result<Self> {
        let (log, manifest) = Log::open(Arc::new(disk), records)?;
        Ok(Self {
            writer: Writer::start(&log, manifest)?,
            log,
            records: Vec::new(),
            shards: Vec::new(),
            ordered: Vec::new(),
        })
    }

    /// Opens the log and recovers these journals, or creates new shards if there are none.
    pub(super) fn start(disk: impl Disk + 'static, records: &[JournalRecord]) -> Result<Self> {
        let mut rig = Self::open(disk, records)?;
        records.iter().try_for_each(|record| rig.recover(*record))?;
        if records.is_empty() {
            (0..SHARDS).for_each(|_| rig.begin(empty_shard()));
        }
        Ok(rig)
    }

    pub(super) fn begin(&mut self, shard: Arc<Mutex<Primary>>) {
        self.add(self.log.begin(&shard), shard);
    }

    pub(super) fn recover(&mut self, record: JournalRecord) -> Result<()> {
        let shard = empty_shard();
        self.log.recover(record.id, &shard, &AtomicU64::new(0))?;
        self.add(record, shard);
        Ok(())
    }

    fn add(&mut self, record: JournalRecord, shard: Arc<Mutex<Primary>>) {
        self.ordered.push(lock(&shard).last().0);
        self.records.push(record);
        self.shards.push(shard);
    }

    /// Applies the durable entries. Returns each shard's last entry that a client can have seen.
    pub(super) fn acknowledged(&self) -> Vec<u64> {
        let commit = |shard: &Arc<Mutex<Primary>>| {
            let mut shard = lock(shard);
            shard.commit(&mut Work::default());
            shard.last().0
        };
        self.shards.iter().map(commit).collect()
    }

    /// Orders a shard's next entry, unless its session is not open yet.
    pub(super) fn push(&mut self, shard: usize) {
        if self.ordered[shard] == 0 || self.acknowledged()[shard] > 0 {
            self.ordered[shard] += 1;
            order(&mut lock(&self.shards[shard]), self.ordered[shard]);
        }
    }

    /// Runs rounds of pushes, group commits, truncations, and checkpoints interleaved with pushes.
    pub(super) fn work(&mut self, rounds: u64, seed: u64) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut checkpointer = Checkpointer::new(&self.log, Some(SEGMENT_BYTES_MIN));
        for round in 1..=rounds {
            if round % ROUNDS_PER_RENEWAL == 0 {
                self.log.queue.state().renewal = Some(Renewal::Asked);
            }
            for _ in 0..rng.random_range(1..4) {
                self.push(rng.random_range(0..self.shards.len()));
            }
            let mut written = Ok(());
            let (plan, due) = checkpointer.plan(0);
            // These pushes ignore the back-pressure, so they get all the room that it can give.
            self.log.queue.state().limit = plan.limit_max;
            if let Some(journal) = due.first() {
                // A checkpoint that fails is due again; a writer that fails is never called again.
                let _ = checkpointer.make(journal, &mut |_| {
                    if written.is_ok() && rng.random_bool(0.4) {
                        (0..self.shards.len()).for_each(|shard| self.push(shard));
                        written = self.writer.turn();
                        self.acknowledged();
                    }
                    Ok(())
                });
            }
            written.and_then(|()| self.writer.turn())?;
        }
        Ok(())
    }
}
