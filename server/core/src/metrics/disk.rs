//! The metrics of rows that are served from the disk, and of the files of caches.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::{SharedCounter, metric, text_of};
use crate::caches::files::CacheMetrics;

/// The counters of tables on disk.
#[derive(Debug)]
pub struct DiskMetrics {
    registry: Registry,
    pub(crate) blocks: SharedCounter,
    pub(crate) missed_blocks: Counter,
    /// The bad blocks that were replaced from another copy.
    pub mended_blocks: Counter,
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
    pub fn text(&self) -> String {
        text_of(&self.registry)
    }
}

/// As [`DiskMetrics::text`], for the files of caches.
pub fn text_of_caches(own: &CacheMetrics) -> String {
    let mut registry = Registry::with_prefix("mneme_cache");
    let bytes = own.bytes.clone();
    registry.register("disk_bytes", "The size of the files in --cache-dir", bytes);
    let mut add = |name, help, counter: &Counter| registry.register(name, help, counter.clone());
    let help = "Bytes written to these files";
    add("disk_written_bytes", help, &own.written_bytes);
    add("disk_hits", "Values read back from them", &own.hits);
    let help = "Failed writes, and values that could not be read back";
    add("disk_errors", help, &own.errors);
    let help = "Values lost because they left memory before they were on disk";
    add("evicted_unwritten", help, &own.evicted_unwritten);
    text_of(&registry)
}
