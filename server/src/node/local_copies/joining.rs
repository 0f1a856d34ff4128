//! Joiners: new copies on this node that are still being filled and not yet in their replica sets.
//!
//! One task makes each. A mutable joiner makes an empty shard and is filled by its primary. It gets
//! its journal in the write-ahead log after the last piece, and tells the primary that it is
//! complete only when its first checkpoint and its record are on disk (I-1). A removed copy that is
//! still in memory catches up instead, in the journal that it has. `sealed_copies` has the sealed
//! joiner.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::moves::{FinishedMove, MoveEnd};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;

use super::LocalCopies;
use crate::log::Primary;
use crate::node::directory::MutableRecord;
use crate::node::error::internal;
use crate::node::retry::until_done;
use crate::node::storage::{HeldTable, Join};
use crate::replica::Stage;
use crate::shard::refusal_of;
use crate::tables::{LocalShard, MutableShard, Table};

impl LocalCopies {
    /// Spawns a task for each new joiner in the map, and exposes its shard to the engine.
    pub(super) fn begin_joins(&self, table: &mut Table, held: &mut HeldTable) {
        if held.revision.0 == 0
            && let Err(error) = block_in_place(|| self.storage.directory.clear_joining(table.id))
        {
            tracing::warn!(%error, "files of interrupted copies stay");
        }
        let Some(this) = self.this.upgrade().filter(|_| table.is_moving) else {
            return;
        };
        let described = Arc::new(without_rows(table));
        let places = (0..).map(ShardIndex).zip(&mut table.places);
        for (index, local) in places.filter(|(_, local)| local.joins()) {
            let join = held.joins.entry(index).or_insert_with(|| Join {
                epoch: local.epoch,
                mutable: Arc::default(),
                kept: None,
                returning: Arc::default(),
                sealed: Vec::new(),
                task: tokio::spawn(Arc::clone(&this).join(Arc::clone(&described), index))
                    .abort_handle(),
            });
            local.joiner = Some(Arc::clone(&join.mutable));
            local.returning = Some(Arc::clone(&join.returning));
        }
    }

    /// Builds this node's new copy of `shard`. The task is aborted when a map ends the move.
    async fn join(self: Arc<Self>, table: Arc<Table>, shard: ShardIndex) {
        // The node's own shards come first: they need the memory that a joiner would take.
        let _ = self
            .followed
            .subscribe()
            .wait_for(|followed| *followed)
            .await;
        self.recovering.emptied().await;
        let epoch = table.places[shard.0 as usize].epoch;
        let ended = match table.is_sealed() {
            true => self.join_sealed(&table, shard, epoch).await.map(Some),
            false => self.join_mutable(&table, shard, epoch).await.map(|()| None),
        };
        let failed = |refusal: Refusal| Some(MoveEnd::Failed(refusal.to_string()));
        if let Some(end) = ended.unwrap_or_else(failed) {
            let finished = FinishedMove { shard, epoch, end };
            let finish = || {
                self.catalogue
                    .finish_moves(table.id, vec![finished.clone()])
            };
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
        if self.catch_up(table, index, epoch).await? {
            return Ok(());
        }
        // The removed copy occupies the shard's record on disk, and memory that the new one needs.
        self.put_removed_away(table.id, |removed| removed == index)
            .await;
        let checked = self.check_resources(2);
        checked.map_err(Refusal::unavailable)?;
        let mut numbers = self.catalogue.numbers(2).await?;
        let maker = self.storage.shard_maker(&table.spec, &table.rules);
        let turn = self.engine.pacer.turn().await;
        let made = block_in_place(|| maker.mutable(index, epoch, epoch, &mut numbers));
        drop(turn);
        let shard = made.map_err(|error| refusal_of(&error))?;
        shard.change(Primary::begin_joining);
        let cell = self.table_cell(table.id);
        let slot = Arc::clone(&cell.lock().await.join(index, epoch)?.mutable);
        slot.get_or_init(|| Arc::clone(&shard));

        let is_filled = |core: &mut Primary| (core.stage() == Stage::Filled).then_some(());
        shard.until(is_filled).await?;
        self.make_durable(table, index, &shard).await?;
        mneme_host::reached("a copy was made whole");
        shard.change(Primary::finish_joining);
        Ok(())
    }

    /// Brings the shard's removed copy up to date. Returns false if it must be copied whole.
    async fn catch_up(
        &self,
        table: &Table,
        index: ShardIndex,
        epoch: Epoch,
    ) -> Result<bool, Refusal> {
        self.read_interrupted(table.id).await;
        let log = &self.storage.log;
        let cell = self.table_cell(table.id);
        let mut held = cell.lock().await;
        held.join(index, epoch)?;
        let may_return = |rows: &MutableShard| {
            let journal = rows.core().journal_id();
            let has_state = rows.core().check_state_of(&table.rules).is_ok();
            self.may_catch_up(table)
                && has_state
                && journal.is_some_and(|id| log.is_based(id))
                && rows.change(|core| core.begin_return(epoch))
        };
        let Some(shard) = held.copies.take_removed(index, may_return) else {
            return Ok(false);
        };
        shard.core().unlogged().set_rules(Arc::clone(&table.rules));
        let join = held.join(index, epoch)?;
        join.returning.get_or_init(|| Arc::downgrade(&shard));
        join.kept = Some(Arc::clone(&shard));
        drop(held);

        let has_ended = |core: &mut Primary| match core.stage() {
            Stage::Filled => Some(true),
            _ => core.is_turned_down().then_some(false),
        };
        if !shard.until(has_ended).await? {
            let mut held = cell.lock().await;
            held.join(index, epoch)?.kept = None;
            held.end_catch_up(index, shard, epoch);
            return Ok(false);
        }
        log.admit().await?;
        log.flush().await?;
        let mut held = cell.lock().await;
        held.join(index, epoch)?;
        held.records
            .entry(index)
            .and_modify(|record| record.began = epoch);
        block_in_place(|| self.storage.directory.put_mutable(table.id, &held.records))
            .map_err(internal)?;
        held.recorded = held.records.clone();
        shard.change(Primary::finish_joining);
        mneme_host::reached("a removed copy caught up");
        tracing::info!(
            "the copy of shard {index} of '{}' has caught up",
            table.spec.full_name()
        );
        Ok(true)
    }

    /// Records a filled joiner, so that a restart finds it if it has entered the replica set.
    async fn make_durable(
        &self,
        table: &Table,
        index: ShardIndex,
        shard: &MutableShard,
    ) -> Result<(), Refusal> {
        let cell = self.table_cell(table.id);
        let log = &self.storage.log;
        let on_disk = table.spec.durability == Durability::Disk;
        let mut held = cell.lock().await;
        held.join(index, shard.began)?;
        let record = MutableRecord {
            began: shard.began,
            touched: true,
            journal: on_disk.then(|| log.begin(shard.primary())),
        };
        // A removed copy that could not be read again still has its journal.
        if let Some(old) = held
            .records
            .insert(index, record)
            .and_then(|old| old.journal)
        {
            log.discard(old.id);
        }
        let directory = &self.storage.directory;
        block_in_place(|| directory.put_mutable(table.id, &held.records)).map_err(internal)?;
        held.recorded = held.records.clone();
        drop(held);
        if let Some(journal) = record.journal {
            log.based(journal.id).await?;
            log.admit().await?;
            log.flush().await?;
        }
        Ok(())
    }
}

/// Clones `table` without its shards, so that a long task does not keep their memory alive.
pub(super) fn without_rows(table: &Table) -> Table {
    let empty = |local: &LocalShard| LocalShard {
        mutable: None,
        joiner: None,
        ..local.clone()
    };
    Table {
        places: table.places.iter().map(empty).collect(),
        sealed: BTreeMap::new(),
        ..table.clone()
    }
}
