//! The metrics of rows that are served from the disk.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::{SharedCounter, metric, text_of};

#[derive(Debug)]
pub(crate) struct DiskMetrics {
    registry: Registry,
    pub(crate) blocks: SharedCounter,
    pub(crate) missed_blocks: Counter,
    pub(crate) mended_blocks: Counter,
}

impl DiskMetrics {
    pub(crate) fn new() -> Self {
        let mut registry = Registry::with_prefix("mneme_disk");
        let r = &mut registry;
        Self {
            blocks: metric(r, "pulled_blocks", "Blocks of 4 KiB read for pulls"),
            missed_blocks: metric(r, "missed_blocks", "Those not in the page cache"),
            mended_blocks: metric(r, "mended_blocks", "Bad blocks found and mended"),
            registry,
        }
    }

    /// The metrics as Prometheus text, without the closing `# EOF` line.
    pub(crate) fn text(&self) -> String {
        text_of(&self.registry)
    }
}
