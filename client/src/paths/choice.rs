//! Chooses the cheapest of the paths that a call can take.
//!
//! This module is pure: the caller supplies the costs, in nanoseconds. There are two rules:
//!
//! * *Set-up is amortized.* A path that is not set up is charged its set-up cost, minus what it
//!   would have saved on the calls so far. One small pull therefore sets up nothing extra, while a
//!   client that keeps pulling pays the set-up once the missed savings cover it. A single large
//!   call may justify it alone.
//! * *Hysteresis.* Another path must be a fifth cheaper than the one that was taken last.

use std::time::Duration;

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

impl PathEstimate {
    /// A path that is set up.
    pub(crate) const fn ready(path: Transport, call_ns: u64) -> Self {
        Self {
            path,
            call_ns,
            setup_ns: 0,
        }
    }

    /// Whether a call should wait for this path's set-up: set-up and call together end within the
    /// time `left`, or sooner than on `rival`.
    pub(crate) fn is_worth_waiting(&self, left: Duration, rival: &Self) -> bool {
        let total_ns = |way: &Self| way.setup_ns + way.call_ns;
        total_ns(self) <= total_ns(rival).max(left.as_nanos() as u64)
    }
}

/// The state of the choice among the paths to one destination.
#[derive(Debug, Default)]
pub(crate) struct Chooser {
    taken: Option<Transport>,
    /// For each path, the time that it would have saved on earlier calls, had it been set up.
    spared_ns: [u64; Transport::TcpClear as usize + 1],
}

impl Chooser {
    /// Chooses among `ways`, of which `None` stands for a path that cannot be taken.
    pub(crate) fn choose(&mut self, ways: &[Option<PathEstimate>]) -> Option<Transport> {
        let chosen = self.cheapest(ways)?;
        for way in ways.iter().flatten() {
            let spared_ns = &mut self.spared_ns[way.path as usize];
            *spared_ns = if way.setup_ns == 0 || way.path == chosen.path {
                0 // the set-up is paid
            } else {
                *spared_ns + chosen.call_ns.saturating_sub(way.call_ns)
            };
        }
        self.taken = Some(chosen.path);
        self.taken
    }

    /// Returns the path that [`Chooser::choose`] would take, without changing any state.
    pub(crate) fn best(&self, ways: &[Option<PathEstimate>]) -> Option<Transport> {
        self.cheapest(ways).map(|way| way.path)
    }

    fn cheapest(&self, ways: &[Option<PathEstimate>]) -> Option<PathEstimate> {
        let cost = |way: &PathEstimate| {
            let spared_ns = self.spared_ns[way.path as usize];
            let cost = way.setup_ns.saturating_sub(spared_ns) + way.call_ns;
            if self.taken == Some(way.path) {
                cost - cost / 5
            } else {
                cost
            }
        };
        ways.iter().flatten().copied().min_by_key(cost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Transport::{Local, Quic, Rdma, Tcp};

    fn way(path: Transport, call_us: u64, setup_us: u64) -> Option<PathEstimate> {
        Some(PathEstimate {
            path,
            call_ns: call_us * 1000,
            setup_ns: setup_us * 1000,
        })
    }

    fn ways(local_us: u64, setup_us: u64, quic_us: u64) -> [Option<PathEstimate>; 2] {
        [way(Local, local_us, setup_us), way(Quic, quic_us, 0)]
    }

    /// One small call does not pay a set-up; the calls that follow do, once.
    #[test]
    fn set_up_is_paid_from_what_it_saves() {
        let mut chooser = Chooser::default();
        let before = (0..100)
            .position(|_| chooser.choose(&ways(1, 500, 80)) == Some(Local))
            .expect("it pays one day");
        assert!((3..10).contains(&before), "after {before} calls");
        assert_eq!(chooser.choose(&ways(1, 0, 80)), Some(Local));
        // A call that is worth the set-up by itself pays it at once.
        assert_eq!(
            Chooser::default().choose(&ways(900, 500, 9000)),
            Some(Local)
        );
    }

    #[test]
    fn a_path_with_a_long_set_up_follows_one_with_a_short_one() {
        let mut chooser = Chooser::default();
        let mut ways = [way(Rdma, 10, 5000), way(Tcp, 30, 500), way(Quic, 80, 0)];
        let mut taken = Vec::new();
        for _ in 0..1000 {
            let path = chooser.choose(&ways).expect("three paths");
            let chosen = ways.iter_mut().flatten().find(|way| way.path == path);
            chosen.expect("one of them").setup_ns = 0;
            taken.push(path);
        }
        taken.dedup();
        assert_eq!(taken, [Quic, Tcp, Rdma]);
    }

    #[test]
    fn no_call_waits_for_a_set_up_beyond_its_deadline() {
        let waits = |quic_us, left_us| {
            let [local, quic] = ways(1, 500, quic_us).map(Option::unwrap);
            local.is_worth_waiting(Duration::from_micros(left_us), &quic)
        };
        assert!(waits(80, 600) && !waits(80, 400));
        // Neither path meets the deadline, so the faster one is taken.
        assert!(waits(900, 10) && !waits(80, 10));
    }

    #[test]
    fn a_slightly_cheaper_path_does_not_replace_the_current_one() {
        let mut chooser = Chooser::default();
        assert_eq!(chooser.choose(&ways(100, 0, 110)), Some(Local));
        assert_eq!(chooser.choose(&ways(100, 0, 90)), Some(Local));
        assert_eq!(chooser.choose(&ways(100, 0, 70)), Some(Quic));
        assert_eq!(chooser.choose(&ways(90, 0, 100)), Some(Quic));
    }
}
