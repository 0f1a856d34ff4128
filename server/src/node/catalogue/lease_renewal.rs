//! When a lease renewal takes effect: after the node has stopped serving every shard that was
//! reassigned (I-3, DESIGN 10).
//!
//! A renewal speaks for the revision in its answer: all that was reassigned by then is released
//! first. Following a change may take long, because it makes rows; releasing shards does not, so
//! that a large new table costs no other one its lease.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mneme_proto::control::{CatalogueRequest, CatalogueResponse, Change};
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use super::{CatalogueConnection, unexpected};
use crate::tables::{Place, Table};

/// What renewals have heard of changes, ahead of the maps that are followed.
#[derive(Debug, Default)]
pub(super) struct HeardChanges(Mutex<Changes>);

#[derive(Debug, Default)]
struct Changes {
    /// Every change up to here was heard.
    revision: Revision,
    /// When it was last heard that any table may have changed.
    all: Revision,
    /// When it was last heard that one has.
    changed: FxHashMap<TableId, Revision>,
    /// The map that a table was last compared with.
    compared: FxHashMap<TableId, Revision>,
}

impl Changes {
    /// Renewals may overlap: what was heard last is not always the newest.
    fn hear(&mut self, revision: Revision, changes: Option<Vec<Change>>) {
        self.revision = self.revision.max(revision);
        let Some(changes) = changes else {
            self.all = self.all.max(revision);
            return;
        };
        for change in changes {
            if let Change::Table(table) | Change::Dropped(table) = change {
                let heard = self.changed.entry(table).or_default();
                *heard = revision.max(*heard);
            }
        }
    }

    /// Whether a table may have changed since the map of `revision`.
    fn is_old(&self, table: TableId, revision: Revision) -> bool {
        let changed = self.changed.get(&table).copied().unwrap_or_default();
        revision < changed.max(self.all)
    }

    fn is_settled(&self, table: TableId) -> bool {
        let compared = self.compared.get(&table).copied().unwrap_or_default();
        !self.is_old(table, compared)
    }
}

impl CatalogueConnection {
    fn heard(&self) -> MutexGuard<'_, Changes> {
        self.heard.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops serving the shards that were reassigned up to `revision`.
    ///
    /// # Errors
    /// [`Refusal`]: the catalogue could not be asked, so that a renewal must not take effect.
    pub(super) async fn release_reassigned(&self, revision: Revision) -> Result<(), Refusal> {
        let from = self.heard().revision;
        if from < revision {
            let watch = CatalogueRequest::Watch { from, wait_ms: 0 };
            let (revision, changes) = match self.ask(watch).await? {
                CatalogueResponse::Changes { revision, changes } => (revision, Some(changes)),
                CatalogueResponse::Compacted { revision } => (revision, None),
                other => return Err(unexpected(&other)),
            };
            self.heard().hear(revision, changes);
        }
        for table in self.engine.tables.all() {
            if self.heard().is_settled(table.id) {
                continue;
            }
            let (revision, kept) = self.compare(&table).await?;
            let mut heard = self.heard();
            let served = self.engine.tables.get(table.id);
            // Where another map was followed meanwhile, that has seen to it.
            if served.is_some_and(|served| Arc::ptr_eq(&served, &table)) {
                self.engine.tables.put(Arc::new(kept));
                heard.compared.insert(table.id, revision);
            }
        }
        Ok(())
    }

    /// Serves a table that was made by the map of `revision`, without what was taken from this node
    /// while it was made.
    pub(crate) async fn serve(
        &self,
        mut table: Arc<Table>,
        mut revision: Revision,
    ) -> Result<Arc<Table>, Refusal> {
        loop {
            {
                let mut heard = self.heard();
                if !heard.is_old(table.id, revision) {
                    heard.compared.insert(table.id, revision);
                    self.engine.tables.put(Arc::clone(&table));
                    return Ok(table);
                }
            }
            let (newer, kept) = self.compare(&table).await?;
            (revision, table) = (newer, Arc::new(kept));
        }
    }

    /// The table without the shards that are another node's by the catalogue's map, or began anew;
    /// and that map's revision.
    async fn compare(&self, table: &Table) -> Result<(Revision, Table), Refusal> {
        let (revision, mut places) = match self.map_of(table.id).await {
            Ok(map) => (map.revision, self.registration.places_of(&map)?),
            // It is gone, and its number never comes back.
            Err(Refusal::UnknownTable { .. }) => (Revision(u64::MAX), Vec::new()),
            Err(refusal) => return Err(refusal),
        };
        places.resize(table.places.len(), Place::default());
        for (place, before) in places.iter_mut().zip(&table.places) {
            place.outage = before
                .outage
                .clone()
                .filter(|_| place.began == before.began);
            let Some(mutable) = &before.mutable else {
                continue;
            };
            if place.mine && place.began == mutable.began {
                mutable.enter(place.epoch);
                place.mutable = Some(Arc::clone(mutable));
            } else {
                place.epoch = place.epoch.max(before.epoch);
                mutable.replace(place.epoch);
            }
        }
        let table = table.clone();
        Ok((revision, Table { places, ..table }))
    }
}
