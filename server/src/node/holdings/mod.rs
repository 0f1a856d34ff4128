//! What a node holds: shards of tables, as the catalogue's maps want them. It makes, loads,
//! verifies, reports and drops them, on the background only, one change of a table at a time.

mod durability;
mod first_push;
mod follow;
mod held_table;
mod on_record;
mod open_loads;
mod recovery;
mod refresh;
mod report;
mod settle;
mod shard_maker;
mod verify_sealed;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use mneme_proto::ids::TableId;
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::catalogue::{CatalogueConnection, Registration};
use super::directory::DataDir;
use crate::engine::Engine;
use crate::log::Log;
use crate::pools::Pools;
use crate::sharing::Sharing;
use crate::tables::Table;
use recovery::Recovery;
use refresh::Lookups;
use verify_sealed::Unverified;

pub(crate) use held_table::HeldTable;
pub(crate) use open_loads::{LoadKey, OpenLoad, OpenLoads};
pub(crate) use recovery::Recovered;

type TableCell = Arc<tokio::sync::Mutex<HeldTable>>;

/// Everything on this node, and what it takes to change it.
pub(crate) struct Holdings {
    pub(super) registration: Arc<Registration>,
    pub(super) catalogue: Arc<CatalogueConnection>,
    pub(super) engine: Arc<Engine>,
    pub(super) sharing: Arc<Sharing>,
    pub(super) pools: Arc<Pools>,
    pub(super) directory: Arc<DataDir>,
    pub(super) log: Arc<Log>,
    pub(super) recovery: Recovery,
    tables: Mutex<FxHashMap<TableId, TableCell>>,
    pub(super) loads: OpenLoads,
    /// Sealed shards taken over from an earlier life.
    unverified: Unverified,
    lookups: Lookups,
    /// Whether the catalogue was rebuilt since the node last followed it: what it does not know may
    /// have been forgotten, not dropped.
    pub(super) after_rebuild: AtomicBool,
    /// Whether all tables' maps were followed once.
    pub(super) followed: watch::Sender<bool>,
}

impl Holdings {
    /// Of a process that found `tables` in its directory.
    pub(super) fn new(
        catalogue: Arc<CatalogueConnection>,
        engine: Arc<Engine>,
        sharing: Arc<Sharing>,
        directory: Arc<DataDir>,
        log: Arc<Log>,
        tables: Vec<(TableId, HeldTable)>,
        rebuilt: bool,
    ) -> Self {
        let recovery = Recovery::of(&tables);
        let tables = tables.into_iter();
        let cells = tables.map(|(id, table)| (id, Arc::new(table.into())));
        Self {
            registration: Arc::clone(&catalogue.registration),
            pools: Arc::clone(&catalogue.pools),
            catalogue,
            engine,
            sharing,
            directory,
            log,
            recovery,
            tables: Mutex::new(cells.collect()),
            loads: OpenLoads::default(),
            unverified: Unverified::default(),
            lookups: Lookups::default(),
            after_rebuild: rebuilt.into(),
            followed: watch::Sender::new(false),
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

    /// Waits for the memory of dropped regions that clients may still be reading, if there is not
    /// much more room than `bytes` without it.
    pub(crate) async fn make_room(&self, table: &Table, bytes: u64) {
        let shards = table.places.iter().filter(|place| place.mine).count();
        if bytes > 0
            && !self
                .pools
                .choice(table.spec.tier)
                .has_ample_room(bytes, shards)
        {
            self.sharing.settled().await;
        }
    }
}
