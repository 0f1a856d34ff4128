//! The limit on the bandwidth that one node uses for copying shards, and its pauses for pushes.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_host::limit;
use mneme_host::sync::lock;
use mneme_proto::maintenance::ClusterSettings;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::limits::{COPY_PAUSE_FACTOR, COPY_PAUSE_MAX, COPY_PIECE_BYTES, COPY_TURN_WAIT};

/// Spaces out the pieces that a node sends and receives. All its copies share it.
#[derive(Debug)]
pub struct Pacer {
    bytes_per_s: AtomicU64,
    /// When the bandwidth limit allows the next piece, given all pieces so far.
    paid_at: Mutex<Option<Instant>>,
    /// When the pause for pushes ends.
    paused_until: Mutex<Option<Instant>>,
    received_bytes: AtomicU64,
    /// One permit for each serving thread: see [`Pacer::turn`].
    pub(crate) turns: Semaphore,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            bytes_per_s: ClusterSettings::default().copy_bytes_per_s.into(),
            paid_at: Mutex::default(),
            paused_until: Mutex::default(),
            received_bytes: AtomicU64::new(0),
            turns: Semaphore::new(0),
        }
    }
}

impl Pacer {
    /// Waits for a turn to begin, check or load a new copy. Dozens of small moves begin
    /// together, and their threads would leave the serving threads a small share of the cores.
    pub async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        let acquired = timeout(COPY_TURN_WAIT, self.turns.acquire()).await;
        acquired.ok()?.ok()
    }

    /// Sets the limit.
    pub fn set_rate(&self, bytes_per_s: u64) {
        let bytes_per_s = bytes_per_s.max(ClusterSettings::COPY_BYTES_PER_S_MIN);
        self.bytes_per_s.store(bytes_per_s, Ordering::Relaxed);
    }

    /// The size of a piece. Under a low limit it is small, so that the pauses stay short.
    pub fn piece_bytes(&self) -> usize {
        (self.bytes_per_s.load(Ordering::Relaxed) / 20).min(limit!(COPY_PIECE_BYTES)) as usize
    }

    /// Counts a piece that is sent at `now`. Returns how long the next one has to wait.
    pub fn send(&self, bytes: usize, now: Instant) -> Duration {
        if bytes == 0 {
            return Duration::ZERO;
        }
        let rate = self.bytes_per_s.load(Ordering::Relaxed);
        let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let mut paid_at = lock(&self.paid_at);
        let until = paid_at.map_or(now, |at| at.max(now)) + cost;
        *paid_at = Some(until);
        until - now
    }

    /// Like [`Pacer::send`], for a piece that has arrived.
    pub fn receive(&self, bytes: usize, now: Instant) -> Duration {
        self.received_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        self.send(bytes, now)
    }

    /// Pauses all copying of mutable rows, because a piece that took `took` has delayed a push. A
    /// push goes to many shards, so pausing only some transfers would not help it.
    pub(crate) fn pause(&self, took: Duration, now: Instant) {
        let mut until = lock(&self.paused_until);
        *until = (*until).max(Some(now + COPY_PAUSE_MAX.min(took * COPY_PAUSE_FACTOR)));
    }

    /// Whether copying has recently been paused for a push.
    pub(crate) fn has_paused(&self, now: Instant) -> bool {
        lock(&self.paused_until).is_some_and(|until| now < until + COPY_PAUSE_MAX)
    }

    /// When a piece that is due `at` may be sent. Pauses add at most twice `COPY_PAUSE_MAX`.
    pub(crate) fn after_pause(&self, at: Instant) -> Instant {
        let until = lock(&self.paused_until);
        until.map_or(at, |until| until.clamp(at, at + 2 * COPY_PAUSE_MAX))
    }

    /// The bytes that have arrived since the last call.
    pub fn take_received(&self) -> u64 {
        self.received_bytes.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_for_pushes_delay_a_piece_but_never_starve_it() {
        let pacer = Pacer::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        pacer.pause(Duration::from_millis(2), start);
        assert_eq!(
            [0, 19].map(|ms| pacer.after_pause(at(ms))),
            [at(10), at(19)]
        );
        pacer.pause(Duration::from_secs(1), at(10));
        assert_eq!(pacer.after_pause(start), at(60));
        pacer.pause(Duration::from_millis(9), at(99));
        assert_eq!(pacer.after_pause(start), at(100));
    }

    #[test]
    fn sent_and_received_pieces_share_the_limit_and_idle_time_earns_nothing() {
        let (pacer, start) = (Pacer::default(), Instant::now());
        pacer.set_rate(1 << 20);
        assert_eq!(pacer.send(1 << 19, start), Duration::from_millis(500));
        assert_eq!(pacer.receive(1 << 19, start), Duration::from_secs(1));
        let later = start + Duration::from_mins(1);
        assert_eq!(pacer.send(1 << 18, later), Duration::from_millis(250));
        assert_eq!((pacer.take_received(), pacer.take_received()), (1 << 19, 0));
    }
}
