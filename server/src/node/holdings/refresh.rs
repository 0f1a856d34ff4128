//! Looks at the catalogue for a table that a request named: it may come from a newer map than the
//! node's.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use super::Holdings;
use crate::limits::REFRESH_INTERVAL;
use crate::node::retry::until_done;
use crate::tables::Table;

/// One look.
#[derive(Debug)]
struct Lookup {
    begun: Instant,
    found: Result<Arc<Table>, Refusal>,
}

type LookupCell = Arc<tokio::sync::Mutex<Option<Lookup>>>;

/// The last look at each table.
#[derive(Debug, Default)]
pub(super) struct Lookups(Mutex<FxHashMap<TableId, LookupCell>>);

impl Lookup {
    fn is_recent(&self) -> bool {
        self.begun.elapsed() < REFRESH_INTERVAL
    }
}

impl Lookups {
    /// Forgets the last look at a table that has changed since: it holds on to shards that may be
    /// dropped now.
    fn forget(&self, table: TableId) {
        let mut looks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        looks.remove(&table);
    }

    /// The last look at a table. Old ones are dropped, so that ids which do not exist leave
    /// nothing behind (I-12).
    fn at(&self, table: TableId) -> LookupCell {
        let mut looks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        looks.retain(|_, cell| {
            let recent = cell
                .try_lock()
                .map(|look| look.as_ref().is_some_and(Lookup::is_recent));
            Arc::strong_count(cell) > 1 || recent.unwrap_or(true)
        });
        Arc::clone(looks.entry(table).or_default())
    }
}

impl Holdings {
    /// Fetches a table's map and follows it.
    async fn fetch(&self, table: TableId) -> Result<Arc<Table>, Refusal> {
        if !self.catalogue.registration.is_registered() {
            if let Some(table) = self.follow_record(table).await {
                return Ok(table);
            }
            self.catalogue.check_allocates()?;
        }
        match self.catalogue.map_of(table).await {
            Ok(map) => self.follow(map).await,
            // The watch drops its rows: it knows at which revision the table is gone.
            Err(refusal @ Refusal::UnknownTable { .. }) => {
                self.engine.tables.remove(table);
                Err(refusal)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Follows a change of a table.
    pub(crate) async fn follow_change(&self, table: TableId) -> Result<(), Refusal> {
        match self.fetch(table).await {
            // Dropped meanwhile: its own change says so.
            Ok(_) | Err(Refusal::UnknownTable { .. }) => Ok(()),
            Err(refusal) => Err(refusal),
        }
    }

    /// Follows a table's newest map, however many tries that takes.
    pub(crate) async fn follow_table(&self, table: TableId) {
        let what = format!("following table #{table}");
        until_done(&what, || self.follow_change(table)).await;
    }

    /// Forgets the last look at a table that has changed.
    pub(crate) fn forget_lookup(&self, table: TableId) {
        self.lookups.forget(table);
    }

    /// The table after a look at the catalogue that began after this was asked. Callers share a
    /// look, and looks at one table keep a distance, so that a client with a wrong map or id does
    /// not flood the catalogue.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`], or the catalogue's silence.
    pub(crate) async fn refresh(&self, table: TableId) -> Result<Arc<Table>, Refusal> {
        self.recovering.wait_for(table).await;
        let asked = Instant::now();
        let cell = self.lookups.at(table);
        let mut look = cell.lock().await;
        if let Some(look) = &*look {
            if look.begun > asked {
                return look.found.clone();
            }
            let due = look.begun + REFRESH_INTERVAL;
            tokio::time::sleep_until(due.into()).await;
        }
        let begun = Instant::now();
        let found = self.fetch(table).await;
        *look = Some(Lookup {
            begun,
            found: found.clone(),
        });
        found
    }

    /// The table as the node knows it, else as the catalogue does.
    pub(crate) async fn table(&self, table: TableId) -> Result<Arc<Table>, Refusal> {
        match self.engine.tables.get(table) {
            Some(table) => Ok(table),
            None => self.refresh(table).await,
        }
    }
}
