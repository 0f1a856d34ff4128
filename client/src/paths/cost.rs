//! The cost of a path: the map's prediction, corrected by the times that calls actually took.

use std::sync::atomic::{AtomicU64, Ordering};

use mneme_proto::map::{CostOrigin, PathCost};

/// The assumed cost of frames over a node's local socket, until one is measured. The map gives only
/// the cost of reading mapped rows. An exchange of 64 KiB was measured at 11 to 15 µs.
pub(crate) const SOCKET_COST: PathCost = PathCost {
    fixed_ns: 15_000,
    row_ns: 100,
    kib_ns: 250,
    setup_us: 500,
    origin: CostOrigin::Configured,
};

/// The assumed cost of frames over RDMA, on a 100 Gbit/s card. The map gives only the cost of
/// READs.
pub(crate) const RDMA_FRAME_COST: PathCost = PathCost {
    fixed_ns: 12_000,
    row_ns: 60,
    kib_ns: 300,
    setup_us: 5_000,
    origin: CostOrigin::Configured,
};

/// Weight of a new call in the moving average.
const WEIGHT: f64 = 0.125;

/// How calls over one path to one node compare with their prediction: a moving average of
/// observed over predicted time. A ratio, because calls differ in size.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// Bits of an f64; 0 until the first call.
    ratio: AtomicU64,
}

impl Observed {
    /// Records a call of `rows` rows and `bytes` bytes that took `took_ns`.
    pub(crate) fn record(&self, cost: &PathCost, rows: u64, bytes: u64, took_ns: u64) {
        let predicted = cost.predict_ns(rows, bytes).max(1);
        let ratio = took_ns as f64 / predicted as f64;
        let before = f64::from_bits(self.ratio.load(Ordering::Relaxed));
        let after = if before == 0.0 {
            ratio
        } else {
            before + WEIGHT * (ratio - before)
        };
        // A concurrent update may be lost, which is acceptable for an average.
        self.ratio.store(after.to_bits(), Ordering::Relaxed);
    }

    /// Discards the observations, so that the prediction applies again.
    pub(crate) fn forget(&self) {
        self.ratio.store(0, Ordering::Relaxed);
    }

    /// The time of a call of this size according to the observations; `None` if there are none.
    pub(crate) fn estimate_ns(&self, cost: &PathCost, rows: u64, bytes: u64) -> Option<u64> {
        let ratio = f64::from_bits(self.ratio.load(Ordering::Relaxed));
        (ratio != 0.0).then(|| (cost.predict_ns(rows, bytes) as f64 * ratio) as u64)
    }

    /// The estimate from observations if there is one, otherwise the prediction.
    pub(crate) fn expect_ns(&self, cost: &PathCost, rows: u64, bytes: u64) -> u64 {
        self.estimate_ns(cost, rows, bytes)
            .unwrap_or_else(|| cost.predict_ns(rows, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mneme_proto::map::CostOrigin;

    const COST: PathCost = PathCost {
        fixed_ns: 50_000,
        row_ns: 100,
        kib_ns: 500,
        setup_us: 2000,
        origin: CostOrigin::Configured,
    };

    #[test]
    fn the_estimate_follows_the_observed_times() {
        let observed = Observed::default();
        assert_eq!(observed.estimate_ns(&COST, 1, 264), None);
        for _ in 0..100 {
            let predicted = COST.predict_ns(1024, 1024 * 264);
            observed.record(&COST, 1024, 1024 * 264, predicted * 2);
        }
        let one = COST.predict_ns(1, 264);
        let estimate = observed
            .estimate_ns(&COST, 1, 264)
            .expect("calls were seen");
        assert!(estimate.abs_diff(one * 2) <= 2, "{estimate}");
        observed.record(&COST, 1, 264, one * 10);
        let later = observed
            .estimate_ns(&COST, 1, 264)
            .expect("calls were seen");
        assert!(later > estimate && later < one * 10);
    }
}
