//! Sealed copies that have moved to other nodes. They are served a little longer, because clients
//! learn of a move at about the same time as this node.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mneme_net::background::boxed;
use mneme_proto::frame::PullView;
use mneme_proto::ids::{ShardIndex, TableId};

use super::Table;
use crate::limits::GIVEN_AWAY_SERVED;

/// The tables as they were before recent moves. Each keeps the memory of its shards.
#[derive(Debug, Default)]
pub struct GivenAway(ArcSwap<Vec<Arc<Table>>>);

impl GivenAway {
    /// Keeps `before` for a while if it has published rows that are not this node's in `table`.
    /// Another version or other grants end that at once.
    pub fn follow(self: &Arc<Self>, before: Option<Arc<Table>>, table: &Table) {
        let agrees = |old: &Table| old.generation == table.generation && old.grants == table.grants;
        self.retain(|old| old.id != table.id || agrees(old));
        let gives_away = |old: &Table| {
            let set = old.sealed.get(&old.generation);
            set.is_some_and(|set| set.keys().any(|shard| !table.owns(*shard)))
        };
        let Some(before) = before.filter(|old| agrees(old) && gives_away(old)) else {
            return;
        };
        self.0
            .rcu(|all| Vec::from_iter(all.iter().chain([&before]).cloned()));
        let before = Arc::downgrade(&before);
        let all = Arc::clone(self);
        tokio::spawn(boxed(async move {
            tokio::time::sleep(GIVEN_AWAY_SERVED).await;
            all.retain(|old| !std::ptr::eq(old, before.as_ptr()));
        }));
    }

    /// Stops serving a table that was dropped.
    pub fn forget(&self, table: TableId) {
        self.retain(|old| old.id != table);
    }

    /// A former table that has all shards of a pull.
    pub(crate) fn table_of(&self, view: &PullView<'_>) -> Option<Arc<Table>> {
        let serves = |old: &&Arc<Table>| {
            let mut shards = view.groups.iter().map(|own| ShardIndex(own.shard.get()));
            view.header.table == old.id.0
                && view.header.generation == old.generation.0
                && shards.all(|shard| old.sealed[&old.generation].contains_key(&shard))
        };
        self.0.load().iter().rfind(serves).cloned()
    }

    fn retain(&self, keeps: impl Fn(&Table) -> bool) {
        self.0
            .rcu(|all| Vec::from_iter(all.iter().filter(|old| keeps(old)).cloned()));
    }
}
