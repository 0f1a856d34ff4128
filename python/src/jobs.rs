//! Calls that go on in the background while Python does something else.
//!
//! They are jobs of the blocking client. Their thread never takes the GIL: it stores a call's
//! result in the [`Job`] and wakes the waiters. Pushes begin in the order in which Python submitted
//! them, and continue when their client is garbage-collected.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use mneme_client::{ClientError, PushMode, PushReport, PushSettings, Table, Values, together};
use mneme_host::sync::lock;
use mneme_proto::schema::Dtype;
use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};

use crate::errors;
use crate::fork::ProcessLocal;
use crate::gate::Refusal;
use crate::keys::Keys;
use crate::limits::SIGNALS_EVERY;
use crate::link::Live;
use crate::loop_pulls::{LoopPull, LoopPulls};
use crate::notifier::{Notifier, NotifySender};
use crate::opened::Opened;
use crate::pulling::Pulls;
use crate::pulls::Delivery;
use crate::resume::Origin;
use crate::table::Pushed;
use crate::termination::{self, Postponed};

/// A background push. It owns copies of the caller's arrays, so the caller may change them.
#[derive(Debug)]
pub struct Push {
    pub mode: PushMode,
    pub keys: Keys,
    pub values: OwnedValues,
    pub settings: PushSettings,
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
enum Outcome {
    Pulled(Pulls),
    Pushed(Result<PushReport, ClientError>),
}

impl Push {
    /// The memory that its copies take.
    fn bytes(&self) -> usize {
        let Self { keys, values, .. } = self;
        let ids: usize = keys.strings.iter().flatten().map(String::len).sum();
        ids + keys.len() * size_of::<u64>()
            + match values {
                OwnedValues::F32(numbers) => size_of_val(&numbers[..]),
                OwnedValues::Of(_, bytes) | OwnedValues::Rows(bytes) => bytes.len(),
                OwnedValues::None => 0,
            }
    }

    async fn run(self, table: Table) -> Result<PushReport, ClientError> {
        let Self {
            mode,
            keys,
            values,
            settings,
        } = &self;
        let values = values.lend();
        match &keys.strings {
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
        }
    }
}

/// Returns the function that starts a job of `live`. A job that only pulls gives `pulled_keys`.
///
/// # Errors
/// The operating system cannot start the thread for background calls.
pub fn spawner(
    py: Python<'_>,
    live: &Live,
    pulled_keys: Option<usize>,
) -> PyResult<impl Fn(BoxFuture<'static, ()>)> {
    live.own(py)?.spawner_for(pulled_keys).map_err(|error| {
        let line = format!("cannot start the thread for background calls: {error}");
        errors::plain(py, "UnavailableError", line)
    })
}

/// Begins pushes to tables of one client, which may share frames. Their jobs end together and in
/// order, and cancelling one cancels all.
pub fn begin_pushes(py: Python<'_>, pushes: Vec<(Arc<Opened>, Push)>) -> PyResult<Vec<Job>> {
    let Some(live) = pushes.first().map(|(opened, _)| Arc::clone(&opened.live)) else {
        return Ok(Vec::new());
    };
    let spawn = spawner(py, &live, None)?;
    let postponed = Postponed::new(py);
    let (abort, aborted) = AbortHandle::new_pair();
    let mut jobs = Vec::new();
    let mut guards = Vec::new();
    let mut running = Vec::new();
    for (opened, push) in pushes {
        let state = Arc::<State>::default();
        guards.push(EndGuard(Arc::clone(&state)));
        jobs.push(Job {
            own: ProcessLocal::new(Running {
                state,
                abort: abort.clone(),
                on_loop: None,
            }),
            kind: Kind::Push(opened.origin()),
            bytes: push.bytes(),
        });
        running.push(push.run(opened.table(py)?.to_async()));
    }
    let all = async move {
        // A push that is alone may share a frame with those of other callers.
        let outcomes = match running.len() {
            1 => vec![running.remove(0).await],
            _ => together(running).await,
        };
        for (guard, outcome) in guards.iter().zip(outcomes) {
            if outcome.is_err() {
                termination::push_has_failed();
            }
            guard.0.end(Some(Outcome::Pushed(outcome)));
        }
        drop(postponed);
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
    outcome: Option<Outcome>,
    waiters: Vec<(NotifySender, u64)>,
    /// The threads that wait on `State::ended`. Notifying them takes a system call.
    sleepers: usize,
}

impl State {
    fn end(&self, mut outcome: Option<Outcome>) {
        let mut progress = lock(&self.progress);
        if !progress.ended {
            let is_awaited = progress.sleepers > 0 || !progress.waiters.is_empty();
            if !is_awaited && let Some(Outcome::Pulled(pulls)) = &mut outcome {
                pulls.admitted = None;
            }
            progress.ended = true;
            progress.outcome = outcome;
            for (sender, token) in progress.waiters.drain(..) {
                sender.notify(token);
            }
            if progress.sleepers > 0 {
                // A waiter that is woken under the lock would have to sleep again.
                drop(progress);
                self.ended.notify_all();
            }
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
    own: ProcessLocal<Running>,
    kind: Kind,
    /// The memory that a push's copies of its arrays take.
    #[pyo3(get)]
    bytes: usize,
}

#[derive(Debug)]
struct Running {
    state: Arc<State>,
    abort: AbortHandle,
    on_loop: Option<LoopPull>,
}

#[derive(Debug)]
enum Kind {
    Pull(Delivery),
    Refused(Refusal),
    Push(Origin),
}

impl Job {
    /// Begins a pull of so many `keys`, on an event loop if one is given.
    pub fn pull(
        py: Python<'_>,
        live: &Arc<Live>,
        keys: usize,
        event_loop: Option<Arc<LoopPulls>>,
        pull: impl Future<Output = Pulls> + Send + 'static,
        delivery: Delivery,
    ) -> PyResult<Self> {
        let (abort, aborted) = AbortHandle::new_pair();
        let state = Arc::<State>::default();
        let guard = EndGuard(Arc::clone(&state));
        let pull = pull.map(move |pulls| guard.0.end(Some(Outcome::Pulled(pulls))));
        let spawn = spawner(py, live, Some(keys))?;
        let pull = Abortable::new(pull, aborted).map(drop).boxed();
        let mut on_loop = None;
        match event_loop {
            Some(event_loop) => on_loop = Some(event_loop.begin(live, pull)),
            None => spawn(pull),
        }
        Ok(Self {
            own: ProcessLocal::new(Running {
                state,
                abort,
                on_loop,
            }),
            kind: Kind::Pull(delivery),
            bytes: 0,
        })
    }

    /// A pull that the gate has refused.
    pub fn refused(refusal: Refusal) -> Self {
        let state = Arc::<State>::default();
        state.end(None);
        Self {
            own: ProcessLocal::new(Running {
                state,
                abort: AbortHandle::new_pair().0,
                on_loop: None,
            }),
            kind: Kind::Refused(refusal),
            bytes: 0,
        }
    }

    fn state(&self, py: Python<'_>) -> PyResult<&Arc<State>> {
        Ok(&self.running(py)?.state)
    }

    fn running(&self, py: Python<'_>) -> PyResult<&Running> {
        self.own.get().ok_or_else(|| {
            let line = "the call belongs to the parent of this forked process";
            errors::plain(py, "MnemeError", line)
        })
    }
}

#[pymethods]
impl Job {
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        match &self.kind {
            Kind::Pull(delivery) => delivery.traverse(&visit),
            Kind::Refused(refusal) => refusal.traverse(&visit),
            Kind::Push(_) => Ok(()),
        }
    }

    /// Whether an overload has refused the call. `take` then raises a new exception each time.
    #[getter]
    const fn is_refused(&self) -> bool {
        matches!(self.kind, Kind::Refused(_))
    }

    /// Whether the call has ended.
    fn done(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(lock(&self.state(py)?.progress).ended)
    }

    /// Whether a push has ended without success.
    fn failed(&self, py: Python<'_>) -> PyResult<bool> {
        let progress = lock(&self.state(py)?.progress);
        Ok(progress.ended && !matches!(progress.outcome, Some(Outcome::Pushed(Ok(_)))))
    }

    /// Waits at most `timeout` seconds for the call, and returns whether it has ended. Signal
    /// handlers run meanwhile.
    #[pyo3(signature = (timeout=None))]
    pub fn wait(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<bool> {
        let Running { state, on_loop, .. } = self.running(py)?;
        // This may be the loop's own thread.
        on_loop.iter().for_each(LoopPull::hand_over_with_others);
        let within = timeout.map(|s| Duration::try_from_secs_f64(s).unwrap_or_default());
        let until = within.and_then(|within| Instant::now().checked_add(within));
        loop {
            let left = until.map_or(SIGNALS_EVERY, |u| {
                u.saturating_duration_since(Instant::now())
            });
            let ended = py.detach(|| {
                let mut progress = lock(&state.progress);
                progress.sleepers += 1;
                let wait = left.min(SIGNALS_EVERY);
                let waited = state.ended.wait_timeout_while(progress, wait, |p| !p.ended);
                let (mut progress, _) = waited.unwrap_or_else(PoisonError::into_inner);
                progress.sleepers -= 1;
                progress.ended
            });
            if ended || left.is_zero() {
                return Ok(ended);
            }
            py.check_signals()?;
        }
    }

    /// Sends `token` to the event loop when the call ends. Returns `false` if it has ended already.
    fn notify(&self, py: Python<'_>, notifier: &Notifier, token: u64) -> PyResult<bool> {
        let sender = notifier.for_task(py)?;
        let mut progress = lock(&self.state(py)?.progress);
        if !progress.ended {
            progress.waiters.push((sender, token));
        }
        Ok(!progress.ended)
    }

    /// Cancels the call. A pull returns no rows, even if they have arrived. Each part of a push is
    /// applied once or not at all.
    pub fn cancel(&self) {
        let Some(own) = self.own.get() else {
            return;
        };
        own.abort.abort();
        // A pull must be dropped within the runtime: it may leave a shared frame to a task.
        own.on_loop.iter().for_each(LoopPull::hand_over);
        if matches!(self.kind, Kind::Pull(_)) {
            own.state.end(None);
            let arrived = lock(&own.state.progress).outcome.take();
            drop(arrived);
        }
    }

    /// Takes the result, which is possible once: a pull's rows, or a push's report.
    pub fn take<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        crate::log::forward(py)?;
        let outcome = lock(&self.state(py)?.progress).outcome.take();
        let table = match (&self.kind, outcome) {
            (Kind::Pull(to), Some(Outcome::Pulled(pulls))) => return to.deliver(py, pulls),
            (Kind::Push(origin), Some(Outcome::Pushed(pushed))) => {
                let pushed = pushed.inspect_err(|_| termination::failure_is_reported());
                let report = pushed.map_err(|error| origin.exception(py, &error))?;
                return Ok(Pushed::from(report).into_pyobject(py)?.into_any());
            }
            (Kind::Refused(refusal), _) => return Err(refusal.exception(py)),
            (Kind::Pull(to), _) => to.table(py),
            (Kind::Push(origin), _) => origin.table.clone(),
        };
        let line = format!(
            "the call on table '{table}' was given up: it was cancelled, or its client closed"
        );
        Err(errors::plain(py, "MnemeError", line))
    }
}
