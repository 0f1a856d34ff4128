//! The metrics of mutable copies that have joined their replica sets on this node.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::{metric, text_of};

/// Why a copy gets all rows of its shard, and does not catch up.
#[derive(Debug, Clone, Copy)]
pub struct WhyWhole {
    label: &'static str,
    /// The reason as the log states it.
    pub sentence: &'static str,
}

impl WhyWhole {
    /// The node had no copy.
    pub const NEW: Self = Self::of("new", "this node has no earlier copy");
    /// The table has no log to catch up from.
    pub const NOT_LOGGED: Self = Self::of("not_logged", "a catch-up needs durability `disk`");
    /// The earlier copy has left memory.
    pub const UNLOADED: Self = Self::of("unloaded", "the earlier copy is no longer in memory");
    /// The earlier copy lacks the optimizer's state.
    pub const OPTIMIZER: Self = Self::of("optimizer", "the table was given an optimizer");
    /// The log has no room for the changes.
    pub const LOG_SPACE: Self = Self::of(
        "log_space",
        "the node's write-ahead log is filling its disk",
    );
    /// The primary does not know what has changed.
    pub const CHANGES_UNKNOWN: Self = Self::of(
        "changes_unknown",
        "its primary cannot send only the changes, and logs why",
    );

    const fn of(label: &'static str, sentence: &'static str) -> Self {
        Self { label, sentence }
    }
}

/// The counters of the copies that this node has received.
#[derive(Debug)]
pub struct CopyMetrics {
    registry: Registry,
    /// The copies that took only the changes.
    pub caught_up: Counter,
    made_whole: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Default for CopyMetrics {
    fn default() -> Self {
        Self::new()
    }
}

impl CopyMetrics {
    /// Counters at zero.
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("mneme");
        let r = &mut registry;
        let metrics = Self {
            caught_up: metric(
                r,
                "copies_caught_up",
                "Copies that got only the rows they missed",
            ),
            made_whole: metric(r, "copies_made_whole", "Mutable copies that got all rows"),
            registry,
        };
        // A series that starts at zero shows its first increase.
        for why in [
            WhyWhole::NEW,
            WhyWhole::NOT_LOGGED,
            WhyWhole::UNLOADED,
            WhyWhole::OPTIMIZER,
            WhyWhole::LOG_SPACE,
            WhyWhole::CHANGES_UNKNOWN,
        ] {
            drop(metrics.made_whole.get_or_create(&[("reason", why.label)]));
        }
        metrics
    }

    /// Counts a copy that was made from all rows.
    pub fn count_whole(&self, why: WhyWhole) {
        self.made_whole
            .get_or_create(&[("reason", why.label)])
            .inc();
    }

    /// The metrics as Prometheus text, without the closing `# EOF` line.
    pub fn text(&self) -> String {
        text_of(&self.registry)
    }
}
