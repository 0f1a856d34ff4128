//! The client's gate for overloads, as Python's pulls use it. It is asked before the keys are
//! copied, and is told when the caller has its rows.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_client::{AskedKeys, Gate, InFlight, KeyType, PullOptions, Refused};
use numpy::{PyUntypedArray, PyUntypedArrayMethods};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyIterator, PyList};
use pyo3::{PyTraverseError, PyVisit, intern};

use crate::keys::Keys;
use crate::link::{Link, Live};
use crate::names::Target;
use crate::opened::Opened;
use crate::{callbacks, errors};

type Any<'py> = Bound<'py, PyAny>;

/// A call that the gate has let through.
#[derive(Debug)]
pub struct Admitted {
    pub began: Instant,
    pub deadline: Option<Duration>,
    in_flight: Option<InFlight>,
}

impl Admitted {
    /// Records that the caller now has all rows.
    #[inline]
    pub fn delivered(self, gate: Gate<'_>) {
        gate.delivered(self.in_flight, self.began.elapsed(), self.deadline);
    }
}

/// A call that the gate has refused.
#[derive(Debug)]
pub struct Refusal {
    why: Refused,
    first: Arc<Opened>,
    /// The tables of a call of several.
    tables: Option<Py<PyList>>,
}

impl Refusal {
    /// Adds the tables of a call of several, which are the keys of a dict.
    pub fn of(mut self, by_table: &Bound<'_, PyDict>) -> Self {
        self.tables = Some(by_table.keys().unbind());
        self
    }

    /// A new exception. Those of its other tables are made when they are read.
    pub fn exception(&self, py: Python<'_>) -> PyErr {
        let table = Some(self.first.rows.table.as_str());
        let exception = errors::of_client(py, table, &self.why.clone().into());
        let note = |tables| exception.value(py).setattr(intern!(py, "_refused"), tables);
        (self.tables.as_ref().map(note).and_then(Result::err)).unwrap_or(exception)
    }

    /// Shows the garbage collector the caller's objects.
    pub fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.tables)
    }
}

/// The gate's answer.
pub type Decision = Result<Admitted, Refusal>;

/// Asks the gate about a call, which has a `Table` or a name, keys and options for each table.
///
/// # Errors
/// The call has a table of another client, or was interrupted.
#[inline(always)]
pub fn ask<'a, 'py>(
    link: &Link,
    (live, gate): (&Arc<Live>, Gate<'_>),
    deadline: Option<Duration>,
    tables: impl ExactSizeIterator<Item = (Any<'py>, Any<'py>, &'a PullOptions)>,
) -> PyResult<Decision> {
    let began = Instant::now();
    let in_flight = if gate.is_needed() {
        ask_in_overload(link, (live, gate), tables)?
    } else {
        Ok(None)
    };
    Ok(in_flight.map(|in_flight| Admitted {
        began,
        deadline,
        in_flight,
    }))
}

/// A call passes if one of its tables is not open yet, or its keys cannot be counted.
#[cold]
fn ask_in_overload<'a, 'py>(
    link: &Link,
    (live, gate): (&Arc<Live>, Gate<'_>),
    tables: impl ExactSizeIterator<Item = (Any<'py>, Any<'py>, &'a PullOptions)>,
) -> PyResult<Result<Option<InFlight>, Refusal>> {
    let mut all = Vec::with_capacity(tables.len());
    for (target, keys, options) in tables {
        let opened = Target::of(&target)?.open(target.py(), link, live)?;
        let Some((opened, count)) = opened.zip(count(&keys)?) else {
            return Ok(Ok(None));
        };
        all.push((opened, keys, count, options));
    }
    let failed = Cell::new(None);
    let pulls = all.iter().filter_map(|(opened, given, count, options)| {
        let keys = Unread {
            given,
            count: *count,
            key_type: opened.key_type,
            failed: &failed,
        };
        Some((opened.table(given.py()).ok()?.as_async(), keys, *options))
    });
    let decision = gate.admit(pulls);
    failed.take().map_or(Ok(()), Err)?;
    Ok(decision.map_err(|why| Refusal {
        why,
        first: Arc::clone(&all[0].0),
        tables: None,
    }))
}

/// The number of keys, or of the outer lists of nested ones.
#[inline]
fn count(keys: &Any<'_>) -> PyResult<Option<usize>> {
    if let Ok(array) = keys.cast::<PyUntypedArray>() {
        return Ok(Some(PyUntypedArrayMethods::len(array)));
    }
    if keys.is_instance_of::<PyIterator>() {
        return Ok(None);
    }
    unless_invalid(keys.py(), callbacks::run(keys.py(), || keys.len()))
}

/// Drops an error that blames an argument. The pull raises it when it reads that argument.
fn unless_invalid<T>(py: Python<'_>, result: PyResult<T>) -> PyResult<Option<T>> {
    match result {
        Err(error) if errors::is_bad_argument(py, &error) => Ok(None),
        other => other.map(Some),
    }
}

/// A table's keys, which are read only if the gate needs them. It rarely needs those of all tables.
#[derive(Clone, Copy)]
struct Unread<'a, 'py> {
    given: &'a Any<'py>,
    count: usize,
    key_type: KeyType,
    failed: &'a Cell<Option<PyErr>>,
}

impl AskedKeys for Unread<'_, '_> {
    fn count(self) -> usize {
        self.count
    }

    fn search<T>(self, find: impl FnOnce(mneme_client::Keys<'_>) -> Option<T>) -> Option<T> {
        let mut keys = Keys::NONE;
        let read = unless_invalid(self.given.py(), keys.read(self.given, self.key_type));
        read.map_err(|error| self.failed.set(Some(error))).ok()??;
        find(keys.lend())
    }
}
