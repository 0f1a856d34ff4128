//! Pulls of several tables in one call, and all background pulls: their arguments and results.
//!
//! A background pull never waits for the catalogue on the caller's thread: its job opens the
//! tables.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_client::{ClientError, KeyType, PullOptions, Status, TablePull};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};
use pyo3::{IntoPyObjectExt, PyTraverseError, PyVisit};

use crate::arrays::{Shape, check_disjoint, status_array};
use crate::errors;
use crate::jobs::Job;
use crate::keys::Keys;
use crate::limits::COPIED_BYTES_MAX;
use crate::link::{Link, Live};
use crate::log::detached;
use crate::names::Named;
use crate::pulling::{self, Part, is_gone, may_be_outdated};
use crate::table::{Opened, Table, deadline_of, pull_options};

type Any<'py> = Bound<'py, PyAny>;

const OVERLAP: &str = "out: the arrays of two tables overlap";

/// The policy for missing keys of all tables, or of each.
#[derive(FromPyObject)]
pub enum Policies {
    All(String),
    Each(Vec<String>),
}

/// One table's arguments.
pub struct Wanted<'py> {
    /// A `Table`, or a name.
    pub target: Any<'py>,
    pub keys: Any<'py>,
    pub out: Option<Any<'py>>,
    pub options: PullOptions,
}

/// `outs` is empty, or has an item for each table.
fn wanted<'py>(
    keys: &Bound<'py, PyDict>,
    outs: Vec<Option<Any<'py>>>,
    missing: &Policies,
    deadline: Option<f64>,
) -> PyResult<Vec<Wanted<'py>>> {
    let py = keys.py();
    let mut outs = outs.into_iter();
    let mut all = Vec::with_capacity(keys.len());
    let (of_all, of_each) = match missing {
        Policies::All(policy) => (Some(policy.as_str()), &[][..]),
        Policies::Each(policies) => (None, &policies[..]),
    };
    let options = pull_options(py, of_all, deadline)?;
    for (at, (target, keys)) in keys.iter().enumerate() {
        all.push(Wanted {
            target,
            keys: Keys::repeatable(&keys)?,
            out: outs.next().flatten(),
            options: match of_each.get(at) {
                Some(policy) => pull_options(py, Some(policy), deadline)?,
                None => options,
            },
        });
    }
    Ok(all)
}

enum Target<'a> {
    Handle(&'a Table),
    Name(Cow<'a, str>),
}

impl<'a> Target<'a> {
    fn of(given: &'a Any<'_>) -> PyResult<Self> {
        if let Ok(name) = given.cast::<PyString>() {
            return name.to_cow().map(Self::Name);
        }
        let Ok(table) = given.cast::<Table>() else {
            let key = given.repr()?;
            let line = format!("the dict's key {key} is no table: give a Table or its name");
            return Err(PyTypeError::new_err(line));
        };
        Ok(Self::Handle(table.get()))
    }

    fn name(&self) -> &str {
        match self {
            Self::Handle(table) => table.name(),
            Self::Name(name) => name,
        }
    }

    /// The table, if `live` has it open.
    fn open(&self, py: Python<'_>, link: &Link, live: &Arc<Live>) -> PyResult<Option<Arc<Opened>>> {
        match self {
            Self::Handle(table) => table.check_link(py, link).map(|()| table.opened_by(live)),
            Self::Name(name) => Ok(link.names.open(live, name)),
        }
    }
}

/// Pulls from all tables, and returns their rows by table.
#[pyfunction]
pub fn pull_many<'py>(
    link: &Bound<'py, Link>,
    keys: &Bound<'py, PyDict>,
    outs: Vec<Option<Any<'py>>>,
    missing: Policies,
    deadline: Option<f64>,
) -> PyResult<Any<'py>> {
    let py = link.py();
    let began = Instant::now();
    let wanted = wanted(keys, outs, &missing, deadline)?;
    if let Some(rows) = pull_open(py, link.get(), &wanted, deadline.is_some())? {
        return Ok(rows);
    }
    let job = begin(link, wanted, began, deadline, Form::ByTable)?;
    job.wait(py, None).inspect_err(|_| job.cancel())?;
    job.take(py)
}

/// Pulls on this thread. Returns `None` if a table must be opened first, or anew.
fn pull_open<'py>(
    py: Python<'py>,
    link: &Link,
    wanted: &[Wanted<'py>],
    has_deadline: bool,
) -> PyResult<Option<Any<'py>>> {
    let live = if has_deadline {
        link.live_at_once(py)?
    } else {
        link.live(py)?
    };
    let is_name = |own: &Wanted<'_>| own.target.is_instance_of::<PyString>();
    let mut all = Vec::with_capacity(wanted.len());
    for own in wanted {
        let target = Target::of(&own.target)?;
        let opened = match (target.open(py, link, &live)?, target) {
            (Some(opened), _) => opened,
            (None, Target::Handle(table)) if !has_deadline => table.opened(py)?,
            (None, _) => return Ok(None),
        };
        let mut keys = Keys::NONE;
        let shape = keys.read(&own.keys, opened.key_type);
        match shape.and_then(|shape| opened.rows.out_for(py, own.out.as_ref(), &shape)) {
            Ok(out) => all.push((opened, keys, out)),
            Err(error) if is_name(own) && errors::is_slip(py, &error) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    if wanted.iter().any(|own| own.out.is_some()) {
        check_disjoint(py, all.iter().map(|(.., out)| out), OVERLAP)?;
    }
    let mut lent = Vec::with_capacity(all.len());
    for ((opened, keys, out), own) in all.iter_mut().zip(wanted) {
        let table = opened.table(py)?;
        let pull = if opened.rows.is_stored(out, keys.len()) {
            TablePull::new(table, keys.lend(), out.bytes_mut())
        } else {
            TablePull::f32(table, keys.lend(), out.floats_mut().unwrap_or_default())
        };
        lent.push(pull.options(own.options));
    }
    let client = live.own(py)?;
    let pulled = detached(py, || client.pull_many(lent))?;
    if (pulled.iter()).any(|own| matches!(own, Err(ClientError::Interrupted))) {
        return Err(errors::of_client(py, None, &ClientError::Interrupted));
    }
    let mut results = Results::new(py);
    for (((opened, _, out), own), pulled) in all.into_iter().zip(wanted).zip(pulled) {
        let rows = match pulled {
            Ok(_) => Ok((own.out.clone()).unwrap_or_else(|| out.into_array().into_any())),
            Err(error) if is_name(own) && may_be_outdated(&error) => return Ok(None),
            Err(error) => Err(opened.origin().exception(py, &error)),
        };
        results.add(&own.target, rows)?;
    }
    results.finish().map(Some)
}

/// Begins `pull_many` in the background.
#[pyfunction]
pub fn begin_pulls<'py>(
    link: &Bound<'py, Link>,
    keys: &Bound<'py, PyDict>,
    outs: Vec<Option<Any<'py>>>,
    missing: Policies,
    deadline: Option<f64>,
) -> PyResult<Job> {
    let wanted = wanted(keys, outs, &missing, deadline)?;
    begin(link, wanted, Instant::now(), deadline, Form::ByTable)
}

/// What a job's result is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    ByTable,
    /// The array with the rows of its one table, and their statuses if they are wanted.
    Alone {
        with_status: bool,
    },
}

pub fn begin(
    link: &Bound<'_, Link>,
    wanted: Vec<Wanted<'_>>,
    began: Instant,
    deadline: Option<f64>,
    form: Form,
) -> PyResult<Job> {
    let py = link.py();
    let live = link.get().live_at_once(py)?;
    let client = live.own(py)?.clone();
    let deadline = deadline_of(py, deadline)?.unwrap_or(client.config().deadline);
    let until = began + deadline;
    let left = until.saturating_duration_since(Instant::now());
    let mut parts = Vec::with_capacity(wanted.len());
    let mut receivers = Vec::with_capacity(wanted.len());
    let mut outs = Vec::new();
    for own in wanted {
        let target = Target::of(&own.target)?;
        let named = match target.open(py, link.get(), &live)? {
            Some(opened) => Named::Open(opened),
            None => link.get().names.get(py, &live, target.name(), left)?,
        };
        let (opened, opening, is_own) = match named {
            Named::Open(opened) => (Some(opened), None, false),
            Named::Opening { table, is_own } => (None, Some(table), is_own),
        };
        // A handle keeps its table. Anything else is checked when the rows have come.
        let (certain, max_staleness, id) = match &target {
            Target::Handle(table) => (table.opened_by(&live), Some(table.bound), table.id()),
            Target::Name(_) => (None, None, None),
        };
        let mut keys = Keys::NONE;
        let shape = match &certain {
            Some(opened) => keys.read(&own.keys, opened.key_type)?,
            None => keys.read_any(
                &own.keys,
                opened.as_ref().map_or(KeyType::U64, |o| o.key_type),
            )?,
        };
        if let (Some(opened), Some(out)) = (&opened, &own.out) {
            match opened.rows.out_for(py, Some(out), &shape) {
                Err(error) if certain.is_none() && errors::is_slip(py, &error) => {}
                out => outs.push(out?),
            }
        }
        let table = match (&opened, max_staleness.filter(|_| certain.is_none())) {
            (Some(opened), Some(bound)) => opened.table(py)?.with_max_staleness(bound).ok(),
            (Some(opened), None) => Some(opened.table(py)?.clone()),
            (None, _) => None,
        };
        let deadline = Some(left);
        let row_bytes = opened.as_ref().map_or(0, |own| own.rows.row_bytes);
        let known = Some(keys.len() * row_bytes).filter(|bytes| *bytes <= COPIED_BYTES_MAX);
        parts.push(Part {
            table,
            opening,
            unchecked: (certain.is_none() && !is_own).then(|| target.name().into()),
            max_staleness,
            id,
            keys,
            options: PullOptions {
                deadline,
                ..own.options
            },
            rows: vec![0; known.unwrap_or(0)],
            with_status: form == Form::Alone { with_status: true },
            outcome: None,
        });
        receivers.push(Receiver {
            is_certain: certain.is_some(),
            opened,
            shape,
            target: own.target.unbind(),
            out: own.out.map(Bound::unbind),
        });
    }
    check_disjoint(py, outs.iter(), OVERLAP)?;
    let keys = parts.iter().map(|part| part.keys.len()).sum();
    let pull = async move {
        pulling::run(&client, &mut parts, until).await;
        parts
    };
    let delivery = Delivery {
        link: link.clone().unbind(),
        live: Arc::clone(&live),
        receivers,
        deadline,
        form,
    };
    Job::pull(py, &live, keys, pull, delivery)
}

/// Turns the parts of an ended job into its result.
#[derive(Debug)]
pub struct Delivery {
    link: Py<Link>,
    live: Arc<Live>,
    receivers: Vec<Receiver>,
    deadline: Duration,
    form: Form,
}

/// A table, with its rows as they are stored and their statuses.
type Pulled = (Arc<Opened>, Vec<u8>, Vec<Status>);

#[derive(Debug)]
struct Receiver {
    target: Py<PyAny>,
    /// The table as it was known when the call began.
    opened: Option<Arc<Opened>>,
    /// Whether that is an open handle's.
    is_certain: bool,
    shape: Shape,
    out: Option<Py<PyAny>>,
}

impl Delivery {
    /// The name of the first table.
    pub fn table(&self, py: Python<'_>) -> String {
        let first = self.receivers.first();
        let target = first.and_then(|first| Target::of(first.target.bind(py)).ok());
        target.map_or_else(String::new, |target| target.name().into())
    }

    /// Shows the garbage collector the caller's objects.
    pub fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        let mut objects =
            (self.receivers.iter()).flat_map(|own| own.out.iter().chain([&own.target]));
        objects.try_for_each(|object| visit.call(object))
    }

    pub fn deliver<'py>(&self, py: Python<'py>, parts: Vec<Part>) -> PyResult<Any<'py>> {
        let settled = self.receivers.iter().zip(parts);
        let settled = Vec::from_iter(settled.map(|(own, part)| (own, self.settle(py, own, part))));
        if (self.receivers.iter()).any(|own| own.out.is_some() && !own.is_certain) {
            let out = |(own, pulled): &(&Receiver, PyResult<Pulled>)| {
                let (opened, out) = (&pulled.as_ref().ok()?.0, own.out.as_ref()?);
                Some(opened.rows.out_for(py, Some(out.bind(py)), &own.shape))
            };
            let outs: Vec<_> = settled.iter().filter_map(out).collect::<PyResult<_>>()?;
            check_disjoint(py, outs.iter(), OVERLAP)?;
        }
        let mut results = Results::new(py);
        for (own, pulled) in settled {
            let given = own.out.as_ref().map(|out| out.bind(py));
            let filled = pulled.and_then(|(opened, stored, statuses)| {
                let rows = opened.rows_into(py, stored, given, &own.shape)?;
                Ok((rows.into_array().into_any(), statuses))
            });
            if let Form::Alone { with_status } = self.form {
                let (rows, statuses) = filled?;
                let status = with_status.then(|| status_array(py, &statuses, &own.shape));
                return (rows, status.transpose()?).into_bound_py_any(py);
            }
            let rows = filled.map(|(rows, _)| given.cloned().unwrap_or(rows));
            results.add(own.target.bind(py), rows)?;
        }
        results.finish()
    }

    /// Keeps the table that the job has opened, and returns the outcome of its pull.
    fn settle(&self, py: Python<'_>, receiver: &Receiver, part: Part) -> PyResult<Pulled> {
        let target = Target::of(receiver.target.bind(py))?;
        let name = target.name();
        let names = &self.link.get().names;
        let Some(outcome) = part.outcome else {
            let line = format!(
                "table '{name}' was not opened within {:?}: no answer yet from the catalogue at {}",
                self.deadline,
                self.link.get().about()
            );
            let table = Some(PyString::new(py, name).into_any());
            return Err(errors::exception(
                py,
                "DeadlineError",
                &line,
                &[("table", table)],
            ));
        };
        let is_gone = outcome.as_ref().is_err_and(|error| is_gone(error));
        if !receiver.is_certain && (is_gone || part.table.is_none()) {
            names.forget(name);
        }
        let Some(table) = part.table else {
            let error = outcome.expect_err("no table, no rows");
            return Err(errors::of_lookup(
                py,
                self.live.own(py)?,
                Some(name),
                &error,
            ));
        };
        let opened = match (&receiver.opened, &target) {
            (Some(opened), _) if receiver.is_certain || is_gone => Arc::clone(opened),
            // Without keys, no node has confirmed that the table still exists.
            (Some(opened), Target::Handle(_)) if part.keys.len() == 0 => Arc::clone(opened),
            (_, Target::Handle(handle)) => {
                handle.keep(py, Opened::of(py, Arc::clone(&self.live), table)?)?
            }
            (Some(opened), _) if opened.id == table.id() => Arc::clone(opened),
            _ => {
                let opened = Opened::of(py, Arc::clone(&self.live), table)?;
                if self.link.get().is_live(&self.live) {
                    names.keep(name, &opened);
                }
                opened
            }
        };
        if part.keys.key_type() != opened.key_type && !is_gone {
            return Err(PyTypeError::new_err(match opened.key_type {
                KeyType::U64 => format!("a key is a string: table '{name}' has int keys"),
                KeyType::String => format!("a key is an int: table '{name}' has string ids"),
            }));
        }
        let statuses = outcome.map_err(|error| opened.origin().exception(py, &error))?;
        Ok((opened, part.rows, statuses))
    }
}

/// The rows by table, or the errors.
struct Results<'py> {
    rows: Bound<'py, PyDict>,
    errors: Vec<PyErr>,
}

impl<'py> Results<'py> {
    fn new(py: Python<'py>) -> Self {
        let (rows, errors) = (PyDict::new(py), Vec::new());
        Self { rows, errors }
    }

    fn add(&mut self, target: &Any<'py>, rows: PyResult<Any<'py>>) -> PyResult<()> {
        match rows {
            Ok(rows) => self.rows.set_item(target, rows)?,
            Err(error) => self.errors.push(error),
        }
        Ok(())
    }

    /// Raises the first error, with the rest in its `others`.
    fn finish(self) -> PyResult<Any<'py>> {
        let py = self.rows.py();
        let mut errors = self.errors.into_iter();
        let Some(first) = errors.next() else {
            return Ok(self.rows.into_any());
        };
        let others = Vec::from_iter(errors.map(|error| error.into_value(py)));
        first.value(py).setattr("others", others)?;
        Err(first)
    }
}
