//! Serves sealed tables from their stored records when there is no catalogue. A record may be
//! stale, so it never causes anything to be removed, written or reported.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::ids::TableId;
use tokio::task::yield_now;

use super::LocalCopies;
use crate::node::catalogue::NumberBlock;
use crate::node::storage::Failures;
use crate::tables::Table;

impl LocalCopies {
    /// Loads all sealed tables that are on record, their published versions first.
    pub(crate) async fn follow_records(&self) {
        for table in self.held.ids() {
            self.follow_record(table).await;
            yield_now().await;
        }
        for table in self.held.ids() {
            let mut held = self.held.lock(table).await;
            held.versions.defers_versions &= self.catalogue.registration.is_registered();
            drop(held);
            self.follow_record(table).await;
            yield_now().await;
        }
        self.storage.unverified.begin();
    }

    /// Loads one table from its record. Returns `None` if it is not sealed, or the node has
    /// registered meanwhile.
    pub(super) async fn follow_record(&self, table: TableId) -> Option<Arc<Table>> {
        let cell = self.held.known_cell(table)?;
        let mut held = cell.lock().await;
        let record = held.record.as_ref().filter(|r| r.generation.0 != 0)?;
        let mut map = record.map(self.catalogue.registration.cluster);
        if self.catalogue.registration.is_registered() {
            return None;
        }
        // The record may name an older incarnation, if the last process ended before updating it.
        for replica in map.shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
            replica.incarnation = self.catalogue.registration.incarnation();
        }
        let mut table = self.table_of(&map).ok()?;
        let numbers = &mut NumberBlock::self_drawn();
        let failures = &mut Failures::new();
        let storage = &self.storage;
        block_in_place(|| storage.load_sealed(&mut table, &mut held, numbers, failures));
        Some(self.publish(table, &held))
    }
}
