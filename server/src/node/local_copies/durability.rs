//! What must be on disk before a request is answered: the mark of a shard's first push, and the
//! first checkpoints of a table that was set to durability `disk`.

use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use super::LocalCopies;
use crate::log::Primary;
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
        let mut held = self.held.lock(table.id).await;
        let mut changes = Vec::new();
        for shard in shards {
            let copy = table.places[shard.0 as usize].began;
            let rows = held.copies.state(shard).open().filter(|r| r.began == copy);
            let mut record = rows.and(held.copies.record(shard));
            let replaced = || Refusal::unavailable("the shard is being replaced");
            record.as_mut().ok_or_else(replaced)?.touched = true;
            changes.push((shard, record));
        }
        block_in_place(|| self.storage.store_records(table.id, &mut held, &changes))?;
        for (shard, _) in changes {
            (held.copies.state(shard).open()).inspect(|rows| rows.set_touched());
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
        let journals = Vec::from_iter(self.held.lock(table).await.copies.journals());
        for (_, journal) in journals {
            self.storage.log.based(journal.id).await?;
        }
        Ok(NodeResponse::Done)
    }
}
