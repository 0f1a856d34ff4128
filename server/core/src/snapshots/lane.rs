//! A *lane* streams some shards of a snapshot, each as of its *point*, a fixed log position. It
//! walks their slots; a row that a push changes before the walk reaches it is *saved* in memory.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_proto::ids::{LogIndex, ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::SNAPSHOT_CHUNK_BYTES;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::AgeClock;
use mneme_proto::snapshot::{
    PUSHES_WAITED, Piece, PieceKind, RowBatch, RowShape, SnapshotResponse, TAKE_AGAIN, Written,
};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Lanes;
use crate::clock::now_ms;
use crate::contention::{lock, wait_for};
use crate::limits::{
    LANE_FULL_MAX_MS, LANE_IDLE_MS, LANE_MEMORY_PAUSE, LANE_POLL_WAIT, LANE_SAVED_BYTES_MAX,
    LANE_SAVED_BYTES_MIN,
};
use crate::shard::capture::SavedRows;
use crate::shard::work::Work;
use crate::tables::{Source, Table, Tables};

/// Some shards of a table whose points are fixed.
#[derive(Debug)]
pub struct Lane {
    /// The table that it reads.
    pub table: TableId,
    generation: TableGeneration,
    /// The layout of its rows.
    pub shape: RowShape,
    /// The rows of all shards at their points.
    pub rows: u64,
    taken_rows: AtomicU64,
    saved: Arc<SavedRows>,
    /// The most bytes that all lanes of the node may save.
    saved_bytes_max: usize,
    /// The bytes that were walked since the lane's last pause.
    walked_bytes: AtomicUsize,
    /// The shards that are not completely streamed yet. The first one is being walked.
    points: Mutex<VecDeque<Point>>,
    status: Mutex<Status>,
    /// Notified when saved rows were taken, and when the lane has got its outcome.
    changed: Notify,
}

#[derive(Debug)]
struct Point {
    shard: ShardIndex,
    rows: u64,
    log_index: LogIndex,
    clock: AgeClock,
    /// The next slot of a sealed shard. A mutable shard keeps its own cursor.
    cursor: u64,
    is_walked: bool,
}

#[derive(Debug, Default)]
struct Status {
    /// When the client last sent a request about the lane.
    heard_ms: u64,
    /// Since when pushes have been waiting.
    full_since_ms: Option<u64>,
    /// Whether the node writes the lane into a repository.
    is_written_here: bool,
    outcome: Option<Result<Written, Refusal>>,
}

impl Lane {
    /// Fixes the point of each shard, one after the other, under the shard's lock (I-11).
    pub(super) fn begin(
        lanes: &Lanes,
        table: &Table,
        generation: TableGeneration,
        with_usage: bool,
        shards: &[ShardIndex],
    ) -> Result<Self, Refusal> {
        if !shards.is_sorted_by(|a, b| a < b) {
            let why = "the shards of a lane must ascend strictly";
            return Err(Refusal::malformed(why));
        }
        let with_usage = with_usage && generation.0 == 0;
        let mut lane = Self {
            table: table.id,
            generation,
            shape: RowShape::of(&table.spec, generation.0 != 0).with_usage(with_usage),
            rows: 0,
            taken_rows: AtomicU64::new(0),
            saved: SavedRows::new(with_usage, &lanes.saved_bytes).into(),
            points: Mutex::default(),
            saved_bytes_max: lanes.budget.saved_rows(),
            walked_bytes: AtomicUsize::new(0),
            status: Mutex::default(),
            changed: Notify::new(),
        };
        lane.note_request();
        for &shard in shards {
            let (rows, log_index, clock) = match table.current_source(generation, shard)? {
                Source::Sealed(sealed) => (sealed.rows(), LogIndex(0), AgeClock::default()),
                Source::Mutable(mutable) => {
                    table.check_restored()?;
                    let mut core = mutable.core();
                    core.commit(&mut Work::default());
                    if !core.is_serving() || core.is_replaced() {
                        return Err(Refusal::NotServed { shard });
                    }
                    core.check_state_of(&table.rules)?;
                    core.unlogged().capture(&lane.saved);
                    let clock = with_usage.then(|| core.unlogged().age_clock_at(now_ms()));
                    (core.rows().len(), core.last(), clock.unwrap_or_default())
                }
            };
            lane.rows += rows;
            lock(&lane.points).push_back(Point {
                shard,
                rows,
                log_index,
                clock,
                cursor: 0,
                is_walked: false,
            });
        }
        Ok(lane)
    }

    /// Returns the next batch of rows or a shard's end marker, or `None` after the last shard.
    ///
    /// # Errors
    /// [`Refusal::Snapshot`] if the lane has failed, or a shard has left this node.
    pub fn next(&self, tables: &Tables) -> Result<Option<Piece>, Refusal> {
        self.next_if(tables, true)
    }

    /// The shard that is walked next, until its end has been taken.
    pub fn walked_shard(&self) -> Option<ShardIndex> {
        lock(&self.points).front().map(|point| point.shard)
    }

    /// As [`Lane::next`]. If `may_walk` is false, it returns only saved rows that are due.
    pub fn next_if(&self, tables: &Tables, may_walk: bool) -> Result<Option<Piece>, Refusal> {
        let piece = self.take(tables, may_walk);
        if let Err(why) = &piece {
            self.fail(why);
        }
        let mut status = lock(&self.status);
        // Checked afterwards, because a failure frees the saved rows that `take` may have missed.
        if let Some(Err(refusal)) = &status.outcome {
            return Err(refusal.clone());
        }
        if !self.is_full() && status.full_since_ms.take().is_some() {
            self.changed.notify_waiters();
        }
        let piece = piece.unwrap_or_default();
        let rows = piece.as_ref().map_or(0, |piece| piece.rows.keys.len());
        self.taken_rows.fetch_add(rows as u64, Ordering::Relaxed);
        Ok(piece)
    }

    fn take(&self, tables: &Tables, may_walk: bool) -> Result<Option<Piece>, String> {
        let mut points = lock(&self.points);
        let Some(point) = points.front_mut() else {
            return Ok(None);
        };
        let piece = |shard, rows, kind| Ok(Some(Piece { shard, rows, kind }));
        let saved = if self.has_saved_due() {
            self.saved.take(None)
        } else if point.is_walked {
            self.saved.take(Some(point.shard.0))
        } else {
            None
        };
        if let Some((shard, rows)) = saved {
            return piece(ShardIndex(shard), rows, PieceKind::Saved);
        }
        let shard = point.shard;
        if !may_walk {
            return Ok(None);
        }
        if !point.is_walked {
            let rows = tables.get(self.table).and_then(|t| self.walk(&t, point));
            let rows = rows.ok_or_else(|| {
                format!(
                    "shard {shard} has changed its primary or moved to another node, or the table \
                     was dropped, reset or replaced, or has got an optimizer: {TAKE_AGAIN}"
                )
            })??;
            self.walked_bytes.fetch_add(rows.bytes(), Ordering::Relaxed);
            return piece(shard, rows, PieceKind::Walked);
        }
        let end = PieceKind::End {
            rows: point.rows,
            log_index: point.log_index,
            clock: point.clock,
        };
        points.pop_front();
        piece(shard, RowBatch::default(), end)
    }

    /// Reads a batch from the shard's slots. Returns `None` if its rows are no longer served here,
    /// and an error if they are in a bad block on disk.
    fn walk(&self, table: &Table, point: &mut Point) -> Option<Result<RowBatch, String>> {
        let mut batch = RowBatch::default();
        let most = SNAPSHOT_CHUNK_BYTES + self.shape.record_bytes();
        let all = (point.rows as usize).saturating_mul(self.shape.record_bytes());
        batch.records.reserve(most.min(all));
        if self.generation.0 == 0 {
            let mutable = table.mutable_copy(point.shard.0)?;
            while !point.is_walked && !batch.is_full() {
                point.is_walked = mutable.core().unlogged().walk(&self.saved, &mut batch)?;
            }
            return Some(Ok(batch));
        }
        let sealed = table.sealed.get(&self.generation)?.get(&point.shard)?;
        let rows_max = most / (self.shape.record_bytes() + size_of::<u64>()) + 1;
        let walked = sealed.each_from(point.cursor, rows_max, |local_key, row| {
            if !batch.is_full() {
                let key = table.rules.key_of(point.shard.0, local_key);
                batch.push(key, row, &[], sealed.ids().get(local_key));
            }
        });
        point.cursor += batch.keys.len() as u64;
        point.is_walked = !batch.is_full();
        Some(walked.map(|_| batch).map_err(|bad| {
            let refusal = table.bad_block(point.shard.0, &bad);
            if bad.is_lasting {
                refusal.to_string()
            } else {
                format!("{refusal}: {TAKE_AGAIN}")
            }
        }))
    }

    /// Marks the lane as being written by this node. Returns false if it was marked already.
    pub fn start_writing(&self) -> bool {
        !std::mem::replace(&mut lock(&self.status).is_written_here, true)
    }

    /// Gives the lane its outcome unless it has one, and lets waiting pushes go on.
    pub fn finish(&self, outcome: Result<Written, Refusal>) {
        lock(&self.status).outcome.get_or_insert(outcome);
        self.saved.close();
        self.changed.notify_waiters();
    }

    pub(super) fn fail(&self, why: &str) {
        self.finish(Err(Refusal::Snapshot { why: why.into() }));
    }

    /// Returns the lane's outcome or its progress. It waits briefly if the lane is written here.
    ///
    /// # Errors
    /// Why the lane has failed.
    pub async fn poll(&self) -> Result<SnapshotResponse, Refusal> {
        let finished = wait_for(&self.changed, || (!self.is_being_written()).then_some(()));
        let _ = timeout(LANE_POLL_WAIT, finished).await;
        if let Some(outcome) = lock(&self.status).outcome.clone() {
            return outcome.map(SnapshotResponse::Written);
        }
        let rows = self.taken_rows.load(Ordering::Relaxed);
        Ok(SnapshotResponse::Rows(rows))
    }

    /// Whether this node is still writing the lane's rows to a repository.
    pub fn is_being_written(&self) -> bool {
        let status = lock(&self.status);
        status.is_written_here && status.outcome.is_none()
    }

    pub(super) fn note_request(&self) {
        lock(&self.status).heard_ms = now_ms();
    }

    pub(super) fn is_idle(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(lock(&self.status).heard_ms) > LANE_IDLE_MS
    }

    pub(crate) fn take_walked_bytes(&self) -> usize {
        self.walked_bytes.swap(0, Ordering::Relaxed)
    }

    /// Whether the saved rows are so many that they come before the walk.
    pub(crate) fn has_saved_due(&self) -> bool {
        let own = self.saved.bytes();
        let is_crowded = self.saved.node_bytes() >= self.saved_bytes_max / 2;
        own >= LANE_SAVED_BYTES_MAX / 4 || is_crowded && own >= LANE_SAVED_BYTES_MIN / 2
    }

    pub(super) fn is_full(&self) -> bool {
        let own = self.saved.bytes();
        let all = self.saved.node_bytes();
        own >= LANE_SAVED_BYTES_MAX || all >= self.saved_bytes_max && own >= LANE_SAVED_BYTES_MIN
    }

    /// Returns how many more milliseconds a push may wait for this lane to drain its saved rows.
    /// `None` lets the push proceed: the lane is not full, has ended, or has now timed out.
    pub(super) fn wait_left_ms(&self, now_ms: u64) -> Option<u64> {
        let mut status = lock(&self.status);
        if !self.is_full() || status.outcome.is_some() {
            status.full_since_ms = None;
            return None;
        }
        let since_ms = *status.full_since_ms.get_or_insert(now_ms);
        let slow = (since_ms, "its files were written too slowly");
        let silent = (status.heard_ms, "its client was silent");
        drop(status);
        let (from_ms, why) = slow.min(silent);
        let until_ms = from_ms + LANE_FULL_MAX_MS;
        if now_ms < until_ms {
            return Some(until_ms - now_ms);
        }
        self.fail(&format!("{why} {PUSHES_WAITED}"));
        None
    }

    pub(super) async fn until_room(&self) {
        loop {
            let changed = self.changed.notified();
            let Some(left_ms) = self.wait_left_ms(now_ms()) else {
                return;
            };
            // Poll, because other lanes free memory without notifying this one.
            let step = Duration::from_millis(left_ms).min(LANE_MEMORY_PAUSE);
            let _ = timeout(step, changed).await;
        }
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        self.saved.close();
    }
}
