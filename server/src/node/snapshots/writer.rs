//! The task that writes one lane (the rows of some shards of a snapshot) into a repository.
//!
//! It blocks a thread only while it holds a permit. The allocator keeps megabytes for each thread,
//! so a thread for each lane would break the bounds of memory.

use std::sync::Arc;

use mneme_host::blocking::{block_in_place, block_on};
use mneme_net::background::boxed;
use mneme_proto::ids::ShardIndex;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{FileId, StoredShard, Written};
use mneme_snapshot::LaneWriter;

use super::Opened;
use super::memory::{Granted, HashShortage, Memory};
use crate::bulk::steps;
use crate::engine::Engine;
use crate::limits::LANE_MEMORY_PAUSE;
use crate::snapshots::Lane;

pub(super) struct Writer {
    pub(super) engine: Arc<Engine>,
    pub(super) memory: Arc<Memory>,
    pub(super) repository: Arc<Opened>,
    pub(super) lane: Arc<Lane>,
}

impl Writer {
    /// Starts the task, unless a repeated request has started it.
    pub(super) fn start(self, file: FileId, bases: Vec<StoredShard>) {
        let repository = Arc::clone(&self.repository);
        if self.lane.start_writing() {
            let write = async move { self.lane.finish(self.write(file, bases).await) };
            repository.threads.spawn(boxed(write));
        }
    }

    /// Waits for a permit to use a thread and a buffer of rows, and then calls `work`.
    async fn with_permit<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.repository.permits.acquire().await;
        block_in_place(work)
    }

    async fn write(&self, file: FileId, bases: Vec<StoredShard>) -> Result<Written, Refusal> {
        let lane = &self.lane;
        let store = &self.repository.store;
        let begin = || LaneWriter::new(store, file, (lane.shape, lane.rows), bases);
        let mut to = self.with_permit(begin).await?;
        let walked = self.walk(&mut to).await;
        // Report a failure to the client without waiting for a permit.
        let walked = walked.inspect_err(|refusal| lane.finish(Err(refusal.clone())));
        let finish = move || {
            let written = walked.and_then(|()| Ok(to.finish()?))?;
            if !lane.is_being_written() {
                // The client may have removed the snapshot's files before these were complete.
                store.discard(file);
            }
            Ok(written)
        };
        self.with_permit(finish).await
    }

    async fn walk(&self, to: &mut LaneWriter<'_>) -> Result<(), Refusal> {
        while let Some(shard) = self.lane.walked_shard() {
            let hashes = self.memory_for(shard, to).await?;
            if hashes.is_some() {
                self.read_base(shard, to).await?;
            }
            while self.lane.walked_shard() == Some(shard) {
                self.engine.pace_lane(&self.lane).await;
                self.with_permit(|| self.step(to, true)).await?;
            }
        }
        Ok(())
    }

    /// Reserves the memory to compare a shard with its base, an earlier snapshot. While waiting, it
    /// writes out rows saved from overwrites, so that pushes do not block. Returns `None` if there
    /// is no base or the memory will never be available; the shard is then written in full.
    async fn memory_for(
        &self,
        shard: ShardIndex,
        to: &mut LaneWriter<'_>,
    ) -> Result<Option<Granted<'_>>, Refusal> {
        let bytes @ 1.. = to.base_bytes(shard) else {
            return Ok(None);
        };
        loop {
            match self.memory.for_hashes(bytes) {
                Ok(granted) => return Ok(Some(granted)),
                Err(HashShortage::ForNow) if self.with_permit(|| self.step(to, false)).await? => {}
                Err(HashShortage::ForNow) => tokio::time::sleep(LANE_MEMORY_PAUSE).await,
                Err(HashShortage::ForGood) => break,
            }
        }
        tracing::warn!(
            table = %self.lane.table, %shard, needed_bytes = bytes.saturating_mul(2),
            "a snapshot writes a shard in full, because no dram pool has the free memory to \
             compare it with its base"
        );
        to.take_base(shard);
        Ok(None)
    }

    /// Reads a shard's base. Between reads it writes saved rows and yields to other lanes.
    async fn read_base(&self, shard: ShardIndex, to: &mut LaneWriter<'_>) -> Result<(), Refusal> {
        let permits = &self.repository.permits;
        let mut turn = permits.acquire().await.ok();
        let mut between = |to: &mut LaneWriter<'_>| {
            while self.step(to, false)? {}
            drop(turn.take());
            turn = block_on(permits.acquire()).ok();
            Ok(())
        };
        block_in_place(|| steps::read_base(to, shard, &mut between))
    }

    /// Writes the next piece, and returns whether there was one.
    fn step(&self, to: &mut LaneWriter<'_>, may_walk: bool) -> Result<bool, Refusal> {
        let piece = self.lane.next_if(&self.engine.tables, may_walk)?;
        Ok(piece.map(|piece| to.add(&piece)).transpose()?.is_some())
    }
}
