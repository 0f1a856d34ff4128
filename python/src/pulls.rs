//! Pulls of several tables in one call, and all background pulls: their arguments and results.
//!
//! A background pull never waits for the catalogue on the caller's thread: its job opens the
//! tables.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_client::{ClientError, KeyType, PullOptions, TablePull};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};
use pyo3::{IntoPyObjectExt, PyTraverseError, PyVisit};

use crate::arrays::{Shape, check_disjoint, status_array};
use crate::errors;
use crate::jobs::Job;
use crate::keys::{Keys, ManyKeys};
use crate::limits::COPIED_BYTES_MAX;
use crate::link::{Link, Live};
use crate::log::detached;
use crate::names::Named;
use crate::pulling::{Part, Pulls, Rows, is_gone, may_be_outdated};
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
    let mut keys = ManyKeys::for_tables(wanted.len());
    let mut all = Vec::with_capacity(wanted.len());
    for own in wanted {
        let target = Target::of(&own.target)?;
        let opened = match (target.open(py, link, &live)?, target) {
            (Some(opened), _) => opened,
            (None, Target::Handle(table)) if !has_deadline => table.opened(py)?,
            (None, _) => return Ok(None),
        };
        let read = keys
            .read(&own.keys, opened.key_type)
            .and_then(|(range, shape)| {
                Ok((range, opened.rows.out_for(py, own.out.as_ref(), &shape)?))
            });
        match read {
            Ok((range, out)) => all.push((opened, range, out)),
            Err(error) if is_name(own) && errors::is_slip(py, &error) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    if wanted.iter().any(|own| own.out.is_some()) {
        check_disjoint(py, all.iter().map(|(.., out)| out), OVERLAP)?;
    }
    let mut lent = Vec::with_capacity(all.len());
    let mut pushes = false;
    for ((opened, range, out), own) in all.iter_mut().zip(wanted) {
        let table = opened.table(py)?;
        let pull = if opened.rows.is_stored(out, range.len()) {
            TablePull::new(table, keys.lend(range), out.bytes_mut())
        } else {
            TablePull::f32(
                table,
                keys.lend(range),
                out.floats_mut().unwrap_or_default(),
            )
        };
        lent.push(pull.options(own.options));
        pushes |= range.may_push(&own.options);
    }
    let client = live.own(py)?;
    let failed = detached(py, || {
        if pushes {
            failures(client.pull_many(lent).into_iter())
        } else {
            failures(client.pull_many_into(lent, &mut Vec::new()))
        }
    })?;
    if (failed.iter()).any(|(_, error)| matches!(error, ClientError::Interrupted)) {
        return Err(errors::of_client(py, None, &ClientError::Interrupted));
    }
    if (failed.iter()).any(|(at, error)| is_name(&wanted[*at]) && may_be_outdated(error)) {
        return Ok(None);
    }
    let failed = failed.iter();
    raise_first(
        py,
        failed.map(|(at, error)| all[*at].0.origin().exception(py, error)),
    )?;
    let rows = PyDict::new(py);
    for ((.., out), own) in all.into_iter().zip(wanted) {
        let made = out.into_array();
        rows.set_item(&own.target, own.out.as_ref().unwrap_or(&made))?;
    }
    Ok(Some(rows.into_any()))
}

/// The errors among the results of a call, each with its position.
fn failures<T>(
    results: impl Iterator<Item = Result<T, impl Into<ClientError>>>,
) -> Vec<(usize, ClientError)> {
    let failed = |(at, result): (usize, Result<T, _>)| Some((at, Into::into(result.err()?)));
    results.enumerate().filter_map(failed).collect()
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
    /// The rows of its one table, in a pair with their statuses if those are wanted.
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
    let mut keys = ManyKeys::for_tables(wanted.len());
    let mut shared_bytes = 0;
    for own in wanted {
        let target = Target::of(&own.target)?;
        let found = target.open(py, link.get(), &live)?;
        // A handle keeps its table. Anything else is checked when the rows have come.
        let is_certain = found.is_some() && matches!(target, Target::Handle(_));
        let named = match found {
            Some(opened) => Named::Open(opened),
            None => link.get().names.get(py, &live, target.name(), left)?,
        };
        let (opened, opening, is_own) = match named {
            Named::Open(opened) => (Some(opened), None, false),
            Named::Opening { table, is_own } => (None, Some(table), is_own),
        };
        let (max_staleness, id) = match &target {
            Target::Handle(table) if !is_certain => (Some(table.bound), table.id()),
            _ => (None, None),
        };
        let key_type = opened.as_ref().map_or(KeyType::U64, |own| own.key_type);
        let (range, shape) = if is_certain {
            keys.read(&own.keys, key_type)?
        } else {
            keys.read_any(&own.keys, key_type)?
        };
        if let (Some(opened), Some(out)) = (&opened, &own.out) {
            match opened.rows.out_for(py, Some(out), &shape) {
                Err(error) if !is_certain && errors::is_slip(py, &error) => {}
                out => outs.push(out?),
            }
        }
        let table = match (&opened, max_staleness) {
            (Some(opened), Some(bound)) => opened.table(py)?.with_max_staleness(bound).ok(),
            (Some(opened), None) => Some(opened.table(py)?.clone()),
            (None, _) => None,
        };
        let bytes = range.len() * opened.as_ref().map_or(0, |own| own.rows.row_bytes);
        let mut part = Part {
            table,
            opening,
            unchecked: (!is_certain && !is_own).then(|| target.name().into()),
            max_staleness,
            id,
            keys: range,
            options: PullOptions {
                deadline: Some(left),
                ..own.options
            },
            rows: Rows::Own(Vec::new()),
            with_status: form == Form::Alone { with_status: true },
            outcome: None,
        };
        if (is_certain || part.check()) && bytes <= COPIED_BYTES_MAX {
            part.rows = Rows::Shared(shared_bytes..shared_bytes + bytes);
            shared_bytes += bytes;
        }
        parts.push(part);
        receivers.push(Receiver {
            is_certain,
            opened,
            shape,
            target: own.target.unbind(),
            out: own.out.map(Bound::unbind),
        });
    }
    if outs.len() > 1 {
        check_disjoint(py, outs.iter(), OVERLAP)?;
    }
    let key_count = keys.len();
    let rows = vec![0; shared_bytes];
    let mut pulls = Pulls { parts, keys, rows };
    let pull = async move {
        pulls.run(&client, until).await;
        pulls
    };
    let delivery = Delivery {
        link: link.clone().unbind(),
        live: Arc::clone(&live),
        receivers,
        deadline,
        form,
    };
    Job::pull(py, &live, key_count, pull, delivery)
}

/// Turns the pulls of an ended job into its result.
#[derive(Debug)]
pub struct Delivery {
    link: Py<Link>,
    live: Arc<Live>,
    receivers: Vec<Receiver>,
    deadline: Duration,
    form: Form,
}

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

    pub fn deliver<'py>(&self, py: Python<'py>, mut pulls: Pulls) -> PyResult<Any<'py>> {
        let parts = self.receivers.iter().zip(&pulls.parts);
        let settled = Vec::from_iter(parts.map(|(own, part)| match (&own.opened, &part.outcome) {
            (Some(opened), Some(Ok(_))) if own.is_certain => Ok(Arc::clone(opened)),
            _ => self.settle(py, own, part),
        }));
        if (self.receivers.iter()).any(|own| own.out.is_some() && !own.is_certain) {
            let out = |(own, settled): (&Receiver, &PyResult<Arc<Opened>>)| {
                let (opened, out) = (settled.as_ref().ok()?, own.out.as_ref()?);
                Some(opened.rows.out_for(py, Some(out.bind(py)), &own.shape))
            };
            let outs = self.receivers.iter().zip(&settled).filter_map(out);
            check_disjoint(py, outs.collect::<PyResult<Vec<_>>>()?.iter(), OVERLAP)?;
        }
        let mut by_table = None;
        let mut failed = Vec::new();
        for ((own, part), opened) in self.receivers.iter().zip(&mut pulls.parts).zip(settled) {
            let given = own.out.as_ref().map(|out| out.bind(py));
            let stored = match &mut part.rows {
                Rows::Shared(range) => Cow::Borrowed(&pulls.rows[range.clone()]),
                Rows::Own(rows) => Cow::Owned(std::mem::take(rows)),
            };
            let rows = match opened.and_then(|o| o.rows_into(py, stored, given, &own.shape)) {
                Ok(filled) => filled.into_array().into_any(),
                Err(error) if self.form == Form::ByTable => {
                    failed.push(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            match (self.form, &part.outcome) {
                (Form::ByTable, _) => {
                    let by_table = by_table.get_or_insert_with(|| PyDict::new(py));
                    by_table.set_item(&own.target, given.unwrap_or(&rows))?;
                }
                (Form::Alone { with_status: true }, Some(Ok(statuses))) => {
                    return (rows, status_array(py, statuses, &own.shape)?).into_bound_py_any(py);
                }
                (Form::Alone { .. }, _) => return Ok(given.cloned().unwrap_or(rows)),
            }
        }
        raise_first(py, failed.into_iter())?;
        Ok(by_table.unwrap_or_else(|| PyDict::new(py)).into_any())
    }

    /// Keeps the table that the job has opened. Returns the table, or the error of its pull.
    fn settle(&self, py: Python<'_>, receiver: &Receiver, part: &Part) -> PyResult<Arc<Opened>> {
        let target = Target::of(receiver.target.bind(py))?;
        let name = target.name();
        let names = &self.link.get().names;
        let Some(outcome) = &part.outcome else {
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
        let Some(table) = &part.table else {
            let error = outcome.as_ref().expect_err("no table, no rows");
            return Err(errors::of_lookup(py, self.live.own(py)?, Some(name), error));
        };
        let opened = match (&receiver.opened, &target) {
            (Some(opened), _) if receiver.is_certain || is_gone => Arc::clone(opened),
            // Without keys, no node has confirmed that the table still exists.
            (Some(opened), Target::Handle(_)) if part.keys.len() == 0 => Arc::clone(opened),
            (_, Target::Handle(handle)) => {
                handle.keep(py, Opened::of(py, Arc::clone(&self.live), table.clone())?)?
            }
            (Some(opened), _) if opened.id == table.id() => Arc::clone(opened),
            _ => {
                let opened = Opened::of(py, Arc::clone(&self.live), table.clone())?;
                if self.link.get().is_live(&self.live) {
                    names.keep(name, &opened);
                }
                opened
            }
        };
        if part.keys.key_type != opened.key_type && !is_gone {
            return Err(PyTypeError::new_err(match opened.key_type {
                KeyType::U64 => format!("a key is a string: table '{name}' has int keys"),
                KeyType::String => format!("a key is an int: table '{name}' has string ids"),
            }));
        }
        match outcome {
            Ok(_) => Ok(opened),
            Err(error) => Err(opened.origin().exception(py, error)),
        }
    }
}

/// Raises the first error, with the rest in its `others`.
fn raise_first(py: Python<'_>, mut errors: impl Iterator<Item = PyErr>) -> PyResult<()> {
    let Some(first) = errors.next() else {
        return Ok(());
    };
    let others = Vec::from_iter(errors.map(|error| error.into_value(py)));
    first.value(py).setattr("others", others)?;
    Err(first)
}
