//! The checkpointer: writes the checkpoints that the schedule asks for, and tells
//! the log writer how far the log may be truncated. It also deletes files, which can take longer
//! than a push should wait.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mneme_host::sort::SharedSort;
use mneme_host::sync::lock;
use mneme_host::{blocking, clock};

use super::checkpoint::{self, Between, TEMPORARY};
use super::disk::Result;
use super::journal::Journal;
use super::queue::Renewal;
use super::schedule::{JournalUsage, Plan, Schedule};
use super::segments::Cut;
use super::{Log, LogError, Position};
use crate::clock::now_ms;
use crate::limits::{CHECKPOINT_COST_BYTES_MIN, LOG_TICK};
use crate::parallel::map_on_threads;

#[derive(Debug)]
pub(super) struct Checkpointer {
    log: Arc<Log>,
    schedule: Schedule,
    /// Held by the thread whose temporary file has the plain name.
    plain_name: Mutex<()>,
    /// The files whose removal has failed.
    not_removed: Vec<String>,
}

impl Checkpointer {
    pub(super) fn new(log: &Arc<Log>, budget_bytes: Option<u64>) -> Self {
        Self {
            log: Arc::clone(log),
            schedule: Schedule::new(budget_bytes),
            plain_name: Mutex::new(()),
            not_removed: Vec::new(),
        }
    }

    /// Works until the log is closed.
    pub(super) fn run(mut self) {
        while !self.log.is_closed() {
            let (plan, due) = self.plan(now_ms());
            let before = self.log.checkpoint_progress();
            let made = self.make_paced(&plan, &due);
            if let Err(error) = &made {
                tracing::warn!("a checkpoint failed, and will be retried: {error}");
            }
            let queue = &self.log.queue;
            let rests = self.log.checkpoint_progress() == before || made.is_err();
            queue.announce(|state| state.no_checkpoint = made.err());
            if rests {
                queue.checkpointer.wait(LOG_TICK);
            }
        }
    }

    /// Plans from the state of all journals, and passes the new truncation point and limit to the
    /// writer. Returns the plan and the journals that are due for a checkpoint.
    pub(super) fn plan(&mut self, now_ms: u64) -> (Plan, Vec<Arc<Journal>>) {
        self.remove_garbage();
        let log = &self.log;
        let counters = &self.log.counters;
        // Read the log's end before each shard's pin (its oldest needed position): a record that no
        // pin covers yet then lies after `end`.
        let end = log.queue.state().end;
        let renewed_at = match log.queue.state().renewal {
            Some(Renewal::Begun(position)) => position,
            _ => 0,
        };
        let journals = log.journals();
        let mut usages = Vec::new();
        let mut checkpoints = Vec::new();
        let mut bytes = 0;
        for journal in &journals {
            let state = journal.state();
            let lacks_base = state.checkpointed < journal.base || state.is_rewrite_due;
            let is_exact = state.caught_up <= log.queue.durable();
            let can_advance = is_exact && (lacks_base || !state.is_pinned_by_uncommitted());
            usages.push(JournalUsage {
                pin: state.pin,
                shard_bytes: state.shard_bytes,
                is_live: state.shard.strong_count() > 0 && can_advance,
                is_wanted: lacks_base || state.pin.is_some_and(|pin| pin < renewed_at),
            });
            if state.checkpointed.0 > 0 {
                checkpoints.push((journal.id, state.checkpointed));
            }
            bytes += state.checkpoint_bytes;
        }
        checkpoints.shared_sort_by_key(|(id, _)| id.0);
        let free = log.disk.free_bytes().unwrap_or(0);
        counters.checkpoint_bytes.store(bytes, Ordering::Relaxed);
        counters.free_bytes.store(free, Ordering::Relaxed);
        let room = free.saturating_add(counters.log_bytes.load(Ordering::Relaxed));
        let plan = self.schedule.plan(&usages, end, room, now_ms);
        let cut = Cut {
            floor: plan.floor,
            checkpoints,
            kept_bytes: plan.kept_bytes,
            segment_bytes: plan.segment_bytes,
        };
        log.queue.announce(|state| {
            state.cut = Some(cut);
            state.limit = match state.limit {
                Position::MAX => plan.limit,
                raised => raised.max(plan.limit),
            };
            // A push that was let through may have been refused for another reason.
            state.promised = 0;
        });
        log.queue.writer.ring();
        let due = plan.due.iter().map(|at| Arc::clone(&journals[*at]));
        let due = due.collect();
        (plan, due)
    }

    fn remove_garbage(&mut self) {
        let Log { queue, disk, .. } = &*self.log;
        let unclaimed = lock(&self.log.unclaimed);
        let has_unclaimed = unclaimed.as_ref().is_some_and(|own| !own.files.is_empty());
        drop(unclaimed);
        let mut state = queue.state();
        let ends_renewal = matches!(state.renewal, Some(Renewal::Cut)) && !has_unclaimed;
        let mut garbage = std::mem::take(&mut state.garbage);
        drop(state);
        if ends_renewal {
            garbage.append(&mut self.not_removed);
        }
        let mut removed = Ok(());
        for name in garbage {
            if let Err(error) = disk.remove(&name) {
                tracing::warn!(
                    "cannot remove a file, which stays until the log is renewed: {error}"
                );
                self.not_removed.push(name);
                removed = Err(error);
            }
        }
        if ends_renewal {
            let outcome = removed.and_then(|()| disk.sync());
            queue.announce(|state| state.renewal = Some(Renewal::Ended(outcome)));
        }
    }

    /// Makes checkpoints until it is time for the next plan.
    fn make_paced(&self, plan: &Plan, due: &[Arc<Journal>]) -> Result<()> {
        let queue = &self.log.queue;
        let began = clock::now();
        let start = queue.state().end;
        let written = AtomicU64::new(0);
        let make_room = |bytes| {
            queue.announce(|state| {
                state.raise_limit(plan.room_from(bytes), plan.limit_max, now_ms())
            })
        };
        let largest = due.iter().map(|journal| journal.state().shard_bytes).max();
        let free = self.log.counters.free_bytes.load(Ordering::Relaxed);
        let in_time = due.iter().take_while(|_| clock::since(began) < LOG_TICK);
        let make = |journal: &Arc<Journal>| {
            // A caller waits for a first checkpoint, so it is not paced.
            let is_paced = self.log.is_based(journal.id);
            self.make(journal, &mut |bytes| {
                make_room(bytes);
                if is_paced {
                    let written = written.fetch_add(bytes, Ordering::Relaxed) + bytes;
                    let end = queue.state().end;
                    blocking::sleep(plan.pause(written, clock::since(began), start, end));
                } else {
                    mneme_host::progress::note();
                }
                Ok(())
            })?;
            let bytes = journal.state().shard_bytes;
            make_room(CHECKPOINT_COST_BYTES_MIN.saturating_sub(bytes));
            Ok(())
        };
        let threads = plan.threads(start, largest.unwrap_or(0), free);
        map_on_threads(threads, in_time, make).map(drop)
    }

    /// Writes one checkpoint. Gives up without an error if the shard is dropped meanwhile.
    pub(super) fn make(&self, journal: &Journal, between: &mut Between<'_>) -> Result<()> {
        let Some(shard) = journal.state().shard.upgrade() else {
            return Ok(());
        };
        let mut between = |bytes| {
            self.log.check_wanted(journal)?;
            let pieces = &self.log.counters.checkpoint_pieces;
            pieces.fetch_add(1, Ordering::Relaxed);
            between(bytes)
        };
        let plain_name = self.plain_name.try_lock();
        let temporary = match plain_name {
            Ok(_) => TEMPORARY.to_owned(),
            Err(_) => format!("{:016x}.{TEMPORARY}", journal.id.0),
        };
        match checkpoint::write(&*self.log.disk, &temporary, journal, &shard, &mut between) {
            Ok(()) => {
                let made = &self.log.counters.checkpoints;
                made.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
            Err(LogError::Interrupted) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
