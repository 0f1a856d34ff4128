//! The part of a table that is out of reach: on dead nodes, or out of service on live ones.

use std::collections::BTreeSet;

use mneme_client::MissingShard;
use mneme_proto::map::{ShardEntry, TableMap, TableState};
use serde::Serialize;

/// The outage's fields, which are flattened into a table's JSON. A table without an outage omits
/// them.
#[derive(Debug, Serialize)]
pub(super) struct Outage {
    /// Names of the nodes.
    unavailable: BTreeSet<String>,
    /// How many of their shards are not served.
    shards_unavailable: usize,
}

impl Outage {
    /// The outage of a mutable or sealed table, if any of its shards has no usable copy.
    pub(super) fn of(map: &TableMap, out_of_service: &[MissingShard]) -> Option<Self> {
        let is_down = |shard: &&ShardEntry| map.live_copies(shard).next().is_none();
        let down = map.shards.iter().filter(is_down);
        let names: Vec<&String> = down
            .filter_map(|shard| shard.replicas.iter().min_by_key(|copy| copy.lost))
            .filter_map(|copy| map.nodes.get(copy.node as usize))
            .filter(|node| node.dead)
            .map(|node| &node.name)
            .chain(out_of_service.iter().map(|missing| &missing.node))
            .collect();
        let serves = matches!(map.state, TableState::Mutable | TableState::Sealed);
        (serves && !names.is_empty()).then(|| Self {
            shards_unavailable: names.len(),
            unavailable: names.into_iter().cloned().collect(),
        })
    }

    /// Names the affected nodes, as in `on n2, n3`.
    pub(super) fn nodes_text(&self) -> String {
        let names: Vec<&str> = self.unavailable.iter().map(String::as_str).collect();
        format!("on {}", names.join(", "))
    }

    /// Formats the state of a table with `shards` shards, as in `mutable, 8 of 16 shards
    /// unavailable`.
    pub(super) fn state(&self, state: &str, shards: u32) -> String {
        let unavailable = self.shards_unavailable;
        format!("{state}, {unavailable} of {shards} shards unavailable")
    }
}
