//! The times of calls, summed up.

use std::time::Duration;

use hdrhistogram::Histogram;
use mneme_admin::text::{bytes, count, fields};
use serde::Serialize;

/// Adds the time of a call to `times`, in ns.
pub(crate) fn record(times: &mut Histogram<u64>, time: Duration) {
    let ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    times
        .record(ns)
        .expect("a histogram that resizes itself takes every value");
}

/// The figures of a bench.
#[derive(Debug, Serialize)]
pub struct Figures {
    /// Rows a second, all threads together.
    pub rows_per_s: f64,
    /// Bytes of rows (or of values pushed) a second.
    pub bytes_per_s: f64,
    /// Median time of a call, µs.
    pub p50_us: f64,
    /// The 99th percentile of the time of a call, µs.
    pub p99_us: f64,
    /// Calls that succeeded.
    pub calls: u64,
    /// Calls that failed. The other figures do not include them.
    pub errors: u64,
    /// The path that was taken.
    pub path: String,
}

impl Figures {
    /// Sums up calls of `batch` rows of `row_bytes`, whose times in ns are in `times`.
    #[must_use]
    pub fn of(
        times: &Histogram<u64>,
        errors: u64,
        batch: u64,
        row_bytes: u64,
        elapsed: Duration,
        path: &str,
    ) -> Self {
        let us = |quantile| times.value_at_quantile(quantile) as f64 / 1000.0;
        let rows_per_s = (times.len() * batch) as f64 / elapsed.as_secs_f64();
        Self {
            rows_per_s,
            bytes_per_s: rows_per_s * row_bytes as f64,
            p50_us: us(0.5),
            p99_us: us(0.99),
            calls: times.len(),
            errors,
            path: path.to_owned(),
        }
    }

    /// The figures for people.
    #[must_use]
    pub fn text(&self) -> String {
        fields([
            ("rows/s", count(self.rows_per_s as u64)),
            ("bytes/s", bytes(self.bytes_per_s as u64)),
            ("p50", format!("{:.1} us", self.p50_us)),
            ("p99", format!("{:.1} us", self.p99_us)),
            ("calls", count(self.calls)),
            ("errors", count(self.errors)),
            ("path", self.path.clone()),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_of_known_calls() {
        let mut times = Histogram::new(3).expect("legal");
        for us in 1..=100 {
            record(&mut times, Duration::from_micros(us));
        }
        let figures = Figures::of(&times, 2, 1000, 264, Duration::from_secs(2), "quic");
        assert_eq!((figures.calls, figures.errors), (100, 2));
        assert_eq!(
            (figures.rows_per_s, figures.bytes_per_s),
            (50_000.0, 13_200_000.0)
        );
        assert!((figures.p50_us - 50.0).abs() < 0.1, "{}", figures.p50_us);
        assert!((figures.p99_us - 99.0).abs() < 0.1, "{}", figures.p99_us);
        let json = serde_json::to_value(&figures).expect("JSON");
        for name in [
            "rows_per_s",
            "bytes_per_s",
            "p50_us",
            "p99_us",
            "calls",
            "errors",
            "path",
        ] {
            assert!(json.get(name).is_some(), "{name}");
        }
    }
}
