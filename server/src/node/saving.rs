//! Saves closed and removed copies, which accept no more log entries, to their files.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::sync::Mutex;

use super::directory::ReplacedFile;
use super::storage::{HeldTables, Rows, State, Storage};

/// Saves one copy at a time.
pub(crate) struct Saver {
    held: Arc<HeldTables>,
    storage: Arc<Storage>,
    /// The tables whose last save of a replaced shard failed, with the reason. It is locked while a
    /// copy is saved or read again.
    failures: Mutex<FxHashMap<TableId, String>>,
}

impl Saver {
    pub(super) fn new(held: &Arc<HeldTables>, storage: &Arc<Storage>) -> Self {
        Self {
            held: Arc::clone(held),
            storage: Arc::clone(storage),
            failures: Mutex::default(),
        }
    }

    /// Waits for the save that is under way, and lets none begin until the result is dropped.
    pub(super) async fn pause(&self) -> impl Drop {
        self.failures.lock().await
    }

    /// Moves the shards that a version has replaced from memory to disk.
    ///
    /// # Errors
    /// The disk is full or fails. The shard stays in memory, and the next call tries again.
    pub(crate) async fn save_closed(&self, table: TableId) -> Result<(), Refusal> {
        let is_due = |_, state: &State| matches!(state, State::Closed(_));
        self.save(table, is_due).await
    }

    /// Saves the closed or removed copies that are due. A removed copy that cannot be written is
    /// discarded, because its journal would fill the disk further.
    pub(super) async fn save(
        &self,
        table: TableId,
        is_due: impl Fn(ShardIndex, &State) -> bool + Sync,
    ) -> Result<(), Refusal> {
        while let Some((held, job)) = self.held.begin_job(table, &is_due).await {
            let shard = job.shard;
            let state = held.copies.state(shard);
            let is_removed = matches!(state, State::Removed(_));
            let rows = Arc::clone(state.closed().expect("only closed copies are due"));
            let is_kept = held.keeps_copy(shard, rows.began);
            drop(held);
            let write = self.write(table, shard, rows, is_removed, is_kept);
            let written = job.run(write).await;
            let mut held = self.held.lock(table).await;
            block_in_place(|| match written {
                Ok(Some(file)) if job.is_cancelled() && held.copies.file(shard) != Some(file) => {
                    let name = file.name(shard);
                    // The table's folder may be gone.
                    let _ = self.storage.directory.remove_replaced(table, &name);
                    Ok(())
                }
                _ if job.is_cancelled() => Ok(()),
                Err(refusal) if is_removed => {
                    tracing::warn!(
                        %table, %shard, %refusal,
                        "cannot save a removed copy: it is discarded"
                    );
                    self.storage.finish_save(table, &mut held, shard, None)
                }
                file => self.storage.finish_save(table, &mut held, shard, file?),
            })?;
        }
        Ok(())
    }

    /// A copy that never took a push needs no file, because its record says so. One that `is_kept`
    /// during an import loses its record to the new copy.
    async fn write(
        &self,
        table: TableId,
        shard: ShardIndex,
        rows: Rows,
        is_removed: bool,
        is_kept: bool,
    ) -> Result<Option<ReplacedFile>, Refusal> {
        let mut failures = self.failures.lock().await;
        // Pushes that were ordered before a publish may be acknowledged, so the file needs them.
        let flush = rows.core().flush();
        let written = async {
            if let Some(flush) = flush {
                flush.wait().await?;
            }
            rows.commit();
            let write = || block_in_place(|| self.storage.write_replaced(table, shard, &rows));
            (is_kept || rows.has_changed()).then(write).transpose()
        };
        let written = written.await;
        match &written {
            Err(refusal) if !is_removed => failures.insert(table, refusal.to_string()),
            _ => failures.remove(&table),
        };
        written
    }

    /// Why the last save of a replaced shard of the table failed, unless one is under way.
    pub(super) fn write_failure(&self, table: TableId) -> Option<String> {
        self.failures.try_lock().ok()?.get(&table).cloned()
    }
}
