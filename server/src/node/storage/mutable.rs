//! Mutable shards: creating and dropping them, and keeping their journals and their record in the
//! data directory in step with the table's durability.

use std::sync::Arc;

use mneme_proto::ids::{Epoch, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;

use super::{Failures, HeldTable, Storage};
use crate::clock::now_ms;
use crate::log::{LogError, Primary};
use crate::node::catalogue::NumberBlock;
use crate::node::directory::{MutableRecord, MutableRecords};
use crate::node::error::internal;
use crate::shard::refusal_of;
use crate::sharing::Dropped;
use crate::tables::{MoveRole, MutableShard, Outage, ShardRole, Table};

impl Storage {
    /// Keeps the shards that the map still lists, drops the others and creates the missing ones.
    pub(super) fn make_mutable(
        &self,
        table: &mut Table,
        held: &mut HeldTable,
        numbers: &mut NumberBlock,
        failures: &mut Failures,
    ) {
        let (spec, rules) = (Arc::clone(&table.spec), Arc::clone(&table.rules));
        let is_replicated = table.is_replicated;
        let maker = self.shard_maker(&spec, &rules).by_record(&held.pools);
        self.drop_unlogged(table.id, held);
        self.drop_outdated(table.id, held);
        let no_log = self
            .log
            .failure()
            .filter(|_| spec.durability == Durability::Disk);
        let places = table.places.iter_mut().enumerate();
        for (index, place) in places.filter(|(_, place)| place.mine) {
            let shard = ShardIndex(index as u32);
            let kept = held.mutable.get(&shard).filter(|m| m.began == place.began);
            if let Some(kept) = kept {
                kept.core().unlogged().set_rules(Arc::clone(&rules));
                place.mutable = Some(Arc::clone(kept));
                continue;
            }
            // The shard was reset. Requests that hold the old one are refused.
            if let Some(old) = held.mutable.remove(&shard) {
                self.drop_shard(table.id, old, Some(place.epoch));
            }
            let recorded = held.records.get(&shard);
            if recorded.is_some_and(|record| record.began != place.began) {
                self.drop_record(held, shard);
            }
            place.outage = held.outages.get(&shard).cloned();
            if place.lost || place.outage.is_some() {
                continue;
            }
            let with_line = |error: LogError| (error.to_string(), error);
            let made = match &no_log {
                Some(error) => Err(with_line(error.clone())),
                None => maker
                    .mutable(shard, (place.epoch, place.began), numbers)
                    .map_err(|error| (error.to_string(), LogError::Memory(refusal_of(&error)))),
            };
            let restore = |made| {
                self.restore(table.id, held, shard, &made)
                    .map(|any| (any, made))
            };
            match made.and_then(|made| restore(made).map_err(with_line)) {
                Ok((touched, made)) => {
                    let record = MutableRecord {
                        began: place.began,
                        // Such a copy gets entries that no push at this node announces.
                        touched: touched || is_replicated,
                        journal: None,
                    };
                    held.records.insert(shard, record);
                    held.mutable.insert(shard, Arc::clone(&made));
                    place.mutable = Some(made);
                }
                Err((why, error)) => {
                    failures.insert((TableGeneration(0), shard), why);
                    place.outage = Some(Outage::Failed(error.into()));
                }
            }
        }
    }

    /// Moves the table's copies to their epochs and roles (I-3).
    pub(super) fn assign_roles(&self, table: &Table) {
        for (index, shard) in table.shards() {
            let place = &table.places[index.0 as usize];
            let is_serving = shard.change(|core| {
                match &place.role {
                    ShardRole::Primary(backups) => {
                        let members = Vec::from_iter(backups.iter().map(|peer| peer.member));
                        core.lead(place.epoch, &members, table.min_copies, now_ms());
                        if let Some(MoveRole::Member { joiner, hands_over }) =
                            place.moving.as_deref()
                        {
                            let joiner = joiner.as_ref().map(|peer| peer.member.node);
                            core.begin_move(place.epoch, joiner, *hands_over, now_ms());
                        }
                    }
                    ShardRole::Backup(_) => core.follow(place.epoch),
                }
                core.is_serving()
            });
            if !is_serving {
                let region = shard.reader.header().region;
                self.sharing.rdma().deregister(table.id, region);
            }
        }
    }

    /// Fills a new shard with the rows that were kept of its copy, and returns whether there were
    /// any. Fails if the shard then lacks entries that the catalogue knew of when this process
    /// started (I-1).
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

    /// Drops all mutable shards of a table that is sealed or waits for its first version.
    pub(super) fn drop_mutable(&self, table: &Table, held: &mut HeldTable) {
        for (shard, old) in std::mem::take(&mut held.mutable) {
            let current = table.places.get(shard.0 as usize).map(|place| place.epoch);
            self.drop_shard(table.id, old, current);
        }
        while let Some((&shard, _)) = held.records.first_key_value() {
            self.drop_record(held, shard);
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
        for (index, shard) in &held.mutable {
            let Some(record) = held.records.get_mut(index) else {
                continue;
            };
            match record.journal {
                None if on_disk && table.is_mutable() && self.log.failure().is_none() => {
                    record.journal = Some(self.log.begin(shard.primary()));
                    record.touched = true;
                }
                Some(journal) if !on_disk && table.is_mutable() => {
                    ending.push((*index, journal.id, shard))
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
        for (index, shard) in &held.mutable {
            if held.records.get(index).is_some_and(|record| record.touched) {
                shard.set_touched();
            }
        }
        Ok(())
    }

    /// Forgets the record and the journal of a shard whose copy the catalogue no longer lists.
    pub(super) fn drop_record(&self, held: &mut HeldTable, shard: ShardIndex) {
        held.outages.remove(&shard);
        if let Some(journal) = held.records.remove(&shard).and_then(|r| r.journal) {
            self.log.discard(journal.id);
        }
    }

    /// If the log has failed, takes the shards that have a journal out of service. Only a restart
    /// can tell whether their last entries are on disk.
    fn drop_unlogged(&self, table: TableId, held: &mut HeldTable) {
        let Some(error) = self.log.failure() else {
            return;
        };
        for (index, _) in held.journals() {
            if let Some(shard) = held.mutable.remove(&index) {
                self.drop_shard(table, shard, None);
                held.outages
                    .insert(index, Outage::Failed(error.clone().into()));
            }
        }
    }

    /// Takes the copies out of service that have turned out to lack committed entries.
    fn drop_outdated(&self, table: TableId, held: &mut HeldTable) {
        let outdated = held.mutable.iter().filter(|(_, s)| s.core().is_outdated());
        for index in Vec::from_iter(outdated.map(|(index, _)| *index)) {
            let why = "its rows are older than those of another copy";
            let error = LogError::invalid(&self.directory.table_dir(table), why);
            held.outages.insert(index, Outage::Failed(error.into()));
            if let Some(shard) = held.mutable.remove(&index) {
                self.drop_shard(table, shard, None);
            }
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
        self.sharing.retire(table, Dropped::Mutable(shard));
    }
}
