//! Waiting for moves of copies to end.

use std::time::Instant;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, MoveCause, MoveGroup, Refusal};

use crate::limits::MOVES_BLOCKED_MAX;

/// What a [`MoveWait`] waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Awaited {
    /// Until no copy moves or needs to.
    All,
    /// Until this node holds no shard.
    Drain(String),
    /// Until the rebalancing has ended.
    Rebalance,
    /// Until this table has as many copies as it should, in its tier.
    Settings(String),
    /// Until this table's rows are in new regions.
    Relocation(String),
}

impl Awaited {
    fn includes(&self, group: &MoveGroup) -> bool {
        match self {
            Self::All => true,
            Self::Drain(node) => group.from.as_ref() == Some(node),
            Self::Rebalance => group.cause == MoveCause::Rebalance,
            Self::Settings(table) => {
                let causes = [MoveCause::Repair, MoveCause::Trim, MoveCause::Tier];
                group.table == *table && causes.contains(&group.cause)
            }
            // A copy that moves for another reason has not left its region yet either.
            Self::Relocation(table) => {
                group.table == *table && (group.cause != MoveCause::Repair || group.running > 0)
            }
        }
    }
}

/// A wait for moves. Call [`MoveWait::poll`] at every
/// [`MOVES_POLL_INTERVAL`](crate::limits::MOVES_POLL_INTERVAL) until it returns `None`.
#[derive(Debug)]
pub struct MoveWait {
    awaited: Awaited,
    /// When a move last could go on.
    unblocked: Instant,
}

impl MoveWait {
    /// Begins to wait.
    #[must_use]
    pub fn new(awaited: Awaited) -> Self {
        let unblocked = Instant::now();
        Self { awaited, unblocked }
    }

    /// Returns the bytes that are left, or `None` when the moves have ended.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] with the obstacle if the moves have been blocked for some seconds,
    /// or were cancelled; [`ClientError::Catalogue`].
    pub fn poll(&mut self, client: &Client) -> Result<Option<u64>, ClientError> {
        let status = client.maintenance_status()?;
        let own = || {
            status
                .moves
                .iter()
                .filter(|group| self.awaited.includes(group))
        };
        let is_left = match &self.awaited {
            Awaited::Drain(node) if !status.draining.contains(node) => {
                return Err(blocked("the drain was cancelled"));
            }
            Awaited::Drain(name) => {
                let mut nodes = client.status()?.nodes.into_iter();
                nodes.any(|node| node.entry.name == *name && node.shards > 0)
            }
            Awaited::All | Awaited::Rebalance if status.is_rebalancing => true,
            _ => own().next().is_some(),
        };
        if !is_left {
            return Ok(None);
        }
        let obstacle = own().find_map(|g| Some((&g.table, g.waits_for.as_ref()?)));
        match obstacle.filter(|_| own().all(|group| group.waits_for.is_some())) {
            Some((table, why)) if self.unblocked.elapsed() >= MOVES_BLOCKED_MAX => {
                return Err(blocked(&format!(
                    "table '{table}' waits, and goes on by itself when it can: {why}"
                )));
            }
            Some(_) => {}
            None => self.unblocked = Instant::now(),
        }
        Ok(Some(own().map(|group| group.bytes_left).sum()))
    }
}

fn blocked(why: &str) -> ClientError {
    ClientError::Refused(Refusal::Unavailable { why: why.into() })
}
