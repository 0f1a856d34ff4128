//! The thread that writes one lane into a repository.

use std::sync::Arc;
use std::thread;

use mneme_proto::ids::ShardIndex;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{FileId, PieceKind, StoredShard, Written};
use mneme_snapshot::LaneWriter;
use tokio::runtime::Handle;
use tokio::sync::SemaphorePermit;

use super::Opened;
use super::memory::{Granted, Lack, Memory};
use crate::contention::lock;
use crate::engine::Engine;
use crate::limits::{LANE_MEMORY_PAUSE, LANE_NICENESS};
use crate::node::error::internal;
use crate::snapshots::Lane;

pub(super) struct Writer {
    pub(super) engine: Arc<Engine>,
    pub(super) memory: Arc<Memory>,
    pub(super) repository: Arc<Opened>,
    pub(super) lane: Arc<Lane>,
    pub(super) runtime: Handle,
}

impl Writer {
    /// Starts the thread, unless a repeated request has started it.
    pub(super) fn start(self, file: FileId, bases: Vec<StoredShard>) {
        let lane = Arc::clone(&self.lane);
        if !lane.start_writing() {
            return;
        }
        let write = move || {
            // On Linux this lowers the priority of the calling thread only.
            let _ = rustix::process::nice(LANE_NICENESS);
            let outcome = self.write(file, bases);
            if outcome.is_ok() && !self.lane.is_being_written() {
                // The client may have removed the snapshot's files before these were complete.
                self.repository.store.discard(file);
            }
            self.lane.finish(outcome);
        };
        let thread = thread::Builder::new().name("mneme-snapshot".into());
        if let Err(error) = thread.spawn(write) {
            lane.finish(Err(internal(error)));
        }
    }

    fn write(&self, file: FileId, bases: Vec<StoredShard>) -> Result<Written, Refusal> {
        let (lane, store) = (&self.lane, &self.repository.store);
        let mut to = LaneWriter::new(store, file, (lane.shape, lane.rows), bases)?;
        while let Some(shard) = lane.walked_shard() {
            let _hashes = self.memory_for(shard, &mut to)?;
            let mut turn = Some(self.turn());
            to.read_base(shard, |to| {
                turn = None;
                while self.step(to, false)? {}
                turn = Some(self.turn());
                Ok::<_, Refusal>(())
            })?;
            drop(turn);
            while lane.walked_shard() == Some(shard) {
                self.step(&mut to, true)?;
            }
        }
        Ok(to.finish()?)
    }

    /// Waits for the memory to compare a shard with its base, and writes saved rows meanwhile so
    /// that pushes go on. Without that memory the shard is written in full.
    fn memory_for(
        &self,
        shard: ShardIndex,
        to: &mut LaneWriter<'_>,
    ) -> Result<Option<Granted<'_>>, Refusal> {
        let bytes = to.base_bytes(shard);
        loop {
            match self.memory.for_hashes(bytes) {
                Ok(granted) => return Ok(Some(granted)),
                Err(Lack::ForNow) if self.step(to, false)? => {}
                Err(Lack::ForNow) => thread::sleep(LANE_MEMORY_PAUSE),
                Err(Lack::ForGood) => break,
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

    /// Waits until this lane may hold a piece, or some hashes that it has read.
    fn turn(&self) -> SemaphorePermit<'_> {
        let turn = self.runtime.block_on(self.repository.turns.acquire());
        turn.expect("the semaphore is never closed")
    }

    /// Writes the next piece when it is this lane's turn. Returns whether there was one.
    fn step(&self, to: &mut LaneWriter<'_>, may_walk: bool) -> Result<bool, Refusal> {
        let _turn = self.turn();
        let spare = &self.repository.spare_buffers;
        let buffer = may_walk.then(|| lock(spare).pop().unwrap_or_default());
        let Some(piece) = self.lane.next_if(&self.engine.tables, buffer)? else {
            return Ok(false);
        };
        to.add(&piece)?;
        if piece.kind == PieceKind::Walked {
            lock(spare).push(piece.rows.records);
        }
        Ok(true)
    }
}
