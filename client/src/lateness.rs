//! Decides when a frame of a pull is late, when its node is late too often, and when a node is too
//! slow to be asked. It reads no clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::limits::{
    ANSWERS_PER_MISS, ANSWERS_PER_REFUSAL, ANSWERS_PER_STRIKE, LATE_AFTER_MIN, LATE_AFTER_UNKNOWN,
    OVERLOAD_KEPT, OVERLOAD_OWED, OVERLOAD_PROBED_EVERY, PULL_REVIEWED_EVERY, STRIKES_MAX,
};

/// The latencies of one table's frames at all its nodes, by size in powers of four. As for TCP's
/// retransmissions (RFC 6298), each size has a moving mean and deviation, here in nanoseconds.
///
/// A frame that was overtaken by its hedge is not recorded, so a slow node does not raise the mean.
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

/// Whether a node answers, but too slowly for the deadlines of pulls. Times are nanoseconds since
/// boot. Concurrent updates may be lost, which only changes when shedding begins or ends.
#[derive(Debug, Default)]
pub(crate) struct Overload {
    until_ns: AtomicU64,
    /// When it was last known to answer.
    heard_ns: AtomicU64,
    /// A debt, in timely answers: missed deadlines and refusals raise it, and answers lower it.
    owed: AtomicU64,
    /// When the next probe is let through, and the timeout of the last probe.
    probe_ns: AtomicU64,
    probe_within_ns: AtomicU64,
    /// The times of calls since the first missed deadline, by the size of the call.
    latencies: Latencies,
}

const PROBED_EVERY_NS: u64 = OVERLOAD_PROBED_EVERY.as_nanos() as u64;

impl Overload {
    /// Measures the node after a call has `waited` for it in vain. Returns when that ends.
    pub(crate) fn watch(&self, now_ns: u64, waited: Duration) -> u64 {
        let until_ns = now_ns + (OVERLOAD_KEPT + 2 * waited).as_nanos() as u64;
        if self.until_ns.fetch_max(until_ns, Ordering::Relaxed) <= now_ns {
            let known = self.latencies.0.as_flattened().iter().chain([&self.owed]);
            known.for_each(|own| own.store(0, Ordering::Relaxed));
        }
        until_ns
    }

    /// Records a late call of `bytes` at a node that is answering. The call `needed` at least this
    /// long. Returns whether so many were late that calls may be refused.
    pub(crate) fn missed(&self, now_ns: u64, bytes: u64, needed: Duration) -> bool {
        self.heard_ns.store(now_ns, Ordering::Relaxed);
        self.owe(ANSWERS_PER_MISS);
        if self.usual(bytes) < Some(needed) {
            self.latencies.record(bytes, needed);
        }
        self.owed.load(Ordering::Relaxed) > OVERLOAD_OWED
    }

    fn owe(&self, answers: u64) {
        let owed = self.owed.load(Ordering::Relaxed) + answers;
        (self.owed).store(owed.min(4 * OVERLOAD_OWED), Ordering::Relaxed);
    }

    /// Records a call that was refused.
    pub(crate) fn refused(&self) {
        self.owe(ANSWERS_PER_REFUSAL);
    }

    pub(crate) fn answered(&self, now_ns: u64, bytes: u64, took: Duration) {
        if now_ns >= self.until_ns.load(Ordering::Relaxed) {
            return;
        }
        self.heard_ns.store(now_ns, Ordering::Relaxed);
        let owed = self.owed.load(Ordering::Relaxed);
        self.owed.store(owed.saturating_sub(1), Ordering::Relaxed);
        self.latencies.record(bytes, took);
    }

    /// Records that a probe has met its deadline, so that calls with as much time may try.
    pub(crate) fn has_served(&self, bytes: u64, within: Duration) {
        if self.usual(bytes) > Some(within) {
            let [mean, deviation] = self.latencies.of(bytes);
            mean.store(within.as_nanos() as u64 * 3 / 4, Ordering::Relaxed);
            deviation.store(0, Ordering::Relaxed);
        }
    }

    fn usual(&self, bytes: u64) -> Option<Duration> {
        let [mean, deviation] = self.latencies.of(bytes);
        let usual_ns = mean.load(Ordering::Relaxed) + deviation.load(Ordering::Relaxed);
        (usual_ns > 0).then(|| Duration::from_nanos(usual_ns))
    }

    /// The time that a call of `bytes` needs, if calls with less are to be refused.
    pub(crate) fn needs(&self, now_ns: u64, bytes: u64) -> Option<Duration> {
        self.usual(bytes).filter(|usual| {
            let patience_ns = (*usual + PULL_REVIEWED_EVERY).as_nanos() as u64;
            self.owed.load(Ordering::Relaxed) > OVERLOAD_OWED
                && now_ns <= self.heard_ns.load(Ordering::Relaxed) + patience_ns
                && now_ns < self.until_ns.load(Ordering::Relaxed)
        })
    }

    /// Whether a call is sent as a probe, whatever its deadline. So is one with twice the timeout
    /// of the last probe, because calls with hopeless deadlines would hide that the node has
    /// recovered.
    pub(crate) fn takes_probe(&self, now_ns: u64, within: Duration) -> bool {
        let is_watched = now_ns < self.until_ns.load(Ordering::Relaxed);
        let within_ns = u64::try_from(within.as_nanos()).unwrap_or(u64::MAX);
        let is_longer = within_ns / 2 > self.probe_within_ns.load(Ordering::Relaxed);
        let is_due = |due_ns| is_watched && (due_ns <= now_ns || is_longer);
        let probe = |due_ns| is_due(due_ns).then_some(now_ns + PROBED_EVERY_NS);
        let taken = (self.probe_ns).try_update(Ordering::Relaxed, Ordering::Relaxed, probe);
        if taken.is_ok() {
            self.probe_within_ns.store(within_ns, Ordering::Relaxed);
        }
        taken.is_ok()
    }
}

/// Whether any node of a client has an [`Overload`].
#[derive(Debug)]
pub(crate) struct Overloads {
    /// The setting `shed_load`.
    pub(crate) sheds: bool,
    /// When the last overload ends. It is 0 without one, so that calls need not read the clock.
    until_ns: AtomicU64,
    /// Until when some node may refuse calls. Only then does every call check its nodes.
    pub(crate) refuses_until_ns: AtomicU64,
}

impl Overloads {
    pub(crate) const fn new(sheds: bool) -> Self {
        Self {
            sheds,
            until_ns: AtomicU64::new(0),
            refuses_until_ns: AtomicU64::new(0),
        }
    }

    pub(crate) fn may_refuse(&self, now_ns: u64) -> bool {
        now_ns < self.refuses_until_ns.load(Ordering::Relaxed)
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

    const fn at(us: u64) -> u64 {
        1_000_000_000 + 1000 * us
    }

    fn miss(node: &Overload, now_ns: u64) {
        node.watch(now_ns, 4 * MS);
        node.missed(now_ns, 1000, 6 * MS);
    }

    /// A node at which calls of 1000 B have missed deadlines of 4 ms at these microseconds.
    fn missing(times: impl IntoIterator<Item = u64>) -> Overload {
        let node = Overload::default();
        times.into_iter().for_each(|us| miss(&node, at(us)));
        node
    }

    #[test]
    fn rare_misses_refuse_nothing() {
        assert_eq!(missing([0; 32]).needs(at(10), 1000), None);
        let node = missing([]);
        for us in (0..100_000).step_by(2000) {
            (0..32).for_each(|_| miss(&node, at(us)));
            assert_eq!(node.needs(at(us), 1000), None);
            (0..100).for_each(|_| node.answered(at(us), 1000, 3 * MS));
        }
    }

    #[test]
    fn an_overloaded_node_is_probed_until_it_has_recovered() {
        let node = missing([2000; 100]);
        assert_eq!(node.needs(at(2000), 1000), Some(6 * MS));
        assert_eq!(node.needs(at(2000), 1 << 20), None, "it has no measure");
        // Neither looking nor further misses put a probe off.
        let probes = (20..50).map(|step| at(100 * step)).filter(|now_ns| {
            miss(&node, *now_ns);
            node.needs(*now_ns, 1000).is_some() && node.takes_probe(*now_ns, 4 * MS)
        });
        assert_eq!(Vec::from_iter(probes), [2000, 3000, 4000].map(at));
        node.has_served(1000, 4 * MS);
        assert_eq!(node.needs(at(5000), 1000), Some(3 * MS));
    }

    #[test]
    fn calls_with_hopeless_deadlines_leave_a_probe_to_the_others() {
        let node = missing([2000; 100]);
        for us in [2000, 3000] {
            let taken = [MS, MS, 5 * MS, 5 * MS, MS].map(|within| node.takes_probe(at(us), within));
            assert_eq!(taken, [true, false, true, false, false]);
        }
    }

    #[test]
    fn shedding_ends_if_the_node_is_silent_or_no_deadline_is_missed() {
        let node = missing([2000; 100]);
        let refuses = |us| node.needs(at(us), 1000).is_some();
        assert!(refuses(17_000) && !refuses(19_000));
        node.answered(at(109_000), 1000, 6 * MS);
        assert!(refuses(109_500) && !refuses(110_500));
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
