//! The metrics of mutable copies that have joined their replica sets on this node.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use super::{metric, text_of};

/// Why a copy gets all rows of its shard, and does not catch up.
#[derive(Debug, Clone, Copy)]
pub struct WhyWhole {
    label: &'static str,
    pub sentence: &'static str,
}

impl WhyWhole {
    pub const NEW: Self = Self::of("new", "this node has no earlier copy");
    pub const NOT_LOGGED: Self = Self::of(
        "not_logged",
        "a catch-up needs durability `disk` and cluster version 3",
    );
    pub const UNLOADED: Self = Self::of("unloaded", "the earlier copy is no longer in memory");
    pub const OPTIMIZER: Self = Self::of("optimizer", "the table was given an optimizer");
    pub const LOG_SPACE: Self = Self::of(
        "log_space",
        "the node's write-ahead log is filling its disk",
    );
    pub const CHANGES_UNKNOWN: Self = Self::of(
        "changes_unknown",
        "its primary cannot send only the changes, and logs why",
    );

    const fn of(label: &'static str, sentence: &'static str) -> Self {
        Self { label, sentence }
    }
}

#[derive(Debug)]
pub struct CopyMetrics {
    registry: Registry,
    pub caught_up: Counter,
    made_whole: Family<[(&'static str, &'static str); 1], Counter>,
}

impl CopyMetrics {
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
