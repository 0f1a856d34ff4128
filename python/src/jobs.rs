//! Calls that go on in the background while Python does something else.
//!
//! They are jobs of the blocking client. Their thread never takes the GIL: it stores a call's
//! result in the [`Job`] and wakes the waiters. Pushes begin in the order in which Python submitted
//! them, and continue when their client is garbage-collected.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable};
use mneme_client::{
    ClientError, PullOptions, PushMode, PushReport, PushSettings, Status, Table, TablePull, Values,
    pull_many, together,
};
use mneme_host::sync::lock;
use mneme_proto::schema::Dtype;
use pyo3::prelude::*;

use crate::arrays::{Shape, byte_array, status_array};
use crate::errors;
use crate::fork::ProcessLocal;
use crate::keys::Keys;
use crate::limits::SIGNALS_EVERY;
use crate::notifier::{Notifier, NotifySender};
use crate::resume::Origin;
use crate::table::{Opened, Pushed};

/// A background call. It owns copies of the caller's arrays, so the caller may change them.
#[derive(Debug)]
pub enum Call {
    Pull {
        keys: Keys,
        options: PullOptions,
    },
    Push {
        mode: PushMode,
        keys: Keys,
        values: OwnedValues,
        settings: PushSettings,
    },
}

/// [`Values`] of a call that outlives its caller's arrays.
#[derive(Debug)]
pub enum OwnedValues {
    F32(Vec<f32>),
    Of(Dtype, Vec<u8>),
    Rows(Vec<u8>),
    None,
}

impl From<Values<'_>> for OwnedValues {
    fn from(values: Values<'_>) -> Self {
        match values {
            Values::F32(numbers) => Self::F32(numbers.to_vec()),
            Values::Of(dtype, bytes) => Self::Of(dtype, bytes.to_vec()),
            Values::Rows(bytes) => Self::Rows(bytes.to_vec()),
            Values::None => Self::None,
        }
    }
}

impl OwnedValues {
    fn lend(&self) -> Values<'_> {
        match self {
            Self::F32(numbers) => Values::F32(numbers),
            Self::Of(dtype, bytes) => Values::Of(*dtype, bytes),
            Self::Rows(bytes) => Values::Rows(bytes),
            Self::None => Values::None,
        }
    }
}

#[derive(Debug)]
enum CallOutput {
    Rows(Vec<u8>, Vec<Status>),
    Report(PushReport),
}

/// Makes the calls of one job. Pulls of several tables are one call of the client.
async fn make_all(calls: Vec<(Table, Call)>) -> Vec<Result<CallOutput, ClientError>> {
    let mut buffers = vec![Vec::new(); calls.len()];
    let mut pulls = Vec::new();
    for ((table, call), rows) in calls.iter().zip(&mut buffers) {
        if let Call::Pull { keys, options } = call {
            *rows = vec![0; keys.len() * table.pulled_row_bytes(options)];
            pulls.push(TablePull::new(table, keys.lend(), rows).options(*options));
        }
    }
    if pulls.is_empty() {
        return together(calls.into_iter().map(|(table, call)| call.push(table))).await;
    }
    let pulled = pull_many(pulls).await.into_iter().zip(buffers);
    pulled
        .map(|(statuses, rows)| Ok(CallOutput::Rows(rows, statuses?)))
        .collect()
}

impl Call {
    /// The memory that a push's copies take.
    fn bytes(&self) -> usize {
        let Self::Push { keys, values, .. } = self else {
            return 0;
        };
        let ids: usize = keys.strings.iter().flatten().map(String::len).sum();
        ids + keys.len() * size_of::<u64>()
            + match values {
                OwnedValues::F32(numbers) => size_of_val(&numbers[..]),
                OwnedValues::Of(_, bytes) | OwnedValues::Rows(bytes) => bytes.len(),
                OwnedValues::None => 0,
            }
    }

    async fn push(self, table: Table) -> Result<CallOutput, ClientError> {
        let Self::Push {
            mode,
            keys,
            values,
            settings,
        } = &self
        else {
            unreachable!("a job has pulls or pushes")
        };
        let values = values.lend();
        let pushed = match &keys.strings {
            Some(ids) => {
                table
                    .push_strings_with_settings(*mode, ids, values, settings)
                    .await
            }
            None => {
                table
                    .push_with_settings(*mode, &keys.numbers, values, settings)
                    .await
            }
        };
        pushed.map(CallOutput::Report)
    }
}

/// Begins pulls, or pushes, on tables of one client, which may share frames. Their jobs end
/// together and in order, and cancelling one cancels all.
///
/// # Errors
/// The operating system cannot start the thread for background calls.
pub fn begin(py: Python<'_>, calls: Vec<(Arc<Opened>, Call)>) -> PyResult<Vec<Job>> {
    let Some(live) = calls.first().map(|(opened, _)| Arc::clone(&opened.live)) else {
        return Ok(Vec::new());
    };
    let pulled_keys = calls.iter().map(|(_, call)| match call {
        Call::Pull { keys, .. } => Some(keys.len()),
        Call::Push { .. } => None,
    });
    let spawn = live
        .own(py)?
        .spawner_for(pulled_keys.sum())
        .map_err(|error| {
            let line = format!("no thread for background calls: {error}");
            errors::plain(py, "UnavailableError", line)
        })?;
    let (abort, aborted) = AbortHandle::new_pair();
    let mut jobs = Vec::new();
    let mut guards = Vec::new();
    let mut running = Vec::new();
    for (opened, call) in calls {
        let state = Arc::<State>::default();
        guards.push(EndGuard(Arc::clone(&state)));
        jobs.push(Job {
            own: ProcessLocal::new((state, abort.clone())),
            origin: opened.origin(),
            bytes: call.bytes(),
        });
        running.push((opened.table(py)?.to_async(), call));
    }
    let all = async move {
        let outcomes = make_all(running).await;
        for (guard, outcome) in guards.iter().zip(outcomes) {
            guard.0.end(Some(outcome));
        }
    };
    spawn(Abortable::new(all, aborted).map(drop).boxed());
    Ok(jobs)
}

/// The progress of a call, shared between its task and its waiters.
#[derive(Debug, Default)]
struct State {
    progress: Mutex<Progress>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct Progress {
    ended: bool,
    /// `None` after the outcome was taken, or if the call was cancelled.
    outcome: Option<Result<CallOutput, ClientError>>,
    waiters: Vec<(NotifySender, u64)>,
}

impl State {
    fn end(&self, outcome: Option<Result<CallOutput, ClientError>>) {
        let mut progress = lock(&self.progress);
        if !progress.ended {
            progress.ended = true;
            progress.outcome = outcome;
            for (sender, token) in progress.waiters.drain(..) {
                sender.notify(token);
            }
            // A waiter that is woken under the lock would have to sleep again.
            drop(progress);
            self.ended.notify_all();
        }
    }
}

/// Marks the call as ended when dropped, so that waiters wake even if the task is aborted.
struct EndGuard(Arc<State>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.end(None);
    }
}

/// A call that goes on in the background.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Job {
    own: ProcessLocal<(Arc<State>, AbortHandle)>,
    origin: Origin,
    /// The memory that a push's copies of its arrays take.
    #[pyo3(get)]
    bytes: usize,
}

impl Job {
    fn state(&self, py: Python<'_>) -> PyResult<&Arc<State>> {
        let own = self.own.get().map(|(state, _)| state);
        own.ok_or_else(|| {
            let line = "the call was begun by the process that this one was forked from";
            errors::plain(py, "MnemeError", line)
        })
    }
}

#[pymethods]
impl Job {
    /// Whether the call has ended.
    fn done(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(lock(&self.state(py)?.progress).ended)
    }

    /// Whether it ended without success.
    fn failed(&self, py: Python<'_>) -> PyResult<bool> {
        let progress = lock(&self.state(py)?.progress);
        Ok(progress.ended && !matches!(progress.outcome, Some(Ok(_))))
    }

    /// Waits at most `timeout` seconds for the call, and returns whether it has ended. Signal
    /// handlers run meanwhile.
    #[pyo3(signature = (timeout=None))]
    pub fn wait(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<bool> {
        let state = self.state(py)?;
        let within = timeout.map(|s| Duration::try_from_secs_f64(s).unwrap_or_default());
        let until = within.and_then(|within| Instant::now().checked_add(within));
        loop {
            let left = until.map_or(SIGNALS_EVERY, |u| {
                u.saturating_duration_since(Instant::now())
            });
            let ended = py.detach(|| {
                let progress = lock(&state.progress);
                let wait = left.min(SIGNALS_EVERY);
                let waited = state.ended.wait_timeout_while(progress, wait, |p| !p.ended);
                waited.unwrap_or_else(PoisonError::into_inner).0.ended
            });
            if ended || left.is_zero() {
                return Ok(ended);
            }
            py.check_signals()?;
        }
    }

    /// Sends `token` to the event loop when the call ends, or at once if it has ended.
    fn notify(&self, py: Python<'_>, notifier: &Notifier, token: u64) -> PyResult<()> {
        let mut progress = lock(&self.state(py)?.progress);
        if progress.ended {
            notifier.sender().notify(token);
        } else {
            progress.waiters.push((notifier.sender(), token));
        }
        Ok(())
    }

    /// Cancels the call. A pull returns no rows. Each part of a push is applied once or not at all.
    pub fn cancel(&self) {
        if let Some((_, abort)) = self.own.get() {
            abort.abort();
        }
    }

    /// Takes the result, which is possible once: a pull's bytes and statuses, or a push's report.
    fn take<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let Some(outcome) = lock(&self.state(py)?.progress).outcome.take() else {
            let line = format!(
                "the call on table '{}' was given up: it was cancelled, or its client closed",
                self.origin.table
            );
            return Err(errors::plain(py, "MnemeError", line));
        };
        match outcome.map_err(|error| self.origin.exception(py, &error))? {
            CallOutput::Rows(rows, statuses) => {
                let shape = Shape::of_keys(py, &[statuses.len()])?;
                let statuses = status_array(py, &statuses, &shape)?;
                (byte_array(py, rows), statuses)
                    .into_pyobject(py)
                    .map(Bound::into_any)
            }
            CallOutput::Report(report) => Ok(Pushed::from(report).into_pyobject(py)?.into_any()),
        }
    }
}
