//! Retries: whether a call that failed is tried again, and when. At most three tries, jittered,
//! inside the deadline, from a budget of 10 % of traffic (DESIGN 11).
//!
//! Pure: time and randomness are handed in. Pulls, pushes, loads and scans do the waiting.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use mneme_proto::refusal::Refusal;

use crate::error::NodeFault;
use crate::limits::{
    PAUSE_FIRST, PAUSE_MAX, RETRY_FLOOR_PER_S, RETRY_RESERVE, RETRY_SHARE, TRIES_MAX,
};

/// Retries that all calls of a client share, so that an outage does not multiply its load (B077).
#[derive(Debug)]
pub(crate) struct Budget(Mutex<Purse>);

#[derive(Debug)]
struct Purse {
    tokens: f64,
    seen: Instant,
}

impl Budget {
    pub(crate) fn new(now: Instant) -> Self {
        Self(Mutex::new(Purse {
            tokens: RETRY_RESERVE,
            seen: now,
        }))
    }

    /// A call earns its share.
    pub(crate) fn earn(&self) {
        let mut purse = self.purse();
        purse.tokens = (purse.tokens + RETRY_SHARE).min(RETRY_RESERVE);
    }

    /// Whether a retry may be made; takes it from the budget.
    pub(crate) fn spend(&self, now: Instant) -> bool {
        let mut purse = self.purse();
        let idle_s = now.saturating_duration_since(purse.seen).as_secs_f64();
        purse.seen = now;
        purse.tokens = (purse.tokens + idle_s * RETRY_FLOOR_PER_S).min(RETRY_RESERVE);
        if purse.tokens < 1.0 {
            return false;
        }
        purse.tokens -= 1.0;
        true
    }

    fn purse(&self) -> std::sync::MutexGuard<'_, Purse> {
        self.0
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// The tries of one call.
#[derive(Debug, Clone)]
pub(crate) struct Tries {
    made: u32,
    /// Whether a try was left uncounted.
    redirected: bool,
    deadline: Instant,
}

impl Tries {
    pub(crate) fn new(deadline: Instant) -> Self {
        Self {
            made: 0,
            redirected: false,
            deadline,
        }
    }

    /// Begins a try and says until when it may take: half of what is left while others may
    /// follow, so that a peer that fell silent does not use up the whole deadline.
    pub(crate) fn begin(&mut self, now: Instant) -> Instant {
        self.made += 1;
        if self.made >= TRIES_MAX {
            return self.deadline;
        }
        now + self.deadline.saturating_duration_since(now) / 2
    }

    /// Notes what a try came to. Once, a last try does not count if a node has answered it with a
    /// newer epoch: the tries before were spent on that node's restart, and it serves again.
    pub(crate) fn ended<'a>(&mut self, mut faults: impl Iterator<Item = &'a NodeFault>) {
        let moved = |f: &NodeFault| matches!(f, NodeFault::Refused(Refusal::WrongEpoch { .. }));
        if self.made == TRIES_MAX && !self.redirected && faults.any(moved) {
            (self.made, self.redirected) = (self.made - 1, true);
        }
    }

    /// The pause before the next try, or `None` if there shall be none. `chance` is uniform in
    /// `[0, 1)`.
    pub(crate) fn pause(&self, now: Instant, budget: &Budget, chance: f64) -> Option<Duration> {
        let full = PAUSE_FIRST
            .saturating_mul(1 << self.made.min(16))
            .min(PAUSE_MAX);
        let pause = jittered(full, chance);
        let inside = now + pause < self.deadline;
        (self.made < TRIES_MAX && inside && budget.spend(now)).then_some(pause)
    }
}

/// A pause of at most `full`, half of it jitter: tries spread, and none comes at once. `chance` is
/// uniform in `[0, 1)`.
pub(crate) fn jittered(full: Duration, chance: f64) -> Duration {
    full.mul_f64(0.5 + 0.5 * chance.clamp(0.0, 1.0))
}

/// Whether a node's fault may be cured by a newer map, which the next try is to wait for.
pub(crate) fn wants_new_map(fault: &NodeFault) -> bool {
    match fault {
        NodeFault::Refused(refusal) => refusal.wants_new_map(),
        // An answer of another shape may be that of a table that was sealed meanwhile.
        NodeFault::Malformed(_) => true,
        // It may be back.
        NodeFault::Dead => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_tries_inside_the_deadline() {
        let start = Instant::now();
        let budget = Budget::new(start);
        let mut tries = Tries::new(start + Duration::from_secs(4));
        assert_eq!(tries.begin(start), start + Duration::from_secs(2));
        assert!(tries.pause(start, &budget, 0.5).is_some());
        tries.begin(start);
        assert!(tries.pause(start, &budget, 0.5).is_some());
        assert_eq!(tries.begin(start), start + Duration::from_secs(4));
        assert!(tries.pause(start, &budget, 0.5).is_none());
    }

    #[test]
    fn no_pause_crosses_the_deadline() {
        let start = Instant::now();
        let budget = Budget::new(start);
        let mut tries = Tries::new(start + Duration::from_millis(1));
        tries.begin(start);
        assert!(tries.pause(start, &budget, 0.0).is_none());
    }

    /// B077: under a total outage retries are a tenth of the calls.
    #[test]
    fn retries_stay_within_a_tenth_of_traffic() {
        let start = Instant::now();
        let budget = Budget::new(start);
        let mut retries = 0;
        for _ in 0..10_000 {
            budget.earn();
            while budget.spend(start) {
                retries += 1;
            }
        }
        assert!(retries <= 1000 + RETRY_RESERVE as u32, "{retries}");
        // An idle client may retry again after a while.
        assert!(budget.spend(start + Duration::from_secs(1)));
    }

    #[test]
    fn pauses_are_jittered_and_grow() {
        let start = Instant::now();
        let budget = Budget::new(start);
        let mut tries = Tries::new(start + Duration::from_secs(60));
        tries.begin(start);
        let low = tries.pause(start, &budget, 0.0).expect("first retry");
        let high = tries.pause(start, &budget, 0.999).expect("first retry");
        assert!(low < high && high < PAUSE_MAX);
        tries.begin(start);
        assert!(tries.pause(start, &budget, 0.0).expect("second retry") > low);
    }
}
