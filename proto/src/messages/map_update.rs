//! What has changed in a table's map since a revision that its reader has.
//!
//! The leader finds the changes by comparing the maps that it hands out, so they are in no stored
//! state. A delta carries the digest of the whole map. A reader that arrives at another digest asks
//! for the whole map, so a wrong delta costs a request and never yields a wrong map.

use std::collections::BTreeMap;

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::ids::{NodeId, Revision};
use crate::map::{NodeEntry, ShardEntry, TableMap};
use crate::refusal::Refusal;

/// The most maps in one answer. A node applies so many in less than a second.
pub const MAPS_PER_REQUEST: usize = 256;

/// The catalogue's answer for one table.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub enum MapUpdate {
    /// An archived [`TableMap`].
    Whole(Vec<u8>),
    /// The parts that have changed.
    Delta(MapDelta),
    /// The table is gone, or the caller may not read it.
    Refused(Refusal),
}

/// A map without the shards and nodes that its reader has.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MapDelta {
    /// An archived [`TableMap`] of the changed shards, their nodes, and the changed nodes.
    map: Vec<u8>,
    /// The indexes of these shards.
    shards: Vec<u32>,
    digest: u64,
}

impl MapDelta {
    /// The new archived map, or `None` if the delta does not fit the archived map `base`.
    #[must_use]
    pub fn apply(&self, base: &[u8]) -> Option<Bytes> {
        let TableMap {
            mut nodes,
            mut shards,
            ..
        } = TableMap::from_bytes(base).ok()?;
        let mut map = TableMap::from_bytes(&self.map).ok()?;
        for (index, mut shard) in self.shards.iter().zip(map.shards) {
            for copy in &mut shard.replicas {
                copy.node = copy.node.checked_add(nodes.len() as u32)?;
            }
            *shards.get_mut(*index as usize)? = shard;
        }
        nodes.append(&mut map.nodes);
        map.nodes = renumber(&mut shards, &nodes)?;
        map.shards = shards;
        Some(map.to_bytes()).filter(|archive| xxh3_64(archive) == self.digest)
    }
}

/// Lists the nodes of `shards` in the order in which they first appear, as the catalogue does, and
/// makes the shards refer to that list. Of a node's entries in `nodes`, the last one counts.
fn renumber(shards: &mut [ShardEntry], nodes: &[NodeEntry]) -> Option<Vec<NodeEntry>> {
    let mut by_id = BTreeMap::from_iter(nodes.iter().map(|entry| (entry.node, (entry, None))));
    let mut listed = Vec::new();
    for copy in shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
        let (entry, index) = by_id.get_mut(&nodes.get(copy.node as usize)?.node)?;
        copy.node = *index.get_or_insert_with(|| {
            listed.push(NodeEntry::clone(entry));
            listed.len() as u32 - 1
        });
    }
    Some(listed)
}

/// A map from which the answers to many readers are made.
#[derive(Debug)]
pub struct PreparedMap {
    /// The map without its two lists.
    head: TableMap,
    nodes: Vec<NodeEntry>,
    shards: Vec<ShardEntry>,
    digest: u64,
    /// The whole map.
    pub archive: Bytes,
}

impl From<TableMap> for PreparedMap {
    fn from(mut head: TableMap) -> Self {
        let archive = head.to_bytes();
        Self {
            nodes: std::mem::take(&mut head.nodes),
            shards: std::mem::take(&mut head.shards),
            digest: xxh3_64(&archive),
            head,
            archive,
        }
    }
}

/// The hash of an entry, and the revision at which the entry was first seen with it.
#[derive(Debug, Clone, Copy, Default)]
struct Seen {
    hash: u64,
    since: Revision,
}

impl Seen {
    fn record(&mut self, entry: &impl serde::Serialize, seed: u64, since: Revision) {
        let bytes = postcard::serialize_with_flavor(entry, Vec::<u8>::with_capacity(128));
        let hash = xxh3_64_with_seed(&bytes.expect("a map always encodes"), seed);
        if hash != self.hash {
            *self = Self { hash, since };
        }
    }
}

/// When each shard and each node of one table was last seen to change.
#[derive(Debug, Default)]
pub struct MapHistory {
    shards: Vec<Seen>,
    nodes: BTreeMap<NodeId, Seen>,
}

impl MapHistory {
    /// Compares the table's newest map for clients with the one before.
    pub fn record(&mut self, map: &TableMap) {
        self.shards.resize(map.shards.len(), Seen::default());
        for (seen, mut shard) in self.shards.iter_mut().zip(map.shards.iter().cloned()) {
            // A node's index depends on the other shards, so its id is hashed instead.
            let ids = shard.replicas.iter_mut().fold(0, |ids, copy| {
                crate::mix64::mix64(ids ^ map.nodes[std::mem::take(&mut copy.node) as usize].node.0)
            });
            seen.record(&shard, ids, map.revision);
        }
        for entry in &map.nodes {
            self.nodes
                .entry(entry.node)
                .or_default()
                .record(entry, 0, map.revision);
        }
    }

    /// What a reader with the map of revision `known` needs. `map` is that reader's form of the
    /// map that was recorded last.
    #[must_use]
    pub fn update(&self, map: &PreparedMap, known: Revision) -> MapUpdate {
        let changed = (0..)
            .zip(&self.shards)
            .filter(|(_, seen)| seen.since > known);
        let indexes: Vec<u32> = changed.map(|(index, _)| index).collect();
        if indexes.len() * 2 > map.shards.len() {
            return MapUpdate::Whole(map.archive.to_vec());
        }
        let mut shards = Vec::from_iter(indexes.iter().map(|at| map.shards[*at as usize].clone()));
        let mut nodes = renumber(&mut shards, &map.nodes).expect("a map lists its nodes");
        let has_changed = |entry: &&NodeEntry| {
            self.nodes
                .get(&entry.node)
                .is_none_or(|seen| seen.since > known)
        };
        nodes.extend(map.nodes.iter().filter(has_changed).cloned());
        MapUpdate::Delta(MapDelta {
            map: TableMap {
                nodes,
                shards,
                ..map.head.clone()
            }
            .to_bytes()
            .into(),
            shards: indexes,
            digest: map.digest,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A map whose shards are on these nodes, of which one is dead.
    fn map(revision: u64, placed: &[u32], dead: u64) -> TableMap {
        let golden = include_bytes!("../../golden/table_map_v7.bin");
        let mut map: TableMap = crate::tags::tests::released(golden).remove(0);
        let node = |id| NodeEntry {
            node: NodeId(id),
            dead: id == dead,
            ..map.nodes[0].clone()
        };
        let nodes = Vec::from_iter((0..1000).map(node));
        let shard = |node: &u32| {
            let mut shard = map.shards[0].clone();
            shard.replicas.truncate(1);
            shard.replicas[0].node = *node;
            shard
        };
        map.shards = placed.iter().map(shard).collect();
        map.nodes = renumber(&mut map.shards, &nodes).unwrap();
        map.revision = Revision(revision);
        map
    }

    #[test]
    fn the_delta_of_one_move_is_small_and_applies_only_to_its_base() {
        let mut placed = Vec::from_iter((0..4096).map(|shard| shard % 1000));
        let (before, other) = (map(1, &placed, 7), map(1, &placed, 8));
        placed[0] = 500;
        let after = map(2, &placed, 7);
        let mut history = MapHistory::default();
        history.record(&before);
        history.record(&after);
        let after = PreparedMap::from(after);
        assert!(matches!(
            history.update(&after, Revision(0)),
            MapUpdate::Whole(_)
        ));
        let MapUpdate::Delta(delta) = history.update(&after, Revision(1)) else {
            panic!("no delta")
        };
        assert!(delta.map.len() < 2000, "{}", delta.map.len());
        assert_eq!(delta.apply(&before.to_bytes()), Some(after.archive));
        assert_eq!(delta.apply(&other.to_bytes()), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn every_earlier_map_is_brought_up_to_date(
            steps in prop::collection::vec((0..16_usize, 0..6_u32, 0..6_u64), 1..8),
        ) {
            let (mut placed, mut history, mut earlier) = ([0; 16], MapHistory::default(), vec![]);
            for (revision, (shard, node, dead)) in (1..).zip(steps) {
                placed[shard] = node;
                let now = map(revision, &placed, dead);
                history.record(&now);
                let now = PreparedMap::from(now);
                earlier.push(now.archive.clone());
                for (known, base) in (1..).map(Revision).zip(&earlier) {
                    let MapUpdate::Delta(delta) = history.update(&now, known) else {
                        panic!("no delta");
                    };
                    prop_assert_eq!(delta.apply(base), Some(now.archive.clone()));
                }
            }
        }
    }
}
