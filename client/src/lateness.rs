//! Decides when a frame of a pull is late, and when its node is late too often. It reads no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::limits::{ANSWERS_PER_STRIKE, LATE_AFTER_MIN, LATE_AFTER_UNKNOWN, STRIKES_MAX};

/// The number of sizes that are timed apart.
pub(crate) const SIZES: usize = 8;

/// Sorts sizes in powers of four.
#[inline]
pub(crate) fn size_class(bytes: u64) -> usize {
    ((bytes >> 11).max(1).ilog2() as usize / 2).min(SIZES - 1)
}

/// The latencies of one table's frames at all its nodes, by size in powers of four. As for TCP's
/// retransmissions (RFC 6298), each size has a moving mean and deviation, here in nanoseconds.
///
/// A frame that was overtaken by its hedge is not recorded, so a slow node does not raise the mean.
#[derive(Debug, Default)]
pub(crate) struct Latencies([[AtomicU64; 2]; SIZES]);

impl Latencies {
    fn of(&self, bytes: u64) -> &[AtomicU64; 2] {
        &self.0[size_class(bytes)]
    }

    /// The time in which most requests for this many bytes are answered. `None` before the first.
    #[inline]
    fn usual_ns(&self, bytes: u64) -> Option<u64> {
        let [mean, deviation] = self.of(bytes);
        let mean = mean.load(Ordering::Relaxed);
        (mean > 0).then(|| mean + 2 * deviation.load(Ordering::Relaxed))
    }

    /// After how long a request for this many bytes is late, if its pull may take `within`.
    pub(crate) fn late_after(&self, bytes: u64, within: Duration) -> Duration {
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let (third, half) = (ns(within) / 3, ns(within) / 2);
        let unknown = third.min(ns(LATE_AFTER_UNKNOWN));
        let late = self.usual_ns(bytes).map_or(unknown, |usual| 2 * usual);
        Duration::from_nanos(late.clamp(third.min(ns(LATE_AFTER_MIN)), half))
    }

    /// Records a latency. A concurrent update may be lost, which is acceptable for a mean.
    pub(crate) fn record(&self, bytes: u64, took: Duration) {
        // One long pause must not delay the hedges of the next pulls.
        let unknown_ns = LATE_AFTER_UNKNOWN.as_nanos() as u64 / 2;
        let most_ns = self.usual_ns(bytes).map_or(unknown_ns, |usual| 8 * usual);
        let took = (took.as_nanos() as u64).min(most_ns).max(1000);
        let [mean, deviation] = self.of(bytes);
        let before = match mean.load(Ordering::Relaxed) {
            0 => took,
            known => known,
        };
        mean.store((7 * before + took) / 8, Ordering::Relaxed);
        let spread = 7 * deviation.load(Ordering::Relaxed) + took.abs_diff(before);
        deviation.store(spread / 8, Ordering::Relaxed);
    }
}

/// How often a node was late recently. Its answers take strikes away again.
#[derive(Debug, Default)]
pub(crate) struct Strikes {
    /// The number of the node's answers at which it has no strikes left.
    cleared_at: u64,
    latest: Option<Instant>,
}

impl Strikes {
    /// Whether the node had a late frame in the last two periods `late`.
    pub(crate) fn is_late(&self, now: Instant, late: Duration) -> bool {
        self.latest.is_some_and(|at| now < at + 2 * late)
    }

    /// Counts a late frame, at most one in each period `late`: a short pause delays the frames of
    /// all callers. `answers` is the number of the node's answers so far. Returns its strikes.
    pub(crate) fn add(&mut self, now: Instant, late: Duration, answers: u64) -> u32 {
        let mut owed = self.cleared_at.saturating_sub(answers);
        if self.latest.is_none_or(|at| at + late <= now) {
            owed = (owed + ANSWERS_PER_STRIKE).min(STRIKES_MAX * ANSWERS_PER_STRIKE);
            self.cleared_at = answers + owed;
            self.latest = Some(now);
        }
        owed.div_ceil(ANSWERS_PER_STRIKE) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_lateness_threshold_follows_the_latencies_of_each_size() {
        let seen = Latencies::default();
        let late_after = |bytes| seen.late_after(bytes, 1000 * MS);
        for usual in [2 * MS, 80 * MS, MS] {
            (0..100).for_each(|_| seen.record(12_000, usual));
            assert!((usual * 19 / 10..usual * 3).contains(&late_after(12_000)));
        }
        assert_eq!(late_after(1 << 20), LATE_AFTER_UNKNOWN);
        seen.record(12_000, 5000 * MS);
        assert!(late_after(12_000) < 10 * MS);
    }

    #[test]
    fn a_pause_is_one_strike_and_answers_take_it_away() {
        let mut strikes = Strikes::default();
        let start = mneme_host::clock::now();
        assert!((0..64).all(|_| strikes.add(start, MS, 0) == 1));
        assert_eq!(strikes.add(start + MS, MS, 1), 2);
        assert_eq!(strikes.add(start + 2 * MS, MS, 2 * ANSWERS_PER_STRIKE), 1);
    }
}
