//! What callers do about a peer or a path that fails: back-off, circuit breaker and hedged request.
//!
//! Back-off and breaker read no clock and draw no random number.

use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_host::sync::lock;
use tokio::time::timeout_at;

use crate::limits::SUSPENSIONS;

/// The pause `first`, doubled `doublings` times and capped at `longest`.
#[must_use]
pub fn exponential([first, longest]: [Duration; 2], doublings: u32) -> Duration {
    first.saturating_mul(1 << doublings.min(31)).min(longest)
}

/// A pause between half of `full` and `full`, so that retries spread out and none is immediate.
/// `chance` is uniform in `[0, 1)`.
#[must_use]
pub fn jittered(full: Duration, chance: f64) -> Duration {
    full.mul_f64(0.5 + 0.5 * chance.clamp(0.0, 1.0))
}

/// The circuit breaker of one path (a transport to a peer). A failure suspends the path, and each
/// further failure doubles the suspension, up to a maximum. The doubling starts over once the path
/// has gone that maximum time without a suspension.
#[derive(Debug)]
pub struct Breaker {
    suspensions: [Duration; 2],
    /// The end of the suspension, or 0 if the path works. Calls on a working path read only this.
    until_ns: AtomicU64,
    failures: Mutex<Failures>,
}

#[derive(Debug, Default)]
struct Failures {
    count: u32,
    /// When the suspension for the latest failure ends.
    suspended_until_ns: u64,
}

impl Default for Breaker {
    fn default() -> Self {
        Self::new(SUSPENSIONS[0])
    }
}

impl Breaker {
    /// A breaker whose first suspension has this length.
    #[must_use]
    pub fn new(first: Duration) -> Self {
        Self {
            suspensions: [first, SUSPENSIONS[1]],
            until_ns: AtomicU64::new(0),
            failures: Mutex::default(),
        }
    }

    /// Whether the path has failed, and has not worked since.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.until_ns.load(Ordering::Relaxed) != 0
    }

    /// Whether the path is suspended, so that calls must not use it.
    #[must_use]
    pub fn is_suspended(&self, now_ns: u64) -> bool {
        now_ns < self.until_ns.load(Ordering::Relaxed)
    }

    /// Records a failure of the path itself, not of a request. Calls that fail together count once.
    pub fn failed(&self, now_ns: u64) {
        let mut failures = lock(&self.failures);
        if let Some(since_ns) = now_ns.checked_sub(failures.suspended_until_ns) {
            let is_recent = Duration::from_nanos(since_ns) <= self.suspensions[1];
            let count = failures.count * u32::from(is_recent) + 1;
            let suspended_until_ns = now_ns + self.suspension_ns(count);
            *failures = Failures {
                count,
                suspended_until_ns,
            };
        }
        (self.until_ns).store(failures.suspended_until_ns, Ordering::Relaxed);
    }

    /// Records that a call tries the path. A failed path is suspended for other calls meanwhile.
    pub fn probe(&self, now_ns: u64) {
        if self.has_failed() {
            let failures = lock(&self.failures);
            if failures.count > 0 {
                let until_ns = now_ns + self.suspension_ns(failures.count);
                self.until_ns.store(until_ns, Ordering::Relaxed);
            }
        }
    }

    /// Marks the path as working if its suspension has ended, but keeps its failure count. A
    /// network that passes handshakes and drops large frames is thus suspended longer each time.
    pub fn resume(&self, now_ns: u64) {
        let if_ended = |until_ns| (1..=now_ns).contains(&until_ns).then_some(0);
        // An error only says that there was nothing to resume.
        let _ = (self.until_ns).try_update(Ordering::Relaxed, Ordering::Relaxed, if_ended);
    }

    /// Records that a path which had failed works, and forgets its failures.
    pub fn worked(&self) {
        if self.has_failed() {
            let mut failures = lock(&self.failures);
            *failures = Failures::default();
            self.until_ns.store(0, Ordering::Relaxed);
        }
    }

    fn suspension_ns(&self, failures: u32) -> u64 {
        exponential(self.suspensions, failures - 1).as_nanos() as u64
    }
}

/// Runs `first`, and starts `second` if `first` fails (passing it the error) or is unfinished at
/// `hedged_at`. Returns the earlier result. A slow `first` keeps running, because the delay may lie
/// with the peer and not with the path.
pub async fn hedge<T, E, F: Future<Output = T>>(
    first: impl Future<Output = Result<T, E>>,
    hedged_at: Instant,
    second: impl FnOnce(Option<E>) -> F,
) -> T {
    let mut first = pin!(first);
    let error = match timeout_at(hedged_at.into(), &mut first).await {
        Ok(Ok(outcome)) => return outcome,
        Ok(Err(error)) => Some(error),
        Err(_) => None,
    };
    let is_late = error.is_none();
    // Boxed, so that calls which need no second request do not carry its state.
    let second = Box::pin(second(error));
    tokio::select! {
        biased;
        Ok(outcome) = first, if is_late => {
            mneme_host::reached("an answer after its request was repeated by QUIC");
            outcome
        }
        outcome = second => outcome,
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    const FIRST: u64 = SUSPENSIONS[0].as_nanos() as u64;
    const LONGEST: u64 = SUSPENSIONS[1].as_nanos() as u64;

    /// Fails the path at `now_ns`, and checks the length of its suspension.
    fn fail(breaker: &Breaker, now_ns: u64, length_ns: u64) -> u64 {
        breaker.failed(now_ns);
        let end_ns = now_ns + length_ns;
        assert!(breaker.is_suspended(end_ns - 1) && !breaker.is_suspended(end_ns));
        end_ns
    }

    #[test]
    fn suspensions_double_up_to_the_longest() {
        let (breaker, mut now_ns) = (Breaker::default(), 0);
        for doublings in 0..40 {
            let length_ns = (FIRST << doublings.min(10)).min(LONGEST);
            now_ns = fail(&breaker, now_ns, length_ns);
        }
        breaker.worked();
        assert!(!breaker.has_failed());
        fail(&breaker, now_ns, FIRST);
    }

    #[test]
    fn calls_that_fail_together_count_once() {
        let breaker = Breaker::default();
        for now_ns in 0..16 {
            fail(&breaker, now_ns, FIRST - now_ns);
        }
    }

    #[test]
    fn one_call_probes_a_path_that_has_failed() {
        let breaker = Breaker::default();
        breaker.probe(0);
        assert!(!breaker.is_suspended(0));
        let now_ns = fail(&breaker, 0, FIRST);
        breaker.probe(now_ns);
        assert!(breaker.is_suspended(now_ns));
        fail(&breaker, now_ns + 1, 2 * FIRST);
    }

    #[test]
    fn a_resumed_path_remembers_its_failures_for_a_time() {
        let breaker = Breaker::default();
        let now_ns = fail(&breaker, 0, FIRST);
        // A handshake that began before the failure does not lift the suspension.
        breaker.resume(now_ns - 1);
        assert!(breaker.is_suspended(now_ns - 1));
        breaker.resume(now_ns);
        assert!(!breaker.has_failed());
        let now_ns = fail(&breaker, now_ns, 2 * FIRST);
        fail(&breaker, now_ns + LONGEST + 1, FIRST);
    }

    #[tokio::test]
    async fn a_second_request_follows_only_a_first_that_fails_or_is_late() {
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_mins(10));
        let second = |error: Option<u8>| ready(error.map_or("after silence", |_| "after an error"));
        assert_eq!(hedge(ready(Ok("first")), later, second).await, "first");
        assert_eq!(hedge(ready(Err(1)), later, second).await, "after an error");
        assert_eq!(hedge(pending(), now, second).await, "after silence");
    }

    #[tokio::test]
    async fn a_late_first_request_wins_unless_it_fails() {
        for (outcome, winner) in [(Ok("first"), "first"), (Err(()), "second")] {
            let (end, ended) = oneshot::channel();
            let first = async { ended.await.expect("the second request ends it") };
            let second = |_| {
                end.send(outcome).expect("the first request goes on");
                ready("second")
            };
            assert_eq!(hedge(first, Instant::now(), second).await, winner);
        }
    }
}
