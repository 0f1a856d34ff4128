//! The tables of a node. [`Holdings`] follows the catalogue's maps: it has [`Storage`] create and
//! drop shards, reports them to the catalogue and hands them to the engine. It works in the
//! background, and makes one change of a table at a time.

mod durability;
mod empty_shards;
mod follow;
mod on_record;
mod open_loads;
mod recovering;
mod refresh;
mod replaced;
mod report;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mneme_proto::ids::{Revision, TableId};
use rustc_hash::FxHashMap;
use tokio::sync::watch;
use tokio::task::block_in_place;

use super::catalogue::CatalogueConnection;
use super::storage::{HeldTable, Storage};
use crate::engine::Engine;
use refresh::Lookups;

pub(crate) use open_loads::{LoadKey, OpenLoad, OpenLoads};
pub(crate) use recovering::RecoveringTables;

type TableCell = Arc<tokio::sync::Mutex<HeldTable>>;

/// All tables of this node.
pub(crate) struct Holdings {
    pub(super) catalogue: Arc<CatalogueConnection>,
    pub(super) engine: Arc<Engine>,
    pub(super) storage: Arc<Storage>,
    tables: Mutex<FxHashMap<TableId, TableCell>>,
    pub(super) open_loads: Arc<OpenLoads>,
    pub(super) recovering: RecoveringTables,
    lookups: Lookups,
    /// Held while the file of a replaced shard is written.
    writing_replaced: tokio::sync::Mutex<()>,
    /// Whether all tables' maps were followed once.
    pub(super) followed: watch::Sender<bool>,
    /// Whether the catalogue was rebuilt since the node last followed it. It may then have
    /// forgotten a table that nobody dropped.
    pub(super) after_rebuild: AtomicBool,
}

impl Holdings {
    /// The holdings of a process that found `tables` in its data directory.
    pub(super) fn new(
        catalogue: Arc<CatalogueConnection>,
        engine: Arc<Engine>,
        storage: Arc<Storage>,
        tables: Vec<(TableId, HeldTable)>,
        rebuilt: bool,
    ) -> Self {
        let recovering = RecoveringTables::of(&tables);
        let tables = tables.into_iter();
        let cells = tables.map(|(id, table)| (id, Arc::new(table.into())));
        Self {
            catalogue,
            engine,
            storage,
            tables: Mutex::new(cells.collect()),
            open_loads: Arc::default(),
            recovering,
            lookups: Lookups::default(),
            writing_replaced: tokio::sync::Mutex::default(),
            followed: watch::Sender::new(false),
            after_rebuild: rebuilt.into(),
        }
    }

    pub(super) fn table_cell(&self, table: TableId) -> TableCell {
        let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(tables.entry(table).or_default())
    }

    fn known_cell(&self, table: TableId) -> Option<TableCell> {
        let tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        tables.get(&table).cloned()
    }

    pub(super) fn table_ids(&self) -> Vec<TableId> {
        let tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        tables.keys().copied().collect()
    }

    /// Notes that all maps were followed, and frees the regions in pools that no table took over.
    pub(super) fn all_followed(&self) {
        self.after_rebuild.store(false, Ordering::Relaxed);
        if !self.followed.send_replace(true) {
            let pools = &self.storage.pools;
            block_in_place(|| pools.iter().for_each(|pool| pool.discard_kept()));
            self.storage.unverified.begin();
        }
    }

    /// Drops a table that the catalogue did not list at the revision `missed`, unless a newer map
    /// of it was followed. An older map does not bring it back.
    pub(crate) async fn forget(&self, table: TableId, missed: Option<Revision>) {
        let cell = self.table_cell(table);
        let mut held = cell.lock().await;
        let missed = missed.unwrap_or(held.revision);
        if held.revision <= missed {
            block_in_place(|| self.drop_held(table, &mut held));
            held.revision = missed;
        }
    }

    fn drop_held(&self, table: TableId, held: &mut HeldTable) {
        self.engine.tables.remove(table);
        self.open_loads.forget_table(table);
        let keep_files = self.after_rebuild.load(Ordering::Relaxed);
        self.storage
            .drop_table(table, std::mem::take(held), keep_files);
    }
}
