//! Mutable shards: creating and dropping them, and keeping their journals (checkpoint and log
//! entries) and their record in the data directory in step with the table's durability.

use std::sync::Arc;

use mneme_proto::ids::{Epoch, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;

use super::copies::{CopyState, Found, Rows, Step, Wanted, steps};
use super::{Failures, HeldTable, ShardMaker, Storage};
use crate::clock::now_ms;
use crate::log::{LogError, Primary};
use crate::node::catalogue::NumberBlock;
use crate::node::directory::{MutableRecord, MutableRecords};
use crate::node::error::internal;
use crate::shard::refusal_of;
use crate::sharing::Dropped;
use crate::tables::{MoveRole, MutableShard, Outage, ShardRole, Table};

impl Storage {
    /// Drops, closes and creates mutable copies as the map wants, and puts them into `table`.
    pub(super) fn reconcile_mutable(
        &self,
        table: &mut Table,
        held: &mut HeldTable,
        numbers: &mut NumberBlock,
        failures: &mut Failures,
    ) {
        let spec = Arc::clone(&table.spec);
        let rules = Arc::clone(&table.rules);
        let maker = self.shard_maker(&spec, &rules).by_record(&held.pools);
        for index in (0..table.places.len() as u32).map(ShardIndex) {
            let local = &table.places[index.0 as usize];
            let copy = local.began;
            let is_lost = local.lost;
            let wanted = match table.is_mutable() {
                true if local.mine => Wanted::Listed { copy, is_lost },
                // `follow_membership` has handled this shard.
                true => continue,
                false if held.keeps_replaced() => Wanted::Replaced,
                false => Wanted::Nothing,
            };
            let mut outage = None;
            for step in steps(wanted, self.found(held, index)) {
                if step != Step::Make {
                    self.take_step(table, held, index, step);
                } else if let Err((why, error)) = self.make(table, held, index, &maker, numbers) {
                    failures.insert((TableGeneration(0), index), why);
                    outage = Some(Outage::Failed(error.into()));
                }
            }
            if table.is_mutable() {
                let local = &mut table.places[index.0 as usize];
                let rows = held.copies.rows(index);
                local.outage = outage.or_else(|| held.copies.outage(index).cloned());
                local.mutable = rows.cloned();
                rows.inspect(|rows| rows.core().unlogged().set_rules(Arc::clone(&rules)));
            }
        }
    }

    /// Drops the copies that `table` replaces with new ones, ahead of `reconcile_mutable`.
    pub(crate) fn drop_reset_copies(&self, table: &Table, held: &mut HeldTable) {
        for (index, local) in table.own_shards() {
            let wanted = Wanted::Listed {
                copy: local.began,
                is_lost: local.lost,
            };
            if let [drops @ .., Step::Make] = &steps(wanted, self.found(held, index))[..] {
                for step in drops {
                    self.take_step(table, held, index, *step);
                }
            }
        }
    }

    pub(super) fn found(&self, held: &HeldTable, index: ShardIndex) -> Found {
        let rows = match held.copies.0.get(&index) {
            None => Rows::Absent,
            Some(CopyState::Loaded(rows) | CopyState::Removed(rows)) => Rows::InMemory {
                copy: rows.began,
                is_fit: !rows.core().is_outdated() && self.log_failure(held, index).is_none(),
            },
            Some(CopyState::Out(Outage::Recovering)) => Rows::OnDisk { is_readable: true },
            Some(CopyState::Out(Outage::Failed(error))) => Rows::OnDisk {
                is_readable: matches!(**error, LogError::Memory(_)),
            },
        };
        Found {
            rows,
            record: held.records.get(&index).map(|record| record.began),
            file: held.replaced.get(&index).map(|file| file.began),
        }
    }

    /// Returns the log's error if the log has failed and this copy writes to it. Only a restart can
    /// then determine whether the copy's last entries reached the disk.
    fn log_failure(&self, held: &HeldTable, index: ShardIndex) -> Option<LogError> {
        held.records.get(&index)?.journal?;
        self.log.failure()
    }

    /// Executes a step that closes or drops a copy's rows, record or file.
    pub(super) fn take_step(
        &self,
        table: &Table,
        held: &mut HeldTable,
        index: ShardIndex,
        step: Step,
    ) {
        let epoch = table.places[index.0 as usize].epoch;
        let rows = held.copies.0.get(&index).and_then(CopyState::in_memory);
        match (step, rows.cloned()) {
            (Step::Close | Step::Remove, Some(rows)) => {
                rows.replace(epoch);
                let region = rows.reader.header().region;
                self.sharing.rdma().deregister(table.id, region);
                if step == Step::Remove {
                    held.copies.set(index, CopyState::Removed(rows));
                }
            }
            (Step::TakeOut, Some(rows)) => {
                let why = "its rows are older than those of another copy";
                let outdated = || LogError::invalid(&self.directory.table_dir(table.id), why);
                let error = self.log_failure(held, index).unwrap_or_else(outdated);
                (held.copies).set(index, CopyState::Out(Outage::Failed(error.into())));
                self.drop_shard(table.id, rows, None);
            }
            (Step::DropRows, Some(rows)) => {
                held.copies.0.remove(&index);
                self.drop_shard(table.id, rows, Some(epoch));
            }
            (Step::DropRecord, _) => self.drop_record(held, index),
            (Step::DeleteFile, _) => {
                let name = held.replaced[&index].name(index);
                match self.directory.remove_replaced(table.id, &name) {
                    Ok(()) => drop(held.replaced.remove(&index)),
                    Err(error) => tracing::warn!(%error, "the file of a removed copy stays"),
                }
            }
            (step, _) => unreachable!("{step:?} is not planned for this state"),
        }
    }

    /// Creates a copy that the map places here. An error includes the text for the catalogue.
    fn make(
        &self,
        table: &Table,
        held: &mut HeldTable,
        index: ShardIndex,
        maker: &ShardMaker<'_>,
        numbers: &mut NumberBlock,
    ) -> Result<(), (String, LogError)> {
        let with_line = |error: LogError| (error.to_string(), error);
        let is_on_disk = table.spec.durability == Durability::Disk;
        if let Some(error) = self.log.failure().filter(|_| is_on_disk) {
            return Err(with_line(error));
        }
        let local = &table.places[index.0 as usize];
        let made = maker
            .mutable(index, local.epoch, local.began, numbers)
            .map_err(|error| (error.to_string(), LogError::Memory(refusal_of(&error))))?;
        let had_rows = self.restore(table.id, held, index, &made);
        let record = MutableRecord {
            began: local.began,
            // A replica gets entries from its primary, with no local push to set this flag.
            touched: had_rows.map_err(with_line)? || table.is_replicated,
            journal: None,
        };
        held.records.insert(index, record);
        held.copies.set(index, CopyState::Loaded(made));
        Ok(())
    }

    /// Makes each local copy a primary or a backup, in the epoch that the map gives it (I-3).
    pub(super) fn assign_roles(&self, table: &Table) {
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

    /// Fills a new shard from the file that was saved when a sealed version replaced it or this
    /// node's copy was removed. Returns whether there is such a file. Fails if the shard is then
    /// behind the log position that the catalogue had recorded when this process started (I-1).
    fn restore(
        &self,
        table: TableId,
        held: &HeldTable,
        shard: ShardIndex,
        rows: &Arc<MutableShard>,
    ) -> Result<bool, LogError> {
        let restored = self.restore_replaced(table, held, shard, rows)?;
        let known = self.known_positions.get();
        let known = known.and_then(|known| known.get(&ShardId { table, shard }));
        let last = rows.core().held().index;
        match known.filter(|known| known.began == rows.began && known.position.index > last) {
            Some(_) => Err(LogError::invalid(
                &self.directory.table_dir(table),
                "its rows are missing or older than the catalogue knows them",
            )),
            None => Ok(restored),
        }
    }

    /// Begins or ends journals as the table's durability requires, and writes the shards' record.
    pub(super) fn reconcile_journals(
        &self,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        let on_disk = table.spec.durability == Durability::Disk;
        let mut ending = Vec::new();
        for (index, shard) in held.copies.loaded() {
            let Some(record) = held.records.get_mut(&index) else {
                continue;
            };
            match record.journal {
                None if on_disk && table.is_mutable() && self.log.failure().is_none() => {
                    record.journal = Some(self.log.begin(shard.primary()));
                    record.touched = true;
                }
                Some(journal) if !on_disk && table.is_mutable() => {
                    ending.push((index, journal.id, shard))
                }
                _ => {}
            }
        }
        // Remove the ending journals from the stored record before the shards stop writing to them.
        // Otherwise a restart could recover a shard from a journal that has missed a push.
        let mut records = held.records.clone();
        for (index, ..) in &ending {
            records.entry(*index).and_modify(|r| r.journal = None);
        }
        if records != held.recorded {
            let has_journal =
                |records: &MutableRecords| records.values().any(|r| r.journal.is_some());
            let needs_record =
                table.is_replicated || has_journal(&records) || has_journal(&held.recorded);
            match self.directory.put_mutable(table.id, &records) {
                Ok(()) => held.recorded.clone_from(&records),
                // A full disk must not keep a table of durability `memory` from being served. The
                // table's record is written before its first push at the latest.
                Err(error) if !needs_record => {
                    let name = table.spec.full_name();
                    tracing::debug!(table = %name, %error, "its record is not written");
                }
                Err(error) => return Err(internal(error)),
            }
        }
        held.records = records;
        for (_, journal, shard) in ending {
            shard.change(Primary::detach);
            self.log.discard(journal);
        }
        for (index, shard) in held.copies.loaded() {
            if held
                .records
                .get(&index)
                .is_some_and(|record| record.touched)
            {
                shard.set_touched();
            }
        }
        Ok(())
    }

    /// Forgets a copy that the catalogue no longer lists, with its record and its journal.
    pub(super) fn drop_record(&self, held: &mut HeldTable, shard: ShardIndex) {
        held.copies.0.remove(&shard);
        held.interrupted.remove(&shard);
        if let Some(journal) = held.records.remove(&shard).and_then(|r| r.journal) {
            self.log.discard(journal.id);
        }
    }

    /// Drops a mutable shard. `current` is the shard's new epoch, or none if its table is gone.
    /// Its memory is released when no client can be reading it in place.
    pub(super) fn drop_shard(
        &self,
        table: TableId,
        shard: Arc<MutableShard>,
        current: Option<Epoch>,
    ) {
        let current = current.unwrap_or_else(|| shard.core().epoch());
        shard.replace(current);
        let lifetime = Arc::downgrade(&shard.core().lifetime);
        let bytes = shard.core().rows().bytes();
        self.freeing.add(lifetime, bytes);
        self.sharing.retire(table, Dropped::Mutable(shard));
    }
}
