//! Warnings about loaded rows that a table's eviction or time to live removes again.

use mneme_client::blocking::Table;
use mneme_proto::retention::Ttl;

use crate::text::{count, of};

/// What a table had evicted before rows were loaded into it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Removals {
    evicted_rows: u64,
}

impl Removals {
    /// The baseline for a table that has evicted `evicted_rows` rows so far.
    #[must_use]
    pub const fn after(evicted_rows: u64) -> Self {
        Self { evicted_rows }
    }

    /// Records how many rows the table has evicted so far. Call it before the first row is stored.
    #[must_use]
    pub fn before_load(table: &Table) -> Self {
        let evicts = table.map().options.retention.evict;
        let report = evicts.and_then(|_| table.describe().ok());
        Self::after(report.map_or(0, |report| report.retention.counts.evicted))
    }

    /// Returns warnings if the table has evicted rows since the load began, or has a time to live,
    /// which will remove loaded rows that get no further push.
    #[must_use]
    pub fn warnings(self, table: &Table) -> Vec<String> {
        let map = table.map();
        if map.generation.0 != 0 {
            return Vec::new();
        }
        let name = map.spec.full_name();
        let rules = map.options.retention;
        let mut lines = Vec::from_iter(rules.ttl_ms.map(|ms| {
            format!(
                "table '{name}' has --ttl {}, so it removes the rows that get no push for that \
                 long: `mneme table set {name} --ttl none` keeps them",
                Ttl(ms)
            )
        }));
        let Some((policy, max)) = rules.evict.zip(map.spec.rows_max()) else {
            return lines;
        };
        let report = table.describe().ok().filter(|r| r.uncounted.is_empty());
        let evicted = report.map(|report| {
            let so_far = report.retention.counts.evicted;
            so_far.saturating_sub(self.evicted_rows) + report.rows_to_evict(max.rows)
        });
        let removes = match evicted {
            Some(0) => return lines,
            Some(rows) => format!("removes about {}", of(rows, "row")),
            None => "may remove rows".into(),
        };
        let option = if map.spec.limits.max_rows == Some(max.rows) {
            "max-rows"
        } else {
            "max-bytes"
        };
        lines.push(format!(
            "table '{name}' {removes} by --evict {policy}, to stay below its --{option} ({} rows): \
             to have all rows, run `mneme table set {name} --evict none --{option} none`, and load \
             them again",
            count(max.rows)
        ));
        lines
    }
}
