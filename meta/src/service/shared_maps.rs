//! The maps that a member hands out. After a change, thousands of clients ask for the same map, so
//! it is built once. Most of them need only the shards that have changed.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use bytes::Bytes;
use mneme_host::sync::lock;
use mneme_net::Role;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::{NodeId, Revision, TableId};
use mneme_proto::map_update::{MAPS_PER_REQUEST, MapHistory, MapUpdate, PreparedMap};
use mneme_proto::refusal::Refusal;

use crate::limits::{MAPS_BYTES, PREPARED_SHARDS_MAX};
use crate::service::access;
use crate::service::caller::Caller;
use crate::state::State;
use crate::state::record::TableRecord;
use crate::state_machine::StateView;

#[derive(Debug, Default)]
pub(super) struct SharedMaps(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    revision: Revision,
    /// Maps for clients at that revision.
    maps: BTreeMap<TableId, ClientMap>,
    /// The number of shards in `maps`.
    shards: usize,
    histories: BTreeMap<TableId, MapHistory>,
    /// The number of histories that were left when those of dropped tables were last removed.
    pruned_to: usize,
}

#[derive(Debug)]
struct ClientMap {
    prepared: PreparedMap,
    /// The encoded answer to `GetMap`.
    answer: OnceLock<Bytes>,
}

impl Kept {
    fn current(&mut self, state: &State, table: &TableRecord) -> (&ClientMap, &MapHistory) {
        if self.revision != state.revision() || self.shards > PREPARED_SHARDS_MAX {
            self.revision = state.revision();
            self.maps.clear();
            self.shards = 0;
        }
        if self.histories.len() > 2 * self.pruned_to {
            self.histories
                .retain(|id, _| state.table(&TableRef::Id(*id)).is_ok());
            self.pruned_to = self.histories.len();
        }
        let history = self.histories.entry(table.id).or_default();
        let map = self.maps.entry(table.id).or_insert_with(|| {
            let map = state.map(table);
            history.record(&map);
            self.shards += map.shards.len();
            ClientMap {
                prepared: map.into(),
                answer: OnceLock::new(),
            }
        });
        (map, history)
    }
}

impl SharedMaps {
    /// The archived map of a table, in the form that `peer` receives.
    pub(super) fn whole(&self, state: &State, table: &TableRecord, peer: &Caller) -> Vec<u8> {
        if let Some(node) = node_of(peer, state) {
            return state.map_on(table, node).to_bytes().into();
        }
        let mut kept = lock(&self.0);
        let (map, _) = kept.current(state, table);
        map.prepared.archive.to_vec()
    }

    /// The encoded answer to `GetMap`. Clients share one buffer.
    pub(super) fn answer(
        &self,
        state: &State,
        table: TableRef,
        peer: &Caller,
    ) -> Result<Bytes, Refusal> {
        let table = readable(state, table, peer)?;
        let encode = |map| CatalogueResponse::Map(map).to_bytes();
        if peer.role == Role::Node {
            return Ok(encode(self.whole(state, table, peer)));
        }
        let mut kept = lock(&self.0);
        let (map, _) = kept.current(state, table);
        let encoded = || encode(map.prepared.archive.to_vec());
        Ok(map.answer.get_or_init(encoded).clone())
    }

    /// The answers to `UpdateMaps`. It delays commands and heartbeats by the time for one map at
    /// most.
    pub(super) async fn updates(
        &self,
        view: &StateView,
        tables: &[(TableId, Revision)],
        peer: &Caller,
    ) -> Vec<MapUpdate> {
        let node = view.read(|state| node_of(peer, state));
        let mut updates = Vec::new();
        let mut bytes = 0;
        for &(id, known) in tables.iter().take(MAPS_PER_REQUEST) {
            let update = view.read(|state| {
                let table = readable(state, TableRef::Id(id), peer)?;
                let own = node.map(|node| PreparedMap::from(state.map_on(table, node)));
                let mut kept = lock(&self.0);
                let (shared, history) = kept.current(state, table);
                let map = own.as_ref().unwrap_or(&shared.prepared);
                // A delta counts as its whole map, which bounds the work for an answer too.
                bytes += map.archive.len();
                // A delta cannot list a node that has no shard.
                let is_listed = node.is_none_or(|node| state.has_replica(id, node));
                Ok(history.update(map, if is_listed { known } else { Revision(0) }))
            });
            updates.push(update.unwrap_or_else(MapUpdate::Refused));
            if bytes >= MAPS_BYTES {
                break;
            }
            tokio::task::yield_now().await;
        }
        updates
    }
}

/// The caller's id, if it is a registered node.
pub(super) fn node_of(peer: &Caller, state: &State) -> Option<NodeId> {
    let record = (peer.role == Role::Node).then(|| state.node_named(&peer.name))?;
    Some(record?.entry.node)
}

/// The table, if `peer` may have its map.
fn readable<'a>(
    state: &'a State,
    table: TableRef,
    peer: &Caller,
) -> Result<&'a TableRecord, Refusal> {
    let found = state.table(&table);
    access::check(peer, &mut CatalogueRequest::GetMap { table }, state)?;
    let record = found?;
    if peer.role != Role::Node {
        let nodes = state.node_registry();
        state.history().check_undisputed(record, nodes)?;
    }
    Ok(record)
}
