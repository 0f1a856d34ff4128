//! Tells clients whether a rollback would find the mutable rows that a version or an import has
//! replaced.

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
use crate::node::storage::HeldTable;
use crate::shard::rows::Capacity;
use crate::tables::{Outage, Table};

impl LocalCopies {
    /// Deletes the files of restored shards, whose checkpoints hold their rows by now (I-1).
    pub(super) async fn delete_replaced(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        let are_kept = held.keeps_replaced() || held.kept().is_some();
        if !held.copies.files().keys().any(|at| table.owns(*at)) || are_kept {
            return Ok(());
        }
        if table.is_replicated && held.copies.journals().next().is_some() {
            // Uncommitted entries from these files went to the log, so flush it before they go.
            self.storage.log.admit().await?;
            self.storage.log.flush().await?;
        }
        block_in_place(|| self.storage.delete_replaced(table, held))
    }

    /// Answers `NodeRequest::Replaced`.
    pub(crate) async fn describe_replaced(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.refresh(table).await?;
        let held = self.held.lock(table.id).await;
        if held.kept().is_some() {
            // They need no more memory than they had, because the new rows are dropped first.
            let state = |(index, _)| (index, state_of_kept(&held, index));
            return Ok(NodeResponse::Replaced(
                table.own_shards().map(state).collect(),
            ));
        }
        let mut shards: Vec<_> = table
            .own_shards()
            .map(|(index, local)| (index, state_of(&held, index, local.began)))
            .collect();
        let failure = self.saver.write_failure(table.id);
        let is_written = shards.iter().all(|(_, s)| *s != ReplacedShard::Writing);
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
            let why = format!("its mutable rows on node '{node}' cannot be restored: {why}");
            return Err(Refusal::table_state(&table.spec.name, "sealed", why));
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
        let files = held.copies.files().iter();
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
        let rows: u64 = held.copies.files().values().map(|file| file.rows).sum();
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
            let [needed, free] = [needed, free].map(bytes);
            format!("the node needs {needed} of disk space and has {free} free")
        })
    }

    /// Whether a shard that is kept for a rollback is missing, so that unreferenced log files may
    /// hold its rows. Returns `None` if the table is locked.
    pub(super) fn misses_replaced(&self, table: &Table) -> Option<bool> {
        let cell = self.held.cell(table.id);
        let held = cell.try_lock().ok()?;
        let own = table.own_shards();
        let mut states = own.map(|(index, local)| state_of(&held, index, local.began));
        let is_missing = |state| matches!(state, ReplacedShard::Missing(_));
        Some(held.keeps_replaced() && states.any(is_missing))
    }
}

pub(crate) fn state_of(held: &HeldTable, index: ShardIndex, began: Epoch) -> ReplacedShard {
    let record = held.copies.record(index).filter(|r| r.began == began);
    let state = held.copies.state(index);
    match (state.outage(), held.copies.file_of(index, began), record) {
        _ if state.loaded().is_some() => ReplacedShard::Writing,
        (Some(Outage::Recovering), ..) => ReplacedShard::Writing,
        (Some(outage), ..) => ReplacedShard::Missing(format!("it is {outage}")),
        (None, Some(file), _) => ReplacedShard::Kept(file.rows),
        (None, None, Some(record)) if !record.touched => ReplacedShard::Kept(0),
        (None, None, _) => ReplacedShard::Missing("its node has no file of it".into()),
    }
}

/// As [`state_of`], for the earlier rows of a table that an import is replacing.
fn state_of_kept(held: &HeldTable, index: ShardIndex) -> ReplacedShard {
    match held.copies.file(index) {
        _ if held.has_unsaved_kept(index) => ReplacedShard::Writing,
        Some(file) if held.keeps_copy(index, file.began) => ReplacedShard::Kept(file.rows),
        _ => ReplacedShard::Missing("its node has no file of it".into()),
    }
}
