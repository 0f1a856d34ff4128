//! One thread of a reader: pulls, each of one row of one shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mneme_proto::ids::{ShardId, ShardIndex, TableId};
use tokio::time::{Instant, sleep};

use super::{Mapped, Reader, Source};
use crate::Fault;
use crate::caller::Caller;
use crate::memory::Header;
use crate::world::Dice;

/// The timeout of a pull.
const DEADLINE: Duration = Duration::from_secs(8);

/// How long a node may take to answer; far above what a lossy network needs.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The longest that a pull may take if its node serves the rows throughout (I-9): enough for a
/// lease renewal, an attachment and an answer.
const WAITED_MAX: Duration = Duration::from_millis(2500);

/// One simulated thread of a reader.
pub(super) struct Thread {
    reader: Arc<Reader>,
    dice: Dice,
    caller: Caller,
    /// The total time for which the thread was descheduled.
    idle: Duration,
}

/// The part of a pull during which its map names the same source.
struct Stretch {
    source: Source,
    begun: Instant,
    idle: Duration,
}

impl Thread {
    pub(super) fn new(reader: &Arc<Reader>, number: u64) -> Self {
        Self {
            reader: reader.clone(),
            dice: reader.world.dice(("reader", reader.host, number)),
            caller: reader.caller(&format!("pull {number}")),
            idle: Duration::ZERO,
        }
    }

    pub(super) async fn work(mut self, over: Arc<AtomicBool>) {
        while !over.load(Ordering::Relaxed) {
            if let Some(table) = self.reader.world.oracle.any_table(&self.dice) {
                self.fetch(table).await;
                for _ in 0..self.dice.below(60) {
                    let shard = ShardIndex(self.dice.below(2) as u32);
                    self.pull(ShardId { table, shard }).await;
                    sleep(self.dice.millis(1, 60)).await;
                }
            }
            sleep(self.dice.millis(1, 60)).await;
        }
    }

    async fn fetch(&mut self, table: TableId) {
        self.reader.fetch(&mut self.caller, table).await;
    }

    /// Pulls a row using the cached map. It waits for the catalogue only after a refusal has shown
    /// that the map is stale.
    async fn pull(&mut self, shard: ShardId) {
        let deadline = Instant::now() + DEADLINE;
        let mut stretch: Option<Stretch> = None;
        while Instant::now() < deadline {
            let Some(source) = self.reader.source(shard) else {
                return;
            };
            let stretch = match &mut stretch {
                Some(same) if same.source == source => same,
                other => other.insert(Stretch {
                    source,
                    begun: Instant::now(),
                    idle: self.idle,
                }),
            };
            if self.reader.world.fault == Some(Fault::MapAskedFirst) {
                self.fetch(shard.table).await;
            }
            let done = self.read_in_place(source).await || self.ask_node(source).await;
            self.check_wait(stretch);
            if done {
                return;
            }
        }
    }

    /// I-9: checks that a reader with a valid map has waited only for the node.
    fn check_wait(&self, stretch: &Stretch) {
        let Source { node, rows, epoch } = stretch.source;
        let since = stretch.begun;
        let waited = since.elapsed().saturating_sub(self.idle - stretch.idle);
        if waited <= WAITED_MAX {
            return;
        }
        let world = &self.reader.world;
        let well = [self.reader.host, node.host]
            .iter()
            .all(|host| world.is_well_since(*host, since));
        let life = self.reader.links.life(node);
        if well && life.is_some_and(|life| life.served_since(rows, epoch, since)) {
            world.oracle.waited(rows, waited);
        }
    }

    /// Reads the row from the mapped region. Returns false if the region is not mapped or the read
    /// turns out to be invalid.
    async fn read_in_place(&mut self, source: Source) -> bool {
        let Some(mapped) = self.ready(source).await else {
            return false;
        };
        let begun = Instant::now();
        self.pause().await; // rows are copied
        let header = mapped.mapping.header();
        let is_live = header
            == Some(Header {
                region: mapped.region,
                is_open: true,
            });
        self.pause().await;
        let reader = &self.reader;
        let lease = &mapped.session.lease;
        let fault = reader.world.fault;
        let is_leased = fault == Some(Fault::ReadersLeaseIgnored)
            || lease.is_valid(source.kind(), reader.now_ns());
        let is_kept = fault == Some(Fault::NewLeaseForOldRegions)
            || !mapped.is_wanted_back.load(Ordering::Relaxed);
        let is_current = reader.source(source.rows.shard) == Some(source);
        if !(is_live && is_leased && is_kept && is_current) {
            return false;
        }
        let oracle = &reader.world.oracle;
        oracle.returned_in_place(mapped.region, mapped.mapping.header());
        oracle.returned(source.rows, mapped.region, begun);
        true
    }

    /// Returns the source's mapping under a valid lease, attaching or renewing if needed.
    async fn ready(&self, source: Source) -> Option<Arc<Mapped>> {
        let reader = &self.reader;
        let of_map = || {
            let known = reader.known();
            let mapped = known.mapped.get(&source.rows.shard);
            mapped.filter(|mapped| mapped.source == source).cloned()
        };
        if of_map().is_none() {
            reader.attach(source).await?;
        }
        let found = of_map()?;
        if found.session.lease.is_due(source.kind(), reader.now_ns()) {
            let session = found.session.clone();
            drop(found); // what is to be taken out must not be held here
            reader.renew(&session, source.kind()).await;
        }
        // The renewal may have unmapped regions.
        let found = of_map()?;
        let is_valid = found.session.lease.is_valid(source.kind(), reader.now_ns());
        is_valid.then_some(found)
    }

    /// Has the node read the row.
    async fn ask_node(&mut self, source: Source) -> bool {
        let begun = Instant::now();
        let Source { node, rows, epoch } = source;
        let way = (self.reader.host, node);
        let row = self
            .reader
            .links
            .ask(way, source, ANSWER_WITHIN, move |life| {
                life.with(|regions, moment| Some(regions.source(rows, epoch, moment)?.id))
            });
        match row.await {
            Some(Some(region)) => {
                self.reader.world.oracle.returned(rows, region, begun);
                return true;
            }
            Some(None) => self.fetch(rows.shard.table).await,
            None => self.reader.doubt(rows.shard.table),
        }
        false
    }

    /// Simulates scheduling delays: often short, occasionally long. Also waits while the host is
    /// frozen.
    async fn pause(&mut self) {
        let begun = Instant::now();
        if self.dice.once_in(100) {
            sleep(self.dice.millis(1, 4000)).await;
        } else if self.dice.once_in(4) {
            sleep(self.dice.millis(0, 5)).await;
        }
        self.idle += begun.elapsed();
        self.reader.world.awake(self.reader.host).await;
    }
}
