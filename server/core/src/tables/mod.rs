//! The tables of a node as requests see them, with their grants and row limits.
//!
//! A [`Table`] is an immutable snapshot. When the catalogue's map changes, a background task builds
//! a new one and swaps it in. A request keeps using the snapshot that it loaded.

pub mod access;
mod any_copy;
mod commit;
pub(crate) mod eviction;
pub(crate) mod given_away;
mod mutable_shard;
mod new_rows;
pub(crate) mod quota;
pub mod row_limit;
mod table;

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use mneme_proto::ids::TableId;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use crate::contention::wait_for;
pub use commit::{Commit, InDoubt};
pub use mutable_shard::MutableShard;
pub use table::{
    JoinerSlot, LocalShard, MoveRole, Outage, Peer, SealedSet, ShardRole, Source, Table,
};

pub(crate) type TablesById = FxHashMap<TableId, Arc<Table>>;

/// All tables of a node. Requests load the map once; changes replace it.
#[derive(Debug, Default)]
pub struct Tables {
    map: ArcSwap<TablesById>,
    changed: Notify,
}

impl Tables {
    /// Looks a table up by its id.
    #[must_use]
    pub fn get(&self, table: TableId) -> Option<Arc<Table>> {
        self.map.load().get(&table).cloned()
    }

    /// All tables as they are now. Unlike [`Tables::get`], this writes no word that threads share.
    pub(crate) fn snapshot(&self) -> Guard<Arc<TablesById>> {
        self.map.load()
    }

    /// Inserts a table, replacing any earlier snapshot of it.
    pub fn put(&self, table: Arc<Table>) {
        self.change(|map| drop(map.insert(table.id, Arc::clone(&table))));
    }

    /// Replaces several tables at once. Tables that were removed meanwhile are not added again.
    pub fn replace(&self, tables: &[Arc<Table>]) {
        if tables.is_empty() {
            return;
        }
        self.change(|map| {
            for table in tables {
                map.entry(table.id).and_modify(|old| old.clone_from(table));
            }
        });
    }

    /// Removes a table.
    pub fn remove(&self, table: TableId) {
        self.change(|map| drop(map.remove(&table)));
    }

    /// Publishes a changed copy of the map. `change` runs again if another thread was faster.
    fn change(&self, change: impl Fn(&mut TablesById)) {
        self.map.rcu(|map| {
            let mut map = FxHashMap::clone(map);
            change(&mut map);
            map
        });
        self.changed.notify_waiters();
    }

    /// Waits until `condition` holds for a table, or the table is removed.
    pub async fn until(&self, id: TableId, condition: fn(&Table) -> bool) {
        let holds = || self.get(id).is_none_or(|table| condition(&table));
        self.until_some(|| holds().then_some(())).await;
    }

    /// Calls `find` now and after each change of any table, until it returns something.
    pub(crate) fn until_some<T>(&self, find: impl Fn() -> Option<T>) -> impl Future<Output = T> {
        wait_for(&self.changed, find)
    }

    /// All tables, each looked up in its turn. For slow loops, in which [`Tables::all`] would keep
    /// the memory of dropped shards from being freed.
    pub fn one_by_one(&self) -> impl Iterator<Item = Arc<Table>> {
        let ids = Vec::from_iter(self.map.load().keys().copied());
        ids.into_iter().filter_map(|id| self.get(id))
    }

    /// All tables.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Table>> {
        self.map.load().values().cloned().collect()
    }
}
