//! Decides when a frame of a pull is late, and when its node is late too often. It reads no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::limits::{ANSWERS_PER_STRIKE, LATE_AFTER_UNKNOWN, STRIKES_MAX};

/// The latencies of one table's frames at all its nodes, by size in powers of four. As for TCP's
/// retransmissions (RFC 6298), each size has a moving mean and deviation, here in nanoseconds.
///
/// A frame that was overtaken by its hedge is not recorded, so a slow node sets no standard.
#[derive(Debug, Default)]
pub(crate) struct Latencies([[AtomicU64; 2]; 8]);

impl Latencies {
    fn of(&self, bytes: u64) -> &[AtomicU64; 2] {
        let class = (bytes >> 11).max(1).ilog2() as usize / 2;
        &self.0[class.min(self.0.len() - 1)]
    }

    /// After how long a request for this many bytes is late. `None` before the first of its size.
    pub(crate) fn late_after(&self, bytes: u64) -> Option<Duration> {
        let [mean, deviation] = self
            .of(bytes)
            .each_ref()
            .map(|own| own.load(Ordering::Relaxed));
        (mean > 0).then(|| Duration::from_nanos(2 * mean + 4 * deviation))
    }

    /// Records a latency. Of concurrent calls one may be lost, which does not matter to a mean.
    pub(crate) fn record(&self, bytes: u64, took: Duration) {
        // One long pause must not delay the hedges of the next pulls.
        let most = self
            .late_after(bytes)
            .map_or(LATE_AFTER_UNKNOWN / 2, |late| late * 4);
        let took = (took.min(most).as_nanos() as u64).max(1000);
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
    fn late_follows_the_latencies_of_each_size() {
        let seen = Latencies::default();
        for usual in [MS / 10, 80 * MS, MS] {
            (0..100).for_each(|_| seen.record(12_000, usual));
            assert!((usual * 19 / 10..usual * 3).contains(&seen.late_after(12_000).unwrap()));
        }
        assert_eq!(seen.late_after(1 << 20), None);
        seen.record(12_000, 5000 * MS);
        assert!(seen.late_after(12_000).unwrap() < 10 * MS);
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
