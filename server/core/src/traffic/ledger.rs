//! The totals and the last seconds of a node's traffic. The caller passes the time.

use std::collections::BTreeMap;
use std::ops::Range;

use mneme_host::sort::SharedSort;
use mneme_net::Principal;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::limits::{READS_REPORTED_EVERY_MS, TRAFFIC_WINDOW_MS};
use mneme_proto::traffic::{Flows, LastUse, Operation, TableTraffic};
use rustc_hash::{FxHashMap, FxHashSet};

use super::clients::ClientRates;
use crate::limits::{TRAFFIC_SLICES_MAX, TRAFFIC_TABLES_MAX};

/// The traffic of one table, and each client's part of it.
#[derive(Debug)]
pub(super) struct Counts {
    pub(super) total: TableTraffic,
    pub(super) clients: Vec<(Principal, Flows)>,
}

/// Counts that are assumed to be spread evenly over a time interval.
#[derive(Debug)]
struct Slice {
    during_ms: Range<u64>,
    counts: Counts,
}

/// When a table was last used.
#[derive(Debug, Clone, Copy)]
struct Used {
    pulled_ms: u64,
    pushed_ms: u64,
    held_ms: Option<u64>,
}

/// A node's traffic since its start, and in slices for the time over which rates are taken.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) of_node: Flows,
    pub(super) of_tables: FxHashMap<TableId, Flows>,
    used: FxHashMap<TableId, Used>,
    recent: Vec<Slice>,
    collected_ms: u64,
}

impl Ledger {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            collected_ms: now_ms,
            ..Self::default()
        }
    }

    /// Adds what the node has served since the last call.
    pub(super) fn add_served(&mut self, all: Vec<Counts>, now_ms: u64) {
        let since_ms = self.collected_ms.min(now_ms.saturating_sub(1));
        self.collected_ms = now_ms;
        (self.recent).retain(|slice| slice.during_ms.end + TRAFFIC_WINDOW_MS > now_ms);
        for counts in all {
            self.add(counts, since_ms..now_ms, now_ms);
        }
    }

    /// Adds a client's report. It is spread over the time until the next report, so that a steady
    /// reader has a steady rate whenever it is asked for.
    pub(super) fn add_reported(&mut self, counts: Counts, now_ms: u64) {
        self.add(counts, now_ms..now_ms + READS_REPORTED_EVERY_MS, now_ms);
    }

    /// Notes that a client has a table open as part of a bundle, or scans it.
    pub(super) fn hold(&mut self, table: TableId, now_ms: u64) {
        self.used(table, now_ms).held_ms = Some(now_ms);
    }

    /// A table's last use. A table that is new to the ledger counts as used now.
    fn used(&mut self, table: TableId, now_ms: u64) -> &mut Used {
        self.used.entry(table).or_insert(Used {
            pulled_ms: now_ms,
            pushed_ms: now_ms,
            held_ms: None,
        })
    }

    /// The time from a table's last use to the last collection.
    pub(super) fn last_use(&self, table: TableId) -> LastUse {
        let used = self.used.get(&table);
        let idle_ms = |then_ms: u64| self.collected_ms.saturating_sub(then_ms);
        LastUse {
            pull_idle_ms: used.map_or(0, |used| idle_ms(used.pulled_ms)),
            push_idle_ms: used.map_or(0, |used| idle_ms(used.pushed_ms)),
            handle_idle_ms: used.and_then(|used| used.held_ms).map_or(u64::MAX, idle_ms),
            has_views: false,
        }
    }

    fn add(&mut self, counts: Counts, during_ms: Range<u64>, now_ms: u64) {
        let used = self.used(counts.total.table, now_ms);
        for (operation, ..) in &counts.total.flows.0 {
            match operation {
                Operation::Pull => used.pulled_ms = now_ms,
                Operation::Push => used.pushed_ms = now_ms,
            }
        }
        self.of_node.add(&counts.total.flows, 1.0);
        let total = self.of_tables.entry(counts.total.table).or_default();
        total.add(&counts.total.flows, 1.0);
        if self.recent.len() < TRAFFIC_SLICES_MAX {
            self.recent.push(Slice { during_ms, counts });
        }
    }

    /// Starts tracking those of `tables` that are new, and forgets all tables that are not listed.
    pub(super) fn retain(&mut self, tables: &FxHashSet<TableId>) {
        self.of_tables.retain(|table, _| tables.contains(table));
        self.used.retain(|table, _| tables.contains(table));
        for table in tables {
            self.used(*table, self.collected_ms);
        }
    }

    /// Yields the counts of the last `TRAFFIC_WINDOW_MS` before the latest collection, each with a
    /// weight. The weighted sum of the counts is the rate per second.
    fn window(&self) -> impl Iterator<Item = (&Counts, f64)> {
        let window = self.collected_ms.saturating_sub(TRAFFIC_WINDOW_MS)..self.collected_ms;
        self.recent.iter().filter_map(move |slice| {
            let Range { start, end } = slice.during_ms;
            let inside_ms = end.min(window.end).saturating_sub(start.max(window.start));
            let weight = inside_ms as f64 * 1000.0 / ((end - start) * TRAFFIC_WINDOW_MS) as f64;
            (inside_ms > 0).then_some((&slice.counts, weight))
        })
    }

    /// The recent traffic per second, for each client and table that is `shown`.
    pub(super) fn client_rates(&self, shown: impl Fn(&Principal, TableId) -> bool) -> ClientRates {
        let mut rates = ClientRates::default();
        for (Counts { total, clients }, weight) in self.window() {
            for (client, flows) in clients.iter().filter(|(of, _)| shown(of, total.table)) {
                let sum = rates.entry((client.clone(), total.table)).or_default();
                sum.add(flows, weight);
            }
        }
        rates
    }

    /// The traffic per second in the window that ends with the last collection. If there are too
    /// many tables, only the busiest are returned.
    pub(super) fn rates(&self, shown: impl Fn(TableId) -> bool) -> Vec<TableTraffic> {
        let mut sums = FxHashMap::<TableId, (Flows, BTreeMap<ShardIndex, f64>)>::default();
        let totals = self
            .window()
            .map(|(counts, weight)| (&counts.total, weight));
        for (total, weight) in totals.filter(|(total, _)| shown(total.table)) {
            let (flows, shards) = sums.entry(total.table).or_default();
            flows.add(&total.flows, weight);
            for (shard, rows) in &total.shards {
                *shards.entry(*shard).or_default() += weight * rows;
            }
        }
        let mut rates = Vec::with_capacity(sums.len());
        for (table, (flows, shards)) in sums {
            rates.push(TableTraffic {
                table,
                flows,
                shards: shards.into_iter().collect(),
            });
        }
        let rows = |of: &TableTraffic| of.flows.0.iter().map(|flow| flow.2.rows).sum::<f64>();
        rates.shared_sort_by(|a, b| rows(b).total_cmp(&rows(a)));
        rates.truncate(TRAFFIC_TABLES_MAX);
        rates
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::traffic::TrafficPath;

    use super::*;

    const START_MS: u64 = 50_000;

    fn counts(table: u64, rows: usize) -> Counts {
        let mut flows = Flows::default();
        (flows.of(Operation::Pull, TrafficPath::Tcp)).count(rows, 8 * rows, 1000);
        let total = TableTraffic {
            table: TableId(table),
            flows,
            shards: vec![(ShardIndex(3), rows as f64)],
        };
        let clients = Vec::new();
        Counts { total, clients }
    }

    fn rate(ledger: &Ledger) -> u64 {
        let rates = ledger.rates(|_| true);
        let rows = rates.iter().map(|table| table.flows.0[0].2.rows);
        rows.sum::<f64>().round() as u64
    }

    #[test]
    fn a_steady_reader_has_a_steady_rate_whenever_it_is_asked_for() {
        let mut ledger = Ledger::new(START_MS);
        for now_ms in (START_MS..START_MS + 20_000).step_by(10) {
            if now_ms % READS_REPORTED_EVERY_MS == 0 {
                ledger.add_reported(counts(1, 5000), now_ms);
            }
            if now_ms % 370 == 0 {
                ledger.add_served(Vec::new(), now_ms);
                assert!(now_ms < START_MS + TRAFFIC_WINDOW_MS || rate(&ledger) == 5000);
            }
        }
        assert!(ledger.recent.len() <= 5);
    }

    #[test]
    fn rates_fade_and_totals_stay() {
        let mut ledger = Ledger::new(START_MS);
        ledger.add_served(vec![counts(1, 4000)], START_MS + 1000);
        assert_eq!(rate(&ledger), 2000);
        assert_eq!(ledger.rates(|_| true)[0].shards, [(ShardIndex(3), 2000.0)]);
        ledger.add_served(Vec::new(), START_MS + 2500);
        assert_eq!(rate(&ledger), 1000);
        ledger.add_served(Vec::new(), START_MS + 3000);
        assert_eq!(ledger.rates(|_| true), []);
        ledger.retain(&FxHashSet::default());
        assert_eq!(ledger.of_node.0[0].2.rows, 4000.0);
    }

    #[test]
    fn a_table_is_idle_only_since_the_node_has_it() {
        let mut ledger = Ledger::new(START_MS);
        let idle = |ledger: &mut Ledger, after_ms| {
            ledger.add_served(Vec::new(), START_MS + after_ms);
            ledger.retain(&FxHashSet::from_iter([TableId(1)]));
            let last = ledger.last_use(TableId(1));
            (last.pull_idle_ms, last.push_idle_ms, last.handle_idle_ms)
        };
        assert_eq!(idle(&mut ledger, 9000), (0, 0, u64::MAX));
        assert_eq!(idle(&mut ledger, 9500), (500, 500, u64::MAX));
        ledger.add_reported(counts(1, 5), START_MS + 9600);
        ledger.hold(TableId(1), START_MS + 9700);
        assert_eq!(idle(&mut ledger, 9900), (300, 900, 200));
    }

    /// I-13: a principal is told nothing of the traffic of other tables.
    #[test]
    fn only_shown_tables_have_rates() {
        let mut ledger = Ledger::new(START_MS);
        ledger.add_served(vec![counts(1, 10), counts(2, 20)], START_MS + 100);
        let rates = ledger.rates(|table| table == TableId(1));
        assert_eq!(Vec::from_iter(rates.iter().map(|r| r.table.0)), [1]);
    }
}
