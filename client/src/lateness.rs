//! Decides when a frame of a pull is late, when its node is late too often, and when a node is too
//! slow to be asked. It reads no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::limits::{
    ANSWERS_PER_STRIKE, LATE_AFTER_MIN, LATE_AFTER_UNKNOWN, OVERLOAD_KEPT, OVERLOAD_PROBED_EVERY,
    PULL_REVIEWED_EVERY, STRIKES_MAX,
};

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

    /// Records a latency. Of concurrent calls one may be lost, which does not matter to a mean.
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

/// Whether a node answers, but too slowly for the deadlines of pulls. Times are nanoseconds since
/// boot. Concurrent updates may be lost, which only changes when shedding begins or ends.
#[derive(Debug, Default)]
pub(crate) struct Overload {
    until_ns: AtomicU64,
    /// When it was last known to answer.
    heard_ns: AtomicU64,
    /// When the next pull is let through.
    probe_ns: AtomicU64,
    /// The times of calls since the first missed deadline, by the size of the call.
    latencies: Latencies,
}

impl Overload {
    /// Records a call of `bytes` that has `waited` until its deadline for a node that is answering
    /// others. Returns until when that counts.
    pub(crate) fn missed(&self, now_ns: u64, bytes: u64, waited: Duration) -> u64 {
        let until_ns = now_ns + (OVERLOAD_KEPT + 2 * waited).as_nanos() as u64;
        let has_begun = self.until_ns.fetch_max(until_ns, Ordering::Relaxed) <= now_ns;
        if has_begun {
            let known = self.latencies.0.as_flattened();
            known.iter().for_each(|own| own.store(0, Ordering::Relaxed));
        }
        let probe_ns = now_ns + OVERLOAD_PROBED_EVERY.as_nanos() as u64;
        self.heard_ns.store(now_ns, Ordering::Relaxed);
        self.probe_ns.store(probe_ns, Ordering::Relaxed);
        // The answer would have taken longer than the wait, which is all that is known of it.
        let took = waited * 3 / 2;
        if self.latencies.usual_ns(bytes) < Some(took.as_nanos() as u64) {
            self.latencies.record(bytes, took);
        }
        until_ns
    }

    pub(crate) fn answered(&self, now_ns: u64, bytes: u64, took: Duration) {
        if now_ns < self.until_ns.load(Ordering::Relaxed) {
            self.heard_ns.store(now_ns, Ordering::Relaxed);
            self.latencies.record(bytes, took);
        }
    }

    /// The time that a call of `bytes` needs, if calls with less are to be refused.
    pub(crate) fn needs(&self, now_ns: u64, bytes: u64) -> Option<Duration> {
        let usual_ns = self.latencies.usual_ns(bytes)?;
        let patience_ns = usual_ns + PULL_REVIEWED_EVERY.as_nanos() as u64;
        let is_silent = now_ns > self.heard_ns.load(Ordering::Relaxed) + patience_ns;
        if is_silent || now_ns >= self.until_ns.load(Ordering::Relaxed) {
            return None;
        }
        let next_ns = now_ns + OVERLOAD_PROBED_EVERY.as_nanos() as u64;
        let probe = |due_ns| (due_ns <= now_ns).then_some(next_ns);
        let probed = (self.probe_ns).fetch_update(Ordering::Relaxed, Ordering::Relaxed, probe);
        probed.is_err().then(|| Duration::from_nanos(usual_ns))
    }
}

/// Whether any node of a client has an [`Overload`].
#[derive(Debug)]
pub(crate) struct Overloads {
    /// The setting `shed_load`.
    pub(crate) sheds: bool,
    /// 0 unless there is one, so that other calls need not read the clock.
    until_ns: AtomicU64,
}

impl Overloads {
    pub(crate) const fn new(sheds: bool) -> Self {
        let until_ns = AtomicU64::new(0);
        Self { sheds, until_ns }
    }

    pub(crate) fn extend(&self, until_ns: u64) {
        self.until_ns.fetch_max(until_ns, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn are_any(&self, now_ns: impl FnOnce() -> u64) -> bool {
        let until_ns = self.until_ns.load(Ordering::Relaxed);
        let end =
            || (self.until_ns).compare_exchange(until_ns, 0, Ordering::Relaxed, Ordering::Relaxed);
        until_ns > 0 && (now_ns() < until_ns || end().is_err())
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
        let late_after = |bytes| seen.late_after(bytes, 1000 * MS);
        for usual in [2 * MS, 80 * MS, MS] {
            (0..100).for_each(|_| seen.record(12_000, usual));
            assert!((usual * 19 / 10..usual * 3).contains(&late_after(12_000)));
        }
        assert_eq!(late_after(1 << 20), LATE_AFTER_UNKNOWN);
        seen.record(12_000, 5000 * MS);
        assert!(late_after(12_000) < 10 * MS);
    }

    /// A node whose call of 1000 B has missed a deadline of 4 ms at the time 0.
    fn overloaded() -> (Overload, impl Fn(u32) -> u64) {
        let (node, at) = (Overload::default(), |us| {
            1_000_000_000 + 1000 * u64::from(us)
        });
        assert_eq!(node.needs(at(0), 1000), None);
        node.missed(at(0), 1000, 4 * MS);
        (node, at)
    }

    #[test]
    fn an_overloaded_node_is_probed_until_it_has_recovered() {
        let (node, at) = overloaded();
        assert_eq!(node.needs(at(10), 1000), Some(6 * MS));
        assert_eq!(
            node.needs(at(10), 1 << 20),
            None,
            "that size has no measure"
        );
        let probes = (1..50).filter(|step| node.needs(at(100 * step), 1000).is_none());
        assert_eq!(Vec::from_iter(probes), [10, 20, 30, 40]);
        (0..50).for_each(|_| node.answered(at(4900), 1000, MS / 10));
        assert!(node.needs(at(4950), 1000).is_some_and(|time| time < MS / 2));
    }

    #[test]
    fn shedding_ends_if_the_node_is_silent_or_no_deadline_is_missed() {
        let refuses = |node: &Overload, now_ns| (0..2).any(|_| node.needs(now_ns, 1000).is_some());
        let (node, at) = overloaded();
        assert!(refuses(&node, at(15_000)) && !refuses(&node, at(17_000)));
        node.answered(at(107_000), 1000, 6 * MS);
        assert!(refuses(&node, at(107_500)) && !refuses(&node, at(108_500)));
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
