//! Watches the catalogue. The node applies (*follows*) all tables' maps once, and then every change
//! for as long as it runs.
//!
//! Each table is followed by its own task, so a table that loads for minutes or keeps failing
//! delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, Change};
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::map_update::MAPS_PER_REQUEST;
use mneme_proto::refusal::Refusal;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::Node;
use super::catalogue::unexpected;
use super::error::internal;
use super::retry::until_done;
use crate::limits::{CATALOGUE_DEADLINE, CHANGE_WAIT, TABLES_AT_ONCE, WATCH_WAIT};

/// Archived maps of all tables with a replica here.
type Maps = BTreeMap<TableId, Vec<u8>>;

type Fetched = (TableId, Result<TableMap, Refusal>);

fn decode((table, map): (TableId, Vec<u8>)) -> Fetched {
    (table, TableMap::from_bytes(&map).map_err(internal))
}

impl Node {
    /// Follows all tables, then every change, until it is dropped.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        loop {
            let (from, maps) = until_done("fetching all maps", || self.all_maps()).await;
            tasks.spawn(boxed(Arc::clone(&self).follow_all(from, maps)));
            self.follow_changes(from, &mut tasks).await;
        }
    }

    /// Fetches the maps of all tables on this node. No map is older than the returned revision.
    async fn all_maps(&self) -> Result<(Revision, Maps), Refusal> {
        let node = self.catalogue.registration.node;
        let mut all = Maps::new();
        let mut first = None;
        loop {
            let after = all.keys().next_back().copied().unwrap_or_default();
            let request = CatalogueRequest::NodeTables { node, after };
            let answer = self.catalogue.ask(request).await?;
            let CatalogueResponse::Maps { revision, maps } = answer else {
                return Err(unexpected(&answer));
            };
            let first = *first.get_or_insert(revision);
            if maps.is_empty() {
                return Ok((first, all));
            }
            for map in maps {
                let table = self.catalogue.decode_map(map.clone().into())?.table;
                all.insert(table, map);
                yield_now().await;
            }
        }
    }

    /// Drops the tables that are not in `maps`, and follows the tables that are.
    async fn follow_all(self: Arc<Self>, revision: Revision, maps: Maps) {
        for table in self.local_copies.held.ids() {
            if !maps.contains_key(&table) {
                // Apply the map first: only it shows whether a better copy exists elsewhere.
                self.local_copies.follow_table(table).await;
                self.local_copies.forget(table, revision).await;
            }
        }
        let maps = maps.into_iter().map(decode);
        Arc::clone(&self).follow_each(maps, Duration::MAX).await;
        self.loads.load_other_versions().await;
        self.local_copies.all_followed();
    }

    /// Applies some maps at a time, not counting those that take longer than `wait_max`. Where that
    /// fails, the table's map is fetched again.
    async fn follow_each(
        self: Arc<Self>,
        maps: impl IntoIterator<Item = Fetched>,
        wait_max: Duration,
    ) {
        let mut tasks = JoinSet::new();
        let permits = Arc::new(Semaphore::new(TABLES_AT_ONCE));
        for (table, map) in maps {
            let node = Arc::clone(&self);
            let turn = Arc::clone(&permits).acquire_owned().await;
            tasks.spawn(boxed(async move {
                let mut follow = pin!(async { node.local_copies.follow(map?).await.map(drop) });
                let in_time = timeout(wait_max, &mut follow).await;
                drop(turn);
                let followed = match in_time {
                    Ok(followed) => followed,
                    Err(_) => follow.await,
                };
                if followed.is_err() {
                    node.local_copies.follow_table(table).await;
                }
            }));
        }
        while tasks.join_next().await.is_some() {}
    }

    /// Returns the next changes after `from`, or `None` if all tables must be followed again.
    async fn changes(
        &self,
        from: Revision,
        wait: Duration,
    ) -> Result<Option<(Revision, Vec<Change>)>, Refusal> {
        let wait_ms = wait.as_millis() as u32;
        let deadline = clock::now() + wait + CATALOGUE_DEADLINE;
        let watch = CatalogueRequest::Watch { from, wait_ms };
        match self.catalogue.ask_until(deadline, watch).await? {
            CatalogueResponse::Changes { revision, changes } => Ok(Some((revision, changes))),
            CatalogueResponse::Compacted { .. } => Ok(None),
            other => Err(unexpected(&other)),
        }
    }

    /// Follows the changes after `from`, until all tables must be followed again. A slow change
    /// continues in the background.
    async fn follow_changes(self: &Arc<Self>, mut from: Revision, tasks: &mut JoinSet<()>) {
        let mut due = BTreeSet::new();
        loop {
            let ask = |wait| until_done("watching the catalogue", move || self.changes(from, wait));
            let wait = if due.is_empty() {
                WATCH_WAIT
            } else {
                Duration::ZERO
            };
            let changes = tokio::select! {
                biased;
                () = self.catalogue.lapsed.notified() => {
                    let mut tables = self.engine().tables.all();
                    tables.retain(|table| table.is_mutable() && table.has_lapsed());
                    due.extend(tables.iter().map(|table| table.id));
                    ask(Duration::ZERO).await
                }
                changes = ask(wait) => changes,
            };
            let Some((revision, changes)) = changes else {
                return;
            };
            from = revision;
            while tasks.try_join_next().is_some() {}
            for change in changes {
                match change {
                    Change::Table(table) => {
                        self.local_copies.forget_lookup(table);
                        due.insert(table);
                    }
                    // Drops go first, because a new table may need their memory.
                    Change::Dropped(table) => {
                        self.local_copies.forget_lookup(table);
                        due.remove(&table);
                        let copies = Arc::clone(&self.local_copies);
                        begin(tasks, async move { copies.forget(table, revision).await }).await;
                    }
                    Change::Node(_) => {}
                }
            }
            let mut next = Vec::from_iter(due.iter().copied());
            next.sort_by_cached_key(|table| !self.is_awaited(*table));
            next.truncate(MAPS_PER_REQUEST);
            next.retain(|table| due.remove(table));
            let fetch = |table| self.catalogue.map_of(table).map(move |map| (table, map));
            let maps = join_all(next.into_iter().map(fetch)).await;
            begin(tasks, Arc::clone(self).follow_each(maps, CHANGE_WAIT)).await;
        }
    }

    /// Whether a request waits for one of the table's shards, perhaps for the removal of a backup.
    fn is_awaited(&self, table: TableId) -> bool {
        let table = self.engine().tables.get(table);
        table.is_some_and(|table| table.shards().any(|(_, shard)| shard.is_awaited()))
    }
}

/// Spawns `work`, and waits a limited time for its end.
async fn begin(tasks: &mut JoinSet<()>, work: impl Future<Output = ()> + Send + 'static) {
    let (running, ended) = oneshot::channel::<()>();
    tasks.spawn(boxed(work.map(|()| drop(running))));
    let _ = timeout(CHANGE_WAIT, ended).await;
}
