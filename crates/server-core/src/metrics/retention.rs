//! The metrics of tables with admission, a time to live or eviction.
//!
//! The counts belong to shards and follow their primaries from node to node, so they are gauges. A
//! table's sum over all nodes only grows.

use mneme_proto::retention::RetentionReport;
use prometheus_client::registry::{Registry, Unit};

use super::{GaugeFamily, TableLabel, metric, with_unit};

#[derive(Debug)]
pub(super) struct RetentionMetrics([GaugeFamily<TableLabel>; 6]);

impl RetentionMetrics {
    pub(super) fn new(r: &mut Registry) -> Self {
        Self([
            metric(
                r,
                "table_admitted_rows",
                "Rows that keys got by enough pushes",
            ),
            metric(
                r,
                "table_refused_rows",
                "Pushed rows dropped before admission",
            ),
            metric(r, "table_expired_rows", "Rows removed for their age"),
            metric(r, "table_evicted_rows", "Rows removed at the table's limit"),
            with_unit(r, "table_sketch", "Memory for counting pushes", Unit::Bytes),
            with_unit(
                r,
                "table_usage",
                "Memory of the rows' ages and counts",
                Unit::Bytes,
            ),
        ])
    }

    pub(super) fn add(&self, label: &TableLabel, report: &RetentionReport) {
        let counts = report.counts.named().into_iter().map(|(_, count)| count);
        let figures = counts.chain([report.sketch_bytes, report.usage_bytes]);
        for (gauge, figure) in self.0.iter().zip(figures) {
            gauge.get_or_create(label).inc_by(figure);
        }
    }
}
