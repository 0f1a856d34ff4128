//! Commits the entries that one request has ordered on any number of shards: waits once for the
//! write-ahead log, then applies the entries (I-1, I-4). Tables that are only in memory need no
//! wait.

use std::cell::RefCell;

use super::MutableShard;
use crate::log::{Flush, LogError, Primary};
use crate::shard::work::Work;

/// The shards whose entries a request waits for. If it is dropped, the next request on each shard
/// commits them.
#[derive(Debug, Default)]
#[must_use]
pub struct Commit<'a> {
    shards: Vec<&'a MutableShard>,
    flush: Option<Flush>,
}

impl<'a> Commit<'a> {
    /// Calls `order` under the shard's lock. Its result may be sent only after the commit has
    /// succeeded.
    pub fn order<T>(
        &mut self,
        shard: &'a MutableShard,
        order: impl FnOnce(&mut Primary) -> T,
    ) -> T {
        let mut core = shard.core();
        let ordered = order(&mut core);
        if let Some(flush) = core.flush() {
            self.flush = self
                .flush
                .take()
                .into_iter()
                .chain([flush])
                .reduce(Flush::max);
            self.shards.push(shard);
        }
        ordered
    }

    /// Waits until all entries are durable, and applies them.
    ///
    /// # Errors
    /// The log has failed: what was ordered may or may not be there after a restart.
    pub async fn finish(self) -> Result<(), LogError> {
        self.durable().await?;
        self.apply(&mut Work::default());
        Ok(())
    }

    /// Like `finish`, but returns the entries' buffers to the thread's `scratch` for reuse.
    ///
    /// # Errors
    /// As [`Commit::finish`].
    pub async fn finish_into(self, scratch: &RefCell<impl AsMut<Work>>) -> Result<(), LogError> {
        self.durable().await?;
        self.apply(scratch.borrow_mut().as_mut());
        Ok(())
    }

    async fn durable(&self) -> Result<(), LogError> {
        match &self.flush {
            Some(flush) => flush.wait().await,
            None => Ok(()),
        }
    }

    fn apply(self, work: &mut Work) {
        for shard in self.shards {
            shard.core().commit(work);
        }
    }
}
