//! Chooses the path of a call: the cheapest one that is healthy and meets the caller's deadline.
//!
//! This module is pure: the caller supplies costs, times (in nanoseconds) and outcomes. There are
//! three rules:
//!
//! * *Set-up is amortized.* A path that is not set up is charged its set-up cost, minus what it
//!   would have saved on the calls so far. One small pull therefore sets up nothing extra, while a
//!   client that keeps pulling pays the set-up once the missed savings cover it. A single large
//!   call may justify it alone.
//! * *Hysteresis.* Another path must be a fifth cheaper than the one that was taken last.
//! * *Circuit breaker.* A path that failed is suspended, for longer after each failure, and is then
//!   probed by one call. A call always gets a path: if all are suspended, it takes the one whose
//!   suspension ends first.

use crate::limits::{PATH_REST_FIRST, PATH_REST_MAX};
use crate::options::Transport;

/// The estimated cost of one path for one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PathEstimate {
    pub(crate) path: Transport,
    /// The expected time of this call: from observations if there are any, otherwise predicted.
    pub(crate) call_ns: u64,
    /// The time to set the path up; 0 if it is already set up.
    pub(crate) setup_ns: u64,
}

/// The state of the choice among the paths to one destination.
#[derive(Debug, Default)]
pub(crate) struct Chooser {
    taken: Option<Transport>,
    by_path: [PathState; Transport::TcpClear as usize + 1],
}

#[derive(Debug, Clone, Copy, Default)]
struct PathState {
    /// The time that this path would have saved on earlier calls, had it been set up.
    spared_ns: u64,
    /// Failures since the last call that worked.
    failures: u32,
    /// After a failure: the time from which a call may probe the path.
    probe_ns: u64,
}

impl PathState {
    fn is_healthy(&self, now_ns: u64) -> bool {
        self.failures == 0 || now_ns >= self.probe_ns
    }

    /// Suspends the path: after a failure, and while one call probes it.
    fn suspend(&mut self, now_ns: u64) {
        let longer = PATH_REST_FIRST.saturating_mul(1 << self.failures.saturating_sub(1).min(16));
        self.probe_ns = now_ns + longer.min(PATH_REST_MAX).as_nanos() as u64;
    }
}

impl Chooser {
    /// Chooses among `ways` for a call with `left_ns` until its deadline. `None` if `ways` is
    /// empty.
    pub(crate) fn choose(
        &mut self,
        ways: &[PathEstimate],
        left_ns: u64,
        now_ns: u64,
    ) -> Option<Transport> {
        let chosen = self.best(ways, left_ns, now_ns)?;
        for way in ways {
            let known = &mut self.by_path[way.path as usize];
            known.spared_ns = if way.setup_ns == 0 || way.path == chosen.path {
                0 // the set-up is paid
            } else {
                known.spared_ns + chosen.call_ns.saturating_sub(way.call_ns)
            };
        }
        let known = &mut self.by_path[chosen.path as usize];
        if known.failures > 0 {
            known.suspend(now_ns); // keep other calls off while this one probes
        }
        self.taken = Some(chosen.path);
        self.taken
    }

    /// Returns the path that [`Chooser::choose`] would take, without changing any state.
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
            // Hysteresis: the path in use gets a discount of a fifth.
            if self.taken == Some(way.path) {
                cost - cost / 5
            } else {
                cost
            }
        };
        let cheapest = healthy().filter(in_time).min_by_key(|way| cost(way));
        // If no path meets the deadline, take the fastest. If none is healthy, take the next one
        // that is due for a probe.
        cheapest
            .or_else(|| healthy().min_by_key(|way| way.setup_ns + way.call_ns))
            .or_else(|| ways.iter().min_by_key(|way| known(way).probe_ns))
            .copied()
    }

    /// Whether the path is suspended after a failure.
    pub(crate) fn is_suspended(&self, path: Transport, now_ns: u64) -> bool {
        !self.by_path[path as usize].is_healthy(now_ns)
    }

    /// Whether the last call by this path failed.
    pub(crate) fn has_failed(&self, path: Transport) -> bool {
        self.by_path[path as usize].failures > 0
    }

    /// Records that a call over this path succeeded.
    pub(crate) fn worked(&mut self, path: Transport) {
        self.by_path[path as usize].failures = 0;
    }

    /// Records a failure of the path itself (not of the request), and suspends the path.
    pub(crate) fn failed(&mut self, path: Transport, now_ns: u64) {
        let known = &mut self.by_path[path as usize];
        known.failures += 1;
        known.suspend(now_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Transport::{Local, Quic};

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
        // Neither path meets the deadline, so the faster one is taken.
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

    /// A failed path is suspended, then probed by one call at a time. Suspensions grow longer.
    #[test]
    fn a_broken_path_is_probed_by_one_call() {
        let mut chooser = Chooser::default();
        let ways = ways(1, 0, 80);
        let rest = PATH_REST_FIRST.as_nanos() as u64;
        chooser.failed(Local, 0);
        assert!(chooser.is_suspended(Local, rest - 1));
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
        assert!(!chooser.is_suspended(Local, 99 + PATH_REST_MAX.as_nanos() as u64));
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
