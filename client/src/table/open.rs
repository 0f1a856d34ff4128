//! A client's open tables. All handles to one table share its map, puller and pusher, and the maps
//! are refreshed when the catalogue announces a change.

use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::refusal::Refusal;

use super::Table;
use super::reports::keep_reporting;
use crate::cluster::ClusterLinks;
use crate::error::ClientError;
use crate::maps::CachedMap;
use crate::maps::watch::{Announcement, Opened, watch};
use crate::paths::rows::MappedTables;
use crate::pull::Puller;
use crate::push::{Pusher, Pushers};
use crate::router::Router;
use crate::shared_map::SharedMap;
use crate::stats::ClientStats;
use crate::task::AbortOnDrop;

/// What all handles to a table share.
#[derive(Debug)]
pub(crate) struct TableShared {
    pub(super) map: Arc<CachedMap>,
    pub(super) puller: Puller,
    pub(super) pusher: Arc<Pusher>,
    /// Keeps the catalogue watch running while the table is in use, even if the client is dropped.
    pub(super) all: Arc<Tables>,
    /// Each handle that was opened as part of a bundle has a clone.
    pub(super) hold: Arc<()>,
}

impl Drop for TableShared {
    fn drop(&mut self) {
        self.all.pushers.close(self.map.router().table);
    }
}

/// What all handles of a client share.
#[derive(Debug)]
pub(crate) struct Tables {
    watching: Mutex<Option<AbortOnDrop<()>>>,
    pub(crate) cluster: Arc<ClusterLinks>,
    pub(crate) pushers: Arc<Pushers>,
    by_id: SharedMap<TableId, Weak<TableShared>>,
    mapped: Arc<MappedTables>,
    opened: Arc<Opened>,
}

impl Tables {
    /// Creates an empty set of tables, and watches the catalogue for changes after `revision`.
    pub(crate) fn new(cluster: ClusterLinks, revision: Revision) -> Arc<Self> {
        let tables = Arc::new(Self {
            cluster: Arc::new(cluster),
            pushers: Arc::default(),
            by_id: SharedMap::default(),
            mapped: Arc::default(),
            opened: Arc::default(),
            watching: Mutex::default(),
        });
        let told = Arc::downgrade(&tables);
        let announce = move |announcement: &Announcement| {
            if let Some(tables) = told.upgrade() {
                tables.announce(announcement);
            }
        };
        let listed = Arc::downgrade(&tables);
        let open = move || {
            let in_use = listed.upgrade().map_or_else(Vec::new, |all| all.in_use());
            in_use.iter().map(|own| own.map.router().table).collect()
        };
        let catalogue = tables.cluster.catalogue.clone();
        let watching = watch(catalogue, revision, tables.opened.clone(), open, announce);
        let watching = tables.cluster.runtime.spawn(boxed(watching));
        *lock(&tables.watching) = Some(AbortOnDrop(watching));
        let reporting = keep_reporting(Arc::downgrade(&tables));
        tables.cluster.runtime.spawn(boxed(reporting));
        tables
    }

    /// A handle to the table of this map.
    pub(crate) fn open(self: &Arc<Self>, map: &[u8]) -> Result<Table, ClientError> {
        let router = Router::new(map)?;
        let id = router.table;
        self.cluster.catalogue.bind(router.cluster);
        let name = self
            .cluster
            .table_name(&router.spec.tenant, &router.spec.name);
        let why = "an outdated catalogue has reused the id of another open table: connect again";
        let is_taken = |_| Refusal::schema(format!("table '{name}'"), why);
        let mut entry = self.by_id.entry(id).or_default();
        if let Some(shared) = entry.upgrade() {
            drop(entry);
            shared.map.store(router).map_err(is_taken)?;
            return Ok(Table::new(shared, self.cluster.max_staleness));
        }
        let pusher = (self.pushers.open(&self.cluster, router)).map_err(is_taken)?;
        let map = pusher.map.clone();
        let shared = Arc::new(TableShared {
            puller: Puller::new(&map, &self.mapped),
            pusher,
            map,
            all: self.clone(),
            hold: Arc::default(),
        });
        *entry = Arc::downgrade(&shared);
        drop(entry);
        self.opened.add(shared.map.router().revision);
        Ok(Table::new(shared, self.cluster.max_staleness))
    }

    /// Opens the table of this map, and waits until its nodes serve it.
    pub(crate) async fn open_served(
        self: &Arc<Self>,
        map: &[u8],
        deadline: Instant,
    ) -> Result<Table, ClientError> {
        let table = self.open(map)?;
        let map = table.cached();
        let router = map.until_served(map.router(), deadline).await?;
        router.check_served()?;
        Ok(table)
    }

    /// Refreshes the maps of the open tables that the announcement concerns.
    fn announce(&self, announcement: &Announcement) {
        let revision = announcement.revision;

        for table in self.in_use() {
            let router = table.map.router();
            if announcement.drops(router.table) {
                table.map.note_gone(revision);
            }
            if announcement.concerns(&router) {
                table.map.follow(revision);
            }
        }
    }

    pub(super) fn in_use(&self) -> Vec<Arc<TableShared>> {
        self.pushers.prune();
        self.by_id.retain(|_, table| table.strong_count() > 0);
        let tables = self.by_id.iter();
        tables.filter_map(|entry| entry.upgrade()).collect()
    }

    pub(crate) fn stats(&self) -> ClientStats {
        let mut tables = self.cluster.counts().tables();
        for table in self.in_use().iter().filter(|own| !own.map.is_gone()) {
            if let Some(stats) = tables.get_mut(&table.puller.counts.name) {
                stats.is_open = true;
                stats.version = Some(table.map.router().generation.0).filter(|own| *own != 0);
            }
        }
        let nodes = self.cluster.nodes.stats();
        ClientStats { tables, nodes }
    }

    /// Ends the watch of the catalogue.
    pub(crate) fn stop_watching(&self) {
        *lock(&self.watching) = None;
    }
}
