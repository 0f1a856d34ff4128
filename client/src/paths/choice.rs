//! Which path a call takes: the cheapest that is healthy and inside the caller's deadline
//! (DESIGN 7).
//!
//! Pure: costs, times and what became of calls are handed in, in nanoseconds. Three rules:
//!
//! * *Set-up is paid from what it saves.* A path that is not set up yet counts with its set-up,
//!   less what it would have spared the calls until now. One small pull connects nothing more
//!   than it must; whoever goes on pulling pays the set-up once, at the latest when it would have
//!   been worth it from the start. A large call may be worth it alone.
//! * *Hysteresis.* Another path must be a fifth cheaper than the one that was taken last.
//! * *Circuit breaker.* A path that failed rests, longer after each failure; then one call probes
//!   it. A call is never refused unheard: where all rest, the one that rests shortest is taken.

use mneme_proto::map::PathKind;

use crate::limits::{PATH_REST_FIRST, PATH_REST_MAX};

/// One way to what a call wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PathEstimate {
    pub(crate) path: PathKind,
    /// What this call would take, by what was observed or else predicted.
    pub(crate) call_ns: u64,
    /// What has to be done before; 0 for a path that is set up.
    pub(crate) setup_ns: u64,
}

/// The state of the choice among the paths to one place.
#[derive(Debug, Default)]
pub(crate) struct Chooser {
    taken: Option<PathKind>,
    by_path: [Known; PathKind::Quic as usize + 1],
}

#[derive(Debug, Clone, Copy, Default)]
struct Known {
    /// What calls would have taken less by this path since it was last set up.
    spared_ns: u64,
    /// Failures since the last call that worked.
    failures: u32,
    /// With failures: when the next call may probe it.
    probe_ns: u64,
}

impl Known {
    fn is_healthy(&self, now_ns: u64) -> bool {
        self.failures == 0 || now_ns >= self.probe_ns
    }

    /// Keeps others away: after a failure, and while one call probes.
    fn rest(&mut self, now_ns: u64) {
        let longer = PATH_REST_FIRST.saturating_mul(1 << self.failures.saturating_sub(1).min(16));
        self.probe_ns = now_ns + longer.min(PATH_REST_MAX).as_nanos() as u64;
    }
}

impl Chooser {
    /// Chooses among `ways` for a call that has `left_ns` until its deadline. None of no ways.
    pub(crate) fn choose(
        &mut self,
        ways: &[PathEstimate],
        left_ns: u64,
        now_ns: u64,
    ) -> Option<PathKind> {
        let chosen = self.best(ways, left_ns, now_ns)?;
        for way in ways {
            let known = &mut self.by_path[way.path as usize];
            known.spared_ns = if way.setup_ns == 0 || way.path == chosen.path {
                0 // paid
            } else {
                known.spared_ns + chosen.call_ns.saturating_sub(way.call_ns)
            };
        }
        let known = &mut self.by_path[chosen.path as usize];
        if known.failures > 0 {
            known.rest(now_ns); // this call probes it, alone
        }
        self.taken = Some(chosen.path);
        self.taken
    }

    /// What [`Chooser::choose`] would take, changing nothing.
    pub(crate) fn best(
        &self,
        ways: &[PathEstimate],
        left_ns: u64,
        now_ns: u64,
    ) -> Option<PathEstimate> {
        let known = |way: &PathEstimate| self.by_path[way.path as usize];
        let in_time = |way: &&PathEstimate| way.setup_ns + way.call_ns <= left_ns;
        let healthy = || ways.iter().filter(|w| known(w).is_healthy(now_ns));
        let cost = |way: &PathEstimate| {
            let owed = way.setup_ns.saturating_sub(known(way).spared_ns);
            let cost = owed + way.call_ns;
            // The one in use is as good as one that is a fifth cheaper.
            if self.taken == Some(way.path) {
                cost - cost / 5
            } else {
                cost
            }
        };
        let cheapest = healthy().filter(in_time).min_by_key(|way| cost(way));
        // None in time: the one that is done first. None healthy: the next to be probed.
        cheapest
            .or_else(|| healthy().min_by_key(|way| way.setup_ns + way.call_ns))
            .or_else(|| ways.iter().min_by_key(|way| known(way).probe_ns))
            .copied()
    }

    /// Whether the path rests after a failure.
    pub(crate) fn rests(&self, path: PathKind, now_ns: u64) -> bool {
        !self.by_path[path as usize].is_healthy(now_ns)
    }

    /// Whether the last call by this path failed.
    pub(crate) fn has_failed(&self, path: PathKind) -> bool {
        self.by_path[path as usize].failures > 0
    }

    /// A call by this path worked.
    pub(crate) fn worked(&mut self, path: PathKind) {
        self.by_path[path as usize].failures = 0;
    }

    /// The path failed; what a call asked for was not the reason.
    pub(crate) fn failed(&mut self, path: PathKind, now_ns: u64) {
        let known = &mut self.by_path[path as usize];
        known.failures += 1;
        known.rest(now_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PathKind::{Local, Quic};

    const US: u64 = 1000;
    const LONG: u64 = 1_000_000 * US;

    fn ways(local_us: u64, setup_us: u64, quic_us: u64) -> [PathEstimate; 2] {
        let way = |path, call_us, setup_us| PathEstimate {
            path,
            call_ns: call_us * US,
            setup_ns: setup_us * US,
        };
        [way(Local, local_us, setup_us), way(Quic, quic_us, 0)]
    }

    /// One small call does not pay a set-up; the calls that follow do, once.
    #[test]
    fn set_up_is_paid_from_what_it_saves() {
        let mut chooser = Chooser::default();
        let before = (0..100)
            .position(|_| chooser.choose(&ways(1, 500, 80), LONG, 0) == Some(Local))
            .expect("it pays one day");
        assert!((3..10).contains(&before), "after {before} calls");
        assert_eq!(chooser.choose(&ways(1, 0, 80), LONG, 0), Some(Local));
        // A call that is worth the set-up by itself pays it at once.
        assert_eq!(
            Chooser::default().choose(&ways(900, 500, 9000), LONG, 0),
            Some(Local)
        );
    }

    #[test]
    fn no_set_up_beyond_the_deadline() {
        let mut chooser = Chooser::default();
        for _ in 0..100 {
            assert_eq!(chooser.choose(&ways(1, 500, 80), 400 * US, 0), Some(Quic));
        }
        // In time is neither: the one that is done first.
        assert_eq!(chooser.choose(&ways(1, 500, 80), 10 * US, 0), Some(Quic));
    }

    #[test]
    fn a_little_cheaper_is_no_reason_to_change() {
        let mut chooser = Chooser::default();
        assert_eq!(chooser.choose(&ways(100, 0, 110), LONG, 0), Some(Local));
        assert_eq!(chooser.choose(&ways(100, 0, 90), LONG, 0), Some(Local));
        assert_eq!(chooser.choose(&ways(100, 0, 70), LONG, 0), Some(Quic));
        assert_eq!(chooser.choose(&ways(90, 0, 100), LONG, 0), Some(Quic));
    }

    /// A path that failed rests; then one call at a time probes it, and rests grow.
    #[test]
    fn a_broken_path_is_probed_by_one_call() {
        let mut chooser = Chooser::default();
        let ways = ways(1, 0, 80);
        let rest = PATH_REST_FIRST.as_nanos() as u64;
        chooser.failed(Local, 0);
        assert!(chooser.rests(Local, rest - 1));
        assert_eq!(chooser.choose(&ways, LONG, rest - 1), Some(Quic));
        assert_eq!(chooser.choose(&ways, LONG, rest), Some(Local));
        assert_eq!(chooser.choose(&ways, LONG, rest), Some(Quic));
        chooser.failed(Local, rest);
        assert_eq!(chooser.choose(&ways, LONG, 2 * rest), Some(Quic));
        assert_eq!(chooser.choose(&ways, LONG, 3 * rest), Some(Local));
        chooser.worked(Local);
        assert_eq!(chooser.choose(&ways, LONG, 3 * rest), Some(Local));
        for n in 0..100 {
            chooser.failed(Local, n);
        }
        assert!(!chooser.rests(Local, 99 + PATH_REST_MAX.as_nanos() as u64));
    }

    #[test]
    fn where_all_rest_one_is_taken_all_the_same() {
        let mut chooser = Chooser::default();
        chooser.failed(Quic, 0);
        chooser.failed(Local, 1);
        assert_eq!(chooser.choose(&ways(1, 0, 80), LONG, 2), Some(Quic));
        assert_eq!(chooser.choose(&[], LONG, 2), None);
    }
}
