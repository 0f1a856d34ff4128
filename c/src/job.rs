//! Pulls in the background.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.
//!
//! Only a job's task ends it, and only after it has dropped the pull. A cancel merely asks it to.
//! So there is one outcome however a cancel and the answer race, and no write after it. A job's
//! *word* is the caller's `u32` that signals its end.

use std::ffi::{c_int, c_void};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Instant;

use mneme_host::sync::lock;
use tokio::sync::Notify;

use crate::background::{RUNS_CALLBACKS, catch_panic, drop_on_new_thread, no_thread, wait_until};
use crate::client::Connection;
use crate::error::{Error, MNEME_ERROR_CANCELLED, Result, boundary, code_of};
use crate::foreign;
use crate::handle::{self, Handle, Slot};
use crate::limits::JOBS_MAX;
use crate::pull::{Pull, mneme_pull_options};
use crate::table::{Table, mneme_table};

/// A pull in the background. Until it has ended, do not use its buffers, and only read its word.
/// The library touches neither afterwards.
pub type mneme_job = Handle<Job>;

/// Called once after a job has ended, also after a cancel, and perhaps before the call that started
/// it has returned. A client's callbacks run one at a time on a thread of their own. They may call
/// any function, `mneme_error_message` too, and must not throw.
///
/// Inside a callback no call waits for another callback. If it closes another job, that job's
/// callback may still be due, so keep its context until it has run. A callback may close its own
/// job while a wait or a cancel is blocked on it, but not if a new call on that handle may begin.
pub type mneme_callback = Option<unsafe extern "C" fn(context: *mut c_void, code: c_int)>;

/// The word of a job that has succeeded. That of a failed one is `MNEME_DONE` plus its error.
pub const MNEME_DONE: u32 = 1;

/// How the end of a job is announced. Both ways are optional.
#[repr(C)]
#[derive(Default)]
pub struct mneme_completion {
    size: u32,
    /// Must be 0.
    reserved: u32,
    /// Set to 0 at the start, and at the end by a store with release order.
    word: *mut u32,
    callback: mneme_callback,
    /// Passed to the callback.
    context: *mut c_void,
}

/// Starts `mneme_pull` in the background. The keys and the structs are copied. `completion` or
/// `job` may be NULL, but not both. If this call fails, there is no job and no announcement.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_pull_async(
    table: *const mneme_table,
    keys: *const u64,
    count: usize,
    rows: *mut c_void,
    rows_bytes: usize,
    statuses: *mut u8,
    options: *const mneme_pull_options,
    completion: *const mneme_completion,
    job: *mut *mut mneme_job,
) -> c_int {
    // SAFETY: the conventions. The buffers last until the job ends, which drops the pull.
    boundary(|| unsafe {
        let slot = Slot::optional("job", job)?;
        let table = Arc::clone(handle::get("table", table)?);
        let options = foreign::options("options", options)?;
        let pull = Pull::new(&table.format, count, rows, rows_bytes, statuses, &options)?;
        let keys = foreign::slice("keys", keys, count)?;
        ::mneme_client::check_room(count, size_of::<u64>())?;
        start(
            table,
            keys.to_vec(),
            pull,
            Completion::new(completion)?,
            slot,
        )
    })
}

/// Waits for the job's end and returns its result. Outside of callbacks, it also waits until the
/// job's callback has returned.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_job_wait(job: *const mneme_job) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe { progress_of(job)? }.wait())
}

/// Ends the job now, without waiting for a node or the callback. Returns `MNEME_ERROR_CANCELLED`,
/// or the job's result if it has ended first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_job_cancel(job: *const mneme_job) -> c_int {
    boundary(|| {
        // SAFETY: the conventions.
        let progress = unsafe { progress_of(job)? };
        progress.cancel.notify_one();
        progress.outcome()
    })
}

/// Cancels the job if it has not ended, waits as `mneme_job_wait` does, and closes the handle.
/// Either the callback closes a job or other code does, never both.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_job_close(job: *mut mneme_job) {
    boundary(|| {
        // Wait before freeing the handle, because the callback may still use it.
        // SAFETY: the conventions.
        if let Some(job) = unsafe { handle::get_if_own(job) } {
            job.progress.cancel.notify_one();
            let _ = job.progress.wait();
        }
        // SAFETY: the conventions.
        let job = unsafe { handle::take(job) };
        // Only the last reference needs a thread to drop it. One per job would cost too much.
        if let Some(connection) = job.and_then(|job| Arc::into_inner(job.connection)) {
            drop_on_new_thread(connection);
        }
        Ok(())
    });
}

/// The job's progress. It is cloned, because the callback may close the handle during a wait.
///
/// # Safety
/// As [`handle::get`], until this returns.
unsafe fn progress_of(job: *const mneme_job) -> Result<Arc<Progress>> {
    // SAFETY: the same contract.
    Ok(Arc::clone(&unsafe { handle::get("job", job)? }.progress))
}

pub struct Job {
    progress: Arc<Progress>,
    connection: Arc<Connection>,
}

#[derive(Default)]
struct Progress {
    state: Mutex<State>,
    changed: Condvar,
    cancel: Notify,
}

#[derive(Default)]
struct State {
    outcome: Option<Result>,
    is_callback_due: bool,
}

impl Progress {
    /// Waits for the end.
    fn outcome(&self) -> Result {
        let state = wait_until(&self.state, &self.changed, |state| state.outcome.is_some());
        state.outcome.clone().expect("it was waited for")
    }

    /// Waits for the end and, where that cannot deadlock, for the callback.
    fn wait(&self) -> Result {
        let outcome = self.outcome();
        if !RUNS_CALLBACKS.get() {
            drop(wait_until(&self.state, &self.changed, |state| {
                !state.is_callback_due
            }));
        }
        outcome
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut lock(&self.state));
        self.changed.notify_all();
    }
}

/// A checked [`mneme_completion`].
pub struct Completion {
    word: Option<NonNull<u32>>,
    callback: mneme_callback,
    context: *mut c_void,
}

// SAFETY: the header says that other threads set the word and call the callback.
unsafe impl Send for Completion {}

impl Completion {
    /// # Safety
    /// The conventions. The word lasts until it is set to something other than 0.
    pub unsafe fn new(completion: *const mneme_completion) -> Result<Self> {
        // SAFETY: the same contract.
        let own = unsafe { foreign::options("completion", completion)? };
        if own.reserved != 0 {
            return Err(Error::invalid(
                "`reserved` must be 0: zero the completion first",
            ));
        }
        let word = (!own.word.is_null()).then(|| foreign::checked("word", own.word));
        Ok(Self {
            word: word.transpose()?,
            callback: own.callback,
            context: own.context,
        })
    }

    fn set_word(&mut self, value: u32) {
        if let Some(word) = self.word {
            // SAFETY: the contract of `new`. The pointer is forgotten with the last store.
            unsafe { AtomicU32::from_ptr(word.as_ptr()) }.store(value, Ordering::Release);
        }
        self.word = self.word.filter(|_| value == 0);
    }

    fn call_back(self, outcome: Result) {
        if let Some(callback) = self.callback {
            let code = boundary(|| outcome);
            // SAFETY: the caller gave this function for one call with this context.
            unsafe { callback(self.context, code) };
        }
    }
}

/// Starts a job. It borrows nothing, because the callback may close handles before this returns.
pub fn start(
    table: Arc<Table>,
    keys: Vec<u64>,
    mut pull: Pull,
    mut completion: Completion,
    slot: Option<Slot<Job>>,
) -> Result {
    let has_callback = completion.callback.is_some();
    if slot.is_none() && completion.word.is_none() && !has_callback {
        return Err(Error::invalid(
            "nothing would signal the pull's end: give `job`, a `word` or a `callback`",
        ));
    }
    let spawn = table
        .connection
        .client
        .spawner_for(Some(keys.len()))
        .map_err(no_thread)?;
    let callbacks = table.connection.callbacks()?.queue.clone();
    let permit = table.connection.jobs.acquire(JOBS_MAX);
    let progress = Arc::<Progress>::default();
    if let Some(slot) = slot {
        slot.set(Job {
            progress: Arc::clone(&progress),
            connection: Arc::clone(&table.connection),
        });
    }
    completion.set_word(0);
    let format = Arc::clone(&table.format);
    let inner = table.inner.to_async();
    let deadline = (pull.options.deadline).unwrap_or(table.connection.client.config().deadline);
    let began = Instant::now();
    spawn(Box::pin(async move {
        // The job may have waited for others.
        pull.options.deadline = Some(deadline.saturating_sub(began.elapsed()));
        let pulling = pull.run_async(&inner, &format, &keys);
        let outcome = catch_panic(unless_cancelled(&progress.cancel, pulling))
            .await
            .flatten();
        // Under the lock, so that the word and the outcome are only seen together.
        progress.update(|state| {
            completion.set_word(MNEME_DONE + code_of(&outcome) as u32);
            state.outcome = Some(outcome);
            state.is_callback_due = has_callback;
        });
        if has_callback {
            // The receiver ends only after all senders.
            let _ = callbacks.send(Box::new(move || {
                completion.call_back(progress.outcome());
                progress.update(|state| state.is_callback_due = false);
            }));
        }
        drop(permit);
    }));
    Ok(())
}

async fn unless_cancelled(cancel: &Notify, pulling: impl Future<Output = Result>) -> Result {
    tokio::select! {
        biased;
        () = cancel.notified() => Err(Error::new(MNEME_ERROR_CANCELLED, "the pull was cancelled")),
        outcome = pulling => outcome,
    }
}
