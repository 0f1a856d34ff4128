//! Commits the entries that one request has ordered on any number of shards: waits once for the
//! write-ahead log and for the shards' backups, and applies the entries (I-1, I-4). A shard with
//! one copy in memory needs no wait.

use std::cell::RefCell;

use mneme_proto::refusal::Refusal;
use tokio::time::timeout;

use super::MutableShard;
use crate::limits::COMMIT_WAIT;
use crate::log::{Flush, LogError, Primary};
use crate::replica::{Fate, Ticket};
use crate::shard::work::Work;

/// Why it is unknown whether a request's entries take effect.
#[derive(Debug, thiserror::Error)]
pub enum InDoubt {
    /// The write-ahead log has failed. The entries may or may not be there after a restart.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The node has stopped being a shard's primary.
    #[error("the shard is changing its primary")]
    Deposed,
    /// A backup has neither confirmed the entries nor been removed.
    #[error("a backup of the shard does not answer")]
    Unconfirmed,
}

impl From<InDoubt> for Refusal {
    fn from(error: InDoubt) -> Self {
        Self::unavailable(error.to_string())
    }
}

/// The shards whose entries a request waits for. If it is dropped, the next request on each shard
/// commits them.
#[derive(Debug, Default)]
#[must_use]
pub struct Commit<'a> {
    shards: Vec<Pending<'a>>,
    flush: Option<Flush>,
    has_backups: bool,
}

#[derive(Debug)]
struct Pending<'a> {
    shard: &'a MutableShard,
    ticket: Option<Ticket>,
    /// Whether the request was refused until the shard's backups have reserved memory.
    awaits_room: bool,
}

impl<'a> Commit<'a> {
    /// Calls `order` under the shard's lock. Its result may be sent only after the commit has
    /// succeeded.
    ///
    /// # Errors
    /// That of `order`.
    pub fn order<T>(
        &mut self,
        shard: &'a MutableShard,
        order: impl FnOnce(&mut Primary) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let mut core = shard.core();
        let ordered = order(&mut core);
        // An error settles nothing, so it waits for no entry.
        let ticket = core.ticket().filter(|_| ordered.is_ok());
        let awaits_room = ordered.is_err() && core.awaits_room();
        if ticket.is_none() && !awaits_room {
            return ordered;
        }
        let flushes = self.flush.take().into_iter().chain(core.flush());
        self.flush = flushes.reduce(Flush::max);
        self.has_backups |= core.has_backups();
        self.shards.push(Pending {
            shard,
            ticket,
            awaits_room,
        });
        ordered
    }

    /// Whether a shard may have refused the request only because its backups must first reserve
    /// memory. If so, retry the request after this commit has finished, which awaits their answers.
    #[must_use]
    pub fn awaits_room(&self) -> bool {
        self.shards.iter().any(|pending| pending.awaits_room)
    }

    /// Waits until every copy holds all entries, and applies them.
    ///
    /// # Errors
    /// [`InDoubt`].
    pub async fn finish(self) -> Result<(), InDoubt> {
        self.finish_by(|core| core.commit(&mut Work::default()))
            .await
    }

    /// Like `finish`, but returns the entries' buffers to the thread's `scratch` for reuse.
    ///
    /// # Errors
    /// [`InDoubt`].
    pub async fn finish_into(self, scratch: &RefCell<impl AsMut<Work>>) -> Result<(), InDoubt> {
        self.finish_by(|core| core.commit(scratch.borrow_mut().as_mut()))
            .await
    }

    async fn finish_by(self, commit: impl Fn(&mut Primary)) -> Result<(), InDoubt> {
        if !self.has_backups {
            return self.wait(commit).await;
        }
        let _awaited: Vec<_> = self.shards.iter().map(|p| p.shard.awaited()).collect();
        let waited = timeout(COMMIT_WAIT, self.wait(commit)).await;
        // The backups must still be sent the new commit point.
        self.shards.iter().for_each(|p| p.shard.wake_senders());
        waited.unwrap_or(Err(InDoubt::Unconfirmed))
    }

    async fn wait(&self, commit: impl Fn(&mut Primary)) -> Result<(), InDoubt> {
        if let Some(flush) = &self.flush {
            flush.wait().await?;
        }
        for pending in &self.shards {
            let check = |core: &mut Primary| {
                commit(core);
                match pending.ticket.map(|ticket| core.fate(ticket)) {
                    Some(Fate::Waiting) => None,
                    Some(Fate::InDoubt) => Some(Err(InDoubt::Deposed)),
                    _ if pending.awaits_room && core.awaits_room() => None,
                    Some(Fate::Committed) | None => Some(Ok(())),
                }
            };
            pending.shard.until(check).await??;
        }
        Ok(())
    }
}
