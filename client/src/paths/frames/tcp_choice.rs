//! Decides between TCP and QUIC for the frames to one node. It does no I/O and reads no clock.
//!
//! * TCP is set up once the calls so far would have paid for that.
//! * It then gets a trial of some pulls, because the first ones on a connection are slow. After
//!   the trial it is used unless QUIC was measured to be cheaper. If it goes unused for a while, it
//!   gets another trial.
//! * After a failure it is suspended, for longer after each further one. Successful calls do not
//!   shorten the next suspension, because a network may pass small frames and drop large ones.

use crate::limits::{PATH_REST_FIRST, PATH_REST_MAX, TCP_RETRIED_AFTER, TCP_TRIAL_PULLS};
use crate::options::Transport;
use crate::paths::choice::{Chooser, PathEstimate};

/// The state of the choice. Times are in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct TcpChoice {
    chooser: Chooser,
    is_open: bool,
    /// Pulls that were measured since the last trial began.
    measured: u32,
    /// When TCP last carried a call.
    used_ns: u64,
    /// Failures that followed one another closely.
    failures: u32,
    suspended_until_ns: u64,
}

impl TcpChoice {
    /// Whether a call should take TCP, or set it up. `ways` are the costs of TCP and of QUIC.
    pub(super) fn choose(&mut self, ways: [PathEstimate; 2], now_ns: u64) -> bool {
        if self.is_suspended(now_ns) {
            return false;
        }
        if now_ns.saturating_sub(self.used_ns) > TCP_RETRIED_AFTER.as_nanos() as u64 {
            self.measured = 0;
        }
        let ways = self.weighed(ways);
        self.chooser.choose(&ways, u64::MAX, now_ns) == Some(Transport::Tcp)
    }

    /// Checks whether a call would take TCP, without changing any state. The error says why not.
    pub(super) fn verdict(
        &self,
        ways: [PathEstimate; 2],
        insists: bool,
        now_ns: u64,
    ) -> Result<(), &'static str> {
        let best = self.chooser.best(&self.weighed(ways), u64::MAX, now_ns);
        match (self.is_open, self.failures) {
            (false, 1..) => Err("it failed: is the node's port open for TCP?"),
            _ if insists => Ok(()),
            (false, _) => Err("not worth its set-up yet"),
            _ if best.is_some_and(|way| way.path == Transport::Tcp) => Ok(()),
            _ => Err("dearer"),
        }
    }

    fn weighed(&self, [mut tcp, quic]: [PathEstimate; 2]) -> [PathEstimate; 2] {
        if self.is_open {
            tcp.setup_ns = 0;
        }
        if self.measured < TCP_TRIAL_PULLS {
            tcp.call_ns = tcp.call_ns.min(quic.call_ns / 2);
        }
        [tcp, quic]
    }

    pub(super) const fn is_open(&self) -> bool {
        self.is_open
    }

    pub(super) const fn is_suspended(&self, now_ns: u64) -> bool {
        now_ns < self.suspended_until_ns
    }

    /// Records that a connection was opened.
    pub(super) const fn opened(&mut self) {
        self.is_open = true;
    }

    /// Records an answer over TCP. `is_measured` says whether it counts towards the observed cost.
    pub(super) fn answered(&mut self, is_measured: bool, now_ns: u64) {
        self.measured = self.measured.saturating_add(is_measured.into());
        self.used_ns = now_ns;
    }

    /// Records a failure, and suspends TCP. Calls that fail together count as one failure.
    pub(super) fn failed(&mut self, now_ns: u64) {
        self.is_open = false;
        if self.is_suspended(now_ns) {
            return;
        }
        if now_ns - self.suspended_until_ns > PATH_REST_MAX.as_nanos() as u64 {
            self.failures = 0;
        }
        let rest = PATH_REST_FIRST.saturating_mul(1 << self.failures.min(16));
        self.suspended_until_ns = now_ns + rest.min(PATH_REST_MAX).as_nanos() as u64;
        self.failures += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ways(tcp_us: u64, quic_us: u64) -> [PathEstimate; 2] {
        let way = |path, call_us: u64, setup_ns| PathEstimate {
            path,
            call_ns: call_us * 1000,
            setup_ns,
        };
        [
            way(Transport::Tcp, tcp_us, 500_000),
            way(Transport::Quic, quic_us, 0),
        ]
    }

    #[test]
    fn one_small_call_sets_nothing_up_and_a_few_dozen_do() {
        let mut choice = TcpChoice::default();
        let before = (0..100).position(|_| choice.choose(ways(15, 50), 0));
        assert!(before.is_some_and(|calls| calls > 5), "{before:?}");
        assert!(TcpChoice::default().choose(ways(400, 1200), 0));
    }

    #[test]
    fn a_slower_tcp_is_left_after_its_trial_and_tried_again_later() {
        let mut choice = TcpChoice::default();
        choice.opened();
        for _ in 0..TCP_TRIAL_PULLS {
            assert!(choice.choose(ways(200, 50), 0));
            choice.answered(true, 0);
        }
        assert!(choice.choose(ways(20, 50), 1));
        assert!(!choice.choose(ways(200, 50), 1));
        assert_eq!(choice.verdict(ways(200, 50), false, 1), Err("dearer"));
        assert!(choice.choose(ways(200, 50), TCP_RETRIED_AFTER.as_nanos() as u64 + 1));
    }

    #[test]
    fn suspensions_grow_although_calls_succeed_between_failures() {
        let (mut choice, rest) = (TcpChoice::default(), PATH_REST_FIRST.as_nanos() as u64);
        (0..16).for_each(|_| choice.failed(0));
        assert!(!choice.choose(ways(1, 5000), rest - 1) && choice.choose(ways(1, 5000), rest));
        choice.opened();
        choice.answered(true, rest);
        choice.failed(rest);
        assert!(choice.is_suspended(3 * rest - 1) && !choice.is_suspended(3 * rest));
        let much_later = 4 * rest + PATH_REST_MAX.as_nanos() as u64;
        choice.failed(much_later);
        assert!(!choice.is_suspended(much_later + rest));
    }
}
