//! The metrics of the checks of files.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::scrape::gauge;
use super::{metric, text_of};

/// The counters of the scrubber.
#[derive(Debug)]
pub struct ScrubMetrics {
    registry: Registry,
    /// The files that were checked.
    pub files: Counter,
    /// The bytes that were checked.
    pub bytes: Counter,
    /// The damaged files that were found.
    pub found: Counter,
    /// The damaged files that were repaired.
    pub repaired: Counter,
}

impl Default for ScrubMetrics {
    fn default() -> Self {
        Self::new()
    }
}

impl ScrubMetrics {
    /// Counters at zero.
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("mneme");
        let r = &mut registry;
        Self {
            files: metric(r, "scrub_files", "Sealed files and checkpoints checked"),
            bytes: metric(r, "scrub_bytes", "Bytes read for these checks"),
            found: metric(r, "scrub_damaged_files", "Files found damaged or missing"),
            repaired: metric(r, "scrub_repaired_files", "Damaged files written again"),
            registry,
        }
    }

    /// The metrics as Prometheus text, without the closing `# EOF` line.
    pub fn text(&self, remaining: usize, log_age: Duration) -> String {
        let sampled = &mut Registry::with_prefix("mneme");
        let help = "Files that are still damaged or missing";
        gauge(sampled, "damaged_files", help).set(remaining as i64);
        let help = "Time since the files of the log were replaced";
        gauge(sampled, "log_age_seconds", help).set(log_age.as_secs() as i64);
        text_of(&self.registry) + &text_of(sampled)
    }
}
