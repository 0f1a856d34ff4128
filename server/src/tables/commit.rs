//! The commit of what one request has ordered on any number of shards: one wait for the log, then
//! the entries are applied (I-1, I-4). For tables in memory it has nothing to do.

use std::cell::RefCell;

use super::MutableShard;
use crate::log::{Flush, LogError, Primary};
use crate::shard::work::Work;

/// Shards whose entries a request waits for. Dropped, it leaves them to the next request.
#[derive(Debug, Default)]
#[must_use]
pub struct Commit<'a> {
    shards: Vec<&'a MutableShard>,
    flush: Option<Flush>,
}

impl<'a> Commit<'a> {
    /// Orders on a shard, under its lock. The answer counts once the commit has succeeded.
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

    /// Waits until all is durable, and applies it.
    ///
    /// # Errors
    /// The log has failed: what was ordered may or may not be there after a restart.
    pub async fn finish(self) -> Result<(), LogError> {
        self.durable().await?;
        self.apply(&mut Work::default());
        Ok(())
    }

    /// The same, and the entries' memory goes back to a thread's `scratch`.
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
