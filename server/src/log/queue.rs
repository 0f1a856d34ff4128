//! The state that serving threads, the writer and the checkpointer share: the records queued for
//! the disk, how far the log is durable, and whether it accepts more. No I/O happens under its
//! lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use mneme_host::blocking::Wakeup;
use mneme_host::sync::lock;
use mneme_proto::refusal::Refusal;
use tokio::sync::Notify;

use super::segments::Cut;
use super::{LogError, Position};
use crate::limits::{LOG_BACKLOG_BYTES_MAX, LOG_STALL};

/// A record that waits for the writer.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) bytes: Vec<u8>,
    pub(super) end: Position,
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
    /// The next truncation for the writer to carry out.
    pub(super) cut: Option<Cut>,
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
    /// Notifies tasks of a change in `state` or `durable`.
    changed: Notify,
    pub(super) writer: Wakeup,
    pub(super) checkpointer: Wakeup,
}

impl State {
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
            changed: Notify::new(),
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
    pub(super) fn append(&self, bytes: Vec<u8>) -> Position {
        let mut state = self.state();
        state.end += bytes.len() as u64;
        let end = state.end;
        state.last_record_end = end;
        state.records.push(Queued { bytes, end });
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
    pub(super) async fn until<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = check() {
                return found;
            }
            changed.await;
        }
    }

    /// Waits until all records up to `end` are durable.
    pub(super) async fn flush(&self, end: Position) -> Result<(), LogError> {
        self.writer.ring();
        let flushed = || match self.durable() >= end {
            true => Some(Ok(())),
            false => self.state().failed.clone().map(Err),
        };
        self.until(flushed).await
    }

    /// Back-pressure: waits while the writer or the checkpointer is too far behind (I-12).
    pub(super) async fn admit(&self) -> Result<(), Refusal> {
        let check = || {
            let state = self.state();
            let limit = state.limit.min(self.durable() + LOG_BACKLOG_BYTES_MAX);
            let room = (state.end < limit).then_some(Ok(()));
            state.fault().map(Err).or(room)
        };
        let mut admitted = check();
        if admitted.is_none() {
            self.checkpointer.ring();
            admitted = tokio::time::timeout(LOG_STALL, self.until(check))
                .await
                .ok();
        }
        let behind = || Err("the node's disk does not keep up with the pushes".into());
        let admitted = admitted.unwrap_or_else(behind);
        admitted.map_err(Refusal::unavailable)
    }
}
