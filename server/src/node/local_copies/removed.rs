//! Mutable copies that were removed from their replica sets. Each waits in memory for a while, so
//! that it can catch up. Then it is written to a file, which frees its memory and its journal (its
//! part of the write-ahead log). The file stays until the set has all its replicas again, so that
//! `table recover` can fall back on it.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_host::limit;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::moves::RemovedRows;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;

use super::LocalCopies;
use super::recovering::{note_results, targets};
use crate::clock::now_ms;
use crate::limits::REMOVED_KEPT_MS;
use crate::log::{Log, LogError};
use crate::node::retry::until_done;
use crate::node::storage::{Event, State};
use crate::tables::{LocalShard, Table};

impl LocalCopies {
    /// Whether the table's removed copies may catch up.
    pub(super) fn may_catch_up(table: &Table) -> bool {
        table.spec.durability == Durability::Disk
    }

    /// Saves the removed copies that are not about to catch up to their files. `waiting_ms` is when
    /// they began to wait for a catch-up; the caller keeps it between calls.
    pub(crate) async fn review_removed(&self, waiting_ms: &mut u64) {
        if self.catalogue.cluster_version() == 0 {
            return;
        }
        let tables = self.engine.tables.all();
        let places = || tables.iter().flat_map(|table| &table.places);
        let is_busy = places().any(LocalShard::joins) || !self.recovering.is_empty();
        if is_busy || !self.engine.moment().lease_live || places().all(|local| local.kept.is_none())
        {
            *waiting_ms = now_ms();
        }
        let is_over = now_ms() >= *waiting_ms + limit!(REMOVED_KEPT_MS);
        // The uncommitted entries of a removed copy keep the log from being cut.
        let is_urgent = self.engine.disk_fault().is_some() || self.storage.log.is_filling_disk();
        let due_in = |table: &Arc<Table>| {
            let are_all_due = is_over || is_urgent || !Self::may_catch_up(table);
            let places = (0..).map(ShardIndex).zip(&table.places);
            let alone = places.filter_map(|(at, local)| local.is_kept_alone.then_some(at));
            (table.id, are_all_due, Vec::from_iter(alone))
        };
        let due = Vec::from_iter(tables.iter().map(due_in));
        drop(tables);
        for (table, are_all_due, alone) in due {
            let is_due = |shard| are_all_due || alone.contains(&shard);
            if let Err(refusal) = self.save_removed(table, is_due).await {
                tracing::debug!(%table, %refusal, "a removed copy stays in memory");
            }
        }
        if is_over {
            *waiting_ms = now_ms();
        }
    }

    /// Reads the copies whose catch-up was interrupted from the disk, as they were before it.
    pub(super) async fn read_interrupted(&self, table: TableId) {
        let is_due = |_, state: &State| matches!(state, State::Interrupted);
        while let Some((mut held, first)) = self.held.begin_job(table, is_due).await {
            // One pass over the log reads them all.
            let others = Vec::from_iter(held.copies.journal_only());
            let mut jobs = vec![first];
            for shard in others {
                if is_due(shard, held.copies.state(shard)) {
                    jobs.extend(held.copies.begin_job(shard).ok());
                }
            }
            drop(held);
            let _alone = self.saver.pause().await;
            self.storage.until_released().await;
            let make = || self.empty_copies(table, |at| jobs.iter().any(|job| job.shard == at));
            let mut copies = until_done("reading removed copies", make).await;
            match self.storage.log.recover_again(targets(&copies)).await {
                Ok(results) => note_results(&mut copies, results),
                Err(error) => note_results(&mut copies, std::iter::repeat(Err(error))),
            }
            let mut held = self.held.lock(table).await;
            self.hold_recovered(table, &mut held, copies);
            for job in jobs.iter().filter(|job| !job.is_cancelled()) {
                let unread = Event::Read(Err(LogError::Interrupted));
                self.storage.change(table, &mut held, job.shard, unread);
            }
        }
    }

    /// Writes the table's removed copies that are due to their files.
    pub(super) async fn save_removed(
        &self,
        table: TableId,
        is_due: impl Fn(ShardIndex) -> bool + Sync,
    ) -> Result<(), Refusal> {
        self.read_interrupted(table).await;
        let is_due = |at, state: &State| matches!(state, State::Removed(_)) && is_due(at);
        self.saver.save(table, is_due).await
    }

    /// Answers `NodeRequest::RemovedRows`.
    pub(crate) async fn removed_rows(&self, id: TableId) -> Result<NodeResponse, Refusal> {
        self.recovering.emptied().await;
        let table = self.refresh(id).await?;
        self.save_removed(id, |_| true).await?;
        let files = self.held.lock(id).await.copies.files().clone();
        let folder = self.storage.directory.replaced_path(id);
        let places = (0..).map(ShardIndex).zip(&table.places);
        let readable = places.filter_map(|(shard, local)| {
            let file = files.get(&shard).filter(|f| Some(f.began) == local.kept)?;
            let index = Log::check_standalone(&folder, &file.name(shard));
            let index = index.inspect_err(|error| tracing::warn!("{error}")).ok()?;
            let rows = file.rows;
            Some(RemovedRows { shard, rows, index })
        });
        let readable = block_in_place(|| readable.collect());
        Ok(NodeResponse::RemovedRows(readable))
    }
}
