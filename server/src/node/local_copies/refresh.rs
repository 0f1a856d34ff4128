//! Fetches a table's map on demand, because a request may be based on a newer map than the node's.

use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use super::LocalCopies;
use crate::limits::REFRESH_INTERVAL;
use crate::node::retry::until_done;
use crate::tables::Table;

/// The result of one fetch of a table's map.
#[derive(Debug)]
struct Lookup {
    begun: Instant,
    /// Weak, because owning the table would keep the old memory of relocated shards alive.
    found: Result<Weak<Table>, Refusal>,
}

type LookupCell = Arc<tokio::sync::Mutex<Option<Lookup>>>;

/// The latest lookup of each table.
#[derive(Debug, Default)]
pub(super) struct Lookups(Mutex<FxHashMap<TableId, LookupCell>>);

impl Lookup {
    fn is_recent(&self) -> bool {
        clock::since(self.begun) < REFRESH_INTERVAL
    }
}

impl Lookups {
    /// Forgets the latest lookup of a changed table, so that the next one need not wait.
    pub(super) fn forget(&self, table: TableId) {
        lock(&self.0).remove(&table);
    }

    /// The cell for a table's latest lookup. Old cells are dropped, so that requests for unknown
    /// ids leave nothing behind (I-12).
    fn at(&self, table: TableId) -> LookupCell {
        let mut lookups = lock(&self.0);
        lookups.retain(|_, cell| {
            let recent = cell
                .try_lock()
                .map(|lookup| lookup.as_ref().is_some_and(Lookup::is_recent));
            Arc::strong_count(cell) > 1 || recent.unwrap_or(true)
        });
        Arc::clone(lookups.entry(table).or_default())
    }
}

impl LocalCopies {
    /// Fetches a table's map and applies it.
    async fn fetch(&self, table: TableId) -> Result<Arc<Table>, Refusal> {
        if !self.catalogue.registration.is_registered() {
            if let Some(table) = self.follow_record(table).await {
                return Ok(table);
            }
            self.catalogue.check_allocates()?;
        }
        match self.catalogue.map_of(table).await {
            Ok(map) => self.follow(map).await,
            // Only stop serving. The task that watches the catalogue frees the rows, because it
            // knows the revision at which the table was dropped.
            Err(refusal @ Refusal::UnknownTable { .. }) => {
                self.engine.tables.remove(table);
                Err(refusal)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Fetches and applies the map of a table that has changed.
    pub(crate) async fn follow_change(&self, table: TableId) -> Result<(), Refusal> {
        match self.fetch(table).await {
            // The table was dropped meanwhile, and a later change will say so.
            Ok(_) | Err(Refusal::UnknownTable { .. }) => Ok(()),
            Err(refusal) => Err(refusal),
        }
    }

    /// Fetches and applies a table's newest map, retrying until that succeeds.
    pub(crate) async fn follow_table(&self, table: TableId) {
        let what = format!("following table #{table}");
        until_done(&what, || self.follow_change(table)).await;
    }

    /// Forgets the latest lookup of a changed table.
    pub(crate) fn forget_lookup(&self, table: TableId) {
        self.lookups.forget(table);
    }

    /// Returns the table as of a fetch from the catalogue that began after this call. Concurrent
    /// callers share a fetch, and fetches of one table are rate-limited, so that a client with a
    /// wrong map or id cannot flood the catalogue.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`], or the catalogue does not answer.
    pub(crate) async fn refresh(&self, table: TableId) -> Result<Arc<Table>, Refusal> {
        self.recovering.wait_for(table).await;
        let asked = clock::now();
        let cell = self.lookups.at(table);
        let mut lookup = cell.lock().await;
        if let Some(lookup) = &*lookup {
            if lookup.begun > asked
                && let Some(table) = lookup.found.clone()?.upgrade()
            {
                return Ok(table);
            }
            let due = lookup.begun + REFRESH_INTERVAL;
            tokio::time::sleep_until(due.into()).await;
        }
        let begun = clock::now();
        let found = self.fetch(table).await;
        *lookup = Some(Lookup {
            begun,
            found: found.as_ref().map(Arc::downgrade).map_err(Clone::clone),
        });
        found
    }

    /// Returns the table as the node knows it. If the node does not know the table, it asks the
    /// catalogue.
    pub(crate) async fn table(&self, table: TableId) -> Result<Arc<Table>, Refusal> {
        match self.engine.tables.get(table) {
            Some(table) => Ok(table),
            None => self.refresh(table).await,
        }
    }
}
