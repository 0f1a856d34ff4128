//! Mutable shards: creating and dropping them, and keeping their journals (checkpoint and log
//! entries) and their record in the data directory in step with the table's durability.

use std::sync::Arc;

use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;

use super::copies::{Effect, Event, Rows, Wanted};
use super::replaced::needs_file;
use super::{HeldTable, ShardMaker, Storage};
use crate::clock::now_ms;
use crate::log::{Log, LogError, Primary};
use crate::node::catalogue::NumberBlock;
use crate::node::directory::{MutableRecord, ReplacedFile};
use crate::node::error::internal;
use crate::shard::refusal_of;
use crate::sharing::Dropped;
use crate::tables::{MoveRole, ShardRole, Table};

impl Storage {
    /// Applies an event to a mutable copy, and carries out its effects.
    pub(crate) fn change(&self, id: TableId, held: &mut HeldTable, at: ShardIndex, event: Event) {
        for effect in held.copies.on(at, event) {
            match effect {
                Effect::Fence(region) => self.sharing.rdma().deregister(id, region),
                Effect::Release(rows) => {
                    let lifetime = Arc::downgrade(&rows.core().lifetime);
                    let bytes = rows.core().rows().bytes();
                    self.freeing.add(lifetime, bytes);
                    self.sharing.retire(id, Dropped::Mutable(rows));
                }
                Effect::Discard(journal) => self.log.discard(journal),
                Effect::Delete => {
                    if let Err(refusal) = self.set_file(id, held, at, None) {
                        tracing::warn!(%refusal, "cannot delete the file of a removed copy");
                    }
                }
            }
        }
    }

    /// Stores the records of a table's mutable copies with `changes`, or else changes nothing.
    pub(crate) fn store_records(
        &self,
        table: TableId,
        held: &mut HeldTable,
        changes: &[(ShardIndex, Option<MutableRecord>)],
    ) -> Result<(), Refusal> {
        let write = |records: &_| self.directory.put_mutable(table, records);
        held.copies.store(changes, write).map_err(internal)
    }

    /// Drops and closes the listed copies as the map wants, and takes unfit ones out of service.
    pub(crate) fn reconcile_mutable(&self, table: &Table, held: &mut HeldTable) {
        for (index, local) in table.own_shards() {
            let copy = local.began;
            let is_lost = local.lost;
            let wanted = if held.has_unsaved_kept(index) {
                // The new copy is made once this one is in its file.
                Wanted::Replaced
            } else if table.is_mutable() {
                Wanted::Listed { copy, is_lost }
            } else if held.keeps_replaced() {
                Wanted::Replaced
            } else {
                Wanted::Nothing
            };
            self.change(table.id, held, index, Event::Mapped(wanted, local.epoch));
            let Some(rows) = held.copies.state(index).open() else {
                continue;
            };
            rows.core().unlogged().set_rules(Arc::clone(&table.rules));
            // Only a restart can tell whether the last entries of a failed log reached the disk.
            let journal = held.copies.record(index).and_then(|record| record.journal);
            let is_logged = journal.is_some() || needs_file(table, held, index);
            let why = "its rows are older than those of another copy";
            let outdated = || LogError::invalid(&self.directory.table_dir(table.id), why);
            let is_outdated = rows.core().is_outdated();
            let failure = self.log.failure().filter(|_| is_logged);
            if let Some(error) = failure.or_else(|| is_outdated.then(outdated)) {
                self.change(table.id, held, index, Event::Unfit(error.into()));
            }
        }
    }

    /// Creates a copy that the map places here, from the `file` that it was saved to if it has one.
    ///
    /// # Errors
    /// Returns the text for the catalogue and the error. It is also an error if the copy is behind
    /// the log position that the catalogue had recorded when this process started (I-1).
    pub(crate) fn make(
        &self,
        table: &Table,
        index: ShardIndex,
        file: Option<ReplacedFile>,
        maker: &ShardMaker<'_>,
        numbers: &mut NumberBlock,
    ) -> Result<Rows, (String, LogError)> {
        let with_line = |error: LogError| (error.to_string(), error);
        let is_on_disk = table.spec.durability == Durability::Disk;
        if let Some(error) = self.log.failure().filter(|_| is_on_disk) {
            return Err(with_line(error));
        }
        let local = &table.places[index.0 as usize];
        let rows = maker
            .mutable(index, local.epoch, local.began, numbers)
            .map_err(|error| (error.to_string(), LogError::Memory(refusal_of(&error))))?;
        if let Some(file) = file {
            let folder = self.directory.replaced_path(table.id);
            Log::read_standalone(&folder, &file.name(index), rows.primary()).map_err(with_line)?;
        }
        let known = self.known_positions.get();
        let known = known.and_then(|known| known.get(&table.rules.shard_id(index.0)));
        let last = rows.core().held().index;
        if known.is_some_and(|known| known.began == rows.began && known.position.index > last) {
            let why = "its rows are missing, or older than the catalogue has recorded";
            let folder = self.directory.table_dir(table.id);
            return Err(with_line(LogError::invalid(&folder, why)));
        }
        Ok(rows)
    }

    /// Makes each local copy a primary or a backup, in the epoch that the map gives it (I-3).
    pub(crate) fn assign_roles(&self, table: &Table) {
        for (index, shard) in table.shards() {
            let local = &table.places[index.0 as usize];
            let is_serving = shard.change(|core| {
                match &local.role {
                    ShardRole::Primary(backups) => {
                        let members = Vec::from_iter(backups.iter().map(|peer| peer.member));
                        core.lead(local.epoch, &members, table.min_copies, now_ms());
                        core.unlogged()
                            .keep_changes(|_| 1 + members.len() < table.copies as usize);
                        if let Some(MoveRole::Member { joiner, hands_over }) =
                            local.moving.as_deref()
                        {
                            let joiner = joiner.as_ref().map(|peer| peer.member.node);
                            core.begin_move(local.epoch, joiner, *hands_over, now_ms());
                        }
                    }
                    ShardRole::Backup(_) => core.follow(local.epoch),
                }
                core.is_serving()
            });
            if !is_serving {
                let region = shard.reader.header().region;
                self.sharing.rdma().deregister(table.id, region);
            }
        }
    }

    /// Begins or ends journals as the table's durability requires, and stores the records.
    pub(crate) fn reconcile_journals(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        let on_disk = table.spec.durability == Durability::Disk;
        let open = |(at, _)| Some((at, Arc::clone(held.copies.state(at).open()?)));
        let open = Vec::from_iter(table.own_shards().filter_map(open));
        let mut ending = Vec::new();
        for (index, rows) in &open {
            let Some(mut record) = held.copies.record(*index) else {
                continue;
            };
            if on_disk && record.journal.is_none() && self.log.failure().is_none() {
                record.journal = Some(self.log.begin(rows.primary()));
                record.touched = true;
                held.copies.note(*index, record);
            } else if let Some(journal) = record.journal.take_if(|_| !on_disk) {
                ending.push(((*index, Some(record)), journal.id, rows));
            }
        }
        // Remove the ending journals from the stored record before the shards stop writing to them.
        // Otherwise a restart could recover a shard from a journal that has missed a push.
        let changes = Vec::from_iter(ending.iter().map(|(change, ..)| *change));
        if let Err(refusal) = self.store_records(table.id, held, &changes) {
            if table.is_replicated || held.copies.has_journal() {
                return Err(refusal);
            }
            // A full disk must not keep a table of durability `memory` from being served. The
            // table's record is written before its first push at the latest.
            let name = table.spec.full_name();
            tracing::debug!(table = %name, %refusal, "cannot write the records of mutable shards");
        }
        for (_, journal, rows) in ending {
            rows.change(Primary::detach);
            self.log.discard(journal);
        }
        for (index, rows) in &open {
            if held.copies.record(*index).is_some_and(|r| r.touched) {
                rows.set_touched();
            }
        }
        Ok(())
    }
}
