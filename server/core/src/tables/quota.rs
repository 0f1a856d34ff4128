//! A tenant's byte quota on a node (I-12). The catalogue keeps the account: a node claims the room
//! for new rows there, except for the few that each heartbeat's answer lets it add without asking.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::Claim;
use tokio::sync::{Mutex, mpsc, oneshot};

/// The value of [`ByteQuota::limit`] that stands for no limit.
const NO_LIMIT: u64 = u64::MAX;

/// A quota request with its reply channel. The reply says how many more rows need no new request.
pub(crate) type PendingClaim = (Claim, oneshot::Sender<Result<u64, Refusal>>);

/// The queue of quota requests for the catalogue. It needs no limit of its own: each table has one
/// request for new rows at a time, and the number of versions being loaded is bounded.
#[derive(Debug)]
pub struct Claims {
    sender: mpsc::UnboundedSender<PendingClaim>,
    receiver: Mutex<mpsc::UnboundedReceiver<PendingClaim>>,
    sequence: AtomicU64,
}

impl Default for Claims {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self {
            sender,
            receiver: receiver.into(),
            sequence: AtomicU64::new(0),
        }
    }
}

impl Claims {
    /// Waits for the next claim.
    pub async fn next(&self) -> Option<PendingClaim> {
        self.receiver.lock().await.recv().await
    }
}

/// The byte quota that all tables of one tenant share.
#[derive(Debug)]
pub struct ByteQuota {
    limit: AtomicU64,
    claims: Arc<Claims>,
    /// The push sessions of the tenant's primaries: as last counted, and those opened since.
    pub(crate) session_bytes: AtomicU64,
}

impl ByteQuota {
    pub(crate) fn new(limit: Option<u64>, claims: Arc<Claims>) -> Self {
        let limit = limit.unwrap_or(NO_LIMIT).into();
        Self {
            limit,
            claims,
            session_bytes: AtomicU64::new(0),
        }
    }

    /// The tenant's `max-bytes`.
    pub(crate) fn limit(&self) -> Option<u64> {
        Some(self.limit.load(Ordering::Relaxed)).filter(|limit| *limit != NO_LIMIT)
    }

    pub(crate) fn set_limit(&self, limit: Option<u64>) {
        self.limit
            .store(limit.unwrap_or(NO_LIMIT), Ordering::Relaxed);
    }

    /// The next number for [`RowCount::sequence`](mneme_proto::tenant::RowCount).
    pub(super) fn next_sequence(&self) -> u64 {
        self.claims.sequence.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Asks the catalogue for quota. Returns how many further rows may be added without asking.
    ///
    /// # Errors
    /// [`Refusal::OverQuota`]; [`Refusal::Unavailable`] if the catalogue does not answer.
    pub(super) async fn claim(&self, claim: Claim) -> Result<u64, Refusal> {
        let (outcome, answered) = oneshot::channel();
        // The receiver lives as long as the sender.
        let _ = self.claims.sender.send((claim, outcome));
        answered
            .await
            .unwrap_or_else(|_| Err(Refusal::unavailable("the node is stopping")))
    }
}
