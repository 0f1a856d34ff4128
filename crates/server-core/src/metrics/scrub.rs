//! The metrics of the checks of files.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{metric, text_of};

#[derive(Debug)]
#[doc(hidden)]
pub struct ScrubMetrics {
    registry: Registry,
    #[doc(hidden)]
    pub files: Counter,
    #[doc(hidden)]
    pub bytes: Counter,
    #[doc(hidden)]
    pub found: Counter,
    #[doc(hidden)]
    pub repaired: Counter,
    remaining: Gauge,
    log_age: Gauge,
}

impl ScrubMetrics {
    #[doc(hidden)]
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("mneme");
        let r = &mut registry;
        Self {
            files: metric(r, "scrub_files", "Sealed files and checkpoints checked"),
            bytes: metric(r, "scrub_bytes", "Bytes read for these checks"),
            found: metric(r, "scrub_damaged_files", "Files found damaged or missing"),
            repaired: metric(r, "scrub_repaired_files", "Damaged files written again"),
            remaining: metric(
                r,
                "damaged_files",
                "Files that are still damaged or missing",
            ),
            log_age: metric(
                r,
                "log_age_seconds",
                "Time since the files of the log were replaced",
            ),
            registry,
        }
    }

    /// The metrics as Prometheus text, without the closing `# EOF` line.
    #[doc(hidden)]
    pub fn text(&self, remaining: usize, log_age: Duration) -> String {
        self.log_age.set(log_age.as_secs() as i64);
        self.remaining.set(remaining as i64);
        text_of(&self.registry)
    }
}
