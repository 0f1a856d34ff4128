//! Verifying sealed shards that were taken over from a pool's folder: they are served at once and
//! verified afterwards.
//!
//! One that is not what was sealed is taken out of use, counted, and loaded again from its file in
//! the data directory; if that is damaged too, the catalogue hears that the shard is lost.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use mneme_memory::SealedShard;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use tokio::sync::Notify;
use tokio::task::block_in_place;

use super::Holdings;
use crate::limits::RETRY_PAUSE;
use crate::node::directory::SealedFile;
use crate::sharing::Dropped;
use crate::tables::Table;

/// A shard that is served and not yet verified.
#[derive(Debug)]
pub(super) struct UnverifiedShard {
    table: TableId,
    generation: TableGeneration,
    shard: ShardIndex,
    /// What it was saved as.
    file: SealedFile,
    /// A table that is dropped meanwhile is not kept for this.
    sealed: Weak<SealedShard>,
}

/// Those that wait to be verified.
#[derive(Debug, Default)]
pub(super) struct Unverified {
    waiting: Mutex<VecDeque<UnverifiedShard>>,
    more: Notify,
    /// Everything serves that can.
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
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.push_back(kept);
        self.more.notify_one();
    }

    pub(super) fn begin(&self) {
        self.begun.notify_one();
    }

    fn pop(&self) -> Option<UnverifiedShard> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.pop_front()
    }
}

impl Holdings {
    /// All maps were followed: what nobody took over is of no table any more.
    pub(crate) fn all_followed(&self) {
        self.after_rebuild.store(false, Ordering::Relaxed);
        if !self.followed.send_replace(true) {
            block_in_place(|| self.pools.iter().for_each(|pool| pool.discard_kept()));
            self.unverified.begin();
        }
    }

    /// Verifies, one at a time, once everything serves that can.
    pub(crate) async fn verify_adopted(&self) {
        self.unverified.begun.notified().await;
        loop {
            while let Some(kept) = self.unverified.pop() {
                let Some(sealed) = kept.sealed.upgrade() else {
                    continue;
                };
                if !block_in_place(|| sealed.verify()) {
                    self.replace_damaged(kept, sealed).await;
                }
            }
            self.unverified.more.notified().await;
        }
    }

    /// Takes a damaged shard out of use and loads it again.
    async fn replace_damaged(&self, kept: UnverifiedShard, sealed: Arc<SealedShard>) {
        let UnverifiedShard {
            table,
            generation,
            shard,
            file,
            ..
        } = kept;
        sealed.condemn();
        let region = sealed.header().region;
        tracing::error!(
            %table, %generation, %shard, %region,
            "a kept region is damaged and no longer served: its rows are loaded again"
        );
        let cell = self.table_cell(table);
        let mut held = cell.lock().await;
        let set = held.sealed.get_mut(&generation);
        let served = set.and_then(|set| {
            let same = set.get(&shard).is_some_and(|s| Arc::ptr_eq(s, &sealed));
            same.then(|| set.remove(&shard)).flatten()
        });
        let Some(served) = served else {
            // Dropped meanwhile.
            return;
        };
        let files = held.files.entry(generation).or_default();
        files.insert(shard, file);
        // Requests let go of it first: there may be no room for both.
        if let Some(known) = self.engine.tables.get(table) {
            let mut without = Table::clone(&known);
            if let Some(set) = held.sealed.get(&generation) {
                without.sealed.insert(generation, Arc::new(set.clone()));
            }
            self.engine.tables.put(Arc::new(without));
        }
        drop((sealed, held));
        self.sharing.retire(table, Dropped::Sealed(served));
        self.sharing.settled().await;
        while let Err(refusal) = self.refresh(table).await {
            if matches!(refusal, Refusal::UnknownTable { .. }) {
                return;
            }
            tracing::warn!(%table, %refusal, "a damaged shard could not be loaded again yet");
            tokio::time::sleep(RETRY_PAUSE[1]).await;
        }
    }
}
