//! Joiners: new copies on this node that are still being filled and not yet in their replica sets.
//!
//! One task makes each. A mutable joiner makes an empty shard and is filled by its primary. It gets
//! its journal in the write-ahead log after the last piece, and tells the primary that it is
//! complete only when its first checkpoint and its record are on disk (I-1). A removed copy that is
//! still in memory catches up instead, in the journal that it has. `sealed_join` has the sealed
//! joiner.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_net::background::boxed;
use mneme_proto::ids::{Epoch, ShardIndex, TableId};
use mneme_proto::moves::{FinishedMove, MoveEnd};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use super::LocalCopies;
use super::sealed_join::SealedJoin;
use crate::limits::TICK_INTERVAL;
use crate::log::Primary;
use crate::metrics::copies::WhyWhole;
use crate::node::directory::MutableRecord;
use crate::node::retry::until_done;
use crate::node::storage::{Event, HeldTable, Join, State};
use crate::replica::Stage;
use crate::shard::refusal_of;
use crate::tables::Table;

impl LocalCopies {
    /// Spawns a task for each new joiner in the map.
    pub(super) fn begin_joins(&self, table: &Table, held: &mut HeldTable) {
        if held.revision.0 == 0
            && let Err(error) = block_in_place(|| self.storage.directory.clear_joining(table.id))
        {
            tracing::warn!(%error, "cannot delete the files of interrupted copies");
        }
        let Some(this) = self.this.upgrade().filter(|_| table.is_moving) else {
            return;
        };
        let described = Arc::new(without_rows(table));
        let places = (0..).map(ShardIndex).zip(&table.places);
        for (index, local) in places.filter(|(_, local)| local.joins()) {
            held.joins.entry(index).or_insert_with(|| Join {
                epoch: local.epoch,
                sealed: Vec::new(),
                task: tokio::spawn(boxed(Arc::clone(&this).join(Arc::clone(&described), index)))
                    .abort_handle(),
            });
        }
    }

    /// Locks the table, unless the shard's move of `epoch` has ended.
    pub(super) async fn lock_for_move(
        &self,
        table: TableId,
        shard: ShardIndex,
        epoch: Epoch,
    ) -> Result<OwnedMutexGuard<HeldTable>, Refusal> {
        let mut held = self.held.lock(table).await;
        held.join(shard, epoch)?;
        Ok(held)
    }

    /// Builds this node's new copy of `shard`. The task is aborted when a map ends the move.
    async fn join(self: Arc<Self>, table: Arc<Table>, shard: ShardIndex) {
        // The node's own shards come first: they need the memory that a joiner would take.
        self.until_recovered().await;
        let epoch = table.places[shard.0 as usize].epoch;
        let ended = if table.is_sealed() {
            let join = SealedJoin {
                local_copies: &self,
                table: &table,
                shard,
                epoch,
            };
            join.run().await.map(Some)
        } else {
            self.join_mutable(&table, shard, epoch).await.map(|()| None)
        };
        let failed = |refusal: Refusal| Some(MoveEnd::Failed(refusal.to_string()));
        if let Some(end) = ended.unwrap_or_else(failed) {
            let finished = FinishedMove { shard, epoch, end };
            let catalogue = &self.catalogue;
            let finish = || catalogue.finish_moves(table.id, vec![finished.clone()]);
            until_done("ending a move", finish).await;
        }
    }

    /// Creates a mutable joiner and waits until it is complete. Its primary then asks the catalogue
    /// to add it to the replica set.
    async fn join_mutable(
        &self,
        table: &Table,
        index: ShardIndex,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        let id = table.id;
        let name = table.spec.full_name();
        let Some(why) = self.catch_up(table, index, epoch).await? else {
            mneme_host::reached("a removed copy caught up");
            self.metrics.caught_up.inc();
            tracing::info!("the copy of shard {index} of '{name}' has caught up");
            return Ok(());
        };
        let reason = why.sentence;
        tracing::info!("shard {index} of '{name}' is copied whole: {reason}");
        // The removed copy occupies the shard's record on disk, and memory that the new one needs.
        self.save_removed(id, |removed| removed == index).await?;
        self.check_resources(2).map_err(Refusal::unavailable)?;
        let mut numbers = self.catalogue.numbers(2).await?;
        let maker = self.storage.shard_maker(table);
        let turn = self.engine.pacer.turn().await;
        let made = block_in_place(|| maker.mutable(index, epoch, epoch, &mut numbers));
        drop(turn);
        let rows = made.map_err(|error| refusal_of(&error))?;
        rows.change(Primary::begin_joining);
        let mut held = self.lock_for_move(id, index, epoch).await?;
        self.change_joiner(id, &mut held, index, Event::Fill(Arc::clone(&rows)));
        drop(held);

        let is_filled = |core: &mut Primary| (core.stage() == Stage::Filled).then_some(());
        rows.until(is_filled).await?;
        // Record the copy, so that a restart finds it if it has entered the replica set.
        let log = &self.storage.log;
        let on_disk = table.spec.durability == Durability::Disk;
        let mut held = self.lock_for_move(id, index, epoch).await?;
        let record = MutableRecord {
            began: epoch,
            touched: true,
            journal: on_disk.then(|| log.begin(rows.primary())),
        };
        // A removed copy that could not be read again still has its journal.
        if let Some(old) = held.copies.note(index, record).and_then(|old| old.journal) {
            log.discard(old.id);
        }
        block_in_place(|| self.storage.store_records(id, &mut held, &[]))?;
        drop(held);
        if let Some(journal) = record.journal {
            log.based(journal.id).await?;
            log.admit().await?;
            log.flush().await?;
        }
        mneme_host::reached("a copy was made whole");
        self.metrics.count_whole(why);
        rows.change(Primary::finish_joining);
        Ok(())
    }

    /// Brings the shard's removed copy up to date, or returns why it must be copied whole.
    async fn catch_up(
        &self,
        table: &Table,
        index: ShardIndex,
        epoch: Epoch,
    ) -> Result<Option<WhyWhole>, Refusal> {
        let id = table.id;
        let log = &self.storage.log;
        self.read_interrupted(id).await;
        if table.places[index.0 as usize].kept.is_none() {
            return Ok(Some(WhyWhole::NEW));
        } else if !Self::may_catch_up(table) {
            return Ok(Some(WhyWhole::NOT_LOGGED));
        } else if log.is_filling_disk() {
            return Ok(Some(WhyWhole::LOG_SPACE));
        }
        let is_due = |at, state: &State| at == index && matches!(state, State::Removed(_));
        let Some((mut held, _)) = self.held.begin_job(id, is_due).await else {
            return Ok(Some(WhyWhole::UNLOADED));
        };
        held.join(index, epoch)?;
        let rows = Arc::clone(held.copies.state(index).closed().expect("it is removed"));
        let journal = rows.core().journal_id();
        if rows.core().check_state_of(&table.rules).is_err() {
            return Ok(Some(WhyWhole::OPTIMIZER));
        } else if !journal.is_some_and(|id| log.is_based(id)) {
            return Ok(Some(WhyWhole::NOT_LOGGED));
        } else if !rows.change(|core| core.begin_return(epoch)) {
            return Ok(Some(WhyWhole::CHANGES_UNKNOWN));
        }
        rows.core().unlogged().set_rules(Arc::clone(&table.rules));
        self.change_joiner(id, &mut held, index, Event::CatchUp);
        drop(held);

        let has_ended = |core: &mut Primary| match core.stage() {
            Stage::Filled => Some(true),
            _ => core.is_turned_down().then_some(false),
        };
        // No checkpoint is written during a catch-up, so the log cannot be cut.
        let fills_disk = async {
            while !log.is_filling_disk() {
                sleep(TICK_INTERVAL).await;
            }
        };
        let has_caught_up = tokio::select! {
            biased;
            ended = rows.until(has_ended) => ended?,
            () = fills_disk => return Err(Refusal::unavailable(WhyWhole::LOG_SPACE.sentence)),
        };
        if !has_caught_up {
            let mut held = self.lock_for_move(id, index, epoch).await?;
            self.change_joiner(id, &mut held, index, Event::MoveEnded(epoch));
            return Ok(Some(WhyWhole::CHANGES_UNKNOWN));
        }
        log.admit().await?;
        log.flush().await?;
        let mut held = self.lock_for_move(id, index, epoch).await?;
        let mut record = held.copies.record(index);
        record.iter_mut().for_each(|record| record.began = epoch);
        let changes = [(index, record)];
        block_in_place(|| self.storage.store_records(id, &mut held, &changes))?;
        rows.change(Primary::finish_joining);
        Ok(None)
    }

    /// Applies `event` to a joiner, and republishes the table so that the primary's messages reach
    /// it.
    fn change_joiner(&self, table: TableId, held: &mut HeldTable, at: ShardIndex, event: Event) {
        block_in_place(|| self.storage.change(table, held, at, event));
        self.republish(table, held);
    }
}

/// Clones `table` without its shards, so that a long task does not keep their memory alive.
pub(crate) fn without_rows(table: &Table) -> Table {
    let mut table = table.clone();
    HeldTable::default().put_rows_into(&mut table);
    table
}
