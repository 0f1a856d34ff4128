//! The lock of each table of a node, which guards what the node holds of it.

use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::ids::{ShardIndex, TableId};
use rustc_hash::FxHashMap;
use tokio::sync::OwnedMutexGuard;

use super::{HeldTable, Job, State};

type TableCell = Arc<tokio::sync::Mutex<HeldTable>>;

/// What a node holds, by table.
pub(crate) struct HeldTables(Mutex<FxHashMap<TableId, TableCell>>);

impl HeldTables {
    pub(crate) fn new(tables: Vec<(TableId, HeldTable)>) -> Self {
        let cells = tables
            .into_iter()
            .map(|(id, table)| (id, Arc::new(table.into())));
        Self(Mutex::new(cells.collect()))
    }

    pub(crate) fn cell(&self, table: TableId) -> TableCell {
        let mut tables = lock(&self.0);
        Arc::clone(tables.entry(table).or_default())
    }

    /// Locks what the node holds of a table. An unknown table gets an empty entry.
    pub(crate) async fn lock(&self, table: TableId) -> OwnedMutexGuard<HeldTable> {
        self.cell(table).lock_owned().await
    }

    /// Locks the table and begins a job on the first copy that `is_due`. It first waits for that
    /// copy's previous job.
    pub(crate) async fn begin_job(
        &self,
        table: TableId,
        is_due: impl Fn(ShardIndex, &State) -> bool,
    ) -> Option<(OwnedMutexGuard<HeldTable>, Job)> {
        loop {
            let mut held = self.known_cell(table)?.lock_owned().await;
            let (shard, _) = held.copies.states().find(|(at, s)| is_due(*at, s))?;
            let running = match held.copies.begin_job(shard) {
                Ok(job) => return Some((held, job)),
                Err(running) => running,
            };
            drop(held);
            running.ended().await;
        }
    }

    pub(crate) fn known_cell(&self, table: TableId) -> Option<TableCell> {
        lock(&self.0).get(&table).cloned()
    }

    pub(crate) fn ids(&self) -> Vec<TableId> {
        lock(&self.0).keys().copied().collect()
    }
}
