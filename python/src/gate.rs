//! The client's gate for overloads, as Python's pulls use it. It is asked before the keys are
//! read, and is told when the caller has its rows.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_client::{AskedKeys, Delivered, Gate, InFlight, KeyType, PullOptions, Refused};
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
        let result = match (has_failed, self.was_queued) {
            (false, _) => Delivered::Rows,
            (true, true) => Delivered::QueueError,
            (true, false) => Delivered::Error,
        };
        gate.delivered(self.in_flight, self.began.elapsed(), self.deadline, result);
    }
}

/// A call that the gate has refused.
#[derive(Debug)]
pub struct Refusal {
    why: Refused,
    first: Arc<Opened>,
    /// Each is a `Table` or a name.
    tables: Py<PyList>,
}

impl Refusal {
    /// The exception of a blocking call, whose thread may first have to leave the GIL to others.
    pub fn raise(self, py: Python<'_>) -> PyErr {
        if !self.why.sleep.is_zero() {
            py.detach(|| std::thread::sleep(self.why.sleep));
        }
        self.exception(py)
    }

    /// A new exception. Those of its other tables are made when they are read.
    pub fn exception(&self, py: Python<'_>) -> PyErr {
        let table = Some(self.first.rows.table.as_str());
        let exception = errors::of_client(py, table, &self.why.clone().into());
        let noted = (exception.value(py)).setattr(intern!(py, "_refused"), &self.tables);
        noted.err().unwrap_or(exception)
    }

    /// Shows the garbage collector the caller's objects.
    pub fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.tables)
    }
}

/// The gate's answer.
pub type Decision = Result<Admitted, Refusal>;

/// The tables of a call, each a `Table` or a name, with their keys as the caller gave them.
#[derive(Clone, Copy)]
pub enum Asked<'a, 'py> {
    Alone(&'a Any<'py>, &'a Any<'py>),
    ByTable(&'a Bound<'py, PyDict>),
}

/// Asks the gate about a call. `options` gives those of the table at a position.
///
/// # Errors
/// The call has a table of another client, or was interrupted.
#[inline(always)]
pub fn ask<'o>(
    link: &Link,
    (live, gate): (&Arc<Live>, Gate<'_>),
    asked: Asked<'_, '_>,
    options: &dyn Fn(usize) -> &'o PullOptions,
) -> PyResult<Decision> {
    let (began, deadline) = (Instant::now(), options(0).deadline);
    let in_flight = if gate.is_needed() {
        ask_in_overload(link, (live, gate), asked, options)?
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

/// A call passes if one of its tables is not open yet, or if the answer depends on keys that cannot
/// be counted. The client asks again about its nodes when it has the keys.
#[cold]
fn ask_in_overload<'o>(
    link: &Link,
    (live, gate): (&Arc<Live>, Gate<'_>),
    asked: Asked<'_, '_>,
    options: &dyn Fn(usize) -> &'o PullOptions,
) -> PyResult<Result<Option<InFlight>, Refusal>> {
    let tables = match asked {
        Asked::Alone(table, _) => PyList::new(table.py(), [table])?,
        Asked::ByTable(keys) => keys.keys(),
    };
    let py = tables.py();
    let mut all = Vec::with_capacity(tables.len());
    for target in &tables {
        let Some(opened) = Target::of(&target)?.open(py, link, live)? else {
            return Ok(Ok(None));
        };
        all.push((opened, target, options(all.len())));
    }
    let failed = Cell::new(None);
    let pulls = all.iter().filter_map(|(opened, target, options)| {
        let keys = Unread {
            asked,
            target,
            key_type: opened.key_type,
            failed: &failed,
        };
        Some((opened.table(py).ok()?.as_async(), keys, *options))
    });
    let decision = gate.admit(pulls);
    failed.take().map_or(Ok(()), Err)?;
    Ok(decision.map_err(|why| Refusal {
        why,
        first: Arc::clone(&all[0].0),
        tables: tables.unbind(),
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

/// A table's keys, which are not even touched unless the gate needs them.
#[derive(Clone, Copy)]
struct Unread<'a, 'py> {
    asked: Asked<'a, 'py>,
    target: &'a Any<'py>,
    key_type: KeyType,
    failed: &'a Cell<Option<PyErr>>,
}

impl<'py> Unread<'_, 'py> {
    /// The keys and their number, if [`count`] knows that.
    fn get(self) -> Option<(Any<'py>, usize)> {
        let keys = match self.asked {
            Asked::Alone(_, keys) => keys.clone(),
            Asked::ByTable(keys) => self.or_none(keys.get_item(self.target))??,
        };
        let count = self.or_none(count(&keys))??;
        Some((keys, count))
    }

    fn or_none<T>(self, result: PyResult<T>) -> Option<T> {
        // The pull raises the error of a bad argument when it reads the keys.
        let is_own = |error: &PyErr| !errors::is_bad_argument(self.target.py(), error);
        let keep = |error| {
            self.failed
                .set(self.failed.take().or(Some(error).filter(is_own)))
        };
        result.map_err(keep).ok()
    }
}

impl AskedKeys for Unread<'_, '_> {
    fn count(self) -> Option<usize> {
        Some(self.get()?.1)
    }

    fn search<T>(self, find: impl FnOnce(mneme_client::Keys<'_>) -> Option<T>) -> Option<T> {
        let mut keys = Keys::NONE;
        self.or_none(keys.read(&self.get()?.0, self.key_type))?;
        find(keys.lend())
    }
}
