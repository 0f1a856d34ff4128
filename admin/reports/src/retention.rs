//! What `describe` says about a table's admission, time to live and eviction.

use mneme_proto::retention::{Eviction, Retention, RetentionReport, Ttl};
use serde::Serialize;

use crate::text::{bytes, count, of, or_none};

/// A table's rules, and what they have done since it was created or reset.
#[derive(Debug, Serialize)]
pub(super) struct RetentionLines {
    admit_after: Option<u32>,
    ttl_ms: Option<u64>,
    evict: Option<Eviction>,
    admitted_rows: u64,
    refused_rows: u64,
    expired_rows: u64,
    evicted_rows: u64,
    /// The memory of ages and counts, which `bytes` does not include.
    usage_bytes: u64,
    sketch: Option<SketchLine>,
}

#[derive(Debug, Serialize)]
struct SketchLine {
    bytes: u64,
    keys: u64,
    /// The probability that a key is counted together with another one.
    error_rate: f64,
}

impl RetentionLines {
    /// Returns `None` if the table has no such rules, and no counts from earlier rules.
    pub(super) fn of(rules: &Retention, report: &RetentionReport) -> Option<Self> {
        (rules.keeps_usage() || *report != RetentionReport::default()).then(|| Self {
            admit_after: rules.filters_keys().then_some(rules.admit_after),
            ttl_ms: rules.ttl_ms,
            evict: rules.evict,
            admitted_rows: report.counts.admitted,
            refused_rows: report.counts.refused,
            expired_rows: report.counts.expired,
            evicted_rows: report.counts.evicted,
            usage_bytes: report.usage_bytes,
            sketch: rules.filters_keys().then(|| SketchLine {
                bytes: rules.effective_sketch_bytes(),
                keys: report.sketch_keys,
                error_rate: report.sketch_error_rate(),
            }),
        })
    }

    pub(super) fn lines(&self) -> Vec<(&'static str, String)> {
        let admit_after = self.admit_after.map(|pushes| format!("{pushes} pushes"));
        let mut lines = vec![
            ("admit after", or_none(admit_after)),
            ("time to live", or_none(self.ttl_ms.map(Ttl))),
            ("evict", or_none(self.evict)),
            ("admitted rows", count(self.admitted_rows)),
            ("refused rows", count(self.refused_rows)),
            ("expired rows", count(self.expired_rows)),
            ("evicted rows", count(self.evicted_rows)),
            ("ages and counts", bytes(self.usage_bytes)),
        ];
        if let Some(sketch) = &self.sketch {
            let size = bytes(sketch.bytes);
            let keys = of(sketch.keys, "key");
            let rate = sketch.error_rate;
            let text = format!("{size}, counting {keys}, error rate {rate:.1e}");
            lines.push(("sketch", text));
        }
        lines
    }
}
