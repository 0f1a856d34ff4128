//! Bringing the tables of durability `disk` back after a start: small tables first, the shards of
//! each side by side. No table is locked meanwhile, so all others are followed and served.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, timeout_at};

use super::{HeldTable, Holdings};
use crate::clock::now_ms;
use crate::limits::{RECOVERY_PROGRESS_INTERVAL, RECOVERY_WAIT};
use crate::log::{JournalId, LogError};
use crate::node::side_by_side::side_by_side;
use crate::shard::refusal_of;
use crate::shard::rules::TableRules;
use crate::tables::{MutableShard, Outage};

/// The target of progress lines: `mneme dev` shows them, though it is quiet otherwise.
const PROGRESS: &str = "mneme::recovery";

/// How far the recovery is.
#[derive(Debug)]
pub(crate) struct Recovery {
    began: Instant,
    /// Tables that are not served yet.
    left: watch::Sender<BTreeSet<TableId>>,
    all_bytes: AtomicU64,
    done_bytes: AtomicU64,
}

/// What became of each shard of a table.
pub(crate) type Recovered = Vec<(ShardIndex, JournalId, Result<Arc<MutableShard>, LogError>)>;

impl Recovery {
    pub(super) fn of(tables: &[(TableId, HeldTable)]) -> Self {
        let on_disk = tables.iter().filter(|(_, held)| !held.outages.is_empty());
        Self {
            began: Instant::now(),
            left: watch::Sender::new(on_disk.map(|(id, _)| *id).collect()),
            all_bytes: 0.into(),
            done_bytes: 0.into(),
        }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.left.borrow().is_empty()
    }

    /// A table is served, or known to be out of service.
    pub(crate) fn end(&self, table: TableId) {
        self.left.send_if_modified(|left| left.remove(&table));
    }

    /// Lets a request wait for its table during the first seconds, so that a quick restart fails no
    /// call. Later it is told why it is not served.
    pub(super) async fn wait_for(&self, table: TableId) {
        let mut left = self.left.subscribe();
        let served = left.wait_for(|left| !left.contains(&table));
        let _ = timeout_at(self.began + RECOVERY_WAIT, served).await;
    }

    /// Logs a line every little while, until it is over.
    pub(crate) async fn tell_progress(&self) {
        let mut left = self.left.subscribe();
        let megabytes = |bytes: &AtomicU64| bytes.load(Ordering::Relaxed).div_ceil(1_000_000);
        while !self.is_over() {
            let next = Instant::now() + RECOVERY_PROGRESS_INTERVAL;
            let _ = timeout_at(next, left.wait_for(BTreeSet::is_empty)).await;
            let (done, all) = (megabytes(&self.done_bytes), megabytes(&self.all_bytes));
            let seconds = self.began.elapsed().as_secs_f64();
            match self.left.borrow().len() {
                0 => {
                    tracing::info!(target: PROGRESS, "recovered {done} MB in {seconds:.1} s")
                }
                tables if all == 0 => {
                    tracing::info!(target: PROGRESS, tables, "recovering: reading the log")
                }
                tables => {
                    tracing::info!(target: PROGRESS, tables, "recovering: {done} of {all} MB")
                }
            }
        }
    }
}

impl Holdings {
    /// Waits until the log is read. Answers the tables to recover, the smallest first.
    pub(crate) async fn tables_to_recover(&self) -> Vec<TableId> {
        self.log.scanned().await;
        let (tables, mut sized) = (self.recovery.left.borrow().clone(), Vec::new());
        for table in tables {
            let journals = self.table_cell(table).lock().await.journals();
            let bytes = journals
                .iter()
                .map(|(_, j)| self.log.bytes_to_recover(j.id));
            sized.push((bytes.sum::<u64>(), table));
        }
        let all = sized.iter().map(|(bytes, _)| bytes).sum();
        self.recovery.all_bytes.store(all, Ordering::Relaxed);
        sized.sort_unstable();
        sized.into_iter().map(|(_, table)| table).collect()
    }

    /// Reads a table's shards into memory.
    ///
    /// # Errors
    /// The catalogue gave no numbers for their regions; nothing was begun.
    pub(crate) async fn recover(&self, table: TableId) -> Result<Recovered, Refusal> {
        let cell = self.table_cell(table);
        let held = cell.lock().await;
        let Some(spec) = held.record.as_ref().map(|record| record.spec.clone()) else {
            return Ok(Vec::new());
        };
        let wanted = held.outages.keys().filter_map(|index| {
            let record = held.records.get(index)?;
            Some((*index, record.began, record.journal?.id))
        });
        let (wanted, pools) = (Vec::from_iter(wanted), held.pools.clone());
        drop(held);
        let mut numbers = self.catalogue.numbers(2 * wanted.len() as u64).await?;
        let rules = Arc::new(TableRules::new(table, &spec));
        let maker = self.shard_maker(&spec, &rules).by_record(&pools);
        let shards = wanted.into_iter().map(|shard| (shard, numbers.split(2)));
        block_in_place(|| {
            side_by_side(shards, |((index, began, journal), mut numbers)| {
                let made = maker.mutable(index, (began, began), &mut numbers);
                let made = made.map_err(|error| LogError::Memory(refusal_of(&error)));
                let recovered = made.and_then(|shard| {
                    let done = &self.recovery.done_bytes;
                    self.log.recover(journal, shard.primary(), done)?;
                    Ok(shard)
                });
                Ok((index, journal, recovered))
            })
        })
    }

    /// Holds the recovered shards that are still wanted; the next map that is followed serves them.
    /// Answers the seals that the last process had begun on them.
    pub(crate) async fn hold_recovered(
        &self,
        table: TableId,
        recovered: Recovered,
    ) -> BTreeSet<TableGeneration> {
        // Clients may read the last process's rows in place until then (I-3).
        sleep(self.engine.lease.begins_in(now_ms())).await;
        let cell = self.table_cell(table);
        let (mut held, mut seals) = (cell.lock().await, BTreeSet::new());
        for (index, journal, shard) in recovered {
            match shard {
                _ if !self.log.holds(journal) => {}
                Err(LogError::Interrupted) => {}
                Ok(shard) => {
                    seals.extend(shard.core().seals());
                    held.outages.remove(&index);
                    held.mutable.insert(index, shard);
                }
                Err(error) => {
                    let outage = Outage::Failed(error.into());
                    let name = held.record.as_ref().map_or("", |record| &record.spec.name);
                    tracing::error!("shard {index} of '{name}' is {outage}");
                    held.outages.insert(index, outage);
                }
            }
        }
        seals
    }
}
