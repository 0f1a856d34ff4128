//! The files of saved copies: of removed ones, and of those that a version or an import replaced.
//!
//! A saved copy releases its memory and its journal in the write-ahead log. A rollback or a
//! recovery reads the file back. The file is deleted before the restored copy accepts a push, so
//! that a later start cannot bring back older rows.

use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;

use super::{Event, HeldTable, State, Storage};
use crate::node::directory::ReplacedFile;
use crate::node::error::internal;
use crate::tables::{MutableShard, Table};

impl Storage {
    /// Writes a closed shard to its file.
    pub(crate) fn write_replaced(
        &self,
        table: TableId,
        index: ShardIndex,
        shard: &MutableShard,
    ) -> Result<ReplacedFile, Refusal> {
        let began = shard.began;
        // The file has the uncommitted entries too.
        let core = shard.core();
        let rows = core.rows().len() + core.rows_promised();
        drop(core);
        let file = ReplacedFile { began, rows };
        let folder = self.directory.replaced_folder(table).map_err(internal)?;
        self.log
            .write_standalone(&folder, &file.name(index), shard.primary())?;
        Ok(file)
    }

    /// Notes a shard's new file, or that it has none, and deletes the one before.
    pub(crate) fn set_file(
        &self,
        table: TableId,
        held: &mut HeldTable,
        index: ShardIndex,
        file: Option<ReplacedFile>,
    ) -> Result<(), Refusal> {
        if let Some(older) = held.copies.file(index).filter(|old| Some(*old) != file) {
            let removed = self.directory.remove_replaced(table, &older.name(index));
            removed.map_err(internal)?;
        }
        held.copies.set_file(index, file);
        Ok(())
    }

    /// Frees the memory and the journal of a copy that [`Storage::write_replaced`] has written.
    pub(crate) fn finish_save(
        &self,
        table: TableId,
        held: &mut HeldTable,
        index: ShardIndex,
        file: Option<ReplacedFile>,
    ) -> Result<(), Refusal> {
        if file.is_some() {
            self.set_file(table, held, index, file)?;
        }
        let is_removed = matches!(held.copies.state(index), State::Removed(_));
        let mut record = held.copies.record(index);
        let journal = record.as_mut().and_then(|record| {
            record.touched = file.is_some();
            record.journal.take()
        });
        let stored = self.store_records(table, held, &[(index, record.filter(|_| !is_removed))]);
        // A removed copy's journal goes even on a full disk, where it blocks all other shards.
        if !is_removed {
            stored?;
        }
        self.change(table, held, index, Event::Saved);
        journal.inspect(|journal| self.log.discard(journal.id));
        Ok(())
    }

    /// Deletes the files of copies that were restored, and those that the catalogue has dropped.
    pub(crate) fn delete_replaced(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        // `follow_membership` decides about the files of removed copies.
        for (index, local) in table.own_shards() {
            let is_unread =
                local.mutable.is_none() && held.copies.file_of(index, local.began).is_some();
            if !(table.is_mutable() && (is_unread || needs_file(table, held, index))) {
                self.set_file(table.id, held, index, None)?;
            }
        }
        let is_saving = held.copies.states().any(|(_, s)| s.closed().is_some());
        if held.copies.files().is_empty() && !is_saving {
            let removed = self.directory.remove_all_replaced(table.id);
            removed.map_err(internal)?;
        }
        Ok(())
    }
}

/// Whether a copy of durability `disk` was made from its file, and has got no journal (I-1).
pub(super) fn needs_file(table: &Table, held: &HeldTable, index: ShardIndex) -> bool {
    let record = held.copies.record(index).filter(|r| r.journal.is_none());
    table.spec.durability == Durability::Disk
        && record.is_some_and(|record| held.copies.file_of(index, record.began).is_some())
}
