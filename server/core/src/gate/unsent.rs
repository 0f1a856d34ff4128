//! The pieces of answers that a serving thread has handed to QUIC links and that their clients have
//! not acknowledged. A link sends what it has without asking the gate (the thread's scheduler among
//! tenants), so the gate decides the order only while these pieces are few.

use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::Notify;

use crate::limits::{UNSENT_FORGOTTEN, UNSENT_RECENT, UNSENT_TENANT_BYTES, UNSENT_THREAD_BYTES};

/// The last chunk of a piece. The link drops it when it is acknowledged.
struct Tracked {
    chunk: Bytes,
    _acknowledged: Arc<Acknowledged>,
}

#[derive(Debug)]
struct Acknowledged(Arc<Notify>);

impl AsRef<[u8]> for Tracked {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl Drop for Acknowledged {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

#[derive(Debug)]
struct Piece {
    queue: usize,
    bytes: usize,
    since: Instant,
    in_link: Weak<Acknowledged>,
}

/// The pieces of one thread.
#[derive(Debug, Default)]
pub(super) struct Unsent(Vec<Piece>);

impl Unsent {
    /// Counts a piece until its link has dropped it, which notifies `wake`.
    pub(super) fn track(
        &mut self,
        queue: usize,
        piece: &mut [Bytes],
        now: Instant,
        wake: &Arc<Notify>,
    ) {
        let bytes = piece.iter().map(Bytes::len).sum();
        let Some(last) = piece.last_mut() else { return };
        let acknowledged = Arc::new(Acknowledged(Arc::clone(wake)));
        self.0.push(Piece {
            queue,
            bytes,
            since: now,
            in_link: Arc::downgrade(&acknowledged),
        });
        *last = Bytes::from_owner(Tracked {
            chunk: std::mem::take(last),
            _acknowledged: acknowledged,
        });
    }

    /// Forgets the pieces that were acknowledged, and those of clients that do not read.
    pub(super) fn forget(&mut self, now: Instant) {
        self.0
            .retain(|p| p.in_link.strong_count() > 0 && now < p.since + UNSENT_FORGOTTEN);
    }

    /// Whether the tenant of `queue` may send another piece. Only recent pieces count against the
    /// thread's limit, so a slow reader soon blocks no tenant but its own (I-13).
    pub(super) fn has_room(&self, queue: usize, now: Instant) -> bool {
        let mut recent = 0;
        let mut own = 0;
        for piece in &self.0 {
            recent += usize::from(now < piece.since + UNSENT_RECENT) * piece.bytes;
            own += usize::from(piece.queue == queue) * piece.bytes;
        }
        recent < UNSENT_THREAD_BYTES && own < UNSENT_TENANT_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_holds_up_other_tenants_only_briefly() {
        let (mut unsent, now, wake) = (Unsent::default(), Instant::now(), Arc::default());
        let mut piece = [Bytes::from(vec![7; UNSENT_TENANT_BYTES])];
        unsent.track(0, &mut piece, now, &wake);
        assert_eq!(piece[0], vec![7; UNSENT_TENANT_BYTES]);
        let room = |unsent: &Unsent, at| [0, 1].map(|queue| unsent.has_room(queue, at));
        assert_eq!(room(&unsent, now), [false, false]);
        assert_eq!(room(&unsent, now + UNSENT_RECENT), [false, true]);
        drop(piece);
        unsent.forget(now);
        assert_eq!(room(&unsent, now), [true, true]);
    }
}
