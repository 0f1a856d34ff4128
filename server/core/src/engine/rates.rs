//! A node's share of one rate of a tenant, as a token bucket. There is no I/O and no clock.
//!
//! A request is admitted while the bucket is not in debt, and may then take more than it holds. So
//! a frame of any size passes, and the mean rate still holds.

use std::time::{Duration, Instant};

use crate::limits::{RATE_BURST, RATE_GROWTH, RATE_HEADROOM, RATE_HOLD_MAX, RATE_RETRIES_SPREAD};

/// The tokens are rows or bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct TokenBucket {
    per_s: f64,
    /// Negative while the bucket is in debt.
    tokens: f64,
    refilled_at: Instant,
    /// The tokens that were added since the last report. A full bucket adds none.
    added: f64,
    is_throttled: bool,
    /// The expected time by which all refused requests will have been retried and served.
    promised_until: Instant,
}

impl TokenBucket {
    /// A full bucket.
    pub(super) fn new(per_s: f64, now: Instant) -> Self {
        Self {
            per_s,
            tokens: per_s * RATE_BURST.as_secs_f64(),
            refilled_at: now,
            added: 0.0,
            is_throttled: false,
            promised_until: now,
        }
    }

    fn refill(&mut self, now: Instant) {
        let since = now.saturating_duration_since(self.refilled_at);
        let full = self.per_s * RATE_BURST.as_secs_f64();
        let tokens = (self.tokens + self.per_s * since.as_secs_f64()).min(full);
        self.added += (tokens - self.tokens).max(0.0);
        self.tokens = tokens;
        self.refilled_at = self.refilled_at.max(now);
    }

    /// Changes the rate. A debt stays.
    pub(super) fn set_rate(&mut self, per_s: f64, now: Instant) {
        self.refill(now);
        self.per_s = per_s;
    }

    /// How long a request must wait until the debt is paid.
    pub(super) fn wait(&mut self, now: Instant) -> Duration {
        self.refill(now);
        self.is_throttled |= self.tokens < 0.0;
        self.time_of((-self.tokens).max(0.0))
    }

    fn time_of(&self, tokens: f64) -> Duration {
        Duration::try_from_secs_f64(tokens / self.per_s).unwrap_or(Duration::MAX)
    }

    /// Returns the retry delay for a refused request. The retry comes when at most `RATE_HOLD_MAX`
    /// of debt remains, and after earlier retries. If all retried at once, some might starve.
    pub(super) fn retry_after(&mut self, tokens: u64, now: Instant) -> Duration {
        let earliest = self.wait(now).saturating_sub(RATE_HOLD_MAX);
        let after = earliest.max(self.promised_until.saturating_duration_since(now));
        let served = after.saturating_add(self.time_of(tokens as f64));
        self.promised_until = now + served.min(RATE_RETRIES_SPREAD);
        after
    }

    pub(super) fn take(&mut self, tokens: u64) {
        self.tokens -= tokens as f64;
    }

    /// The rate that the node asks the catalogue for, and whether a request had to wait. `used` is
    /// what was admitted in the `interval` since the last call.
    pub(super) fn report(&mut self, used: u64, interval: Duration, now: Instant) -> (u64, bool) {
        self.refill(now);
        // A large frame counts as using the full rate until its debt is paid off.
        let used = std::mem::take(&mut self.added).max(used as f64);
        let is_throttled = std::mem::take(&mut self.is_throttled);
        let factor = if is_throttled {
            RATE_GROWTH
        } else {
            RATE_HEADROOM
        };
        let wanted = used * factor / interval.as_secs_f64();
        (wanted as u64, is_throttled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-12: a client that waits as long as it is told averages the set rate, at any frame size.
    #[test]
    fn the_mean_rate_holds() {
        for frame in [1, 48, 5_000] {
            let start = Instant::now();
            let (mut bucket, mut now, mut taken) = (TokenBucket::new(1000.0, start), start, 0);
            while now < start + Duration::from_secs(100) {
                now += bucket.wait(now);
                bucket.wait(now);
                bucket.take(frame);
                taken += frame;
            }
            let rate = taken as f64 / (now + bucket.wait(now) - start).as_secs_f64();
            assert!((995.0..1005.0).contains(&rate), "{frame}: {rate}");
        }
    }

    /// I-13: clients that send again at once do not starve those that were told to retry later.
    #[test]
    fn refused_clients_get_their_share() {
        let start = Instant::now();
        let (mut bucket, latency) = (TokenBucket::new(10_000.0, start), RATE_HOLD_MAX / 100);
        let mut clients = [(start, 0); 8];
        while let Some((at, served)) = clients.iter_mut().min_by_key(|(at, _)| *at)
            && *at < start + Duration::from_secs(20)
        {
            let wait = bucket.wait(*at);
            if wait <= RATE_HOLD_MAX {
                bucket.take(400);
                (*at, *served) = (*at + wait + latency, *served + 400);
            } else {
                *at += bucket.retry_after(400, *at) + latency;
            }
        }
        let is_even = |(_, served): &(Instant, u64)| (20_000..30_000).contains(served);
        assert!(clients.iter().all(is_even), "{clients:?}");
    }

    #[test]
    fn an_idle_bucket_allows_only_a_short_burst() {
        let start = Instant::now();
        let (mut bucket, later) = (TokenBucket::new(1000.0, start), start + RATE_BURST * 100);
        assert_eq!(bucket.wait(later), Duration::ZERO);
        bucket.take(1200);
        assert_eq!(bucket.wait(later), Duration::from_secs(1));
        let second = Duration::from_secs(1);
        assert_eq!(bucket.report(1200, second, later), (2400, true));
    }
}
