//! What a request finds: the tables of a node, who may use them and how far they may grow.
//!
//! A [`Table`] is an immutable view. The background makes a new one when the catalogue's map
//! changes and puts it in place of the old; a request that has loaded one keeps to it.

pub mod access;
mod commit;
mod mutable_shard;
pub mod row_limit;
mod table;

use std::sync::Arc;

use arc_swap::ArcSwap;
use mneme_proto::ids::TableId;
use rustc_hash::FxHashMap;

pub use commit::Commit;
pub use mutable_shard::MutableShard;
pub use table::{LocalShard, LocalShard as Place, Outage, SealedSet, Source, Table};

/// All tables of a node. Requests load the map once; changes replace it.
#[derive(Debug, Default)]
pub struct Tables {
    map: ArcSwap<FxHashMap<TableId, Arc<Table>>>,
}

impl Tables {
    /// A table.
    #[must_use]
    pub fn get(&self, table: TableId) -> Option<Arc<Table>> {
        self.map.load().get(&table).cloned()
    }

    /// Puts a table in place of its former self.
    pub fn put(&self, table: Arc<Table>) {
        self.map.rcu(|map| {
            let mut map = FxHashMap::clone(map);
            map.insert(table.id, Arc::clone(&table));
            map
        });
    }

    /// The same for many at once. Those that were taken out meanwhile stay out.
    pub fn replace(&self, tables: &[Arc<Table>]) {
        if tables.is_empty() {
            return;
        }
        self.map.rcu(|map| {
            let mut map = FxHashMap::clone(map);
            for table in tables {
                map.entry(table.id).and_modify(|old| old.clone_from(table));
            }
            map
        });
    }

    /// Takes a table out.
    pub fn remove(&self, table: TableId) {
        self.map.rcu(|map| {
            let mut map = FxHashMap::clone(map);
            map.remove(&table);
            map
        });
    }

    /// All of them.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Table>> {
        self.map.load().values().cloned().collect()
    }
}
