//! The metrics of the checks of files.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::{metric, text_of};

#[derive(Debug)]
pub(crate) struct ScrubMetrics {
    registry: Registry,
    pub(crate) files: Counter,
    pub(crate) bytes: Counter,
    pub(crate) found: Counter,
    pub(crate) repaired: Counter,
    remaining: Gauge,
}

impl ScrubMetrics {
    pub(crate) fn new() -> Self {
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
            registry,
        }
    }

    /// The metrics as Prometheus text, without the closing `# EOF` line.
    pub(crate) fn text(&self, remaining: usize) -> String {
        self.remaining.set(remaining as i64);
        text_of(&self.registry)
    }
}
