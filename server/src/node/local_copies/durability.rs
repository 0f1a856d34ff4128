//! What must be on disk before a request is answered: the mark of a shard's first push, and the
//! first checkpoints of a table that was set to durability `disk`.

use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use super::LocalCopies;
use crate::log::Primary;
use crate::node::error::internal;
use crate::tables::Table;

impl LocalCopies {
    /// Durably records that these shards accept pushes, before the first push is ordered. If a
    /// restart finds no rows, the record tells lost rows from a shard that was always empty.
    ///
    /// # Errors
    /// [`Refusal::Internal`] when the data directory cannot be written; [`Refusal::Unavailable`] if
    /// one of the shards is dropped meanwhile.
    pub(crate) async fn record_first_push(
        &self,
        table: &Table,
        shards: Vec<ShardIndex>,
    ) -> Result<(), Refusal> {
        let rows = |shard: &ShardIndex| table.places[shard.0 as usize].mutable.as_deref();
        let rows = Vec::from_iter(shards.iter().filter_map(rows));
        let held = self.lock_unless_replaced(table.id, &rows).await;
        let mut held = held.ok_or_else(|| Refusal::unavailable("the shard is being replaced"))?;
        let mut records = held.records.clone();
        for shard in &shards {
            if let Some(record) = records.get_mut(shard) {
                record.touched = true;
            }
        }
        if records != held.recorded {
            block_in_place(|| self.storage.directory.put_mutable(table.id, &records))
                .map_err(internal)?;
            held.recorded.clone_from(&records);
            held.records = records;
        }
        for shard in shards {
            let recorded = held.records.get(&shard).filter(|record| record.touched);
            let mutable = held.copies.rows(shard);
            if let (Some(record), Some(mutable)) = (recorded, mutable)
                && record.began == mutable.began
            {
                mutable.set_touched();
            }
        }
        Ok(())
    }

    /// Whether a shard must be taken out of service: its log has failed, or it lacks committed
    /// entries.
    pub(crate) fn has_unusable_shard(&self, table: &Table) -> bool {
        let has_failed = self.storage.log.failure().is_some();
        let is_unusable = |core: &Primary| core.is_outdated() || has_failed && core.is_logged();
        table.shards().any(|(_, shard)| is_unusable(&shard.core()))
    }

    /// Returns when the table's rows on this node are as durable as its newest map requires.
    pub(crate) async fn persist(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        self.refresh(table).await?.check_in_service()?;
        self.storage.log.failure().map_or(Ok(()), Err)?;
        let journals = self.lock_table(table).await.journals();
        for (_, journal) in journals {
            self.storage.log.based(journal.id).await?;
        }
        Ok(NodeResponse::Done)
    }
}
