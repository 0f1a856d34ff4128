//! Gives back the memory of shards whose rows were all deleted.
//!
//! Slots never move and a region never shrinks, because readers in other processes and RDMA cards
//! address it directly. An empty shard therefore moves to a new region that has no memory yet. The
//! old region is drained like that of a dropped shard before its memory is released (I-6).

use std::sync::Arc;

use mneme_proto::ids::ShardIndex;
use mneme_proto::refusal::Refusal;

use super::LocalCopies;
use crate::node::storage::{Event, State};
use crate::shard::refusal_of;
use crate::sharing::Dropped;
use crate::tables::Table;

impl LocalCopies {
    /// Releases the memory of a table's empty shards.
    ///
    /// # Errors
    /// Fails if the catalogue cannot be reached. If the shards have already moved, their new
    /// regions are reported when the next map is followed. Until then, clients learn the regions
    /// from the node.
    pub(crate) async fn release_empty_shards(&self, table: &Table) -> Result<(), Refusal> {
        // A locked shard is in use, and waiting for it would hold up heartbeats.
        let unused = table.shards().filter(|(_, shard)| {
            let core = shard.primary().try_lock();
            core.is_ok_and(|core| core.holds_unused_memory())
        });
        let empty: Vec<ShardIndex> = unused.map(|(index, _)| index).collect();
        if empty.is_empty() || table.rules.dense.is_some() {
            return Ok(());
        }
        let mut numbers = self.catalogue.numbers(2 * empty.len() as u64).await?;
        let mut held = self.held.lock(table.id).await;
        let Some(served) = self.engine.tables.get(table.id) else {
            return Ok(());
        };
        let maker = self.storage.shard_maker(&served).by_record(&held.pools);
        let new_store = |index| Ok((index, maker.mutable_store(index, &mut numbers)?));
        let stores: Result<Vec<_>, _> = empty.into_iter().map(new_store).collect();
        let stores = stores.map_err(|error| refusal_of(&error))?;
        let mut drained = Vec::new();
        for (index, store) in stores {
            if let State::Listed(rows) = held.copies.state(index)
                && let Some((moved, old)) = rows.move_if_empty(store, &served.rules, index)
            {
                let relocated = Event::Relocated(Arc::new(moved));
                self.storage.change(table.id, &mut held, index, relocated);
                drained.push(Dropped::Mutable(Arc::new(old)));
            }
        }
        // Until the new table is served, pulls of the moved shards are refused, and retried.
        self.publish_regions(table.id, &mut held, drained).await
    }
}
