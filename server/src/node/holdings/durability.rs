//! Which shards have journals: as their table's durability says, and as the data directory records.

use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use tokio::time::timeout;

use super::{HeldTable, Holdings};
use crate::limits::PERSIST_WAIT;
use crate::node::error::internal;
use crate::tables::{Outage, Table};

impl Holdings {
    /// Gives the shards in memory journals, or takes them away, and records all changes of them.
    pub(super) fn settle_journals(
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
                None if on_disk && self.log.failure().is_none() => {
                    record.journal = Some(self.log.begin(shard.primary()));
                    record.touched = true;
                }
                Some(journal) if !on_disk => ending.push((*index, journal.id, shard)),
                _ => {}
            }
        }
        // Recorded first: no restart may find a journal that has missed a push.
        let mut records = held.records.clone();
        for (index, ..) in &ending {
            records.entry(*index).and_modify(|r| r.journal = None);
        }
        if records != held.recorded {
            let written = self.directory.put_mutable(table.id, &records);
            written.map_err(internal)?;
            held.recorded.clone_from(&records);
        }
        held.records = records;
        for (_, journal, shard) in ending {
            shard.core().detach();
            self.log.discard(journal);
        }
        for (index, shard) in &held.mutable {
            if held.records.get(index).is_some_and(|record| record.touched) {
                shard.set_touched();
            }
        }
        Ok(())
    }

    /// Forgets what is on disk of a shard whose copy the catalogue does not list any more.
    pub(super) fn drop_record(&self, held: &mut HeldTable, shard: ShardIndex) {
        held.outages.remove(&shard);
        if let Some(journal) = held.records.remove(&shard).and_then(|r| r.journal) {
            self.log.discard(journal.id);
        }
    }

    /// Takes the shards that a failed log holds out of service. Whether their last entries are on
    /// disk is known only after a restart.
    pub(super) fn drop_unlogged(&self, table: TableId, held: &mut HeldTable) {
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

    /// Has a table followed anew if it is still served beside a failed log.
    pub(crate) async fn check_log(&self, table: &Table) -> Result<(), Refusal> {
        if self.log.failure().is_some() && table.shards().any(|(_, s)| s.core().is_logged()) {
            self.follow_change(table.id).await?;
        }
        Ok(())
    }

    /// Answers when the table's rows on this node are where its durability of now wants them.
    pub(crate) async fn persist(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        self.refresh(table).await?.check_in_service()?;
        self.log.failure().map_or(Ok(()), Err)?;
        let journals = self.table_cell(table).lock().await.journals();
        let based = async {
            for (_, journal) in journals {
                self.log.based(journal.id).await?;
            }
            Ok(NodeResponse::Done)
        };
        timeout(PERSIST_WAIT, based).await.unwrap_or_else(|_| {
            let why = "the table's first checkpoints are being written".into();
            Err(Refusal::Unavailable { why })
        })
    }
}
