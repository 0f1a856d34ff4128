//! The rates of the last minutes, for charts. Idle series take no memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use mneme_admin::reports::Rates;
use serde::{Deserialize, Serialize};

use super::{Overview, table_label};
use crate::limits::{CHART_SERIES_MAX, HISTORY_MS};

/// What the lines of a chart stand for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Grouping {
    Total,
    Table,
    Path,
    Tenant,
    Node,
    /// The paths of the table with this id.
    #[serde(skip)]
    PathOf(u64),
}

/// A time in milliseconds, and then: keys pulled and pushed in a second, p50 and p99 of pulls, and
/// p50 and p99 of pushes. A latency without requests is NaN, which JSON shows as `null`.
type Point = (u64, [f32; 6]);

/// The busiest lines of one grouping.
#[derive(Debug, Serialize)]
pub(crate) struct Chart {
    /// When samples were taken. A line without a point at such a time was idle.
    pub(crate) times_ms: Vec<u64>,
    pub(crate) series: Vec<(String, Vec<Point>)>,
    /// The number of lines that were left out.
    pub(crate) more: usize,
}

/// The samples of the last minutes.
#[derive(Debug, Default)]
pub(crate) struct History {
    times_ms: VecDeque<u64>,
    series: BTreeMap<Grouping, BTreeMap<String, VecDeque<Point>>>,
}

impl History {
    /// Adds the rates of an overview, and forgets those that are too old.
    pub(crate) fn add(&mut self, now: &Overview) {
        let time_ms = now.time_ms;
        let traffic = &now.traffic;
        let mut add = |grouping, name: String, rates: &Rates| {
            let [pulled, pushed] = [rates.pulled_rows_per_s, rates.pushed_rows_per_s].map(Some);
            let pulls = (rates.pull_p50_us, rates.pull_p99_us);
            let pushes = (rates.push_p50_us, rates.push_p99_us);
            let values = [pulled, pushed, pulls.0, pulls.1, pushes.0, pushes.1];
            let values = values.map(|value| value.unwrap_or(f64::NAN) as f32);
            let lines = self.series.entry(grouping).or_default();
            lines.entry(name).or_default().push_back((time_ms, values));
        };
        add(Grouping::Total, "all".into(), &traffic.total);
        for table in &traffic.tables {
            let label = table_label(&table.tenant, &table.name, &now.viewer);
            add(Grouping::Table, label, &table.rates);
            for path in &table.paths {
                add(Grouping::PathOf(table.id.0), path.name.clone(), &path.rates);
            }
        }
        for (grouping, all) in [
            (Grouping::Path, &traffic.paths),
            (Grouping::Tenant, &traffic.tenants),
            (Grouping::Node, &traffic.nodes),
        ] {
            (all.iter()).for_each(|line| add(grouping, line.name.clone(), &line.rates));
        }
        self.times_ms.push_back(time_ms);
        // Also drop points in the future, which remain after the clock is set back.
        let kept = time_ms.saturating_sub(HISTORY_MS)..=time_ms;
        self.times_ms.retain(|at| kept.contains(at));
        self.series.retain(|_, lines| {
            lines.retain(|_, points| {
                while points.front().is_some_and(|(at, _)| !kept.contains(at)) {
                    points.pop_front();
                }
                !points.is_empty()
            });
            !lines.is_empty()
        });
    }

    /// The lines of a grouping that have pulled the most rows, and those that have pushed the most.
    pub(crate) fn chart(&self, grouping: Grouping) -> Chart {
        let mut lines = Vec::from_iter(self.series.get(&grouping).into_iter().flatten());
        let mut shown = BTreeMap::new();
        for side in [0, 1] {
            let rows = |points: &VecDeque<Point>| points.iter().map(|(_, v)| v[side]).sum::<f32>();
            lines.sort_by_cached_key(|(_, points)| Reverse(rows(points).to_bits()));
            shown.extend(lines.iter().take(CHART_SERIES_MAX).copied());
        }
        let series =
            |(name, points): (&String, &VecDeque<_>)| (name.clone(), points.clone().into());
        Chart {
            times_ms: self.times_ms.clone().into(),
            more: lines.len() - shown.len(),
            series: shown.into_iter().map(series).collect(),
        }
    }
}
