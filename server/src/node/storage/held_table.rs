//! What a node holds of one table: its shards, its records and its last report to the catalogue.
//! Only background tasks change this state, and they make one change to a table at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_memory::SealedShard;
use mneme_proto::control::{Held as HeldContents, HeldShard, ShardReport};
use mneme_proto::ids::{Epoch, Revision, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::records::{RememberedTable, TableRecord};
use mneme_proto::refusal::Refusal;
use mneme_proto::table_options::KeptRows;
use tokio::task::AbortHandle;

use super::copies::{Copies, State};
use super::sealed::Versions;
use crate::log::Log;
use crate::node::directory::{ReplacedFile, StoredTable};
use crate::pools::PoolRecord;
use crate::tables::Table;

/// One table on this node.
#[derive(Debug, Default)]
pub(crate) struct HeldTable {
    /// Revision of the newest map that was followed.
    pub(crate) revision: Revision,
    /// The newest map, while it is not wholly applied.
    pub(crate) unfinished: Option<Arc<TableMap>>,
    /// Locked while the long work for that map is done, and before the table.
    pub(crate) preparing: Arc<tokio::sync::Mutex<()>>,
    /// The regions that are being made for that map, which other checks of resources count.
    pub(crate) promised: Option<Arc<u64>>,
    /// The table's record from the newest map, or initially from the data directory.
    pub(crate) record: Option<TableRecord>,
    /// The pools of its shards, as the data directory has them.
    pub(crate) pools: PoolRecord,
    /// The table's mutable copies.
    pub(crate) copies: Copies,
    /// The new copies that moves are filling on this node (*joiners*), by shard.
    pub(crate) joins: BTreeMap<ShardIndex, Join>,
    pub(crate) versions: Versions,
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
    /// The sealed versions that are in memory and in their files.
    pub(crate) sealed: Vec<(TableGeneration, Arc<SealedShard>)>,
    /// The task that makes the copy.
    pub(crate) task: AbortHandle,
}

impl HeldTable {
    /// Puts the rows that requests and primaries may use into `table`.
    pub(crate) fn put_rows_into(&self, table: &mut Table) {
        let is_mutable = table.is_mutable();
        for (index, local) in (0..).map(ShardIndex).zip(&mut table.places) {
            let state = self.copies.state(index);
            let is_served = is_mutable && local.mine && matches!(state, State::Listed(_));
            let served = state.open().filter(|r| is_served && r.began == local.began);
            local.mutable = served.cloned();
            let joiner = state.joining().filter(|_| local.joins());
            local.joiner = joiner.map(|rows| Arc::new(Arc::clone(rows).into()));
        }
        let sealed = &self.versions.sealed;
        let set = |version| Some((version, Arc::new(sealed.get(&version)?.clone())));
        let readable = [table.generation, table.previous].into_iter();
        table.sealed = readable.filter_map(set).collect();
    }

    /// The join of a shard, unless the move of `epoch` has ended.
    pub(crate) fn join(&mut self, shard: ShardIndex, epoch: Epoch) -> Result<&mut Join, Refusal> {
        let join = self.joins.get_mut(&shard).filter(|j| j.epoch == epoch);
        join.ok_or(Refusal::NotServed { shard })
    }

    /// Builds the state from the files of an earlier process.
    pub(crate) fn found(found: StoredTable, log: &Log) -> Self {
        Self {
            record: found.record,
            pools: found.pools,
            copies: Copies::found(found.mutable, found.replaced, log),
            versions: Versions {
                files: found.sealed,
                defers_versions: true,
                ..Versions::default()
            },
            ..Self::default()
        }
    }

    /// The table's contents as a registration lists them.
    pub(crate) fn contents(&self, table: TableId) -> Vec<HeldShard> {
        let shard = |(shard, held): (ShardIndex, HeldContents)| HeldShard {
            shard: ShardId { table, shard },
            held,
        };
        self.intact().into_iter().map(shard).collect()
    }

    /// The table's intact contents: rows in memory, and those that a starting process finds on
    /// disk.
    fn intact(&self) -> Vec<(ShardIndex, HeldContents)> {
        let mutable = self.copies.records().iter().filter_map(|(shard, record)| {
            let began = record.began;
            let on_disk = record.journal.is_some() || self.copies.file_of(*shard, began).is_some();
            if self.copies.state(*shard).loaded().is_some() || on_disk {
                Some((*shard, HeldContents::Rows { began }))
            } else {
                (!record.touched).then_some((*shard, HeldContents::Untouched))
            }
        });
        let sealed = self.versions.shards();
        let sealed = sealed
            .map(|(generation, at, digest)| (at, HeldContents::Sealed { generation, digest }));
        // These are the files of removed copies, and of those that an import is replacing.
        let is_removed = |(shard, file): &(&ShardIndex, &ReplacedFile)| {
            let record = self.copies.record(**shard);
            record.is_none_or(|own| own.began != file.began && self.keeps_copy(**shard, file.began))
        };
        let removed = self.copies.files().iter().filter(is_removed);
        let removed =
            removed.map(|(shard, file)| (*shard, HeldContents::Rows { began: file.began }));
        mutable.chain(removed).chain(sealed).collect()
    }

    /// Returns whether the table is sealed and the mutable rows that it replaced are to be kept.
    pub(crate) fn keeps_replaced(&self) -> bool {
        self.record
            .as_ref()
            .is_some_and(|record| record.options.replaced.is_some())
    }

    /// The earlier rows of a table that an import is replacing.
    pub(crate) fn kept(&self) -> Option<&KeptRows> {
        self.record.as_ref()?.options.kept.as_deref()
    }

    /// Whether the copy of a shard with this id is among [`HeldTable::kept`].
    pub(crate) fn keeps_copy(&self, shard: ShardIndex, copy: Epoch) -> bool {
        self.kept().is_some_and(|kept| kept.has(shard, copy))
    }

    /// Whether a shard's copy is to be kept, and is still in memory or in its journal.
    pub(crate) fn has_unsaved_kept(&self, shard: ShardIndex) -> bool {
        match self.copies.state(shard) {
            State::Recovering => {
                let record = self.copies.record(shard);
                record.is_some_and(|record| self.keeps_copy(shard, record.began))
            }
            state => (state.loaded()).is_some_and(|rows| self.keeps_copy(shard, rows.began)),
        }
    }

    /// The table's record and intact contents, for rebuilding a lost catalogue.
    pub(crate) fn remembered(&self) -> Option<RememberedTable> {
        Some(RememberedTable {
            record: self.record.clone()?,
            held: self.intact(),
            positions: Vec::new(),
        })
    }
}
