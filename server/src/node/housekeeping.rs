//! Periodic background work of a node.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::{PoolError, SmallPages};
use mneme_proto::health::NodeProblem;
use mneme_proto::heartbeat::TableCount;
use rustc_hash::FxHashSet;
use tokio::time::MissedTickBehavior;

use super::Node;
use crate::clock::now_ms;
use crate::engine::sessions;
use crate::limits::{
    CLAIM_INTERVAL, GATHERED_BYTES_AT_ONCE, GATHERED_BYTES_BESIDE_PULLS, INDEX_STEPS_AT_ONCE,
    TICK_INTERVAL,
};
use crate::tables::Table;

impl Node {
    /// Stops the node when another host has taken one of its devices: the rows there are gone.
    pub(crate) async fn watch_devices(self: Arc<Self>) {
        while self.pools().iter().any(|pool| pool.id().is_some()) {
            if let Err(error) = self.pools().iter().try_for_each(|pool| pool.check_claim()) {
                return self.catalogue.stop.request(error.into());
            }
            tokio::time::sleep(CLAIM_INTERVAL).await;
        }
    }

    /// At each tick, frees memory that no table needs: that of empty shards, of removed copies and
    /// of mutable shards which a sealed version replaced. It may take long, so it runs beside
    /// `housekeeping`.
    pub(crate) async fn free_memory(self: Arc<Self>) {
        let mut failing = FxHashSet::default();
        let mut removed_since_ms = now_ms();
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            self.local_copies
                .review_removed(&mut removed_since_ms)
                .await;
            for table in self.engine().tables.one_by_one() {
                let freed = if table.is_sealed() {
                    self.local_copies.saver.save_closed(table.id).await
                } else {
                    self.local_copies.release_empty_shards(&table).await
                };
                match freed {
                    Ok(()) => drop(failing.remove(&table.id)),
                    Err(refusal) if failing.insert(table.id) => tracing::warn!(
                        table = %table.spec.full_name(), %refusal,
                        "unused memory is not freed yet; the node keeps trying"
                    ),
                    Err(_) => {}
                }
            }
        }
    }

    /// Expires and evicts rows until the node stops.
    pub(crate) async fn remove_rows(self: Arc<Self>) {
        self.engine().remove_rows().await;
    }

    /// At each tick: ends idle loads, counts rows for the catalogue, and maintains memory.
    pub(crate) async fn housekeeping(self: Arc<Self>) {
        let mut tick = tokio::time::interval(TICK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            self.loads.forget_idle_loads().await;
            self.catalogue
                .activity
                .set_loading(self.local_copies.open_loads.tables());
            self.sharing().forget_idle();
            self.offers.forget_idle();
            self.engine().pieces.forget_old(now_ms());
            self.engine().lanes.forget_idle(now_ms());
            self.local_copies.write_pending_records().await;
            let is_kept = self.local_copies.release_unclaimed() || self.scrubber.is_renewal_stuck();
            let what = "its log keeps deleted rows, because it cannot replace its files: mend or \
                        drop the tables that `mneme status` shows as lost or out of service there, \
                        or else see its log";
            (self.catalogue.health)
                .set_problem(NodeProblem::LOG_KEPT, is_kept.then(|| what.into()));
            let tables = self.engine().tables.all();
            block_in_place(|| {
                for table in &tables {
                    for region in table.withdrawn_regions() {
                        self.sharing().rdma().deregister(table.id, region);
                    }
                }
                let engine = self.engine();
                gather_sealed(&tables, engine.has_pulls());
                engine.disk_reads.borrow_from(self.pools(), engine.budget);
                engine.traffic.tick(tables.iter().map(|table| table.id));
                let counts = tables.iter().filter_map(|table| count(table)).collect();
                *self.catalogue.counts() = Some(counts);
                tables
                    .iter()
                    .for_each(|table| table.allowance.review(table));
                sessions::review(&tables, now_ms());
                engine.review_sessions(&tables, now_ms());
                tables.iter().for_each(|table| maintain_memory(table));
            });
            let copies = &self.local_copies;
            let is_due = |table: &Arc<Table>| {
                copies.has_unusable_shard(table) || copies.has_room_for_unmade(table)
            };
            // The tables are released first, because following a map may wait for their memory.
            let due = tables.into_iter().filter(is_due).map(|table| table.id);
            for table in block_in_place(|| Vec::from_iter(due)) {
                if let Err(refusal) = copies.follow_change(table).await {
                    tracing::debug!(%table, %refusal, "its map is followed at the next tick");
                }
            }
        }
    }
}

/// Counts the rows and bytes in a table's primaries on this node; `None` if there are none.
fn count(table: &Table) -> Option<TableCount> {
    let (shard, first) = table.primaries().next()?;
    let bytes = table.primaries().map(|(_, s)| s.core().rows().bytes());
    Some(TableCount {
        table: table.id,
        shard,
        began: first.began,
        rows: table.rows(),
        bytes: bytes.sum(),
    })
}

/// Gives huge pages to some of the sealed rows that were loaded without them.
fn gather_sealed(tables: &[Arc<Table>], has_pulls: bool) {
    let sets = tables.iter().filter_map(|t| t.sealed.get(&t.generation));
    let (bytes, shards) = if has_pulls {
        (GATHERED_BYTES_BESIDE_PULLS, 1)
    } else {
        (GATHERED_BYTES_AT_ONCE, 4)
    };
    let published = sets.flat_map(|set| set.values());
    let small = published.filter_map(|shard| shard.small_pages(bytes));
    small.take(shards).for_each(SmallPages::gather);
}

/// Finishes index resizes that no push is advancing, since the old and the new index would both
/// stay allocated until the next push. Then converts some newly grown memory to huge pages.
fn maintain_memory(table: &Table) {
    for (shard, mutable) in table.shards() {
        let maintain = || {
            // Commit the entries that no request waits for, such as those of cancelled requests.
            mutable.commit();
            mutable.core().unlogged().expire_digest(now_ms());
            let grow = |steps| mutable.core().unlogged().advance_index_growth(steps);
            while grow(INDEX_STEPS_AT_ONCE)? {}
            let grown = mutable
                .core()
                .unlogged()
                .small_pages(GATHERED_BYTES_AT_ONCE);
            if let Some(pages) = grown {
                pages.gather();
            }
            Ok::<_, PoolError>(())
        };
        if let Err(error) = maintain() {
            let table = &table.spec.full_name();
            tracing::warn!(%table, %shard, %error, "cannot finish resizing an index");
        }
    }
}
