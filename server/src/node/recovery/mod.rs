//! Recovers the tables of durability `disk` after a start. The smallest table comes first, and the
//! shards of a table are read in parallel. No table is locked meanwhile, so the node keeps updating
//! and serving all other tables. A *journal* is a shard's checkpoint and log entries.

mod progress;
mod salvage;

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::local_copies::LocalCopies;
use super::parallel::parallel_map;
use super::retry::until_done;
use super::storage::{CopyState, Storage};
use crate::clock::now_ms;
use crate::limits::TABLES_AT_ONCE;
use crate::log::{JournalId, LogError};
use crate::shard::refusal_of;
use crate::shard::rules::TableRules;
use crate::tables::{MutableShard, Outage};
use progress::Progress;

/// The result of recovery for each shard of a table.
type Recovered = Vec<(ShardIndex, JournalId, Result<Arc<MutableShard>, LogError>)>;

/// Reads mutable shards from their checkpoints and the log, and puts them into service.
pub(crate) struct Recovery {
    local_copies: Arc<LocalCopies>,
    storage: Arc<Storage>,
    progress: Progress,
    /// Held while a table is salvaged, so that a repeated request waits for the first.
    salvaging: Mutex<()>,
}

impl Recovery {
    pub(super) fn new(local_copies: &Arc<LocalCopies>) -> Self {
        Self {
            local_copies: Arc::clone(local_copies),
            storage: Arc::clone(&local_copies.storage),
            progress: Progress::new(),
            salvaging: Mutex::default(),
        }
    }

    /// Recovers all tables. A table that waits for the catalogue does not delay the next one.
    pub(super) async fn run(self: Arc<Self>) {
        let (done, recovered) = unbounded_channel();
        let mut tasks = JoinSet::new();
        let this = Arc::clone(&self);
        tasks.spawn(async move { this.progress.log(&this.local_copies.recovering).await });
        tasks.spawn(Arc::clone(&self).serve_recovered(recovered));
        until_done("fetching log positions", || self.fetch_positions()).await;
        for table in self.tables_to_recover().await {
            let shards = until_done("the recovery of a table", || self.recover(table)).await;
            // The receiver ends only with the node.
            let _ = done.send((table, shards));
        }
        drop(done);
        while tasks.join_next().await.is_some() {}
    }

    async fn serve_recovered(self: Arc<Self>, mut tables: UnboundedReceiver<(TableId, Recovered)>) {
        let mut serving = JoinSet::new();
        while let Some((table, shards)) = tables.recv().await {
            self.hold_recovered(table, shards).await;
            if serving.len() == TABLES_AT_ONCE {
                serving.join_next().await;
            }
            let local_copies = Arc::clone(&self.local_copies);
            serving.spawn(async move {
                local_copies.follow_table(table).await;
                local_copies.recovering.remove(table);
            });
        }
        while serving.join_next().await.is_some() {}
    }

    /// Tells the log the last known position of each journal. The positions come from the catalogue
    /// and from the record of the last clean stop.
    async fn fetch_positions(&self) -> Result<(), Refusal> {
        let recorded = self.storage.directory.positions().unwrap_or_default();
        let mut acknowledged: FxHashMap<_, _> = recorded.into_iter().collect();
        let tables = self.local_copies.recovering.ids();
        let copies = self.local_copies.catalogue.positions().await?;
        let by_shard = || copies.iter().map(|copy| (copy.shard, *copy)).collect();
        self.storage.known_positions.get_or_init(by_shard);
        for copy in copies.iter().filter(|c| tables.contains(&c.shard.table)) {
            let cell = self.local_copies.table_cell(copy.shard.table);
            let record = cell.lock().await.records.get(&copy.shard.shard).copied();
            if let Some(journal) = record
                .filter(|r| r.began == copy.began)
                .and_then(|r| r.journal)
            {
                let index = acknowledged.entry(journal.id).or_default();
                *index = copy.position.index.max(*index);
            }
        }
        self.storage.log.set_acknowledged(acknowledged);
        Ok(())
    }

    /// Waits until the log has been scanned. Returns the tables to recover, the smallest first.
    async fn tables_to_recover(&self) -> Vec<TableId> {
        self.storage.log.scanned().await;
        let tables = self.local_copies.recovering.ids();
        let mut sized = Vec::new();
        for table in tables {
            let journals = self.local_copies.lock_table(table).await.journals();
            let bytes = journals
                .iter()
                .map(|(_, j)| self.storage.log.bytes_to_recover(j.id));
            sized.push((bytes.sum::<u64>(), table));
        }
        let all = sized.iter().map(|(bytes, _)| bytes).sum();
        self.progress.set_total(all);
        sized.sort_unstable();
        sized.into_iter().map(|(_, table)| table).collect()
    }

    /// Reads a table's shards into memory.
    ///
    /// # Errors
    /// The catalogue gave out no numbers for the shards' regions. Recovery has not started.
    async fn recover(&self, table: TableId) -> Result<Recovered, Refusal> {
        let cell = self.local_copies.table_cell(table);
        if cell.lock().await.record.is_none() {
            // The record is missing or damaged; the map supplies it.
            self.local_copies.follow_change(table).await?;
        }
        let held = cell.lock().await;
        let Some(record) = &held.record else {
            return Ok(Vec::new());
        };
        let mut spec = record.spec.clone();
        let options = record.options.clone();
        // The journals of a sealed table are those of the mutable table that it replaced.
        spec.kind = options.replaced.map_or(spec.kind, |replaced| replaced.kind);
        let wanted = held.copies.out().filter_map(|index| {
            let record = held.records.get(&index)?;
            Some((index, record.began, record.journal?.id))
        });
        let wanted = Vec::from_iter(wanted);
        let pools = held.pools.clone();
        drop(held);
        let mut numbers = self
            .local_copies
            .catalogue
            .numbers(2 * wanted.len() as u64)
            .await?;
        let rules = Arc::new(TableRules::with_options(table, &spec, &options));
        let maker = self.storage.shard_maker(&spec, &rules).by_record(&pools);
        let shards = wanted.into_iter().map(|shard| (shard, numbers.split(2)));
        block_in_place(|| {
            parallel_map(shards, |((index, began, journal), mut numbers)| {
                let made = maker.mutable(index, began, began, &mut numbers);
                let made = made.map_err(|error| LogError::Memory(refusal_of(&error)));
                let recovered = made.and_then(|shard| {
                    let done = &self.progress.done_bytes;
                    self.storage.log.recover(journal, shard.primary(), done)?;
                    Ok(shard)
                });
                Ok((index, journal, recovered))
            })
        })
    }

    /// Stores the recovered shards that are still wanted. They serve once the next map is applied.
    async fn hold_recovered(&self, table: TableId, recovered: Recovered) {
        // Wait until clients can no longer be reading the previous process's rows in place (I-3).
        sleep(self.local_copies.engine.lease.begins_in(now_ms())).await;
        let mut held = self.local_copies.lock_table(table).await;
        for (index, journal, shard) in recovered {
            match shard {
                _ if !self.storage.log.holds(journal) => {}
                Err(LogError::Interrupted) => {}
                Ok(shard) => {
                    // The client of an interrupted seal got no answer, so start the seal's idle
                    // timeout.
                    for seal in shard.core().seals() {
                        drop(self.local_copies.open_loads.copying((table, *seal)));
                    }
                    held.copies.set(index, CopyState::Loaded(shard));
                }
                Err(error) => {
                    let outage = Outage::Failed(error.into());
                    let name = held.record.as_ref().map(|record| record.spec.full_name());
                    let name = &name.unwrap_or_default();
                    tracing::error!(
                        "shard {index} of '{name}' is {}",
                        outage.explain(name, false)
                    );
                    held.copies.set(index, CopyState::Out(outage));
                }
            }
        }
    }
}
