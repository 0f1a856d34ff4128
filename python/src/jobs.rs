//! Calls that go on in the background while Python does something else.
//!
//! The calls run on one thread per client, which has its own links. That thread never takes the
//! GIL: it stores a call's result in the [`Job`] and wakes the waiters. Pushes begin in the order
//! in which Python submitted them, and continue when their client is garbage-collected.

use std::io;
use std::iter::{once, repeat_with};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use mneme_client::{
    Client, ClientError, ClientSettings, PullOptions, PushMode, PushOrder, PushReport,
    PushSettings, Status, Table, Values, blocking, together,
};
use mneme_proto::ids::{Revision, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Dtype;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OnceCell, OwnedMutexGuard};
use tokio::task::AbortHandle;

use crate::arrays::{Shape, byte_array, status_array};
use crate::errors;
use crate::fork::ProcessLocal;
use crate::keys::Keys;
use crate::limits::SIGNALS_EVERY;
use crate::notifier::{Notifier, NotifySender};
use crate::resume::Origin;
use crate::table::Pushed;

/// The thread of a client's background calls.
#[derive(Debug)]
pub struct Background {
    runtime: Arc<Thread>,
    client: Arc<LazyClient>,
}

/// A runtime that is shared by the client and its pushes in flight, and ends with the last of them.
#[derive(Debug)]
struct Thread(Option<Runtime>);

impl Drop for Thread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background(); // whoever drops it waits for nobody
        }
    }
}

/// A table of the background's client. All of Python's handles of the table share it.
#[derive(Debug, Default)]
pub struct BackgroundTable {
    /// Opened by its first call.
    opened: OnceCell<Table>,
    /// A push holds this lock until it has begun, which keeps pushes in order.
    beginning: Arc<tokio::sync::Mutex<()>>,
    /// Pushes that have not ended.
    pushes: AtomicUsize,
}

impl BackgroundTable {
    /// Whether background pushes are in flight. A later push that skips their queue could overtake
    /// them.
    pub fn has_pushes(&self) -> bool {
        self.pushes.load(Ordering::Acquire) > 0
    }

    /// Returns the table, at a version no older than the one that the foreground client serves
    /// (I-4).
    async fn open(&self, client: &Client, seen: &KnownTable) -> Result<&Table, ClientError> {
        // Open by id, because the name may belong to another table by now.
        let fetch = || async {
            client
                .table_by_id(seen.id)
                .await
                .map_err(|error| match error {
                    ClientError::Refused(refusal) => refusal.of_table(&seen.name).into(),
                    other => other,
                })
        };
        let table = self.opened.get_or_try_init(fetch).await?;
        let (revision, generation) = table.cached_version();
        if revision < seen.version.0 && generation != seen.version.1 {
            // The result is not needed: all handles of a client share the map that this refreshes.
            fetch().await?;
        }
        Ok(table)
    }
}

/// A table as the foreground client knew it when a call began.
struct KnownTable {
    id: TableId,
    name: String,
    version: (Revision, TableGeneration),
}

type Admission = Pin<Box<dyn Future<Output = OwnedMutexGuard<()>> + Send>>;

/// A push in the queue of its table's background pushes. It joins the queue on Python's thread.
struct QueuedPush {
    table: Arc<BackgroundTable>,
    admission: Admission,
    /// Keeps the runtime alive until the push has ended, even if the client is dropped.
    _thread: Arc<Thread>,
}

impl QueuedPush {
    fn new(table: &Arc<BackgroundTable>, thread: &Arc<Thread>) -> Self {
        table.pushes.fetch_add(1, Ordering::AcqRel);
        let mut admission = Box::pin(Arc::clone(&table.beginning).lock_owned());
        // The first poll takes a position in the lock's queue.
        let admission: Admission = match first_poll(admission.as_mut()) {
            Poll::Ready(held) => Box::pin(std::future::ready(held)),
            Poll::Pending => admission,
        };
        Self {
            table: Arc::clone(table),
            admission,
            _thread: Arc::clone(thread),
        }
    }
}

impl Drop for QueuedPush {
    fn drop(&mut self) {
        self.table.pushes.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Polls a future once with a no-op waker. The caller must poll it again later.
fn first_poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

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

impl Call {
    async fn make(self, table: Result<&Table, ClientError>) -> Result<CallOutput, ClientError> {
        let table = table?;
        match self {
            Self::Pull { keys, options } => {
                let mut rows = vec![0; keys.len() * table.pulled_row_bytes(&options)];
                let statuses = match &keys.strings {
                    Some(ids) => table.pull_strings(ids, &mut rows, &options).await,
                    None => table.pull(&keys.numbers, &mut rows, &options).await,
                }?;
                Ok(CallOutput::Rows(rows, statuses))
            }
            Self::Push {
                mode,
                keys,
                values,
                settings,
            } => {
                let values = values.lend();
                let settings = &settings;
                let pushed = match &keys.strings {
                    Some(ids) => {
                        table
                            .push_strings_with_settings(mode, ids, values, settings)
                            .await
                    }
                    None => {
                        table
                            .push_with_settings(mode, &keys.numbers, values, settings)
                            .await
                    }
                };
                pushed.map(CallOutput::Report)
            }
        }
    }
}

/// A call, and its table as the foreground client knows it.
pub struct Request {
    origin: Origin,
    seen: KnownTable,
    table: Arc<BackgroundTable>,
    call: Call,
}

impl Request {
    pub fn new(
        origin: Origin,
        own: &blocking::Table,
        table: &Arc<BackgroundTable>,
        call: Call,
    ) -> Self {
        let seen = KnownTable {
            id: own.id(),
            name: origin.table.clone(),
            version: own.cached_version(),
        };
        let table = Arc::clone(table);
        Self {
            origin,
            seen,
            table,
            call,
        }
    }
}

/// The background's client, which connects with its first call.
#[derive(Debug)]
struct LazyClient {
    connected: OnceCell<Client>,
    settings: ClientSettings,
    /// The foreground client's push order. Neither client overtakes a push that the other gave up.
    order: PushOrder,
}

impl LazyClient {
    /// Opens tables concurrently, after at most one attempt to connect.
    async fn open<'t>(
        &self,
        tables: &'t [(Arc<BackgroundTable>, KnownTable)],
    ) -> Vec<Result<&'t Table, ClientError>> {
        let connect = || async {
            let client = Client::connect_with_settings(self.settings.clone()).await?;
            client.share_push_order(&self.order);
            Ok::<_, ClientError>(client)
        };
        match self.connected.get_or_try_init(connect).await {
            Ok(client) => {
                let mut opening = Vec::new();
                for (table, seen) in tables {
                    opening.push(table.open(client, seen));
                }
                together(opening).await
            }
            Err(error) => {
                let why = error.to_string();
                let same = || Refusal::Unavailable { why: why.clone() }.into();
                let errors = once(error).chain(repeat_with(same));
                errors.take(tables.len()).map(Err).collect()
            }
        }
    }

    /// Runs calls that may share frames, once the pushes before them have begun.
    async fn run(
        &self,
        requests: Vec<Request>,
        mut queued: Vec<QueuedPush>,
    ) -> Vec<Result<CallOutput, ClientError>> {
        let mut admitted = Vec::new();
        for push in &mut queued {
            admitted.push(push.admission.as_mut().await);
        }
        let split = requests.into_iter().map(|r| ((r.table, r.seen), r.call));
        let (tables, calls): (Vec<_>, Vec<_>) = split.unzip();
        let mut making = Vec::new();
        for (table, call) in self.open(&tables).await.into_iter().zip(calls) {
            making.push(call.make(table));
        }
        let mut all = pin!(together(making));
        // The first poll submits the pushes, so that later ones may begin.
        if let Poll::Ready(outcomes) = first_poll(all.as_mut()) {
            return outcomes;
        }
        drop(admitted);
        all.await
    }
}

impl Background {
    /// # Errors
    /// The operating system cannot start the thread.
    pub fn new(settings: ClientSettings, order: PushOrder) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("mneme")
            .enable_all()
            .build()?;
        Ok(Self {
            runtime: Arc::new(Thread(Some(runtime))),
            client: Arc::new(LazyClient {
                connected: OnceCell::new(),
                settings,
                order,
            }),
        })
    }

    fn runtime(&self) -> &Runtime {
        let runtime = self.runtime.0.as_ref();
        runtime.expect("it is taken when this is dropped")
    }

    /// Begins calls that may share frames. Their jobs end together and in order, and cancelling one
    /// cancels all.
    pub fn begin(&self, requests: Vec<Request>) -> Vec<Job> {
        let mut queued: Vec<QueuedPush> = Vec::new();
        for Request { table, call, .. } in &requests {
            let is_queued = queued.iter().any(|push| Arc::ptr_eq(&push.table, table));
            if matches!(call, Call::Push { .. }) && !is_queued {
                queued.push(QueuedPush::new(table, &self.runtime));
            }
        }
        let new = |request: &Request| (Arc::<State>::default(), request.origin.clone());
        let jobs: Vec<_> = requests.iter().map(new).collect();
        let endings: Vec<_> = jobs
            .iter()
            .map(|job| EndGuard(Arc::clone(&job.0)))
            .collect();
        let client = Arc::clone(&self.client);
        let task = async move {
            let outcomes = client.run(requests, queued).await;
            for (ending, outcome) in endings.iter().zip(outcomes) {
                ending.0.end(Some(outcome));
            }
        };
        let abort = self.runtime().spawn(task).abort_handle();
        let job = |(state, origin)| Job {
            own: ProcessLocal::new((state, abort.clone())),
            origin,
        };
        jobs.into_iter().map(job).collect()
    }

    /// Starts to close the links and notify the peers; calls in flight fail. The returned closure
    /// waits until that is done.
    pub fn close(&self) -> impl FnOnce() + '_ {
        let client = self.client.connected.get().cloned();
        let closing = client.map(|client| self.runtime().spawn(client.close()));
        move || {
            if let Some(closed) = closing {
                // The task can only have been cancelled together with this runtime.
                let _ = self.runtime().block_on(closed);
            }
        }
    }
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
    /// None after it was taken, or when the call was given up.
    outcome: Option<Result<CallOutput, ClientError>>,
    waiters: Vec<(NotifySender, u64)>,
}

impl State {
    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn end(&self, outcome: Option<Result<CallOutput, ClientError>>) {
        let mut progress = self.lock();
        if !progress.ended {
            progress.ended = true;
            progress.outcome = outcome;
            for (sender, token) in progress.waiters.drain(..) {
                sender.notify(token);
            }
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

impl Job {
    /// Waits for a push like a foreground call: a signal handler that raises cancels it.
    ///
    /// # Errors
    /// The push's error, or the exception of a signal handler.
    pub fn pushed(&self, py: Python<'_>) -> PyResult<Pushed> {
        let report = self.report(py)?.map(Pushed::from);
        report.map_err(|error| self.origin.exception(py, &error))
    }

    /// Like [`Job::pushed`], but returns the push's own error as a value.
    ///
    /// # Errors
    /// The exception of a signal handler, or the call was given up.
    pub fn report(&self, py: Python<'_>) -> PyResult<Result<PushReport, ClientError>> {
        if let Err(raised) = self.wait(py, None) {
            self.cancel();
            return Err(raised);
        }
        match self.take_output(py)? {
            Ok(CallOutput::Report(report)) => Ok(Ok(report)),
            Ok(CallOutput::Rows(..)) => Err(errors::plain(py, "MnemeError", "the call was a pull")),
            Err(error) => Ok(Err(error)),
        }
    }

    fn take_output(&self, py: Python<'_>) -> PyResult<Result<CallOutput, ClientError>> {
        let outcome = self.state(py)?.lock().outcome.take();
        match outcome {
            Some(outcome) => Ok(outcome),
            None => {
                let line = format!(
                    "the call on table '{}' was given up: it was cancelled, or its client closed",
                    self.origin.table
                );
                Err(errors::plain(py, "MnemeError", line))
            }
        }
    }
}

#[pymethods]
impl Job {
    /// Whether the call has ended.
    fn done(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.state(py)?.lock().ended)
    }

    /// Whether it ended without success.
    fn failed(&self, py: Python<'_>) -> PyResult<bool> {
        let progress = self.state(py)?.lock();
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
                let progress = state.lock();
                let waited =
                    state
                        .ended
                        .wait_timeout_while(progress, left.min(SIGNALS_EVERY), |progress| {
                            !progress.ended
                        });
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
        let mut progress = self.state(py)?.lock();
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
        let take_output = self.take_output(py)?;
        match take_output.map_err(|error| self.origin.exception(py, &error))? {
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
