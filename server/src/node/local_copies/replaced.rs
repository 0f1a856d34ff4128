//! Keeps the mutable table that a sealed version replaced: writes its shards to disk in the
//! background, and tells clients whether a rollback would find them.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::StringIds;
use mneme_memory::plan::mutable_stride;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{Epoch, ShardIndex, TableId};
use mneme_proto::readable::bytes;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use mneme_proto::string_ids::KeyType;
use mneme_proto::table_options::ReplacedShard;

use super::LocalCopies;
use crate::limits::DISK_RESERVE_BYTES;
use crate::node::directory::ReplacedFile;
use crate::node::storage::HeldTable;
use crate::shard::rows::Capacity;
use crate::tables::{MutableShard, Outage, Table};

/// Returns a shard that was closed by a publish and is still in memory.
fn next_closed(held: &HeldTable) -> Option<(ShardIndex, Arc<MutableShard>)> {
    let closed = held
        .copies
        .loaded()
        .find(|(_, shard)| shard.core().is_replaced());
    closed.map(|(index, shard)| (index, Arc::clone(shard)))
}

impl LocalCopies {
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
            let mut failures = self.writing_replaced.lock().await;
            drop(held);
            let written = self.write_closed(table, index, &shard).await;
            match &written {
                Ok(_) => failures.remove(&table),
                Err(refusal) => failures.insert(table, refusal.to_string()),
            };
            drop(failures);
            let file = written?;
            let mut held = cell.lock().await;
            if held.copies.has(index, &shard) {
                block_in_place(|| self.storage.finish_replaced(table, &mut held, index, file))?;
            }
        }
    }

    /// Frees the closed shards still in memory once the map stops keeping replaced rows, after
    /// waiting for any write in progress. On a rollback, each shard is first written to its file.
    /// It is later restored from there like the other shards, which ends its push sessions.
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

    pub(super) async fn write_closed(
        &self,
        table: TableId,
        index: ShardIndex,
        shard: &MutableShard,
    ) -> Result<Option<ReplacedFile>, Refusal> {
        // Pushes that were ordered before the publish may be acknowledged, so the file must hold
        // them.
        let flush = shard.core().flush();
        if let Some(flush) = flush {
            flush.wait().await?;
        }
        shard.commit();
        block_in_place(|| self.storage.write_replaced(table, index, shard))
    }

    /// Deletes the files of restored shards once log and checkpoints hold all their rows (I-1).
    pub(super) async fn delete_replaced(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        let is_mine = |index: &ShardIndex| table.places[index.0 as usize].mine;
        if !held.replaced.keys().any(is_mine) || held.keeps_replaced() {
            return Ok(());
        }
        for (index, journal) in held.journals() {
            if held.copies.rows(index).is_some() {
                self.storage.log.based(journal.id).await?;
            }
        }
        if table.is_replicated && !held.journals().is_empty() {
            // Uncommitted entries from these files went to the log, so flush it before they go.
            self.storage.log.admit().await?;
            self.storage.log.flush().await?;
        }
        block_in_place(|| self.storage.delete_replaced(table, held))
    }

    /// Why the last write of a replaced shard of the table failed, unless one is under way.
    pub(super) fn write_failure(&self, table: TableId) -> Option<String> {
        self.writing_replaced.try_lock().ok()?.get(&table).cloned()
    }

    /// Answers `NodeRequest::Replaced`.
    pub(crate) async fn describe_replaced(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.refresh(table).await?;
        let held = self.lock_table(table.id).await;
        let mut shards: Vec<_> = table
            .own_shards()
            .map(|(index, local)| (index, state_of(&held, index, local.began)))
            .collect();
        let failure = self.write_failure(table.id);
        let is_written = !shards
            .iter()
            .any(|(_, state)| *state == ReplacedShard::Writing);
        let obstacle = match failure.filter(|_| !is_written) {
            Some(why) => Some(format!(
                "it is still in memory and cannot be written: {why}"
            )),
            None if is_written => self.lacks_room(&table, &held),
            None => None,
        };
        if let Some(why) = obstacle.as_ref().filter(|_| table.is_replicated) {
            // Refuse, since a client would skip a copy reported as missing, and these are intact.
            let node = &self.catalogue.registration.name;
            return Err(Refusal::table_state(
                table.spec.name.clone(),
                "sealed",
                format!("its mutable rows on node '{node}' cannot be restored: {why}"),
            ));
        }
        if let (Some(why), Some((_, state))) = (obstacle, shards.first_mut()) {
            *state = ReplacedShard::Missing(why);
        }
        let capacity = self.replaced_capacity(&table, &held);
        drop(held);
        if is_written && table.is_sealed() {
            table.allowance.report_replaced(&table, capacity).await?;
        }
        Ok(NodeResponse::Replaced(shards))
    }

    /// Counts the rows and string-id bytes in the replaced shards for which this node is primary.
    /// The id bytes are estimated from the size of each shard's file.
    fn replaced_capacity(&self, table: &Table, held: &HeldTable) -> Capacity {
        let folder = self.storage.directory.replaced_path(table.id);
        let row_bytes = (size_of::<u64>() + table.rules.row_bytes + table.rules.state_bytes) as u64;
        let files = held.replaced.iter();
        let own = files.filter(|(index, _)| table.places[index.0 as usize].is_primary());
        own.fold(Capacity::NONE, |capacity, (index, file)| {
            let id_bytes = match table.spec.key_type {
                KeyType::U64 => 0,
                KeyType::String => {
                    let stored = block_in_place(|| folder.join(file.name(*index)).metadata());
                    let all = stored.map_or(0, |stored| stored.len());
                    all.saturating_sub(file.rows * row_bytes) + file.rows * StringIds::cost("")
                }
            };
            let rows = file.rows;
            capacity + Capacity { rows, id_bytes }
        })
    }

    /// Returns an error message if the node lacks the memory or disk space to restore the replaced
    /// rows beside the sealed version. A rollback would then leave the table with neither.
    fn lacks_room(&self, table: &Table, held: &HeldTable) -> Option<String> {
        let rows: u64 = held.replaced.values().map(|file| file.rows).sum();
        let row_bytes = table.spec.row_bytes();
        let state_bytes = u64::from(table.spec.state_bytes());
        let needed = rows * (mutable_stride(row_bytes) + state_bytes);
        let pools = self.storage.pools.choice(table.spec.tier);
        let free: u64 = pools.iter().map(|pool| pool.free_bytes()).sum();
        if needed > free {
            return Some(format!(
                "the node needs {} of memory and has {} free; release a version or raise --memory",
                bytes(needed),
                bytes(free)
            ));
        }
        let needed = rows * (u64::from(row_bytes) + state_bytes + 8) + DISK_RESERVE_BYTES;
        let free = self.storage.log.figures().free_bytes;
        (rows > 0 && table.spec.durability == Durability::Disk && needed > free).then(|| {
            format!(
                "the node needs {} of disk space and has {} free",
                bytes(needed),
                bytes(free)
            )
        })
    }

    /// Whether a shard that is kept for a rollback is missing, so that unreferenced log files may
    /// hold its rows. To be safe, it also returns true for a sealed table that is locked.
    pub(super) fn misses_replaced(&self, table: &Table) -> bool {
        let cell = self.table_cell(table.id);
        let Ok(held) = cell.try_lock() else {
            return table.is_sealed();
        };
        let own = table.own_shards();
        let mut states = own.map(|(index, local)| state_of(&held, index, local.began));
        held.keeps_replaced() && states.any(|state| matches!(state, ReplacedShard::Missing(_)))
    }
}

pub(super) fn state_of(held: &HeldTable, index: ShardIndex, began: Epoch) -> ReplacedShard {
    let record = held
        .records
        .get(&index)
        .filter(|record| record.began == began);
    match (
        held.copies.outage(index),
        held.replaced_file(index, began),
        record,
    ) {
        _ if held.copies.rows(index).is_some() => ReplacedShard::Writing,
        (Some(Outage::Recovering), ..) => ReplacedShard::Writing,
        (Some(outage), ..) => ReplacedShard::Missing(format!("it is {outage}")),
        (None, Some(file), _) => ReplacedShard::Kept(file.rows),
        (None, None, Some(record)) if !record.touched => ReplacedShard::Kept(0),
        (None, None, _) => ReplacedShard::Missing("its node has no file of it".into()),
    }
}
