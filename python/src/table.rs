//! A table: pulls and pushes of numpy arrays.

use std::cell::Cell;
use std::iter::once;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mneme_admin::import::elements;
use mneme_admin::reports::Settings;
use mneme_client::{
    ClientError, Missing, PullOptions, PushMode, PushOptions, PushReport, PushSettings, Refusal,
    Status, TableId, Values, blocking,
};
use mneme_host::sync::lock;
use mneme_proto::schema::{KeyType, TableKind};
use numpy::{PyArrayDescr, PyUntypedArray};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::arrays::{Plain, Shape, status_array};
use crate::callbacks;
use crate::errors;
use crate::files::{from_json, json};
use crate::gate::{self, Asked};
use crate::jobs::Job;
use crate::key_reader::{self, read_key};
use crate::keys::Keys;
use crate::limits::{DEADLINE_MAX_S, KEYS_KEPT};
use crate::link::{Link, Live};
use crate::log::detached;
use crate::opened::Opened;
use crate::pulls::{self, Form, Wanted};
use crate::registered::Registration;
use crate::rows::{Decoder, RowType};
use crate::scan::Scan;

thread_local! {
    /// This thread's reusable buffers. A call takes them out, because a signal handler may make a
    /// nested call.
    static BUFFERS: Cell<Buffers> =
        const { Cell::new(Buffers { keys: Keys::NONE, statuses: Vec::new() }) };
}

/// What a call needs beside the caller's arrays.
#[derive(Debug, Default)]
struct Buffers {
    keys: Keys,
    statuses: Vec<Status>,
}

impl Buffers {
    fn give_back(mut self) {
        if let Some(ids) = self.keys.strings.take() {
            key_reader::give_back(ids);
        }
        if self.keys.numbers.capacity() <= KEYS_KEPT {
            BUFFERS.set(self);
        }
    }
}

/// A table, opened by name. The package's `mneme.Table` adds everything that is not on the data
/// path.
#[pyclass(frozen, subclass, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Table {
    link: Py<Link>,
    name: String,
    /// `None` until the first call of an unpickled table. Locked only under the GIL, as
    /// `Link::live`.
    opened: Mutex<Option<Arc<Opened>>>,
    /// See `max_staleness`.
    pub bound: Option<Duration>,
    /// The last reset that its pushes may follow: see `mneme.Table.fenced`.
    #[pyo3(get, name = "_fence")]
    pub fence: Option<u64>,
}

/// What a push did.
#[pyclass(frozen, get_all, eq, module = "mneme._mneme")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pushed {
    /// Rows changed, inserted or removed.
    rows: u64,
    /// Keys ignored: the padding key.
    ignored: u64,
    /// Parts that it was split into, each atomic.
    parts: u32,
}

impl From<PushReport> for Pushed {
    fn from(report: PushReport) -> Self {
        Self {
            rows: report.rows,
            ignored: report.ignored,
            parts: report.parts,
        }
    }
}

#[pymethods]
impl Pushed {
    fn __repr__(&self) -> String {
        format!(
            "Pushed(rows={}, ignored={}, parts={})",
            self.rows, self.ignored, self.parts
        )
    }
}

impl Table {
    /// Returns the open table. It is opened on first use, and again in a forked child.
    ///
    /// # Errors
    /// The client is closed, or the table cannot be opened.
    pub fn opened(&self, py: Python<'_>) -> PyResult<Arc<Opened>> {
        self.opened_within(py, &mut None)
    }

    /// Like [`Table::opened`]. The time that it takes to open the table is taken off `deadline`.
    pub fn opened_within(
        &self,
        py: Python<'_>,
        deadline: &mut Option<Duration>,
    ) -> PyResult<Arc<Opened>> {
        let link = self.link.get();
        let found = lock(&self.opened).clone();
        if let Some(opened) = found.filter(|opened| link.is_live(&opened.live)) {
            return Ok(opened);
        }
        let began = Instant::now();
        let made = Opened::new(py, link, &self.name, self.bound, *deadline)?;
        *deadline = deadline.map(|all| all.saturating_sub(began.elapsed()));
        self.keep(py, made)
    }

    /// The table, if `live` has opened it for this handle.
    #[inline(always)]
    pub fn opened_by(&self, live: &Arc<Live>) -> Option<Arc<Opened>> {
        let found = lock(&self.opened);
        let own = found.as_ref().filter(|own| Arc::ptr_eq(&own.live, live));
        own.cloned()
    }

    /// The options of one of its pulls. One that may create rows outdates prefetched ones.
    #[inline(always)]
    fn options(
        &self,
        py: Python<'_>,
        missing: Option<&str>,
        deadline: Option<f64>,
    ) -> PyResult<PullOptions> {
        let options = pull_options(py, missing, deadline)?;
        if options.missing == Missing::Init {
            static NOTE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
            let note = || NOTE.import(py, "mneme.writes", "note_initialized");
            callbacks::run(py, || note()?.call1((self.name(),)))?;
        }
        Ok(options)
    }

    /// The id of its table, if this process or its parent has opened that.
    pub fn id(&self) -> Option<TableId> {
        lock(&self.opened).as_ref().map(|opened| opened.id)
    }

    /// Keeps a table that was opened by this handle's name, unless the handle is another table's.
    pub fn keep(&self, py: Python<'_>, made: Arc<Opened>) -> PyResult<Arc<Opened>> {
        if self.id().is_some_and(|id| id != made.id) {
            let replaced = Refusal::UnknownTable {
                table: self.name.clone(),
            };
            return Err(self.error(py, &replaced.into()));
        }
        *lock(&self.opened) = Some(made.clone());
        Ok(made)
    }

    /// Refuses a handle in a call of another client.
    #[inline(always)]
    pub fn check_link(&self, py: Python<'_>, link: &Link) -> PyResult<()> {
        if std::ptr::eq(self.link.get(), link) {
            return Ok(());
        }
        Err(self.of_another_client(py))
    }

    #[cold]
    fn of_another_client(&self, py: Python<'_>) -> PyErr {
        let opened = lock(&self.opened).clone();
        let name = opened.as_ref().map_or(&self.name, |o| &o.rows.listed_name);
        let line = format!("table '{name}' was opened by another client");
        errors::invalid(py, line)
    }

    /// Makes this a handle of a table that is open already.
    ///
    /// # Errors
    /// Its rows have no dtype in numpy.
    pub fn adopt(&self, py: Python<'_>, live: Arc<Live>, table: blocking::Table) -> PyResult<()> {
        *lock(&self.opened) = Some(Opened::of(py, live, table)?);
        Ok(())
    }

    /// Converts the error of a call on this table to an exception.
    pub fn error(&self, py: Python<'_>, error: &ClientError) -> PyErr {
        errors::of_client(py, Some(&self.name), error)
    }

    /// Pulls stored rows of `row_bytes` each into a new array of uint8.
    fn pull_bytes<'py>(
        &self,
        opened: &Opened,
        keys: &Bound<'py, PyAny>,
        row_bytes: usize,
        options: &PullOptions,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = keys.py();
        let table = opened.table(py)?;
        let mut copied = Keys::NONE;
        let shape = copied.read(keys, opened.key_type)?.of_rows(Some(row_bytes));
        let mut rows = Plain::new(&numpy::dtype::<u8>(py), &shape)?;
        let bytes = rows.bytes_mut();
        let mut statuses = vec![Status::Missing; copied.len()];
        let pulled = detached(py, || copied.pull(table, bytes, &mut statuses, options))?;
        pulled.map_err(|error| self.error(py, &error))?;
        Ok(rows.into_array().into_any())
    }

    /// The array for rows in the table's own dtype: `out`, or a new one.
    ///
    /// # Errors
    /// `out` has the wrong shape, dtype or layout.
    pub fn own_rows_for<'py>(
        &self,
        py: Python<'py>,
        out: Option<&Bound<'py, PyAny>>,
        rows: &RowType,
        keys: &Shape,
    ) -> PyResult<Plain<'py>> {
        let plain = rows.out_for(py, out, keys)?;
        if rows.quantized.is_some() || rows.is_stored(&plain, keys.sizes().iter().product()) {
            return Ok(plain);
        }
        let line = format!("out must have the dtype of table '{}'", self.name);
        Err(errors::invalid(py, line))
    }
}

/// Converts a deadline in seconds to a `Duration`.
///
/// # Errors
/// `InvalidError` unless `seconds` is positive and at most `DEADLINE_MAX_S`.
pub fn deadline_of(py: Python<'_>, seconds: Option<f64>) -> PyResult<Option<Duration>> {
    let Some(seconds) = seconds else {
        return Ok(None);
    };
    if seconds > 0.0 && seconds <= DEADLINE_MAX_S {
        return Ok(Some(Duration::from_secs_f64(seconds)));
    }
    let line = format!(
        "deadline: {seconds} is out of range: give more than 0 and at most {DEADLINE_MAX_S} \
         seconds, or None for the default"
    );
    Err(errors::invalid(py, line))
}

fn is_on_gpu(out: &Bound<'_, PyAny>) -> bool {
    let is_cuda = || {
        out.getattr_opt(intern!(out.py(), "is_cuda"))
            .ok()??
            .extract()
            .ok()
    };
    !out.is_instance_of::<PyUntypedArray>() && is_cuda() == Some(true)
}

pub fn pull_options(
    py: Python<'_>,
    missing: Option<&str>,
    deadline: Option<f64>,
) -> PyResult<PullOptions> {
    let missing = missing.map(str::parse).transpose();
    let missing = missing
        .map_err(|why| errors::invalid(py, why))?
        .unwrap_or_default();
    Ok(PullOptions {
        missing,
        deadline: deadline_of(py, deadline)?,
        ..PullOptions::default()
    })
}

pub fn push_settings(
    step: Option<u64>,
    lr: Option<f64>,
    deadline: Option<Duration>,
) -> PushSettings {
    let options = PushOptions {
        step: step.unwrap_or(0),
        deadline,
        ..PushOptions::default()
    };
    PushSettings::from(options).with_lr(lr)
}

pub fn push_mode(py: Python<'_>, mode: Option<&str>) -> PyResult<PushMode> {
    let mode = mode.map_or(Ok(PushMode::Gradient), str::parse);
    mode.map_err(|why| errors::invalid(py, why))
}

#[pymethods]
impl Table {
    /// Opens the table now, or with its first call. `like` is a handle that has opened it already.
    #[new]
    fn new(
        py: Python<'_>,
        link: Py<Link>,
        name: String,
        now: bool,
        max_staleness: Option<f64>,
        like: Option<&Self>,
        fence: Option<u64>,
    ) -> PyResult<Self> {
        let bound = max_staleness.map(|seconds| {
            Duration::try_from_secs_f64(seconds).map_err(|_| {
                let line = format!("max_staleness: {seconds} is not within 1 and 30 seconds");
                errors::invalid(py, line)
            })
        });
        let max_staleness = bound.transpose()?.or(link.get().settings.max_staleness);
        let opened = match like {
            Some(like) => {
                let opened = like.opened(py)?;
                let table = opened.table(py)?.with_max_staleness(max_staleness);
                let table = table.map_err(|error| like.error(py, &error))?;
                Some(Opened::of(py, opened.live.clone(), table)?)
            }
            None if now => Some(Opened::new(py, link.get(), &name, max_staleness, None)?),
            None => None,
        };
        let opened = Mutex::new(opened);
        Ok(Self {
            link,
            name,
            opened,
            bound: max_staleness,
            fence,
        })
    }

    /// The seconds by which its pulls of mutable rows may lag, or `None`: see `with_max_staleness`.
    #[getter]
    fn max_staleness(&self) -> Option<f64> {
        self.bound
            .filter(|bound| !bound.is_zero())
            .map(|bound| bound.as_secs_f64())
    }

    /// The name for a call that goes by name. Raises if the table that was opened has been dropped,
    /// because the name may be another table's now.
    fn _checked_name(&self, py: Python<'_>) -> PyResult<&str> {
        let opened = self.opened(py)?;
        let table = opened.table(py)?;
        let found = py.detach(|| table.versions());
        found.map_err(|error| self.error(py, &error))?;
        Ok(&self.name)
    }

    /// Describes the table from cached state, without contacting the cluster.
    fn __repr__(&self) -> String {
        let opened = lock(&self.opened).clone();
        let own = opened.as_ref().and_then(|opened| opened.own_table());
        let rows = own.map_or_else(String::new, |table| {
            let spec = table.spec();
            let kind = match spec.kind {
                TableKind::Dense { rows } => format!("dense, {rows} rows"),
                TableKind::Hashed => "hashed, rows".into(),
            };
            format!(": {kind} of {}", elements(&spec.schema))
        });
        format!("<mneme.Table '{}'{rows}>", self.name)
    }

    /// Its name.
    #[getter]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The dtype of the arrays that a pull makes.
    #[getter]
    fn dtype(&self, py: Python<'_>) -> PyResult<Py<PyArrayDescr>> {
        Ok(self.opened(py)?.rows.dtype.clone_ref(py))
    }

    /// What its keys are: "u64" or "string".
    #[getter]
    fn key_type(&self, py: Python<'_>) -> PyResult<&'static str> {
        Ok(self.opened(py)?.key_type.word())
    }

    /// Those fields of `describe` that need no request, as JSON. A hashed table has 0 `rows`.
    fn _settings(&self, py: Python<'_>) -> PyResult<String> {
        json(py, &Settings::of(self.opened(py)?.table(py)?))
    }

    /// The dtype of each plane as it is stored.
    fn _plane_dtypes(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        let spec = self.opened(py)?.table(py)?.spec();
        Ok(spec
            .schema
            .planes
            .iter()
            .map(|own| own.dtype.to_string())
            .collect())
    }

    /// The number of the sealed version that the cached map has, or 0 for mutable rows.
    fn _generation(&self, py: Python<'_>) -> PyResult<u64> {
        Ok(self.opened(py)?.table(py)?.cached_version().1.0)
    }

    /// Elements of a row.
    #[getter]
    fn dim(&self, py: Python<'_>) -> PyResult<u32> {
        Ok(self.opened(py)?.table(py)?.spec().schema.dim())
    }

    /// Pulls the rows of `keys`: an array of the keys' shape and one axis more, `dim` long, in the
    /// table's dtype. A key that is asked for several times fills every position.
    ///
    /// `out`, a C-contiguous array or tensor of that shape and dtype (or float32), is filled in
    /// place and returned. For a CUDA tensor, see `pull_to_device`.
    ///
    /// `missing` says what is done for keys without a row: "default" answers the table's
    /// default row, or the call's own: `default`, a number or one row, or `default_rows`, one row
    /// for each position; "error" raises `MissingKeysError`; "init" makes the row, which needs the
    /// write grant. `deadline` is in seconds. With `return_status` the answer is `(rows, status)`,
    /// with a `mneme.Status` for each key.
    ///
    /// Raises `TypeError` and `OverflowError` for an invalid key, `OutOfRangeError` for keys
    /// beyond a dense table, `InvalidError` (a `ValueError`) for an `out` that does not fit,
    /// `DeadlineError` and `UnavailableError` when nodes do not answer.
    #[pyo3(
        signature = (keys, out=None, missing=None, deadline=None, return_status=false, *,
                     default=None, default_rows=None),
        text_signature = "($self, keys, out=None, missing='default', deadline=None, \
                          return_status=False, *, default=None, default_rows=None)"
    )]
    #[allow(clippy::too_many_arguments)] // named ones, in Python
    fn pull<'py>(
        this: &Bound<'py, Self>,
        keys: &Bound<'py, PyAny>,
        out: Option<&Bound<'py, PyAny>>,
        missing: Option<&str>,
        deadline: Option<f64>,
        return_status: bool,
        default: Option<&Bound<'py, PyAny>>,
        default_rows: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = this.py();
        if let Some(out) = out.filter(|out| is_on_gpu(out)) {
            let options = (missing, deadline, return_status, default, default_rows);
            let arguments = (this, keys, out, options);
            return callbacks::call(py, "mneme.device", "pull_with_options", arguments);
        }
        let opened = this.get().opened(py)?;
        let table = opened.table(py)?;
        let options = this.get().options(py, missing, deadline)?;
        let mut admitted = None;
        if let Some(gate) = table.as_async().gate() {
            let asked = Asked::Alone(this.as_any(), keys);
            let link = this.get().link.get();
            let decision = gate::ask(link, (&opened.live, gate), asked, &|_| &options)?;
            admitted = Some((gate, decision.map_err(|own| own.raise(py))?));
        }
        let mut buffers = BUFFERS.take();
        let shape = buffers.keys.read(keys, opened.key_type)?;
        let mut rows = opened.rows.out_for(py, out, &shape)?;
        buffers.statuses.resize(buffers.keys.len(), Status::Missing);
        let keys = &buffers.keys;
        let statuses = &mut buffers.statuses;
        let done = if opened.rows.is_stored(&rows, keys.len()) {
            let bytes = rows.bytes_mut();
            detached(py, || keys.pull(table, bytes, statuses, &options))?
        } else {
            let numbers = rows.floats_mut().unwrap_or_default();
            let pulled = detached(py, || keys.pull_f32(table, numbers, &options))?;
            pulled.map(|found| *statuses = found)
        };
        if let Some((gate, call)) = admitted {
            call.ended(gate, done.is_err());
        }
        done.map_err(|error| this.get().error(py, &error))?;
        let rows = rows.into_array();
        let made_up = default.is_some() || default_rows.is_some();
        let status = if return_status || made_up {
            Some(status_array(py, &buffers.statuses, &shape)?)
        } else {
            None
        };
        buffers.give_back();
        if made_up {
            let arguments = (&rows, &status, default, default_rows);
            callbacks::call(py, "mneme.arrays", "fill_defaults", arguments)?;
        }
        let rows = out.cloned().unwrap_or_else(|| rows.into_any());
        match status.filter(|_| return_status) {
            Some(status) => (rows, status).into_pyobject(py).map(Bound::into_any),
            None => Ok(rows),
        }
    }

    /// Pulls rows as they are stored: an array of uint8 with the keys' shape and one axis more.
    ///
    /// The rows of a quantized table are those that torch's quantized embedding operators take.
    /// Arguments and errors are those of `pull`.
    #[pyo3(
        signature = (keys, *, missing=None, deadline=None),
        text_signature = "($self, keys, *, missing='default', deadline=None)"
    )]
    fn pull_raw<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        missing: Option<&str>,
        deadline: Option<f64>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let opened = self.opened(py)?;
        let options = self.options(py, missing, deadline)?;
        self.pull_bytes(&opened, keys, opened.rows.row_bytes, &options)
    }

    /// READs stored rows to `offset` of a GPU's memory. Returns why not, if only frames can
    /// bring them.
    fn _read_to_device(
        &self,
        keys: &Bound<'_, PyAny>,
        registration: &Registration,
        offset: usize,
        missing: Option<&str>,
        deadline: Option<f64>,
    ) -> PyResult<Option<String>> {
        let py = keys.py();
        let opened = self.opened(py)?;
        let table = opened.table(py)?;
        let options = self.options(py, missing, deadline)?;
        let mut copied = Keys::NONE;
        copied.read(keys, KeyType::U64)?;
        let Some(buffer) = registration.device_buffer() else {
            return Ok(Some("the tensor's registration is closed".into()));
        };
        let keys = &copied.numbers;
        match detached(py, || table.pull_to_device(keys, &buffer, offset, &options))? {
            Err(ClientError::NotDirect { why, .. }) => Ok(Some(why)),
            done => done.map(|()| None).map_err(|error| self.error(py, &error)),
        }
    }

    /// Pulls the bytes of rows, each followed by its optimizer state.
    fn _pull_with_state<'py>(&self, keys: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        let py = keys.py();
        let opened = self.opened(py)?;
        let record_bytes = opened.rows.row_bytes + opened.table(py)?.spec().state_bytes() as usize;
        let options = PullOptions {
            with_state: true,
            ..PullOptions::default()
        };
        self.pull_bytes(&opened, keys, record_bytes, &options)
    }

    /// Assigns what `_pull_with_state` returns.
    fn _assign_with_state(&self, keys: &Bound<'_, PyAny>, records: &[u8]) -> PyResult<Pushed> {
        let py = keys.py();
        let opened = self.opened(py)?;
        let table = opened.table(py)?;
        let mut copied = Keys::NONE;
        copied.read(keys, opened.key_type)?;
        let settings = PushSettings::from(PushOptions {
            with_state: true,
            ..PushOptions::default()
        });
        let settings = settings.with_fence(self.fence);
        let done = detached(py, || {
            copied.push(table, PushMode::Assign, Values::Rows(records), &settings)
        })?;
        done.map(Pushed::from)
            .map_err(|error| opened.origin().exception(py, &error))
    }

    /// The decoder for the table's rows, if the table is quantized.
    fn _decoder(&self, py: Python<'_>) -> PyResult<Option<Decoder>> {
        Ok(self.opened(py)?.rows.quantized.clone().map(Decoder))
    }

    /// Pushes one row of values for each key: an array of the keys' shape and one axis more, `dim`
    /// long, of float32 or the table's dtype; or lists of numbers. Any strides are fine.
    ///
    /// `mode` is what is done with them: "gradient" makes a step of the table's optimizer, "add"
    /// and "assign" change rows directly, "delete" takes no values. The values of a key that
    /// occurs several times are summed first, so that it makes one step; of "assign" the last one
    /// counts. `step` numbers the push for optimizers made with `step=caller`. `lr` is the
    /// learning rate of this gradient, in place of the table's. `deadline` is in seconds.
    ///
    /// Returns how many rows were changed and how many keys ignored. It takes effect exactly once,
    /// or an error says otherwise. Raises `TypeError` and `InvalidError` (a `ValueError`) for
    /// values that do not fit, `NotFiniteError`, `OutOfRangeError`, `LimitError`, `DeadlineError`;
    /// `PushError` where only some parts were applied. A node that does not answer is retried until
    /// the deadline; after that, the error's `resume()` finishes the push.
    #[pyo3(
        signature = (keys, values=None, mode=None, step=None, deadline=None, *, lr=None),
        text_signature = "($self, keys, values=None, mode='gradient', step=None, deadline=None, *, \
                          lr=None)"
    )]
    #[allow(clippy::too_many_arguments)] // named ones, in Python
    fn push<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        values: Option<&Bound<'py, PyAny>>,
        mode: Option<&str>,
        step: Option<u64>,
        deadline: Option<f64>,
        lr: Option<f64>,
    ) -> PyResult<Pushed> {
        let opened = self.opened(py)?;
        let table = opened.table(py)?;
        let mode = push_mode(py, mode)?;
        let settings = push_settings(step, lr, deadline_of(py, deadline)?).with_fence(self.fence);
        let mut buffers = BUFFERS.take();
        let shape = buffers.keys.read(keys, opened.key_type)?;
        let plain = values.map(|values| opened.rows.values_for(values, &shape));
        let plain = plain.transpose()?;
        let keys = &buffers.keys;
        let lent = opened.rows.lend(plain.as_ref());
        let client = opened.live.own(py)?;
        let done = detached(py, || {
            client.wait_for_jobs_to_begin();
            keys.push(table, mode, lent, &settings)
        })?;
        buffers.give_back();
        done.map(Pushed::from)
            .map_err(|error| opened.origin().exception(py, &error))
    }

    /// Begins a pull in the background.
    #[pyo3(signature = (keys, missing, deadline, out=None, with_status=false))]
    fn begin_pull<'py>(
        this: &Bound<'py, Self>,
        keys: Bound<'py, PyAny>,
        missing: Option<&str>,
        deadline: Option<f64>,
        out: Option<Bound<'py, PyAny>>,
        with_status: bool,
    ) -> PyResult<Job> {
        let py = this.py();
        let options = this.get().options(py, missing, deadline)?;
        let link = this.get().link.bind(py);
        let live = link.get().live_at_once(py)?;
        let asked = Asked::Alone(this.as_any(), &keys);
        let admitted = match pulls::ask(link, &live, asked, &|_| &options)? {
            Ok(admitted) => admitted,
            Err(refusal) => return Ok(Job::refused(refusal)),
        };
        let wanted = Wanted {
            target: this.clone().into_any(),
            keys: keys.clone(),
            out: out.as_ref(),
            options: &options,
            offsets: None,
        };
        let form = Form::Alone { with_status };
        pulls::begin(link, live, once(wanted), admitted, form)
    }

    /// The last reset that the client has heard of, and its own last one. It does no I/O.
    fn _resets(&self, py: Python<'_>) -> PyResult<[u64; 2]> {
        Ok(self.opened(py)?.table(py)?.resets())
    }

    /// The number of the table's last reset in the cached map, or 0.
    fn _last_reset(&self, py: Python<'_>) -> PyResult<u64> {
        Ok(self.opened(py)?.table(py)?.last_reset())
    }

    /// Whether a call can begin without the catalogue.
    fn _is_open(&self) -> bool {
        let opened = lock(&self.opened).clone();
        opened.is_some_and(|opened| self.link.get().is_live(&opened.live))
    }

    /// The table's partitions, each as JSON.
    fn _partitions(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        let opened = self.opened(py)?;
        let table = opened.table(py)?;
        let all = py.detach(|| table.partitions());
        let all = all.map_err(|error| self.error(py, &error))?;
        all.iter().map(|partition| json(py, partition)).collect()
    }

    /// Begins a scan.
    #[pyo3(signature = (deadline, partial = false, partition = None))]
    fn begin_scan(
        &self,
        py: Python<'_>,
        deadline: Option<f64>,
        partial: bool,
        partition: Option<&str>,
    ) -> PyResult<Scan> {
        let partition = partition.map(|text| from_json(py, text)).transpose()?;
        let opened = self.opened(py)?;
        let table = opened.table(py)?;
        let deadline = deadline_of(py, deadline)?;
        let scan = py.detach(|| match &partition {
            Some(partition) => table.scan_partition(partition, deadline),
            None if partial => table.scan_partial(deadline),
            None => table.scan(deadline),
        });
        let scan = scan.map_err(|error| self.error(py, &error))?;
        Ok(Scan::new(scan, self.name.clone(), opened.rows.row_bytes))
    }

    /// The cluster, the table's id, its version, and the catalogue's revision at the switch to that
    /// version or 0, from the cached map. A rollback brings a version back, but not that revision.
    fn _term(&self, py: Python<'_>) -> PyResult<(u64, u64, u64, u64)> {
        let opened = self.opened(py)?;
        let (cluster, generation, since) = opened.table(py)?.term();
        Ok((cluster.0, opened.id.0, generation.0, since))
    }

    /// The time of the table's last erasure in the cached map, or 0.
    fn _erased_ms(&self, py: Python<'_>) -> PyResult<u64> {
        Ok(self.opened(py)?.table(py)?.map().options.erased_ms)
    }

    /// Where a key's row is, as `mneme where --json` prints it.
    fn locate(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<String> {
        let opened = self.opened(py)?;
        let table = opened.table(py)?;
        let key = read_key(key)?;
        let found = py.detach(|| table.where_key(key));
        let found = found.map_err(|error| self.error(py, &error))?;
        let report = mneme_admin::reports::Whereabouts::from(found);
        serde_json::to_string(&report).map_err(|e| errors::plain(py, "MnemeError", e))
    }
}
