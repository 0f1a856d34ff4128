//! Fetches the maps of tables. Concurrent callers share a request, whose answer may hold deltas.

use bytes::Bytes;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::map_update::{MAPS_PER_REQUEST, MapUpdate};
use mneme_proto::refusal::Refusal;

use crate::batcher::Batcher;

/// The fetches of one client or node.
#[derive(Debug)]
pub struct MapFetcher(Batcher<(TableId, Revision), MapUpdate>);

impl Default for MapFetcher {
    fn default() -> Self {
        Self(Batcher::new(MAPS_PER_REQUEST))
    }
}

impl MapFetcher {
    /// Returns a table's current archived map. `known` is an earlier map with its revision. This
    /// may wait for another caller's `ask`, so each caller needs its own timeout.
    ///
    /// # Errors
    /// The error of `ask`, or the catalogue's refusal.
    pub async fn fetch<E: From<Refusal>, F>(
        &self,
        table: TableId,
        known: Option<(Revision, &[u8])>,
        ask: impl Fn(CatalogueRequest) -> F,
    ) -> Result<Bytes, E>
    where
        F: Future<Output = Result<CatalogueResponse, E>>,
    {
        let unexpected = || E::from(Refusal::internal("the catalogue has sent no map"));
        let send = |tables| async {
            match ask(CatalogueRequest::UpdateMaps(tables)).await? {
                CatalogueResponse::MapUpdates(updates) if !updates.is_empty() => Ok(updates),
                _ => Err(unexpected()),
            }
        };
        let (revision, base) = known.unwrap_or_default();
        match self.0.run((table, revision), send).await? {
            MapUpdate::Whole(map) => return Ok(map.into()),
            MapUpdate::Delta(delta) => {
                if let Some(map) = delta.apply(base) {
                    mneme_host::reached("a map from a delta");
                    return Ok(map);
                }
                mneme_host::reached("a delta that does not fit");
            }
            MapUpdate::Refused(refusal) => return Err(refusal.into()),
        }
        let table = TableRef::Id(table);
        match ask(CatalogueRequest::GetMap { table }).await? {
            CatalogueResponse::Map(map) => Ok(map.into()),
            _ => Err(unexpected()),
        }
    }
}
