//! Retries: whether a call that failed is tried again, and when.
//!
//! All calls pause by one jittered exponential [`Backoff`], and draw on one [`Budget`] of 10 % of
//! the calls. Pulls and pushes try until their deadline. Loads, scans and control requests are
//! *limited* to [`TRIES_MAX`] tries.
//!
//! This module does not wait and reads no clock: time and randomness are passed in.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mneme_host::sync::lock;
use mneme_net::retry::{exponential, jittered};
use mneme_proto::refusal::Refusal;

use crate::error::NodeFault;
use crate::limits::{
    PAUSE_FIRST, PAUSE_MAX, PAUSE_OVER_BUDGET, RATE_PAUSE_MAX, RETRIES_AFTER_FAIL_OVER,
    RETRY_FLOOR_PER_S, RETRY_RESERVE, RETRY_SHARE, RETRY_TIME_MIN, TRIES_MAX, TRY_HALVED_ABOVE,
};

/// Retries that all calls of a client share, so that an outage does not multiply its load.
#[derive(Debug)]
pub(crate) struct Budget {
    bucket: Mutex<TokenBucket>,
    /// Calls take no lock while nothing is retried.
    is_full: AtomicBool,
    /// What each call adds.
    share: f64,
}

#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    seen: Instant,
}

impl Budget {
    pub(crate) fn new(now: Instant) -> Self {
        Self::with_share(RETRY_SHARE, now)
    }

    pub(crate) fn with_share(share: f64, now: Instant) -> Self {
        let tokens = RETRY_RESERVE;
        Self {
            bucket: Mutex::new(TokenBucket { tokens, seen: now }),
            is_full: AtomicBool::new(true),
            share,
        }
    }

    /// Adds one call's share of a retry to the budget.
    pub(crate) fn earn(&self) {
        self.earn_for(1);
    }

    #[inline]
    pub(crate) fn earn_for(&self, calls: usize) {
        if !self.is_full.load(Ordering::Relaxed) {
            let mut bucket = lock(&self.bucket);
            bucket.tokens = (bucket.tokens + self.share * calls as f64).min(RETRY_RESERVE);
            (self.is_full).store(bucket.tokens >= RETRY_RESERVE, Ordering::Relaxed);
        }
    }

    /// Whether a retry may be made; takes it from the budget.
    pub(crate) fn spend(&self, now: Instant) -> bool {
        let mut bucket = lock(&self.bucket);
        self.is_full.store(false, Ordering::Relaxed);
        let idle_s = now.saturating_duration_since(bucket.seen).as_secs_f64();
        bucket.seen = now;
        bucket.tokens = (bucket.tokens + idle_s * RETRY_FLOOR_PER_S).min(RETRY_RESERVE);
        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }
}

/// How long a pull or a push is retried after a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Retry {
    /// The same request would fail in the same way.
    Never,
    /// [`TRIES_MAX`] tries: a fresh map, link or session may fix the fault, but waiting does not.
    Briefly,
    /// The node may come back, catch up, or get a successor.
    UntilDeadline,
}

impl Retry {
    /// Like [`Retry::of`], but if the shard has another replica (`has_spare`), an "out of service"
    /// refusal is retried until the deadline, because that replica will take over.
    pub(crate) fn of_copy(fault: &NodeFault, has_spare: bool) -> Self {
        match fault {
            NodeFault::Refused(refusal) if has_spare && refusal.is_out_of_service() => {
                Self::UntilDeadline
            }
            _ => Self::of(fault),
        }
    }

    pub(crate) fn of(fault: &NodeFault) -> Self {
        match fault {
            NodeFault::Deadline(_)
            | NodeFault::Unreachable(_)
            | NodeFault::Lost(_)
            | NodeFault::Dead => Self::UntilDeadline,
            NodeFault::Malformed(_) | NodeFault::Rejected(_) => Self::Briefly,
            NodeFault::NoPath { .. }
            | NodeFault::Forgotten
            | NodeFault::Unconfirmed(_)
            | NodeFault::ClientClosed => Self::Never,
            NodeFault::Refused(refusal) => match refusal {
                Refusal::TableState { .. }
                | Refusal::UnknownTable { .. }
                | Refusal::UnknownSession { .. } => Self::Briefly,
                _ if refusal.is_out_of_service() => Self::Briefly,
                _ if refusal.wants_new_map() || refusal.is_transient() => Self::UntilDeadline,
                _ => Self::Never,
            },
        }
    }
}

/// The retries of a call, or of one part of a push.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backoff {
    failures: u32,
    /// The failures of kind [`Retry::Briefly`].
    lasting_failures: u32,
    /// Up to this many failures, retries need no budget.
    free_failures: u32,
}

impl Backoff {
    /// A fresh back-off for retries at a new primary.
    pub(crate) fn after_fail_over() -> Self {
        Self {
            free_failures: RETRIES_AFTER_FAIL_OVER,
            ..Self::default()
        }
    }

    /// Returns when a try of a scan or a control request times out: halfway to a distant
    /// `deadline`, so that a silent link leaves time to retry. Pulls and pushes wait until their
    /// deadline.
    pub(crate) fn timeout(self, now: Instant, deadline: Instant) -> Instant {
        let left = deadline.saturating_duration_since(now);
        if left > TRY_HALVED_ABOVE {
            now + left / 2
        } else {
            deadline
        }
    }

    /// Counts a failed try. Returns whether another one may follow.
    pub(crate) fn failed(&mut self, retry: Retry) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.lasting_failures += u32::from(retry == Retry::Briefly);
        retry != Retry::Never && self.lasting_failures < TRIES_MAX
    }

    /// The pause before the next try. A retry that the [`Budget`] has not paid for waits longer.
    /// `chance` is uniform in `[0, 1)`.
    pub(crate) fn pause(self, is_paid: bool, chance: f64) -> Duration {
        if is_paid || self.failures <= self.free_failures {
            jittered(exponential([PAUSE_FIRST, PAUSE_MAX], self.failures), chance)
        } else {
            jittered(PAUSE_OVER_BUDGET, chance)
        }
    }

    /// Like [`Backoff::timeout`] for a limited call, whose last try gets all the remaining time.
    pub(crate) fn limited_timeout(self, now: Instant, deadline: Instant) -> Instant {
        if self.failures + 1 < TRIES_MAX {
            self.timeout(now, deadline)
        } else {
            deadline
        }
    }

    /// Counts a failed try of a limited call, and returns the pause before the next one. Returns
    /// `None` if the tries, the time or the budget are used up.
    pub(crate) fn limited_pause(
        &mut self,
        now: Instant,
        deadline: Instant,
        budget: &Budget,
        chance: f64,
    ) -> Option<Duration> {
        let has_tries = self.failed(Retry::Briefly);
        let pause = self.pause(true, chance);
        (has_tries && now + pause < deadline && budget.spend(now)).then_some(pause)
    }
}

/// When a retry after `pause` begins. It is `deadline` if too little time would be left for it.
pub(crate) fn retry_at(now: Instant, pause: Duration, deadline: Instant) -> Instant {
    if now + pause + pause.min(RETRY_TIME_MIN) < deadline {
        now + pause
    } else {
        deadline
    }
}

/// The pause that a rate limit's refusal asks for; `None` for any other refusal. `chance` is
/// uniform in `[0, 1)`. Such a retry needs no [`Budget`], because the node has said when it is due.
pub(crate) fn rate_pause(refusal: &Refusal, chance: f64) -> Option<Duration> {
    let pause = refusal.retry_after()?.min(RATE_PAUSE_MAX);
    Some(pause.mul_f64(1.0 + chance.clamp(0.0, 1.0) / 64.0))
}

/// The fault to report after two tries. The last try before a deadline is often too short to learn
/// anything, so its timeout does not replace a known cause.
pub(crate) fn fault_to_report(earlier: Option<NodeFault>, later: NodeFault) -> NodeFault {
    match earlier {
        Some(
            cause @ (NodeFault::Unreachable(_)
            | NodeFault::Refused(Refusal::Unavailable { .. } | Refusal::OverQuota { .. })),
        ) if later.is_deadline() => cause,
        _ => later,
    }
}

/// Whether a newer map may resolve the fault, so that the next try should wait for one.
pub(crate) fn wants_new_map(fault: &NodeFault) -> bool {
    match fault {
        NodeFault::Refused(refusal) => refusal.wants_new_map(),
        // An answer of another shape may be that of a table that was sealed meanwhile.
        NodeFault::Malformed(_) => true,
        // The node may have come back.
        NodeFault::Dead => true,
        // Another node may have taken over its address.
        NodeFault::Rejected(_) => true,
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
        let deadline = start + Duration::from_secs(4);
        let mut backoff = Backoff::default();
        for (timeout_s, is_retried) in [(2, true), (2, true), (4, false)] {
            let timeout = backoff.limited_timeout(start, deadline);
            assert_eq!(timeout, start + Duration::from_secs(timeout_s));
            let pause = backoff.limited_pause(start, deadline, &budget, 0.5);
            assert_eq!(pause.is_some(), is_retried);
        }
    }

    #[test]
    fn only_transient_faults_are_retried_without_bound() {
        let tries = |fault: NodeFault| {
            let mut backoff = Backoff::default();
            (1..1000).find(|_| !backoff.failed(Retry::of(&fault)))
        };
        let unavailable = |why: &str| NodeFault::Refused(Refusal::unavailable(why));
        assert_eq!(tries(NodeFault::Dead), None);
        assert_eq!(tries(unavailable("no lease")), None);
        assert_eq!(tries(unavailable("shard 1 is out of service")), Some(3));
        assert_eq!(tries(NodeFault::Rejected("revoked".into())), Some(3));
        assert_eq!(tries(NodeFault::Refused(Refusal::NoNodes)), Some(1));
    }

    #[test]
    fn no_retry_begins_just_before_the_deadline() {
        let (now, ms) = (Instant::now(), Duration::from_millis);
        assert_eq!(retry_at(now, ms(200), now + ms(400)), now + ms(200));
        assert_eq!(retry_at(now, ms(200), now + ms(210)), now + ms(210));
        assert_eq!(retry_at(now, ms(4), now + ms(10)), now + ms(4));
    }

    #[test]
    fn an_empty_budget_makes_the_pause_longer() {
        let mut backoff = Backoff::default();
        (0..100).for_each(|_| assert!(backoff.failed(Retry::UntilDeadline)));
        assert!(backoff.pause(true, 0.999) < PAUSE_MAX);
        assert!(backoff.pause(false, 0.0) >= PAUSE_MAX);
    }

    #[test]
    fn no_pause_crosses_the_deadline() {
        let start = Instant::now();
        let budget = Budget::new(start);
        let deadline = start + Duration::from_millis(1);
        let pause = Backoff::default().limited_pause(start, deadline, &budget, 0.0);
        assert_eq!(pause, None);
    }

    /// Under a total outage retries are a tenth of the calls.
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
        let mut backoff = Backoff::default();
        backoff.failed(Retry::Briefly);
        let low = backoff.pause(true, 0.0);
        let high = backoff.pause(true, 0.999);
        assert!(low < high && high < PAUSE_MAX);
        backoff.failed(Retry::Briefly);
        assert!(backoff.pause(true, 0.0) > low);
    }
}
