//! The mutable shards of a table that a sealed version replaced.
//!
//! When the version is published, these shards stop accepting pushes. Each shard is then written to
//! a file of its own, and releases its memory and its journal in the write-ahead log. A rollback
//! reads the file back. The file is deleted before the restored shard accepts a push, so that a
//! later start cannot bring back older rows.

use std::sync::Arc;

use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use super::{CopyState, HeldTable, Storage};
use crate::log::{Log, LogError};
use crate::node::directory::ReplacedFile;
use crate::node::error::internal;
use crate::tables::{MutableShard, Table};

impl Storage {
    /// Writes a closed shard to its file. Returns `None` for a shard that never took a push.
    pub(crate) fn write_replaced(
        &self,
        table: TableId,
        index: ShardIndex,
        shard: &MutableShard,
    ) -> Result<Option<ReplacedFile>, Refusal> {
        if !shard.has_changed() {
            return Ok(None);
        }
        let began = shard.began;
        // The file has the uncommitted entries too.
        let core = shard.core();
        let rows = core.rows().len() + core.rows_promised();
        drop(core);
        let file = ReplacedFile { began, rows };
        let folder = self.directory.replaced_folder(table).map_err(internal)?;
        self.log
            .write_standalone(&folder, &file.name(index), shard.primary())?;
        Ok(Some(file))
    }

    /// Frees the memory and the journal of a shard that [`Storage::write_replaced`] has written.
    pub(crate) fn finish_replaced(
        &self,
        table: TableId,
        held: &mut HeldTable,
        index: ShardIndex,
        file: Option<ReplacedFile>,
    ) -> Result<(), Refusal> {
        if let Some(file) = file
            && let Some(older) = held
                .replaced
                .insert(index, file)
                .filter(|older| *older != file)
        {
            self.directory
                .remove_replaced(table, &older.name(index))
                .map_err(internal)?;
        }
        let mut records = held.records.clone();
        let mut journal = None;
        if let Some(record) = records.get_mut(&index) {
            journal = record.journal.take();
            record.touched = file.is_some();
        }
        self.directory
            .put_mutable(table, &records)
            .map_err(internal)?;
        held.recorded.clone_from(&records);
        held.records = records;
        if let Some(CopyState::Loaded(shard)) = held.copies.0.remove(&index) {
            self.drop_shard(table, shard, None);
        }
        journal.inspect(|journal| self.log.discard(journal.id));
        Ok(())
    }

    /// Lists the files of replaced shards again, because a write may have completed a file that
    /// `held` does not list.
    pub(crate) fn list_replaced(
        &self,
        table: TableId,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        held.replaced = self.directory.replaced_files(table).map_err(internal)?;
        Ok(())
    }

    /// Fills a new shard from the saved file of the same copy. Returns false if there is none.
    pub(super) fn restore_replaced(
        &self,
        table: TableId,
        held: &HeldTable,
        index: ShardIndex,
        shard: &Arc<MutableShard>,
    ) -> Result<bool, LogError> {
        let Some(file) = held.replaced_file(index, shard.began) else {
            return Ok(false);
        };
        let folder = self.directory.replaced_path(table);
        Log::read_standalone(&folder, &file.name(index), shard.primary())?;
        Ok(true)
    }

    /// Deletes the files of copies that were restored, and those that the catalogue has dropped.
    pub(crate) fn delete_replaced(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        if held.replaced.is_empty() || held.keeps_replaced() {
            return Ok(());
        }
        for (index, file) in held.replaced.clone() {
            let local = &table.places[index.0 as usize];
            let is_unread =
                table.is_mutable() && local.began == file.began && local.mutable.is_none();
            // `follow_membership` decides about the files of removed copies.
            let is_wanted = is_unread || !local.mine;
            if !is_wanted {
                self.directory
                    .remove_replaced(table.id, &file.name(index))
                    .map_err(internal)?;
                held.replaced.remove(&index);
            }
        }
        match held.replaced.is_empty() && held.copies.removed().next().is_none() {
            true => self
                .directory
                .remove_all_replaced(table.id)
                .map_err(internal),
            false => Ok(()),
        }
    }
}
