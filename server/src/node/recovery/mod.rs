//! Recovers the tables of durability `disk` after a start. Small tables come first. Several tables
//! share a pass over the log, and their shards are read in parallel. No table is locked meanwhile,
//! so the node keeps updating and serving all other tables. A *journal* is a shard's checkpoint and
//! log entries.

mod progress;
mod salvage;

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_host::sort::SharedSort;
use mneme_net::background::boxed;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::local_copies::{LocalCopies, Recovered, note_results, targets};
use super::retry::until_done;
use super::storage::Storage;
use crate::clock::now_ms;
use crate::limits::{EARLY_TABLES_PART, TABLES_AT_ONCE};
use progress::Progress;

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
        tasks.spawn(boxed(async move {
            this.progress.log(&this.local_copies.recovering).await
        }));
        tasks.spawn(boxed(Arc::clone(&self).serve_recovered(recovered)));
        until_done("fetching log positions", || self.fetch_positions()).await;
        for tables in self.tables_to_recover().await {
            let mut copies = Vec::new();
            for table in &tables {
                let make = || self.local_copies.empty_copies(*table, |_| true);
                copies.push(until_done("the recovery of a table", make).await);
            }
            let targets = targets(copies.iter().flatten());
            let done_bytes = &self.progress.done_bytes;
            let results = block_in_place(|| self.storage.log.recover_all(targets, done_bytes));
            note_results(copies.iter_mut().flatten(), results);
            for recovered in tables.into_iter().zip(copies) {
                // The receiver ends only with the node.
                let _ = done.send(recovered);
            }
        }
        drop(done);
        while tasks.join_next().await.is_some() {}
    }

    async fn serve_recovered(
        self: Arc<Self>,
        mut tables: UnboundedReceiver<(TableId, Vec<Recovered>)>,
    ) {
        let mut serving = JoinSet::new();
        while let Some((table, shards)) = tables.recv().await {
            self.hold_recovered(table, shards).await;
            if serving.len() == TABLES_AT_ONCE {
                serving.join_next().await;
            }
            let local_copies = Arc::clone(&self.local_copies);
            serving.spawn(boxed(async move {
                local_copies.follow_table(table).await;
                local_copies.recovering.remove(table);
            }));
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
            let cell = self.local_copies.held.cell(copy.shard.table);
            let record = cell.lock().await.copies.record(copy.shard.shard);
            let record = record.filter(|record| record.began == copy.began);
            if let Some(journal) = record.and_then(|record| record.journal) {
                let index = acknowledged.entry(journal.id).or_default();
                *index = copy.position.index.max(*index);
            }
        }
        self.storage.log.set_acknowledged(acknowledged);
        Ok(())
    }

    /// Waits until the log has been scanned. Returns the tables to recover in each pass.
    async fn tables_to_recover(&self) -> Vec<Vec<TableId>> {
        self.storage.log.scanned().await;
        let tables = self.local_copies.recovering.ids();
        let mut sized = Vec::new();
        for table in tables {
            let held = self.local_copies.held.lock(table).await;
            let bytes =
                (held.copies.journals()).map(|(_, j)| self.storage.log.bytes_to_recover(j.id));
            sized.push((bytes.sum::<u64>(), table));
        }
        let all = sized.iter().map(|(bytes, _)| bytes).sum();
        self.progress.set_total(all);
        passes(sized, self.storage.log.scanned_bytes())
    }

    async fn hold_recovered(&self, table: TableId, recovered: Vec<Recovered>) {
        // Wait until clients can no longer be reading the previous process's rows in place (I-3).
        sleep(self.local_copies.engine.lease.begins_in(now_ms())).await;
        let mut held = self.local_copies.held.lock(table).await;
        self.local_copies
            .hold_recovered(table, &mut held, recovered);
        // The client of an interrupted seal got no answer, so start the seal's idle timeout.
        for (_, shard) in held.copies.loaded() {
            for seal in shard.core().seals() {
                drop(self.local_copies.open_loads.copying((table, *seal)));
            }
        }
    }
}

/// Divides tables, which come with their bytes, among passes over a log of `log_bytes`. The
/// smallest have a pass of their own. Each further pass but the last recovers more than the log
/// costs to read.
fn passes(mut sized: Vec<(u64, TableId)>, log_bytes: u64) -> Vec<Vec<TableId>> {
    sized.shared_sort();
    let early_bytes = sized.iter().map(|(bytes, _)| bytes).sum::<u64>() / EARLY_TABLES_PART;
    let mut passes = Vec::<Vec<_>>::new();
    let mut done = 0;
    let mut pass_start = 0;
    for (bytes, table) in sized {
        let is_first_large = (done..done + bytes).contains(&early_bytes);
        match passes.last_mut() {
            Some(pass) if !is_first_large && done - pass_start <= log_bytes => pass.push(table),
            _ => {
                passes.push(vec![table]);
                pass_start = done;
            }
        }
        done += bytes;
    }
    passes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_tables_come_first_and_a_long_log_is_not_read_for_each_table() {
        let sizes = |log_bytes| {
            let tables = [900, 1, 800, 2, 700].map(|bytes| (bytes, TableId(bytes)));
            Vec::from_iter(passes(tables.to_vec(), log_bytes).iter().map(Vec::len))
        };
        assert_eq!(sizes(2000), [2, 3]);
        assert_eq!(sizes(10), [2, 1, 1, 1]);
    }
}
