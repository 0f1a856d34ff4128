//! What readers are shown: table maps and summaries.

use std::collections::BTreeMap;

use mneme_proto::control::TableSummary;
use mneme_proto::ids::NodeId;
use mneme_proto::map::{NodeEntry, ReplicaEntry, ReplicaRole, ShardEntry, TableMap};
use mneme_proto::moves::MapMoves;

use crate::state::State;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};

impl State {
    /// A table's map at the current revision: its nodes, shards and current regions. Its grants
    /// are left out; only nodes are told them.
    #[must_use]
    pub fn map(&self, table: &TableRecord) -> TableMap {
        self.map_of(table, None)
    }

    /// A table's map for one of its nodes. It has the regions of that node's shards only, and adds
    /// what clients do not get: the grants, which nodes enforce, and the moves. It still names
    /// the nodes of all other shards, which the node records for rebuilding a lost catalogue.
    #[must_use]
    pub fn map_on(&self, table: &TableRecord, node: NodeId) -> TableMap {
        let mut map = self.map_of(table, Some(node));
        let is_named = map.nodes.iter().any(|entry| entry.node == node);
        if !is_named && table.is_followed_by(node) {
            // A node recognises its record of a table by its own entry.
            map.nodes.push(self.nodes[node].entry.clone());
        }
        TableMap {
            grants: self.tenants.enforced_grants(table),
            moves: table.moves_on(node, &self.nodes),
            ..map
        }
    }

    fn map_of(&self, table: &TableRecord, reader: Option<NodeId>) -> TableMap {
        let told = |shard: &ShardRecord| reader.is_none_or(|node| shard.replica(node).is_some());
        let mut nodes: Vec<NodeEntry> = Vec::new();
        let mut indexes: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut index_of = |replica: &ReplicaRecord| {
            *indexes.entry(replica.node).or_insert_with(|| {
                nodes.push(self.nodes[replica.node].entry.clone());
                nodes.len() as u32 - 1
            })
        };
        let replica_entry = |told: bool, replica: &ReplicaRecord, role, node| {
            let region = replica.region(table.generation);
            let contents = replica.contents.get(&table.generation);
            ReplicaEntry {
                node,
                incarnation: replica.incarnation,
                role,
                region: region.filter(|_| told && !replica.gone).cloned(),
                lost: replica.gone,
                copy: replica.copy,
                digest: contents.map_or(0, |contents| contents.digest),
            }
        };
        let shard_entry = |shard: &ShardRecord| {
            let is_sealed_for_client = reader.is_none() && !table.takes_pushes();
            let has_primary = shard.vacancy.is_none() || is_sealed_for_client;
            let mut replicas: Vec<_> = shard.replicas.iter().collect();
            if reader.is_none() && (shard.vacancy.is_some() || is_sealed_for_client) {
                // Clients of releases up to 0.2.0 ask only the first replica.
                replicas.sort_by_key(|r| {
                    let is_served = r.region(table.generation).is_some();
                    (r.stand_in, !self.is_live(r), !is_served)
                });
            }
            let entry = |(at, replica)| {
                let role = if at == 0 && has_primary {
                    ReplicaRole::Primary
                } else {
                    ReplicaRole::Backup
                };
                replica_entry(told(shard), replica, role, index_of(replica))
            };
            ShardEntry {
                epoch: shard.epoch,
                began: shard.began(reader),
                replicas: replicas.into_iter().enumerate().map(entry).collect(),
            }
        };
        let shards = table.shards.iter().map(shard_entry).collect();
        TableMap {
            cluster: self.cluster.unwrap_or_default(),
            table: table.id,
            revision: self.revision,
            spec: table.spec.clone(),
            state: table.state(),
            generation: table.generation,
            previous: table.previous,
            nodes,
            shards,
            grants: Vec::new(),
            loads: table.loads.iter().copied().collect(),
            allocated: table.allocated,
            options: table.options.clone(),
            moves: MapMoves::default(),
        }
    }

    /// Summaries of the tables for which `shown` returns true, ordered by id.
    #[must_use]
    pub fn summaries(&self, shown: impl Fn(&TableRecord) -> bool) -> Vec<TableSummary> {
        self.tables()
            .filter(|table| shown(table))
            .map(|table| TableSummary {
                table: table.id,
                spec: table.spec.clone(),
                state: table.state(),
                generation: table.generation,
                rows: table.tally.rows,
                bytes: table.tally.bytes,
            })
            .collect()
    }
}
