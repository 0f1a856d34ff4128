//! The thread of a lookup. It answers the GPU's requests with ordinary pulls, offers it versions,
//! and renews their term. The GPU may be waiting for it, so it never calls the driver while the
//! lookup is in use, and it answers after every error.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Table};
use mneme_client::{PullOptions, SwitchListener, TablePull};
use mneme_host::sync::lock;

use crate::abi::cause;
use crate::error::{GpuError, require};
use crate::limits::{BUSY_POLL, IDLE_POLL, SPIN, TERM, TICK, YIELD_MAX};
use crate::slot::Slot;
use crate::timer::Timer;
use crate::versions::{Follower, Registered};

/// What a lookup and its thread share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) slot: Slot,
    pub(crate) client: Client,
    /// The table of each source.
    pub(crate) tables: Vec<Table>,
    pub(crate) options: PullOptions,
    pub(crate) deadline: Duration,
    pub(crate) traps: bool,
    /// The calls that were put on a stream outside a capture.
    pub(crate) calls: AtomicU64,
    pub(crate) pulls: AtomicU64,
    pub(crate) pull_error: Mutex<Option<GpuError>>,
}

impl Shared {
    /// A closed client may still read rows in place, but only until the next publish.
    pub(crate) fn check_open(&self) -> Result<(), GpuError> {
        require!(
            !self.client.is_closed(),
            "the client of this lookup is closed: close it only after the last lookup or replay"
        );
        Ok(())
    }

    /// The error of the last lookup that has failed.
    pub(crate) fn last_failure(&self) -> GpuError {
        let [why, source, id] = self.slot.mailbox().cause();
        match why {
            cause::FAILED => lock(&self.pull_error).clone().unwrap_or(GpuError::Ended),
            cause::LATE => GpuError::Late(self.deadline),
            cause::OUT_OF_RANGE => GpuError::OutOfRange {
                table: self.tables[source as usize].spec().name.clone(),
                id: id as i64,
            },
            cause::BUSY => GpuError::Busy,
            _ => GpuError::Ended,
        }
    }
}

/// One of the lookup's tables that the GPU may come to read itself.
struct Followed {
    index: usize,
    follower: Arc<Follower>,
    /// The version whose address the mailbox has, unless a switch has just removed that.
    offered: Option<Arc<Registered>>,
    /// The last lookup that cannot have taken it.
    offered_after: u64,
    _listener: SwitchListener,
}

pub(crate) struct Server {
    shared: Arc<Shared>,
    table_count: usize,
    followed: Vec<Followed>,
    /// Withdrawn versions, each with the last lookup that may read it.
    withdrawn: Vec<(u64, Arc<Registered>)>,
    timer: Timer,
    ticked: Instant,
    failures_logged: u64,
    /// The keys of each source in the current request.
    keys: Vec<Vec<u64>>,
    thread: Arc<OnceLock<Thread>>,
}

impl Server {
    /// `followers` has an entry for each of the lookup's tables.
    pub(crate) fn new(
        shared: Arc<Shared>,
        followers: &[(Table, Option<Arc<Follower>>)],
        timer: Timer,
    ) -> Self {
        let thread = Arc::<OnceLock<Thread>>::default();
        let mut followed = Vec::new();
        for (index, (table, follower)) in followers.iter().enumerate() {
            shared.slot.mailbox().switch(index, 0);
            let Some(follower) = follower.clone() else {
                continue;
            };
            let (pinned, thread) = (shared.slot.pinned.clone(), thread.clone());
            let _listener = table.before_switch(move |switches| {
                pinned.mailbox().switch(index, switches);
                thread.get().inspect(|thread| thread.unpark());
            });
            followed.push(Followed {
                index,
                follower,
                offered: None,
                offered_after: 0,
                _listener,
            });
        }
        Self {
            keys: vec![Vec::new(); shared.tables.len()],
            shared,
            table_count: followers.len(),
            followed,
            withdrawn: Vec::new(),
            timer,
            ticked: Instant::now(),
            failures_logged: 0,
            thread,
        }
    }

    /// Offers the versions that are ready. Returns whether no other is being registered.
    pub(crate) fn settle(&mut self) -> bool {
        let is_idle = |all: &[Followed]| {
            all.iter()
                .all(|own| own.offered.is_some() || !own.follower.is_working())
        };
        self.tick();
        is_idle(&self.followed) && {
            // A registration may have ended since the tick.
            self.tick();
            is_idle(&self.followed)
        }
    }

    /// Serves until neither a handle nor a graph has `users`, and all kernels have run.
    pub(crate) fn run(mut self, users: &Weak<()>) {
        self.thread.get_or_init(thread::current);
        let shared = self.shared.clone();
        let mailbox = shared.slot.mailbox();
        let mut spins_until = Instant::now();
        let mut shares_core_until = spins_until;
        loop {
            if let Some(number) = mailbox.request() {
                self.timer.observe(mailbox.started_at(), Instant::now());
                let has_rows = catch_unwind(AssertUnwindSafe(|| self.pull(number)));
                mailbox.answer(number, has_rows.unwrap_or(false));
                spins_until = Instant::now() + SPIN;
            }
            if self.ticked.elapsed() >= TICK {
                self.tick();
                // A trap ends the context, so the queued calls never run.
                let has_trapped = shared.traps && self.failures_logged > 0;
                let is_drained = || mailbox.calls_done() >= shared.calls.load(Ordering::SeqCst);
                if users.upgrade().is_none() && (has_trapped || is_drained()) {
                    return;
                }
            }
            let now = Instant::now();
            if (0..self.table_count).all(|table| mailbox.has_version(table)) {
                thread::park_timeout(TICK);
            } else if now >= spins_until {
                thread::park_timeout(IDLE_POLL);
            } else if now < shares_core_until {
                thread::park_timeout(BUSY_POLL);
            } else {
                thread::yield_now();
                if now.elapsed() > YIELD_MAX {
                    shares_core_until = now + SPIN;
                }
            }
        }
    }

    /// Withdraws the versions that have ended, renews the term of the others, and offers new ones.
    fn tick(&mut self) {
        let mailbox = self.shared.slot.mailbox();
        self.timer.observe(mailbox.started_at(), Instant::now());
        // The term counts from before the checks, in case the process is paused during them.
        let now = Instant::now();
        let was_paused = now - std::mem::replace(&mut self.ticked, now) > TERM;
        let mut new = Vec::new();
        for own in &mut self.followed {
            if was_paused {
                own.follower.doubt();
            }
            let current = own.follower.current();
            let is_current =
                |old: &Arc<_>| current.as_ref().is_some_and(|own| Arc::ptr_eq(own, old));
            if let Some(old) = own.offered.take_if(|old| !is_current(old)) {
                let last = mailbox.withdraw(own.index, old.switches, old.address);
                self.withdrawn
                    .extend((last > own.offered_after).then_some((last, old)));
            }
            new.extend(
                current
                    .filter(|_| own.offered.is_none())
                    .map(|version| (own, version)),
            );
        }
        self.withdrawn.retain(|(last, _)| !mailbox.is_over(*last));
        if let Some((last, _)) = self.withdrawn.iter().find(|(_, old)| !old.lasts()) {
            mailbox.end(*last);
        } else {
            mailbox.renew(self.timer.at(now) + TERM.as_nanos() as u64);
            for (own, version) in new {
                own.offered_after = mailbox.begun();
                let is_offered = mailbox.offer(own.index, version.switches, version.address);
                own.offered = is_offered.then_some(version);
            }
        }
        let failures = mailbox.failures();
        if std::mem::replace(&mut self.failures_logged, failures) != failures {
            let is_logged = self.shared.traps && mailbox.cause()[0] == cause::FAILED;
            if !is_logged {
                self.log(&self.shared.last_failure());
            }
        }
    }

    fn log(&self, error: &GpuError) {
        if self.shared.traps {
            // The process is about to fail with a CUDA error that names no cause, and may never
            // read its log.
            eprintln!(
                "mneme: a lookup without a check fails, which ends the CUDA context: {error}"
            );
        } else {
            tracing::warn!("a lookup on the GPU has failed, so its rows are NaN or zeros: {error}");
        }
    }

    /// Fills the answer to a request. Returns false if it has no rows.
    fn pull(&mut self, number: u64) -> bool {
        if let Err(error) = self.shared.check_open() {
            return self.fail(error);
        }
        let Shared {
            slot,
            tables,
            client,
            options,
            ..
        } = &*self.shared;
        for ((source, keys), plan) in self.keys.iter_mut().enumerate().zip(&slot.plans) {
            keys.clear();
            keys.extend(
                slot.keys(source)
                    .iter()
                    .map(|key| key.load(Ordering::Relaxed)),
            );
            // The kernel ignores the rows of padding, and a repeated key travels once.
            let Some(padding) = plan.padding_key() else {
                continue;
            };
            match keys.iter().copied().find(|key| *key != padding) {
                Some(other) => keys
                    .iter_mut()
                    .filter(|key| **key == padding)
                    .for_each(|key| *key = other),
                None => keys.clear(),
            }
        }
        if !slot.mailbox().is_current(number) {
            return false;
        }
        let asked = self
            .keys
            .iter()
            .enumerate()
            .filter(|(_, keys)| !keys.is_empty());
        // SAFETY: only this thread answers, and it does so after these slices are gone.
        let mut asked = Vec::from_iter(
            asked.map(|(source, keys)| (source, keys, unsafe { slot.rows(source) })),
        );
        let row_bytes = |source: usize| slot.plans[source].source.row_bytes as usize;
        let pulls = asked.iter_mut().map(|(source, keys, rows)| {
            let rows = &mut rows[..keys.len() * row_bytes(*source)];
            TablePull::new(&tables[*source], *keys, rows).options(*options)
        });
        let results = client.pull_many(pulls.collect());
        (self.shared.pulls).fetch_add(u64::from(!results.is_empty()), Ordering::Relaxed);
        for ((source, keys, rows), result) in asked.into_iter().zip(results) {
            if let Err(error) = result {
                return self.fail(GpuError::pull(tables[source].spec().name.clone(), error));
            }
            spread(
                rows,
                keys.len(),
                row_bytes(source),
                slot.plans[source].stride(),
            );
        }
        true
    }

    /// Keeps the reason why a request gets no rows, and returns false.
    fn fail(&self, error: GpuError) -> bool {
        if self.shared.traps {
            // After the answer there may be no time for it.
            self.log(&error);
        }
        *lock(&self.shared.pull_error) = Some(error);
        false
    }
}

/// Moves adjacent rows apart, so that each begins a word.
fn spread(rows: &mut [u8], count: usize, row_bytes: usize, stride: usize) {
    if row_bytes != stride {
        for row in (1..count).rev() {
            rows.copy_within(row * row_bytes..(row + 1) * row_bytes, row * stride);
        }
    }
}
