//! What a node holds of one table: its shards, its records and its last report to the catalogue.
//! Only background tasks change this state, and they make one change to a table at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use mneme_memory::SealedShard;
use mneme_proto::control::{Held as HeldContents, HeldShard, ShardReport};
use mneme_proto::ids::{Epoch, Revision, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::records::{RememberedTable, TableRecord};
use mneme_proto::refusal::Refusal;
use tokio::task::AbortHandle;

use super::copies::{Copies, CopyState};
use crate::log::{JournalRecord, Log, LogError};
use crate::node::directory::{MutableRecords, ReplacedFile, SealedFile, StoredTable};
use crate::pools::PoolRecord;
use crate::tables::{JoinerSlot, MutableShard, Outage, SealedSet};

/// One table on this node.
#[derive(Debug, Default)]
pub(crate) struct HeldTable {
    /// Revision of the newest map that was followed.
    pub(crate) revision: Revision,
    /// The table's record from the newest map, or initially from the data directory.
    pub(crate) record: Option<TableRecord>,
    /// The records of the mutable shards as they should be stored in the data directory.
    pub(crate) records: MutableRecords,
    /// The records of the mutable shards that are stored in the data directory.
    pub(crate) recorded: MutableRecords,
    /// The pools of its shards, as the data directory has them.
    pub(crate) pools: PoolRecord,
    /// The table's mutable copies.
    pub(crate) copies: Copies,
    /// The new copies that moves are filling on this node (*joiners*), by shard.
    pub(crate) joins: BTreeMap<ShardIndex, Join>,
    /// The removed copies that are only on disk, because their catch-up was interrupted.
    pub(crate) interrupted: BTreeSet<ShardIndex>,
    /// The files of its removed copies, and of its mutable shards that a sealed version replaced.
    pub(crate) replaced: BTreeMap<ShardIndex, ReplacedFile>,
    /// Sealed files found at start that are not in memory yet.
    pub(crate) files: BTreeMap<TableGeneration, BTreeMap<ShardIndex, SealedFile>>,
    /// Why some of `files` could not be loaded.
    pub(crate) unloaded: BTreeMap<(TableGeneration, ShardIndex), Arc<LogError>>,
    /// Loads that may still be published, as the newest map lists them.
    pub(crate) open_loads: Vec<TableGeneration>,
    /// Those of `open_loads` that other nodes have completed, so that this one should have them
    /// too.
    pub(crate) staged_elsewhere: Vec<TableGeneration>,
    /// Sealed generations in memory, published or not.
    pub(crate) sealed: BTreeMap<TableGeneration, SealedSet>,
    /// Sealed generations that wait to be published.
    pub(crate) staged: BTreeSet<TableGeneration>,
    /// Locked while the files of a version are written, and before the table.
    pub(crate) staging: Arc<tokio::sync::Mutex<()>>,
    /// Whether only the published version is read, because the node has just started.
    pub(crate) defers_versions: bool,
    /// The value of `revision` when the table's files were last copied to the folder `aside`.
    pub(crate) aside_after: Option<Revision>,
    /// The last report that the catalogue acknowledged.
    pub(crate) reported: Vec<ShardReport>,
}

/// A copy that is being made on this node.
#[derive(Debug)]
pub(crate) struct Join {
    /// The move's epoch, which is the copy's id.
    pub(crate) epoch: Epoch,
    /// The mutable shard.
    pub(crate) mutable: JoinerSlot,
    /// The removed copy that catches up, and the engine's reference to it.
    pub(crate) kept: Option<Arc<MutableShard>>,
    pub(crate) returning: Arc<OnceLock<Weak<MutableShard>>>,
    /// The sealed versions that are in memory and in their files.
    pub(crate) sealed: Vec<(TableGeneration, Arc<SealedShard>)>,
    /// The task that makes the copy.
    pub(crate) task: AbortHandle,
}

impl HeldTable {
    /// Aborts the joins that `goes_on` rejects and adds their copies to the table's shards, for the
    /// map to keep or drop. Mutable joiners without a record are returned instead: no map lists
    /// them, and the shard's existing record may belong to a removed copy.
    #[must_use]
    pub(crate) fn end_joins(
        &mut self,
        goes_on: impl Fn(ShardIndex, &Join) -> bool,
    ) -> Vec<Arc<MutableShard>> {
        let mut unfinished = Vec::new();
        let joins = std::mem::take(&mut self.joins).into_iter();
        let (running, ended) = joins.partition(|(index, join)| goes_on(*index, join));
        self.joins = running;
        for (index, join) in ended {
            join.task.abort();
            let recorded = self.records.get(&index).map(|record| record.began);
            if let Some(rows) = join.kept {
                if recorded == Some(join.epoch) {
                    self.copies
                        .set(index, CopyState::Loaded(rows.renamed(join.epoch)));
                } else {
                    unfinished.extend(self.end_catch_up(index, rows, join.epoch));
                }
            }
            match join.mutable.get().cloned() {
                Some(rows) if recorded == Some(rows.began) => {
                    self.copies.set(index, CopyState::Loaded(rows));
                }
                rows => unfinished.extend(rows),
            }
            for (generation, shard) in join.sealed {
                self.add_sealed(generation, index, shard);
            }
        }
        unfinished
    }

    /// Makes a joiner a removed copy again. Returns its rows if they are partly changed, and must
    /// be read from the disk again.
    pub(crate) fn end_catch_up(
        &mut self,
        index: ShardIndex,
        rows: Arc<MutableShard>,
        epoch: Epoch,
    ) -> Option<Arc<MutableShard>> {
        rows.replace(epoch);
        if !rows.core().is_mixed() {
            self.copies.set(index, CopyState::Removed(rows));
            return None;
        }
        mneme_host::reached("a catch-up was interrupted");
        self.interrupted.insert(index);
        self.copies.set(index, CopyState::Out(Outage::Recovering));
        Some(rows)
    }

    /// Whether the shard's record is that of a removed copy which has caught up and got a new id,
    /// but was never listed. It takes the place of the copy `kept`.
    pub(crate) fn succeeds(&self, index: ShardIndex, kept: Epoch) -> bool {
        let record = self
            .records
            .get(&index)
            .filter(|record| record.journal.is_some());
        record.is_some_and(|record| record.began > kept) && !self.replaced.contains_key(&index)
    }

    /// The join of a shard, unless the move of `epoch` has ended.
    pub(crate) fn join(&mut self, shard: ShardIndex, epoch: Epoch) -> Result<&mut Join, Refusal> {
        let join = self
            .joins
            .get_mut(&shard)
            .filter(|join| join.epoch == epoch);
        join.ok_or(Refusal::NotServed { shard })
    }

    /// Builds the state from the files of an earlier process, and marks logged shards as
    /// recovering.
    pub(crate) fn found(found: StoredTable, log: &Log) -> Self {
        let mut records = found.mutable;
        let mut copies = Copies::default();
        for (shard, record) in &mut records {
            record.journal = record.journal.filter(|journal| log.holds(journal.id));
            if record.journal.is_some() {
                copies.set(*shard, CopyState::Out(Outage::Recovering));
            }
        }
        Self {
            record: found.record,
            // `recorded` counts as up to date, so that the stored record still names a journal
            // whose first checkpoint is missing. The checkpoint may yet be put back.
            recorded: records.clone(),
            records,
            pools: found.pools,
            copies,
            files: found.sealed,
            defers_versions: true,
            replaced: found.replaced,
            ..Self::default()
        }
    }

    /// The table's shards that have a journal in the write-ahead log.
    pub(crate) fn journals(&self) -> Vec<(ShardIndex, JournalRecord)> {
        let records = self.records.iter();
        records
            .filter_map(|(s, r)| Some((*s, r.journal?)))
            .collect()
    }

    /// The table's contents as a registration lists them.
    pub(crate) fn contents(&self, table: TableId) -> Vec<HeldShard> {
        let shard = |(shard, held): (ShardIndex, HeldContents)| HeldShard {
            shard: ShardId { table, shard },
            held,
        };
        self.whole().into_iter().map(shard).collect()
    }

    /// The table's intact contents: rows in memory, and those that a starting process finds on
    /// disk.
    pub(crate) fn whole(&self) -> Vec<(ShardIndex, HeldContents)> {
        let mutable = self.records.iter().filter_map(|(shard, record)| {
            let began = record.began;
            let on_disk = record.journal.is_some() || self.replaced_file(*shard, began).is_some();
            match self.copies.rows(*shard).is_some() || on_disk {
                true => Some((*shard, HeldContents::Rows { began })),
                false => (!record.touched).then_some((*shard, HeldContents::Untouched)),
            }
        });
        let sealed = |generation: TableGeneration, shard: ShardIndex, digest: u64| {
            (shard, HeldContents::Sealed { generation, digest })
        };
        let files = self.files.iter().flat_map(|(generation, files)| {
            files
                .iter()
                .map(move |(s, file)| sealed(*generation, *s, file.digest))
        });
        let loaded = self.sealed.iter().flat_map(|(generation, set)| {
            let digest = |shard: &SealedShard| shard.digests().combined;
            set.iter()
                .map(move |(s, shard)| sealed(*generation, *s, digest(shard)))
        });
        let is_removed = |(shard, _): &(&ShardIndex, _)| !self.records.contains_key(shard);
        let removed = self.replaced.iter().filter(is_removed);
        let removed =
            removed.map(|(shard, file)| (*shard, HeldContents::Rows { began: file.began }));
        mutable.chain(removed).chain(files).chain(loaded).collect()
    }

    /// Marks as staged each of the open `loads` for which this node has all its `shards`, in files
    /// left by an earlier process or in memory.
    pub(crate) fn find_staged(&mut self, loads: &[TableGeneration], shards: usize) {
        self.open_loads = loads.to_vec();
        for load in loads {
            let files = self.files.get(load).map_or(0, BTreeMap::len);
            // A rollback to the mutable table turns the published version into a staged one.
            let loaded = self.sealed.get(load).map_or(0, BTreeMap::len);
            self.staged
                .extend((files + loaded == shards.max(1)).then_some(load));
        }
    }

    /// Returns the file of a replaced shard, if its copy was created in epoch `began`.
    pub(crate) fn replaced_file(&self, shard: ShardIndex, began: Epoch) -> Option<ReplacedFile> {
        self.replaced
            .get(&shard)
            .copied()
            .filter(|file| file.began == began)
    }

    /// Returns whether the table is sealed and the mutable rows that it replaced are to be kept.
    pub(crate) fn keeps_replaced(&self) -> bool {
        self.record
            .as_ref()
            .is_some_and(|record| record.options.replaced.is_some())
    }

    /// The table's record and intact contents, for rebuilding a lost catalogue.
    pub(crate) fn remembered(&self) -> Option<RememberedTable> {
        Some(RememberedTable {
            record: self.record.clone()?,
            held: self.whole(),
            positions: Vec::new(),
        })
    }

    /// Puts a sealed shard beside the others of its generation.
    pub(crate) fn add_sealed(
        &mut self,
        generation: TableGeneration,
        shard: ShardIndex,
        sealed: Arc<SealedShard>,
    ) {
        self.unloaded.remove(&(generation, shard));
        self.files.entry(generation).or_default().remove(&shard);
        self.sealed
            .entry(generation)
            .or_default()
            .insert(shard, sealed);
    }
}
