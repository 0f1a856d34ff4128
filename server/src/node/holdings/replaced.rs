//! Keeps the mutable table that a sealed version replaced: writes its shards to disk in the
//! background, and tells clients whether a rollback would find them.

use std::sync::Arc;

use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{Epoch, ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::table_options::ReplacedShard;
use tokio::task::block_in_place;

use super::Holdings;
use crate::node::directory::ReplacedFile;
use crate::node::storage::HeldTable;
use crate::shard::work::Work;
use crate::tables::{MutableShard, Outage, Table};

/// Returns a shard that was closed by a publish and is still in memory.
fn next_closed(held: &HeldTable) -> Option<(ShardIndex, Arc<MutableShard>)> {
    let closed = held
        .mutable
        .iter()
        .find(|(_, shard)| shard.core().is_replaced());
    closed.map(|(index, shard)| (*index, Arc::clone(shard)))
}

impl Holdings {
    /// Moves the replaced shards of a sealed table from memory to disk. The table is not locked
    /// while a file is written, so it follows other changes meanwhile.
    ///
    /// # Errors
    /// The disk is full or fails. The shard stays in memory, and the next call tries again.
    pub(crate) async fn move_replaced_to_disk(&self, table: TableId) -> Result<(), Refusal> {
        let cell = self.table_cell(table);
        loop {
            let held = cell.lock().await;
            let Some((index, shard)) = next_closed(&held).filter(|_| held.keeps_replaced()) else {
                return Ok(());
            };
            let writing = self.writing_replaced.lock().await;
            drop(held);
            let file = self.write_closed(table, index, &shard).await?;
            drop(writing);
            let mut held = cell.lock().await;
            if held
                .mutable
                .get(&index)
                .is_some_and(|held| Arc::ptr_eq(held, &shard))
            {
                block_in_place(|| self.storage.finish_replaced(table, &mut held, index, file))?;
            }
        }
    }

    /// Prepares a table's shards for a map that does not keep the replaced rows. A file that is
    /// being written is waited for. If the table is mutable again, closed shards go through their
    /// files as all others did, which ends their sessions.
    pub(super) async fn end_replacing(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        if next_closed(held).is_none() {
            return Ok(());
        }
        let _writing = self.writing_replaced.lock().await;
        while let Some((index, shard)) = next_closed(held) {
            let is_wanted =
                table.is_mutable() && table.places[index.0 as usize].began == shard.began;
            let file = match is_wanted {
                true => self.write_closed(table.id, index, &shard).await?,
                false => None,
            };
            block_in_place(|| self.storage.finish_replaced(table.id, held, index, file))?;
        }
        block_in_place(|| self.storage.list_replaced(table.id, held))
    }

    async fn write_closed(
        &self,
        table: TableId,
        index: ShardIndex,
        shard: &MutableShard,
    ) -> Result<Option<ReplacedFile>, Refusal> {
        // Pushes that were ordered before the publish are acknowledged, so the file must hold them.
        let flush = shard.core().flush();
        if let Some(flush) = flush {
            flush.wait().await?;
        }
        shard.core().commit(&mut Work::default());
        block_in_place(|| self.storage.write_replaced(table, index, shard))
    }

    /// Deletes the files of restored shards once their journals hold all their rows (I-1).
    pub(super) async fn delete_replaced(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        if held.replaced.is_empty() || held.keeps_replaced() {
            return Ok(());
        }
        for (index, journal) in held.journals() {
            if held.mutable.contains_key(&index) {
                self.storage.log.based(journal.id).await?;
            }
        }
        block_in_place(|| self.storage.delete_replaced(table, held))
    }

    /// Answers `NodeRequest::Replaced`.
    pub(crate) async fn describe_replaced(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.refresh(table).await?;
        let cell = self.table_cell(table.id);
        let held = cell.lock().await;
        let places = (0..).map(ShardIndex).zip(&table.places);
        let shards = places
            .filter(|(_, place)| place.mine)
            .map(|(index, place)| (index, state_of(&held, index, place.began)));
        Ok(NodeResponse::Replaced(shards.collect()))
    }
}

fn state_of(held: &HeldTable, index: ShardIndex, began: Epoch) -> ReplacedShard {
    let record = held
        .records
        .get(&index)
        .filter(|record| record.began == began);
    match (
        held.outages.get(&index),
        held.replaced_file(index, began),
        record,
    ) {
        _ if held.mutable.contains_key(&index) => ReplacedShard::Writing,
        (Some(Outage::Recovering), ..) => ReplacedShard::Writing,
        (Some(outage), ..) => ReplacedShard::Missing(format!("it is {outage}")),
        (None, Some(file), _) => ReplacedShard::Kept(file.rows),
        (None, None, Some(record)) if !record.touched => ReplacedShard::Kept(0),
        (None, None, _) => ReplacedShard::Missing("its node has no file of it".into()),
    }
}
