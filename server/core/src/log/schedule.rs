//! Decides when checkpoints are written, and how fast. It does no I/O: sizes and the time are
//! inputs.
//!
//! A shard's *pin* is the oldest log position that it still needs. The shard is due for a
//! checkpoint when the log has grown by a *budget* beyond its pin. The budget is the total size of
//! all checkpoints, so checkpoints cost about as much disk traffic as the log, and a recovery reads
//! about as much log as checkpoints. Checkpoints are paced to finish before another half budget is
//! written. From there on, each piece of a checkpoint makes room for some pushes, so that the log
//! stays within two budgets.

use std::time::Duration;

use mneme_host::limit;
use mneme_host::sort::SharedSort;

use super::Position;
use crate::limits::{
    CHECKPOINT_BYTES_PER_S, CHECKPOINT_COST_BYTES_MIN, CHECKPOINT_IDLE_MS, CHECKPOINTS_AT_ONCE,
    DISK_RESERVE_BYTES, LOG_BUDGET_BYTES_MIN, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN,
};

/// What the schedule needs to know about one shard's journal.
#[derive(Debug, Clone, Copy)]
pub(super) struct JournalUsage {
    pub(super) pin: Option<Position>,
    pub(super) shard_bytes: u64,
    /// Whether a checkpoint can move its pin: its shard is in memory, and the entry at the pin does
    /// not wait for other copies.
    pub(super) is_live: bool,
    /// Whether it waits for its first checkpoint or for one in place of a damaged one, or holds up
    /// a renewal of the log.
    pub(super) is_wanted: bool,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The budget that an operator has set.
    budget_bytes: Option<u64>,
    limit: Position,
    /// The position of the log's end, and the time when it last moved.
    end: (Position, u64),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Plan {
    /// Indexes of the journals that are due for a checkpoint, the most urgent first.
    pub(super) due: Vec<usize>,
    /// The oldest log position that is still needed.
    pub(super) floor: Position,
    /// The log position at which pushes must wait.
    pub(super) limit: Position,
    /// How far the pieces of checkpoints may raise that limit.
    pub(super) limit_max: Position,
    /// The disk space that the log's files may occupy, spare files included.
    pub(super) kept_bytes: u64,
    pub(super) segment_bytes: u64,
    /// The pace: checkpoint bytes that may be written per byte of log growth.
    ratio: f64,
}

impl Schedule {
    pub(super) fn new(budget_bytes: Option<u64>) -> Self {
        Self {
            budget_bytes,
            ..Self::default()
        }
    }

    /// Makes a plan. `room_bytes` is the size of the log's files plus the free disk space.
    pub(super) fn plan(
        &mut self,
        journals: &[JournalUsage],
        end: Position,
        room_bytes: u64,
        now_ms: u64,
    ) -> Plan {
        if end != self.end.0 {
            self.end = (end, now_ms);
        }
        let is_idle = now_ms - self.end.1 >= CHECKPOINT_IDLE_MS;
        let live = || journals.iter().filter(|journal| journal.is_live);
        // Count a minimum size for each checkpoint, because even a small one needs fsyncs.
        let cost = |journal: &JournalUsage| match journal.pin {
            Some(_) => journal.shard_bytes.max(CHECKPOINT_COST_BYTES_MIN),
            None => journal.shard_bytes,
        };
        let all_bytes: u64 = live().map(cost).sum();
        let wanted = all_bytes.max(LOG_BUDGET_BYTES_MIN);
        let budget = self.budget_bytes.unwrap_or(wanted).min(room_bytes / 4);
        let budget = budget.max(limit!(SEGMENT_BYTES_MIN));
        // The limit never decreases: dropping a large table must not stall the others.
        let oldest = live().filter_map(|journal| journal.pin).min();
        self.limit = self.limit.max(oldest.unwrap_or(end) + budget + budget / 2);
        let age = if is_idle { budget / 4 } else { budget };
        let is_due = |at: &usize| {
            let journal = &journals[*at];
            let is_old = journal.pin.is_some_and(|pin| pin + age <= end);
            journal.is_live && (is_old || journal.is_wanted)
        };
        let mut due: Vec<_> = (0..journals.len()).filter(is_due).collect();
        due.shared_sort_by_key(|at| journals[*at].pin.unwrap_or(end));
        let pins = journals.iter().filter_map(|journal| journal.pin);
        Plan {
            due,
            floor: pins.fold(end, Position::min),
            limit: self.limit,
            limit_max: self.limit + budget / 2,
            kept_bytes: if is_idle { 0 } else { 2 * budget },
            segment_bytes: (budget / 4).clamp(limit!(SEGMENT_BYTES_MIN), SEGMENT_BYTES_MAX),
            ratio: 2.0 * all_bytes as f64 / budget as f64,
        }
    }
}

impl Plan {
    /// How many checkpoints of up to `bytes` are written at once: several when pushes are about to
    /// wait, if the disk has ample room for them.
    pub(super) fn threads(&self, end: Position, bytes: u64, free_bytes: u64) -> usize {
        let is_behind = end + (self.limit_max - self.limit) / 2 >= self.limit;
        let fitting = free_bytes / (4 * bytes + DISK_RESERVE_BYTES);
        (u64::from(is_behind) * fitting).clamp(1, CHECKPOINTS_AT_ONCE) as usize
    }

    /// The bytes of pushes for which `written` bytes of checkpoints make room.
    pub(super) fn room_from(&self, written: u64) -> u64 {
        (written as f64 / self.ratio).min(self.limit_max as f64) as u64
    }

    /// How long the checkpointer must pause after writing `written` bytes in the time `taken`,
    /// during which the log grew from `start` to `end`.
    pub(super) fn pause(
        &self,
        written: u64,
        taken: Duration,
        start: Position,
        end: Position,
    ) -> Duration {
        if end >= self.limit {
            return Duration::ZERO;
        }
        let ahead = (written as f64 - self.ratio * (end - start) as f64).max(0.0);
        Duration::from_secs_f64(ahead / CHECKPOINT_BYTES_PER_S as f64).saturating_sub(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;
    const ROOM: u64 = 1000 * GB;

    fn shard(pin: u64) -> JournalUsage {
        JournalUsage {
            pin: Some(pin),
            shard_bytes: GB,
            is_live: true,
            is_wanted: false,
        }
    }

    #[test]
    fn shards_are_due_when_the_log_is_as_large_as_they_are() {
        let (mut schedule, shards) = (Schedule::new(None), [shard(GB), shard(0)]);
        assert!(schedule.plan(&shards, 2 * GB - 1, ROOM, 0).due.is_empty());
        assert_eq!(schedule.plan(&shards, 2 * GB, ROOM, 0).due, [1]);
        let plan = schedule.plan(&shards, 3 * GB, ROOM, 0);
        assert_eq!(
            (plan.due, plan.floor, plan.limit_max),
            (vec![1, 0], 0, 4 * GB)
        );
        let dropped = schedule.plan(&shards[1..], 3 * GB, ROOM, 0);
        assert_eq!(dropped.limit, 3 * GB, "pushes do not wait for a drop");
    }

    #[test]
    fn a_small_disk_and_an_idle_node_have_a_short_log() {
        let (mut schedule, shards) = (Schedule::new(None), [shard(0)]);
        assert_eq!(schedule.plan(&shards, GB / 2, 2 * GB, 0).due, [0]);
        assert!(schedule.plan(&shards, GB / 2, ROOM, 0).due.is_empty());
        let idle = schedule.plan(&shards, GB / 2, ROOM, CHECKPOINT_IDLE_MS);
        assert_eq!((idle.due, idle.kept_bytes), (vec![0], 0));
    }

    /// I-1: the log keeps an unrecovered shard's records, and pushes to other shards go on.
    #[test]
    fn an_unrecovered_shard_pins_the_log_without_stalling_pushes() {
        let mut shards = [shard(0), shard(9 * GB)];
        shards[0].is_live = false;
        let plan = Schedule::new(None).plan(&shards, 9 * GB, ROOM, 0);
        assert_eq!(
            (plan.due.len(), plan.floor, plan.limit_max),
            (0, 0, 11 * GB)
        );
    }

    #[test]
    fn checkpoints_keep_their_rate_unless_the_log_grows() {
        let plan = Schedule::new(None).plan(&[shard(0)], GB, ROOM, 0);
        let pause = |bytes, end| plan.pause(bytes, Duration::ZERO, GB, end);
        assert_eq!(pause(CHECKPOINT_BYTES_PER_S, GB), Duration::from_secs(1));
        assert_eq!(pause(GB, GB + GB / 2), Duration::ZERO);
        assert_eq!(pause(9 * GB, plan.limit), Duration::ZERO);
    }
}
