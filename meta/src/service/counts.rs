//! Row and byte counts of mutable tables from heartbeats. The leader keeps them in memory only, and
//! a new leader has them again within seconds.

use std::collections::BTreeMap;

use mneme_host::sort::SharedSort;
use mneme_proto::control::{TableRef, TableSummary};
use mneme_proto::heartbeat::TableCount;
use mneme_proto::ids::NodeId;

use crate::limits::TABLES_MAX;
use crate::state::State;
use crate::state::record::TableRecord;

/// Each node's latest counts, sorted by table.
#[derive(Debug, Default)]
pub(super) struct Counts(BTreeMap<NodeId, Vec<TableCount>>);

impl Counts {
    pub(super) fn record(&mut self, node: NodeId, mut counts: Vec<TableCount>) {
        counts.truncate(TABLES_MAX);
        counts.shared_sort_by_key(|count| count.table);
        self.0.insert(node, counts);
    }

    /// Whether the node has sent counts to this leader.
    pub(super) fn has_heard(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Summaries of the tables for which `shown` returns true, ordered by id.
    pub(super) fn summaries(
        &self,
        state: &State,
        shown: impl Fn(&TableRecord) -> bool,
    ) -> Vec<TableSummary> {
        let mut summaries = state.summaries(shown);
        for summary in &mut summaries {
            let table = state.table(&TableRef::Id(summary.table)).ok();
            if let Some(table) = table.filter(|table| table.takes_pushes()) {
                (summary.rows, summary.bytes) = self.sum(state, table);
            }
        }
        summaries
    }

    /// A table's rows and bytes. For a node that has sent no count yet, its last shard report is
    /// used.
    pub(super) fn sum(&self, state: &State, table: &TableRecord) -> (u64, u64) {
        let mut rows = 0_u64;
        let mut bytes = 0_u64;
        let shards = (0..).zip(&table.shards);
        for (index, primary) in shards.filter_map(|(at, s)| Some((at, s.replicas.first()?))) {
            // The count of a dead node includes shards that other nodes have taken over since.
            let is_stale = table.is_replicated() && state.is_dead(primary.node);
            let count = self.of(table, primary.node).filter(|_| !is_stale);
            let more = match (count, primary.region(table.generation)) {
                (Some(count), _) if count.shard.0 == index => (count.rows, count.bytes),
                (None, Some(region)) => (region.rows, region.bytes),
                _ => continue,
            };
            rows = rows.saturating_add(more.0);
            bytes = bytes.saturating_add(more.1);
        }
        (rows, bytes)
    }

    /// Names the nodes for which [`Counts::sum`] has no current row count of `table`. They are dead
    /// or silent, or have sent no count since they got their current primaries.
    pub(super) fn uncounted(
        &self,
        state: &State,
        table: &TableRecord,
        is_silent: impl Fn(NodeId) -> bool,
    ) -> Vec<String> {
        if !table.takes_pushes() || table.spec.dense_layout().is_some() {
            return Vec::new();
        }
        let mut first_shards = BTreeMap::new();
        for (index, shard) in (0..).zip(&table.shards) {
            if let Some(primary) = shard.replicas.first() {
                first_shards.entry(primary.node).or_insert(index);
            }
        }
        first_shards.retain(|node, first| {
            let is_current = (self.of(table, *node)).is_some_and(|count| count.shard.0 == *first);
            !is_current || state.is_dead(*node) || is_silent(*node)
        });
        let nodes = first_shards.into_keys().filter_map(|node| state.node(node));
        nodes.map(|node| node.entry.name.clone()).collect()
    }

    /// A node's count for a table, unless it refers to a copy that has since been replaced or lost.
    pub(super) fn of(&self, table: &TableRecord, node: NodeId) -> Option<&TableCount> {
        let counts = self.0.get(&node)?;
        let count = &counts[counts.binary_search_by_key(&table.id, |c| c.table).ok()?];
        let primary = table.replica_set(count.shard)?.replicas.first()?;
        (primary.node == node && primary.copy.0 == count.began.0 && !primary.gone).then_some(count)
    }
}
