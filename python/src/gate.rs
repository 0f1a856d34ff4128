//! The client's gate for overloads, as Python's pulls use it. It is asked before the keys are
//! copied, and is told when the caller has its rows.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_client::{AskedKeys, Gate, InFlight, KeyType, PullOptions, Refused};
use numpy::{PyUntypedArray, PyUntypedArrayMethods};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple};
use pyo3::{PyTraverseError, PyVisit, intern};

use crate::key_reader::Key;
use crate::keys::Keys;
use crate::link::{Link, Live};
use crate::names::Target;
use crate::opened::Opened;
use crate::tensors::is_plain_torch;
use crate::{callbacks, errors};

type Any<'py> = Bound<'py, PyAny>;

/// A call that the gate has let through.
#[derive(Debug)]
pub struct Admitted {
    pub began: Instant,
    pub deadline: Option<Duration>,
    /// Whether it has spent most of its time in the queue of jobs, so that no node is to blame.
    pub was_queued: bool,
    in_flight: Option<InFlight>,
}

impl Admitted {
    /// Records that the caller now has its result.
    #[inline]
    pub fn ended(self, gate: Gate<'_>, has_failed: bool) {
        if !has_failed || self.was_queued {
            gate.delivered(
                self.in_flight,
                self.began.elapsed(),
                self.deadline,
                has_failed,
            );
        }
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
        was_queued: false,
        in_flight,
    }))
}

/// A call passes if one of its tables is not open yet, or its keys cannot be counted. The client
/// asks again about its nodes when it has the keys.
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

/// The number of keys, if that is known at once and they can be read twice.
#[inline]
fn count(keys: &Any<'_>) -> PyResult<Option<usize>> {
    let py = keys.py();
    if let Ok(array) = keys.cast::<PyUntypedArray>() {
        Ok(Some(PyUntypedArrayMethods::len(array)))
    } else if keys.is_exact_instance_of::<PyList>() || keys.is_exact_instance_of::<PyTuple>() {
        let is_nested = keys.get_item(0).is_ok_and(|first| u64::is_nested(&first));
        Ok((!is_nested).then_some(keys.len()?))
    } else if is_plain_torch(keys) {
        callbacks::run(py, || keys.call_method0(intern!(py, "numel"))?.extract())
    } else {
        Ok(None)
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
        match keys.read(self.given, self.key_type) {
            Ok(_) => return find(keys.lend()),
            // The pull raises it when it reads them.
            Err(error) if errors::is_bad_argument(self.given.py(), &error) => {}
            Err(error) => self.failed.set(Some(error)),
        }
        None
    }
}
