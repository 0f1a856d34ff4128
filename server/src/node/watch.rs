//! Watches the catalogue. The node applies (*follows*) all tables' maps once, and then every change
//! for as long as it runs.
//!
//! Each table is followed by its own task, so a table that loads for minutes or keeps failing
//! delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mneme_host::clock;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, Change};
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::map::TableMap;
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

impl Node {
    /// Follows all tables, then every change, until it is dropped.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        loop {
            let (mut from, maps) = until_done("fetching all maps", || self.all_maps()).await;
            tasks.spawn(Arc::clone(&self).follow_all(from, maps));
            while let Some((revision, changes)) =
                until_done("watching the catalogue", || self.changes(from)).await
            {
                while tasks.try_join_next().is_some() {}
                self.follow_changes(revision, changes, &mut tasks).await;
                from = revision;
            }
        }
    }

    /// Fetches the maps of all tables on this node. No map is older than the returned revision.
    async fn all_maps(&self) -> Result<(Revision, Maps), Refusal> {
        let node = self.catalogue.registration.node;
        let mut all = Maps::new();
        let mut first = None;
        loop {
            let after = all.keys().next_back().copied().unwrap_or_default();
            let answer = self
                .catalogue
                .ask(CatalogueRequest::NodeTables { node, after })
                .await?;
            let CatalogueResponse::Maps { revision, maps } = answer else {
                return Err(unexpected(&answer));
            };
            let first = *first.get_or_insert(revision);
            if maps.is_empty() {
                return Ok((first, all));
            }
            for map in maps {
                let table = TableMap::from_bytes(&map).map_err(internal)?.table;
                all.insert(table, map);
                yield_now().await;
            }
        }
    }

    /// Drops the tables that are not in `maps`, and follows the tables that are.
    async fn follow_all(self: Arc<Self>, revision: Revision, maps: Maps) {
        for table in self.local_copies.table_ids() {
            if !maps.contains_key(&table) {
                // Apply the map first: only it shows whether a better copy exists elsewhere.
                self.local_copies.follow_table(table).await;
                self.local_copies.forget(table, revision).await;
            }
        }
        let mut tasks = JoinSet::new();
        let permits = Arc::new(Semaphore::new(TABLES_AT_ONCE));
        for (table, map) in maps {
            let node = Arc::clone(&self);
            let turn = Arc::clone(&permits).acquire_owned().await;
            tasks.spawn(async move {
                let follow = async {
                    node.local_copies
                        .follow(TableMap::from_bytes(&map).map_err(internal)?)
                        .await
                };
                let failed = follow.await.is_err();
                drop(turn);
                if failed {
                    node.local_copies.follow_table(table).await;
                }
            });
        }
        while tasks.join_next().await.is_some() {}
        self.local_copies.all_followed();
    }

    /// Returns the next changes after `from`, or `None` if all tables must be followed again.
    async fn changes(&self, from: Revision) -> Result<Option<(Revision, Vec<Change>)>, Refusal> {
        let wait_ms = WATCH_WAIT.as_millis() as u32;
        let deadline = clock::now() + WATCH_WAIT + CATALOGUE_DEADLINE;
        let watch = CatalogueRequest::Watch { from, wait_ms };
        match self.catalogue.ask_until(deadline, watch).await? {
            CatalogueResponse::Changes { revision, changes } => Ok(Some((revision, changes))),
            CatalogueResponse::Compacted { .. } => Ok(None),
            other => Err(unexpected(&other)),
        }
    }

    /// Applies changes in order, because a new table may need the memory of a dropped one. A slow
    /// change continues in the background.
    async fn follow_changes(
        self: &Arc<Self>,
        revision: Revision,
        changes: Vec<Change>,
        tasks: &mut JoinSet<()>,
    ) {
        let mut seen = BTreeSet::new();
        for change in changes {
            let (table, dropped) = match change {
                Change::Table(table) if seen.insert(table) => (table, false),
                Change::Dropped(table) => (table, true),
                Change::Table(_) | Change::Node(_) => continue,
            };
            self.local_copies.forget_lookup(table);
            let node = Arc::clone(self);
            let (running, ended) = oneshot::channel::<()>();
            tasks.spawn(async move {
                match dropped {
                    true => node.local_copies.forget(table, revision).await,
                    false => node.local_copies.follow_table(table).await,
                }
                drop(running);
            });
            let _ = timeout(CHANGE_WAIT, ended).await;
        }
    }
}
