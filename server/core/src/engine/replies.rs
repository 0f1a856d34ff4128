//! Reply buffers: reused, bounded, and accounted separately from the pools (I-12).
//!
//! An answer is written once, into one buffer, and handed to the link without a copy. When the
//! peer has acknowledged it the buffer comes back, with its old contents: it is not cleared
//! again, so whoever fills one writes every byte of it.
//!
//! Each tenant has one budget for all threads, which takes no lock until it is used up. Each thread
//! has its own buffers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::refusal::Refusal;
use tokio::sync::Notify;

use crate::limits::{Budget, REPLY_BYTES_MAX, REPLY_OFFSET_BYTES, REPLY_UNIT_BYTES, REPLY_WAIT};

/// A memory budget for replies in flight.
#[derive(Debug)]
pub struct Replies {
    used_bytes: AtomicUsize,
    limit_bytes: AtomicUsize,
    /// The number of pulls that wait for budget. New pulls queue behind them, so that large replies
    /// do not starve.
    waiting: AtomicUsize,
    /// Held by the pull at the head of the queue.
    first: tokio::sync::Mutex<()>,
    freed: Notify,
}

/// Counts one pull as waiting until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

/// The idle buffers of one serving thread.
#[derive(Debug, Default)]
pub struct ReplyBuffers {
    idle: Mutex<Idle>,
    budget: Budget,
}

#[derive(Debug, Default)]
struct Idle {
    /// Buffers by the power of two that is their size without [`REPLY_OFFSET_BYTES`].
    by_size: BTreeMap<usize, Vec<Vec<u8>>>,
    bytes: usize,
}

/// A reservation of `bytes` of the reply budget, released on drop.
#[derive(Debug)]
pub struct ReplyPermit {
    of: Arc<Replies>,
    bytes: usize,
}

/// One reply. Dropping it returns its buffer for reuse.
#[derive(Debug)]
pub struct Reply {
    buffer: Vec<u8>,
    len: usize,
    home: Arc<ReplyBuffers>,
    _permit: ReplyPermit,
}

impl Default for Replies {
    fn default() -> Self {
        Self::with_limit(REPLY_BYTES_MAX)
    }
}

impl Replies {
    /// Creates a budget that allows `limit_bytes` of replies in flight.
    #[must_use]
    pub fn with_limit(limit_bytes: usize) -> Self {
        Self {
            used_bytes: AtomicUsize::new(0),
            limit_bytes: AtomicUsize::new(limit_bytes),
            waiting: AtomicUsize::new(0),
            first: tokio::sync::Mutex::default(),
            freed: Notify::new(),
        }
    }

    /// Changes the limit. Reservations that exceed it stay.
    pub(crate) fn set_limit(&self, limit_bytes: usize) {
        if self.limit_bytes.swap(limit_bytes, Ordering::Relaxed) < limit_bytes {
            self.freed.notify_one();
        }
    }

    /// Reserves `bytes` for a reply. If the budget is used up, waits briefly for clients to read
    /// earlier replies.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if not enough budget is released in time.
    pub async fn reserve(self: &Arc<Self>, bytes: usize) -> Result<ReplyPermit, Refusal> {
        // Sequentially consistent with a reservation's drop: either the drop sees this waiter, or
        // this waiter sees the released bytes.
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let _waiting = Waiting(&self.waiting);
        let wait = async {
            let _first = self.first.lock().await;
            loop {
                match self.take_budget(bytes) {
                    Some(permit) => return permit,
                    None => self.freed.notified().await,
                }
            }
        };
        let permit = tokio::time::timeout(REPLY_WAIT, wait).await;
        permit.map_err(|_| self.full())
    }

    /// [`Replies::reserve`] without waiting.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if the budget is used up or other pulls are waiting.
    pub fn try_reserve(self: &Arc<Self>, bytes: usize) -> Result<ReplyPermit, Refusal> {
        match self.waiting.load(Ordering::Relaxed) {
            0 => self.take_budget(bytes).ok_or_else(|| self.full()),
            _ => Err(self.full()),
        }
    }

    fn take_budget(self: &Arc<Self>, bytes: usize) -> Option<ReplyPermit> {
        let counted = bytes.next_multiple_of(REPLY_UNIT_BYTES);
        let limit_bytes = self.limit_bytes.load(Ordering::Relaxed);
        // Even a small budget admits one reply of any size.
        let more = |used| (used == 0 || used + counted <= limit_bytes).then_some(used + counted);
        let reserved = self
            .used_bytes
            .try_update(Ordering::SeqCst, Ordering::SeqCst, more);
        reserved.is_ok().then(|| ReplyPermit {
            of: Arc::clone(self),
            bytes,
        })
    }

    /// Bytes of answers under way.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    fn full(&self) -> Refusal {
        let why = format!(
            "{} B of answers wait for slow readers, and the limit is {} B: try again",
            self.used_bytes(),
            self.limit_bytes.load(Ordering::Relaxed)
        );
        Refusal::unavailable(why)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Drop for ReplyPermit {
    fn drop(&mut self) {
        let counted = self.bytes.next_multiple_of(REPLY_UNIT_BYTES);
        self.of.used_bytes.fetch_sub(counted, Ordering::SeqCst);
        if self.of.waiting.load(Ordering::SeqCst) > 0 {
            self.of.freed.notify_one();
        }
    }
}

impl ReplyBuffers {
    pub(super) fn within(budget: Budget) -> Self {
        Self {
            budget,
            ..Self::default()
        }
    }

    /// Returns a buffer of the reserved length, with arbitrary contents.
    #[must_use]
    pub fn take(self: &Arc<Self>, permit: ReplyPermit) -> Reply {
        let len = permit.bytes;
        let class = len.max(REPLY_UNIT_BYTES).next_power_of_two();
        let mut idle = lock(&self.idle);
        let reused = idle.by_size.get_mut(&class).and_then(Vec::pop);
        if reused.is_some() {
            idle.bytes -= class;
        }
        drop(idle);
        let buffer = reused.unwrap_or_else(|| vec![0; REPLY_OFFSET_BYTES + class]);
        Reply {
            buffer,
            len,
            home: Arc::clone(self),
            _permit: permit,
        }
    }
}

impl Reply {
    /// The whole answer, to be written.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buffer[REPLY_OFFSET_BYTES..][..self.len]
    }
}

impl AsMut<[u8]> for Reply {
    fn as_mut(&mut self) -> &mut [u8] {
        self.bytes_mut()
    }
}

impl AsRef<[u8]> for Reply {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[REPLY_OFFSET_BYTES..][..self.len]
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        let buffer = std::mem::take(&mut self.buffer);
        let class = buffer.len() - REPLY_OFFSET_BYTES;
        let mut idle = lock(&self.home.idle);
        if idle.bytes + class <= self.home.budget.idle_replies() {
            idle.bytes += class;
            idle.by_size.entry(class).or_default().push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_replies_do_not_overtake_a_waiting_large_one() {
        let replies = Arc::new(Replies::with_limit(4 * REPLY_UNIT_BYTES));
        let held = replies.try_reserve(1).expect("room");
        let mut large = Box::pin(replies.reserve(4 * REPLY_UNIT_BYTES));
        let at_once = std::time::Duration::ZERO;
        assert!(tokio::time::timeout(at_once, &mut large).await.is_err());
        assert!(replies.try_reserve(1).is_err());
        std::thread::spawn(move || drop(held));
        drop(large.await.expect("the room that another thread made"));
        assert!(replies.try_reserve(1).is_ok());
    }

    #[test]
    fn memory_is_reused_and_the_cap_holds() {
        let replies = Arc::new(Replies::with_limit(4 * REPLY_UNIT_BYTES));
        let buffers = Arc::<ReplyBuffers>::default();
        let reply = buffers.take(replies.try_reserve(3 * REPLY_UNIT_BYTES).expect("room"));
        let at = reply.as_ref().as_ptr();
        assert_eq!(replies.used_bytes(), 3 * REPLY_UNIT_BYTES);
        assert!(replies.try_reserve(2 * REPLY_UNIT_BYTES).is_err());
        // Handed to a link: the bytes live until the peer has them.
        let sent = bytes::Bytes::from_owner(reply);
        assert_eq!(replies.used_bytes(), 3 * REPLY_UNIT_BYTES);
        drop(sent);
        assert_eq!(replies.used_bytes(), 0);
        let again = buffers.take(replies.try_reserve(3 * REPLY_UNIT_BYTES - 1).expect("room"));
        assert_eq!(again.as_ref().as_ptr(), at);
        assert_eq!(again.as_ref().len(), 3 * REPLY_UNIT_BYTES - 1);
    }
}
