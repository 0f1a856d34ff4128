//! A journal: what one copy of a shard has on disk, its checkpoint and its records in the log. It
//! knows which of its entries are durable, and how much of the log it still needs.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use bytes::Bytes;
use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;
use rkyv::{Archive, Deserialize, Serialize};

use super::Position;
use super::group::{Kind, NewRecord};
use super::primary::Primary;
use super::queue::Queue;
use crate::replica::CatchUp;
use crate::shard::entry::Entry;

/// A journal's id. It is random, so that records which a shard wrote before a reset, or before a
/// period of durability `memory`, are never mistaken for current ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct JournalId(pub u64);

/// What the data directory records of a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct JournalRecord {
    /// The journal's id.
    pub id: JournalId,
    /// The index of the shard's last entry before the journal began. If it is not 0, the shard
    /// cannot be recovered until its first checkpoint is written.
    pub base: LogIndex,
}

#[derive(Debug)]
pub(super) struct Journal {
    pub(super) id: JournalId,
    pub(super) base: LogIndex,
    pub(super) queue: Arc<Queue>,
    /// Locked after the shard and before the queue.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The journal's shard; none until that is recovered.
    pub(super) shard: Weak<Mutex<Primary>>,
    /// The position of the journal's first record that no checkpoint covers. The log is never
    /// truncated past it (I-1).
    pub(super) pin: Option<Position>,
    /// The value of `pin` once the checkpoint in progress is durable.
    next_pin: Option<Position>,
    /// Entries that are not applied yet.
    waiting: VecDeque<Appended>,
    /// The last entry that was applied when the latest durable checkpoint began, or 0 if unknown.
    pub(super) checkpointed: LogIndex,
    /// The size of the checkpoint file.
    pub(super) checkpoint_bytes: u64,
    /// Whether a scrub waits for a checkpoint in place of a damaged one.
    pub(super) is_rewrite_due: bool,
    /// The approximate size that a new checkpoint would have.
    pub(super) shard_bytes: u64,
    /// The end of the last catch-up's records, or the highest position while one is under way. No
    /// checkpoint is written until the log is durable that far.
    pub(super) caught_up: Position,
}

#[derive(Debug, Clone, Copy)]
struct Appended {
    index: LogIndex,
    start: Position,
    end: Position,
    /// Whether the entry also needs other copies for its commit.
    is_replicated: bool,
}

impl Journal {
    pub(super) fn new(record: JournalRecord, queue: &Arc<Queue>) -> Arc<Self> {
        Arc::new(Self {
            id: record.id,
            base: record.base,
            queue: Arc::clone(queue),
            state: Mutex::default(),
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The lowest index that the journal's checkpoint may have.
    pub(super) fn checkpoint_index_min(&self) -> LogIndex {
        self.state().checkpointed.max(self.base)
    }

    /// Queues an entry, which replaces the journal's entries from its index on. `rows` is an upper
    /// bound on the shard's rows once it is applied.
    pub(super) fn append(&self, entry: &Entry, encoded: Bytes, rows: u64) {
        let index = entry.index;
        let kind = match self.state().caught_up {
            Position::MAX => Kind::Change,
            _ => Kind::Entry,
        };
        let record = NewRecord::new(self.id, kind, index, rows, encoded);
        let (mut state, start, end) = self.enqueue(record);
        let kept = state.waiting.partition_point(|entry| entry.index < index);
        state.waiting.truncate(kept);
        state.waiting.push_back(Appended {
            index,
            start,
            end,
            is_replicated: entry.committed.is_some(),
        });
    }

    /// Queues a step of a catch-up, which is at the entry `index`.
    pub(super) fn catch_up(&self, step: CatchUp<'_>, index: LogIndex, rows: u64) {
        let enqueue =
            |kind, contents| self.enqueue(NewRecord::new(self.id, kind, index, rows, contents));
        match step {
            CatchUp::Begin { base, head } => {
                let contents = [&base.0.to_le_bytes(), head].concat();
                let (mut state, ..) = enqueue(Kind::Begin, contents.into());
                state.waiting.clear();
                state.caught_up = Position::MAX;
            }
            CatchUp::Rows(piece) => drop(enqueue(Kind::Change, piece.to_bytes())),
            CatchUp::End => {
                let (mut state, _, end) = enqueue(Kind::End, Bytes::new());
                state.caught_up = end;
            }
        }
        self.queue.writer.ring();
    }

    /// Queues a record. Returns the locked state, and where the record starts and ends.
    fn enqueue(&self, record: NewRecord) -> (MutexGuard<'_, State>, Position, Position) {
        let bytes = record.bytes();
        // Hold the lock while appending: a thread that reads the queue's end and then the pin must
        // find the record covered by one of them.
        let mut state = self.state();
        let end = self.queue.append(record);
        let start = end - bytes;
        state.pin.get_or_insert(start);
        state.next_pin.get_or_insert(start);
        (state, start, end)
    }
}

impl State {
    /// The log position just after the newest unapplied entry.
    pub(super) fn awaited(&self) -> Option<Position> {
        self.waiting.back().map(|appended| appended.end)
    }

    /// The last entry that is not applied and lies below the log's position `durable`.
    pub(super) fn last_durable(&self, durable: Position) -> Option<LogIndex> {
        let count = self.waiting.partition_point(|entry| entry.end <= durable);
        Some(self.waiting[count.checked_sub(1)?].index)
    }

    /// Records that the shard has applied the entries up to `index`.
    pub(super) fn applied(&mut self, index: LogIndex) {
        let count = self.waiting.partition_point(|entry| entry.index <= index);
        self.waiting.drain(..count);
    }

    /// Records the entries that a recovery has left uncommitted, with their positions.
    pub(super) fn recovered(&mut self, uncommitted: impl Iterator<Item = (LogIndex, Position)>) {
        let appended = |(index, start)| Appended {
            index,
            start,
            end: start,
            is_replicated: true,
        };
        self.waiting = uncommitted.map(appended).collect();
        self.caught_up = 0;
    }

    /// Whether a checkpoint would free no log, because the oldest entry that the journal needs
    /// waits for other copies.
    pub(super) fn is_pinned_by_uncommitted(&self) -> bool {
        let first = self.waiting.front();
        first.is_some_and(|entry| entry.is_replicated && self.pin == Some(entry.start))
    }

    /// Records that a checkpoint of the currently applied state begins. The shard has tried to
    /// commit since the log was durable up to `durable`.
    pub(super) fn begin_checkpoint(&mut self, durable: Position) {
        // An entry that was ordered before a joiner came waits for other copies too. If its shard
        // stayed due, the log would stall, and refuse the very message that commits the entry.
        if let Some(first) = self.waiting.front_mut() {
            first.is_replicated |= first.end <= durable;
        }
        self.next_pin = self.waiting.front().map(|appended| appended.start);
    }

    /// Records that the checkpoint in progress is durable.
    pub(super) fn end_checkpoint(&mut self, index: LogIndex, bytes: u64) {
        self.pin = self.next_pin;
        self.is_rewrite_due = false;
        self.checkpointed = index;
        self.checkpoint_bytes = bytes;
    }
}
