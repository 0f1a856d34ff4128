//! Sealed shards that were taken over from a pool and are served before their digests are checked.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};

use mneme_host::sync::lock;
use mneme_memory::SealedShard;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use tokio::sync::Notify;

use crate::node::directory::SealedFile;

/// A shard that is served and not yet verified.
#[derive(Debug)]
pub(crate) struct UnverifiedShard {
    pub(crate) table: TableId,
    pub(crate) generation: TableGeneration,
    pub(crate) shard: ShardIndex,
    /// The shard's file in the data directory.
    pub(crate) file: SealedFile,
    /// The reference is weak, so that a dropped table releases its memory without waiting for
    /// verification.
    pub(crate) sealed: Weak<SealedShard>,
}

/// The queue of shards that wait to be verified.
#[derive(Debug, Default)]
pub(crate) struct Unverified {
    waiting: Mutex<VecDeque<UnverifiedShard>>,
    more: Notify,
    /// Verification begins when the node has loaded all its tables.
    begun: Notify,
}

impl UnverifiedShard {
    pub(crate) fn new(
        table: TableId,
        generation: TableGeneration,
        shard: ShardIndex,
        file: SealedFile,
        sealed: &Arc<SealedShard>,
    ) -> Self {
        Self {
            table,
            generation,
            shard,
            file,
            sealed: Arc::downgrade(sealed),
        }
    }
}

impl Unverified {
    pub(crate) fn push(&self, kept: UnverifiedShard) {
        let mut waiting = lock(&self.waiting);
        waiting.push_back(kept);
        self.more.notify_one();
    }

    pub(crate) fn begin(&self) {
        self.begun.notify_one();
    }

    /// Waits until [`Unverified::begin`] is called.
    pub(crate) async fn begun(&self) {
        self.begun.notified().await;
    }

    /// Waits for the next shard.
    pub(crate) async fn next(&self) -> UnverifiedShard {
        loop {
            let first = lock(&self.waiting).pop_front();
            if let Some(shard) = first {
                return shard;
            }
            self.more.notified().await;
        }
    }
}
