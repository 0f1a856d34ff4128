//! Salvage: bringing lost and damaged mutable shards back with the rows that can still be read,
//! when an operator accepts the loss of the others.
//!
//! A salvaged shard gets a new journal (checkpoint and log entries). Its old files are deleted only
//! when the new checkpoint and the record that names it are durable, so an interrupted salvage can
//! be repeated.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::recovery::{CopyPosition, LogPosition, Salvaged};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use tokio::time::sleep;

use super::Recovery;
use crate::clock::now_ms;
use crate::log::{JournalId, JournalRecord, LogError, NO_JOURNAL};
use crate::node::catalogue::NumberBlock;
use crate::node::directory::MutableRecord;
use crate::node::positions::position_of;
use crate::node::storage::{Event, ShardMaker};
use crate::parallel::parallel_map;
use crate::shard::refusal_of;
use crate::tables::{MutableShard, Outage, Table};

/// A shard that is to be salvaged.
struct Wanted {
    shard: ShardIndex,
    why: String,
    /// The shard's last position that the catalogue knows.
    known: LogPosition,
    /// The journal to read rows from, or `None` if none of its files survive.
    source: Option<JournalId>,
}

type Shards = Vec<(ShardIndex, Arc<MutableShard>)>;

impl Recovery {
    /// Reads the intact rows of a table's lost and damaged shards on this node. With `apply`, the
    /// shards are served with these rows when the call returns. Without `apply`, nothing changes.
    /// `only` limits both to some shards.
    ///
    /// # Errors
    /// [`Refusal::TableState`] for a table that is not mutable, and for shards that a restart
    /// brings back whole; [`Refusal::Unavailable`] while shards are being recovered or the disk is
    /// full.
    pub(crate) async fn salvage(
        &self,
        table: TableId,
        apply: bool,
        only: Option<Vec<ShardIndex>>,
    ) -> Result<Vec<Salvaged>, Refusal> {
        let _only_one = self.salvaging.lock().await;
        let local_copies = &self.local_copies;
        let catalogue = &self.local_copies.catalogue;
        let table = local_copies.refresh(table).await?;
        table.check_mutable()?;
        self.storage.log.scanned().await;
        self.storage.log.failure().map_or(Ok(()), Err)?;
        let known = catalogue.positions().await?;
        let wanted = self.wanted(&table, &known, only.as_deref()).await?;
        let mut numbers = catalogue.numbers(2 * wanted.len() as u64).await?;
        let maker = self.storage.shard_maker(&table);
        let wanted = wanted.into_iter().map(|shard| (shard, numbers.split(2)));
        let (salvaged, shards) = block_in_place(|| self.read(&table, &maker, wanted.collect()))?;
        if apply {
            self.serve(&table, shards).await?;
        }
        Ok(salvaged)
    }

    /// The shards of a table that only a salvage brings back.
    async fn wanted(
        &self,
        table: &Table,
        known: &[CopyPosition],
        only: Option<&[ShardIndex]>,
    ) -> Result<Vec<Wanted>, Refusal> {
        let held = self.local_copies.held.lock(table.id).await;
        let mut wanted = Vec::new();
        let places = (0..).zip(&table.places);
        let places = places.filter(|(at, _)| only.is_none_or(|o| o.contains(&ShardIndex(*at))));
        for (index, local) in places.filter(|(_, p)| p.mine && p.mutable.is_none()) {
            // A salvaged copy would replace another copy that has all rows.
            let record = held.record.iter();
            let set = record.flat_map(|r| &r.shards[index as usize].replicas);
            if set.filter(|replica| !replica.lost).count() > usize::from(!local.lost) {
                continue;
            }
            let why = match &local.outage {
                Some(outage @ Outage::Recovering) => {
                    return Err(Refusal::unavailable(table.outage_line(index, outage)));
                }
                Some(outage @ Outage::Failed(error)) if matches!(**error, LogError::Memory(_)) => {
                    let why = table.outage_line(index, outage);
                    return Err(Refusal::table_state(&table.spec.name, "not damaged", why));
                }
                Some(Outage::Failed(error)) => error.to_string(),
                None if local.lost => "the node has lost its rows".into(),
                None => continue,
            };
            let shard = ShardIndex(index);
            let id = table.rules.shard_id(index);
            let copy = known
                .iter()
                .find(|c| c.shard == id && c.began == local.began);
            let known = copy.map(|copy| copy.position).unwrap_or_default();
            let recorded = held.copies.record(shard).and_then(|record| record.journal);
            let source = self.source(recorded, known);
            wanted.push(Wanted {
                shard,
                why,
                known,
                source,
            });
        }
        Ok(wanted)
    }

    /// Chooses the journal to salvage from: the newest that still has data on disk. If the shard's
    /// record is missing or outdated, the journal's id comes from the catalogue.
    fn source(&self, recorded: Option<JournalRecord>, known: LogPosition) -> Option<JournalId> {
        let is_newer = recorded.is_some_and(|journal| journal.base >= known.index);
        let reported = (!is_newer).then_some(JournalId(known.journal));
        let mut journals = reported
            .into_iter()
            .chain(recorded.map(|journal| journal.id));
        journals.find(|id| self.storage.log.has_remains(*id))
    }

    fn read(
        &self,
        table: &Table,
        maker: &ShardMaker<'_>,
        wanted: Vec<(Wanted, NumberBlock)>,
    ) -> Result<(Vec<Salvaged>, Shards), Refusal> {
        let made = parallel_map(wanted, |(wanted, mut numbers)| {
            let local = &table.places[wanted.shard.0 as usize];
            let rows = maker.mutable(wanted.shard, local.epoch, local.began, &mut numbers);
            rows.map(|rows| (wanted, rows))
                .map_err(|error| refusal_of(&error))
        })?;
        let sources = made.iter().map(|(wanted, rows)| {
            let journal = wanted.source.unwrap_or(NO_JOURNAL);
            (journal, (wanted.known.index, Some(&**rows.primary())))
        });
        let losses = self.storage.log.salvage(sources.collect());
        let losses = losses.map_err(|error| match error {
            LogError::Memory(refusal) => refusal,
            other => other.into(),
        })?;
        let read = made
            .into_iter()
            .zip(losses)
            .map(|((wanted, rows), losses)| {
                let has_files = wanted.source.is_some();
                let salvaged = Salvaged {
                    shard: wanted.shard,
                    why: wanted.why,
                    rows: rows.reader.rows(),
                    has_files,
                    entries_lost: losses.entries.filter(|_| has_files),
                    checkpoint_damaged: losses.checkpoint || !has_files,
                };
                (salvaged, (wanted.shard, rows))
            });
        Ok(read.unzip())
    }

    /// Makes salvaged shards durable, and puts them into service.
    async fn serve(&self, table: &Table, shards: Shards) -> Result<(), Refusal> {
        let local_copies = &self.local_copies;
        let log = &self.storage.log;
        // Wait until clients can no longer be reading the previous process's rows in place (I-3).
        sleep(local_copies.engine.lease.begins_in(now_ms())).await;
        let on_disk = table.spec.durability == Durability::Disk;
        let begin = |(_, rows): &(_, Arc<MutableShard>)| on_disk.then(|| log.begin(rows.primary()));
        let journals: Vec<_> = shards.iter().map(begin).collect();
        if let Err(refusal) = self.record(table, &shards, &journals).await {
            for new in journals.iter().flatten() {
                log.discard(new.id);
            }
            return Err(refusal);
        }
        // The new positions tell the catalogue that lost shards are back. The report includes
        // shards of an earlier salvage that was interrupted before this step.
        let table = local_copies.refresh(table.id).await?;
        let touched = table.shards().filter(|(_, rows)| rows.is_touched());
        let positions = touched.map(|(shard, rows)| position_of(table.id, shard, rows));
        let positions = Vec::from_iter(positions);
        local_copies.catalogue.report_positions(&positions).await?;
        local_copies.follow_change(table.id).await?;
        // Report again: the catalogue ignored these shards' regions while it considered them lost.
        local_copies.report_again(table.id).await
    }

    /// Waits for the checkpoints of the new journals, and records them in place of the old ones.
    async fn record(
        &self,
        table: &Table,
        shards: &Shards,
        journals: &[Option<JournalRecord>],
    ) -> Result<(), Refusal> {
        let log = &self.storage.log;
        for journal in journals.iter().flatten() {
            log.based(journal.id).await?;
            // Check for log space first: on a full disk, the flush would wait for ever.
            log.admit().await?;
            log.flush().await?;
        }
        let mut held = self.local_copies.held.lock(table.id).await;
        let mut changes = Vec::new();
        let mut replaced = Vec::new();
        for ((shard, rows), &journal) in shards.iter().zip(journals) {
            let current = held.record.as_ref().filter(|r| r.generation.0 == 0);
            if current.map(|r| r.shards[shard.0 as usize].began) != Some(rows.began) {
                return Err(Refusal::conflict(
                    format!("table '{}'", table.spec.full_name()),
                    "it was reset, replaced or dropped",
                ));
            }
            let record = MutableRecord {
                began: rows.began,
                touched: true,
                journal,
            };
            replaced.extend(held.copies.record(*shard).and_then(|old| old.journal));
            changes.push((*shard, Some(record)));
        }
        block_in_place(|| self.storage.store_records(table.id, &mut held, &changes))?;
        replaced.iter().for_each(|old| log.discard(old.id));
        for (shard, rows) in shards {
            tracing::warn!(table = %table.spec.full_name(), %shard, "a shard was salvaged");
            let made = Event::Made(Arc::clone(rows));
            self.storage.change(table.id, &mut held, *shard, made);
        }
        Ok(())
    }
}
