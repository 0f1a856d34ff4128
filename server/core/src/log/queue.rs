//! The state that serving threads, the writer and the checkpointer share: the records queued for
//! the disk, how far the log is durable, and whether it accepts more. No I/O happens under its
//! lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use mneme_host::blocking::Wakeup;
use mneme_host::sync::lock;
use mneme_proto::refusal::Refusal;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use super::group::{NewRecord, PAGE_BYTES};
use super::manifest::Manifest;
use super::segments::Cut;
use super::{LogError, Position};
use crate::clock::now_ms;
use crate::contention::wait_for;
use crate::limits::{
    LOG_BACKLOG_BYTES_MAX, LOG_ROOM_RESERVED_MS, LOG_SHARED_BYTES, LOG_STALL, SMALL_PUSH_BYTES,
};

/// A record that waits for the writer.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) record: NewRecord,
    pub(super) end: Position,
}

/// How far the replacement of all the log's files has got.
#[derive(Debug)]
pub(super) enum Renewal {
    Asked,
    /// The log goes on in a new file. The records before this position are in older ones.
    Begun(Position),
    /// The older files have left the log, and are yet to be removed.
    Cut,
    Ended(Result<(), LogError>),
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) records: Vec<Queued>,
    /// Where the next record begins.
    pub(super) end: Position,
    /// Where the last record ends: `end` also counts the padding of its group.
    pub(super) last_record_end: Position,
    /// The log position from which pushes wait until checkpoints have caught up.
    pub(super) limit: Position,
    /// Where the log ends once the pushes that were let through the limit have added their entries,
    /// and when the last of them passed.
    pub(super) promised: Position,
    promised_ms: u64,
    /// The bytes that small pushes may add beyond the limit, so that they wait for no large ones.
    small_bytes: u64,
    /// The pending calls of [`Queue::segments_from`].
    pub(super) asked_segments: Vec<(Position, oneshot::Sender<(Manifest, u64)>)>,
    /// The next truncation for the writer to carry out.
    pub(super) cut: Option<Cut>,
    pub(super) renewal: Option<Renewal>,
    /// Files for the checkpointer to remove.
    pub(super) garbage: Vec<String>,
    /// Why there is no spare segment.
    pub(super) no_segment: Option<LogError>,
    /// Why the last checkpoint was not made.
    pub(super) no_checkpoint: Option<LogError>,
    /// The error that has stopped the log.
    pub(super) failed: Option<LogError>,
    pub(super) closed: bool,
}

#[derive(Debug)]
pub(super) struct Queue {
    state: Mutex<State>,
    durable: AtomicU64,
    /// The most bytes that may wait for the writer.
    pub(super) backlog_bytes_max: AtomicU64,
    /// Notifies tasks of a change in `state` or `durable`.
    changed: Notify,
    /// Held by the first of the pushes that wait for room.
    first: tokio::sync::Mutex<()>,
    pub(super) writer: Wakeup,
    pub(super) checkpointer: Wakeup,
}

impl State {
    /// Lets pushes add `bytes` more, up to the position `most`.
    pub(super) fn raise_limit(&mut self, bytes: u64, most: Position, now_ms: u64) {
        // Repeated and refused pushes add less than they have announced.
        if now_ms >= self.promised_ms + LOG_ROOM_RESERVED_MS {
            self.promised = 0;
        }
        let raised = self.limit.saturating_add(bytes);
        // Raise the limit only when the log is near it. Otherwise it would reach `most` early, and
        // could not rise while pushes wait.
        if self.limit < self.end + LOG_BACKLOG_BYTES_MAX / 2 {
            self.limit = self.limit.max(raised.min(most));
        }
        if self.limit < most {
            self.small_bytes = (self.small_bytes + bytes / 2).min(LOG_SHARED_BYTES as u64 / 4);
        }
    }

    /// The reason why pushes are refused, if they are.
    pub(super) fn fault(&self) -> Option<String> {
        if let Some(error) = &self.failed {
            let remedy = error.remedy();
            return Some(format!("the write-ahead log failed: {error}: {remedy}"));
        }
        let stuck = self.no_checkpoint.as_ref();
        let stuck = stuck.filter(|_| self.end >= self.limit);
        let error = self.no_segment.as_ref().or(stuck)?;
        Some(format!("{error}: pushes go on when there is room"))
    }
}

impl Queue {
    /// Creates the queue of a log whose records end at `end`.
    pub(super) fn new(end: Position) -> Self {
        Self {
            state: Mutex::new(State {
                end,
                limit: Position::MAX,
                ..State::default()
            }),
            durable: end.into(),
            backlog_bytes_max: LOG_BACKLOG_BYTES_MAX.into(),
            changed: Notify::new(),
            first: Default::default(),
            writer: Wakeup::default(),
            checkpointer: Wakeup::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Changes the state and wakes the tasks that wait for it.
    pub(super) fn announce(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        self.changed.notify_waiters();
    }

    /// Queues a record, and returns its end position. The writer is not woken, so that the other
    /// parts of a push can share the fsync.
    pub(super) fn append(&self, record: NewRecord) -> Position {
        let mut state = self.state();
        state.end += record.bytes();
        let end = state.end;
        state.last_record_end = end;
        state.records.push(Queued { record, end });
        end
    }

    pub(super) fn durable(&self) -> Position {
        self.durable.load(Ordering::Acquire)
    }

    pub(super) fn set_durable(&self, end: Position) {
        self.durable.store(end, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// Calls `check` after each change of the queue until it gives `Some`, and returns that value.
    pub(super) fn until<T>(&self, check: impl FnMut() -> Option<T>) -> impl Future<Output = T> {
        wait_for(&self.changed, check)
    }

    /// Waits until all records up to `end` are durable.
    pub(super) async fn flush(&self, end: Position) -> Result<(), LogError> {
        self.writer.ring();
        let flushed = || {
            if self.durable() >= end {
                Some(Ok(()))
            } else {
                self.state().failed.clone().map(Err)
            }
        };
        self.until(flushed).await
    }

    /// Asks the writer for the segments from `position` on, and the number of their next group.
    pub(super) async fn segments_from(
        &self,
        position: Position,
    ) -> Result<(Manifest, u64), LogError> {
        let (answer, answered) = oneshot::channel();
        self.state().asked_segments.push((position, answer));
        self.writer.ring();
        tokio::select! {
            segments = answered => segments.map_err(|_| LogError::Interrupted),
            error = self.until(|| self.state().failed.clone()) => Err(error),
        }
    }

    /// Back-pressure: waits while the writer or the checkpointer is too far behind (I-12). Requests
    /// then pass in the order of their arrival, as checkpoints make room for their bytes.
    pub(super) async fn admit(&self, bytes: u64) -> Result<(), Refusal> {
        let check = |has_room: &(dyn Fn(&mut State) -> bool + Sync)| {
            let mut state = self.state();
            let keeps_up =
                state.end < self.durable() + self.backlog_bytes_max.load(Ordering::Relaxed);
            state
                .fault()
                .map(Err)
                .or_else(|| (keeps_up && has_room(&mut state)).then_some(Ok(())))
        };
        let mut admitted = check(&|state| {
            state.end.max(state.promised) + bytes < state.limit && self.first.try_lock().is_ok()
        });
        if admitted.is_none() {
            self.checkpointer.ring();
            let in_turn = |state: &mut State| {
                let end = state.end.max(state.promised);
                if end < state.limit {
                    state.promised = end + bytes;
                    state.promised_ms = now_ms();
                }
                end < state.limit
            };
            let as_small = |state: &mut State| {
                let left = state.small_bytes.checked_sub(bytes + PAGE_BYTES);
                left.inspect(|left| state.small_bytes = *left).is_some()
            };
            let queued = async {
                let _first = self.first.lock().await;
                self.until(|| check(&in_turn)).await
            };
            admitted = tokio::select! {
                biased;
                passed = timeout(LOG_STALL, queued) => passed.ok(),
                passed = self.until(|| check(&as_small)), if bytes <= SMALL_PUSH_BYTES => {
                    Some(passed)
                }
            };
        }
        let behind = || Err("the node's disk does not keep up with the pushes".into());
        let admitted = admitted.unwrap_or_else(behind);
        admitted.map_err(Refusal::unavailable)
    }
}
