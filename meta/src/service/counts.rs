//! Rows and bytes of mutable tables, as heartbeats bring them: the leader's memory, never the
//! log's. A new leader has them again within seconds.

use std::collections::BTreeMap;

use mneme_proto::control::{TableRef, TableSummary};
use mneme_proto::heartbeat::TableCount;
use mneme_proto::ids::NodeId;

use crate::limits::TABLES_MAX;
use crate::state::State;
use crate::state::record::TableRecord;

/// What each node counted last, in order of tables.
#[derive(Debug, Default)]
pub(super) struct Counts(BTreeMap<NodeId, Vec<TableCount>>);

impl Counts {
    pub(super) fn hear(&mut self, node: NodeId, mut counts: Vec<TableCount>) {
        counts.truncate(TABLES_MAX);
        counts.sort_unstable_by_key(|count| count.table);
        self.0.insert(node, counts);
    }

    /// One line per table of those that are `shown`, by id.
    pub(super) fn summaries(
        &self,
        state: &State,
        shown: impl Fn(&TableRecord) -> bool,
    ) -> Vec<TableSummary> {
        let mut summaries = state.summaries(shown);
        for summary in &mut summaries {
            let table = state.table(&TableRef::Id(summary.table)).ok();
            if let Some(table) = table.filter(|table| table.takes_pushes()) {
                (summary.rows, summary.bytes) = self.sum(table);
            }
        }
        summaries
    }

    /// Rows and bytes. Where a node has not counted yet, its last report stands.
    fn sum(&self, table: &TableRecord) -> (u64, u64) {
        let (mut rows, mut bytes) = (0_u64, 0_u64);
        let shards = (0..).zip(&table.shards);
        for (index, primary) in shards.filter_map(|(at, s)| Some((at, s.primary()?))) {
            let more = match (
                self.of(table, primary.node),
                primary.region(table.generation),
            ) {
                (Some(count), _) if count.shard.0 == index => (count.rows, count.bytes),
                (None, Some(region)) => (region.rows, region.bytes),
                _ => continue,
            };
            (rows, bytes) = (rows.saturating_add(more.0), bytes.saturating_add(more.1));
        }
        (rows, bytes)
    }

    /// A node's count, if it is of the copies that the table has.
    fn of(&self, table: &TableRecord, node: NodeId) -> Option<&TableCount> {
        let counts = self.0.get(&node)?;
        let count = &counts[counts.binary_search_by_key(&table.id, |c| c.table).ok()?];
        let primary = table.shards.get(count.shard.0 as usize)?.primary()?;
        (primary.node == node && primary.copy.0 == count.began.0 && !primary.gone).then_some(count)
    }
}
