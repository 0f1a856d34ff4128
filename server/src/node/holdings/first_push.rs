//! The first push to a shard: the data directory must say that rows can be lost before there are
//! any.

use mneme_proto::ids::ShardIndex;
use mneme_proto::refusal::Refusal;
use tokio::task::block_in_place;

use super::Holdings;
use crate::node::error::internal;
use crate::tables::Table;

impl Holdings {
    /// Records durably that pushes are let in to these shards, before the first one is: from then
    /// on a new life of the node knows that rows were lost with this one.
    ///
    /// # Errors
    /// [`Refusal::Internal`] when the data directory cannot be written.
    pub(crate) async fn record_first_push(
        &self,
        table: &Table,
        shards: Vec<ShardIndex>,
    ) -> Result<(), Refusal> {
        let cell = self.table_cell(table.id);
        let mut held = cell.lock().await;
        let mut records = held.records.clone();
        for shard in &shards {
            if let Some(record) = records.get_mut(shard) {
                record.touched = true;
            }
        }
        if records != held.recorded {
            block_in_place(|| self.directory.put_mutable(table.id, &records)).map_err(internal)?;
            held.recorded.clone_from(&records);
            held.records = records;
        }
        for shard in shards {
            let recorded = held.records.get(&shard).filter(|record| record.touched);
            let mutable = held.mutable.get(&shard);
            if let (Some(record), Some(mutable)) = (recorded, mutable)
                && record.began == mutable.began
            {
                mutable.set_touched();
            }
        }
        Ok(())
    }
}
