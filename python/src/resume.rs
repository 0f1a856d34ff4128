//! A failed push as its exception carries it: the affected keys, and the means to resume it.

use std::sync::{Arc, Weak};

use mneme_client::{ClientError, PushFailure};
use mneme_proto::schema::KeyType;
use numpy::IntoPyArray;
use pyo3::prelude::*;
use pyo3::types::{PyTuple, PyType};

use crate::callbacks;
use crate::errors;
use crate::fork::ProcessLocal;
use crate::link::Live;
use crate::log::detached;
use crate::table::{Pushed, deadline_of};

/// The client and the table of a call. It does not keep the client alive.
#[derive(Debug, Clone)]
pub struct Origin {
    pub live: Weak<Live>,
    pub table: String,
    pub key_type: KeyType,
}

impl Origin {
    /// Converts an error of the call to an exception. A push's exception also gets the affected
    /// keys and can be resumed.
    pub fn exception(&self, py: Python<'_>, error: &ClientError) -> PyErr {
        let raised = errors::of_client(py, Some(&self.table), error);
        let attached = error
            .push_failure()
            .map(|push| self.attach(raised.value(py), push));
        attached.and_then(Result::err).unwrap_or(raised)
    }

    fn attach(&self, exception: &Bound<'_, PyAny>, failure: &PushFailure) -> PyResult<()> {
        let py = exception.py();
        if self.key_type == KeyType::String {
            let ids = |ids: Vec<String>| callbacks::call(py, "numpy", "array", (ids, "object"));
            exception.setattr("not_applied", ids(failure.ids_not_applied())?)?;
            exception.setattr("in_doubt", ids(failure.ids_in_doubt())?)?;
        } else {
            exception.setattr("not_applied", failure.keys_not_applied().into_pyarray(py))?;
            exception.setattr("in_doubt", failure.keys_in_doubt().into_pyarray(py))?;
        }
        let push = self.live.upgrade().map(|live| FailedPush {
            failure: ProcessLocal::new(failure.clone()),
            origin: self.clone(),
            live,
        });
        exception.setattr("_push", push)
    }
}

/// The push behind an exception. It keeps its client's connections open.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct FailedPush {
    failure: ProcessLocal<PushFailure>,
    origin: Origin,
    live: Arc<Live>,
}

#[pymethods]
impl FailedPush {
    /// See `MnemeError.resume`.
    fn resume(&self, py: Python<'_>, deadline: Option<f64>) -> PyResult<Pushed> {
        let Some((failure, client)) = self.failure.get().zip(self.live.get()) else {
            let line = "the push was made before a fork, so only the parent process can resume it";
            return Err(errors::plain(py, "MnemeError", line));
        };
        let deadline = deadline_of(py, deadline)?;
        let resumed = detached(py, || client.resume(failure, deadline))?;
        resumed
            .map(Pushed::from)
            .map_err(|error| self.origin.exception(py, &error))
    }

    /// A failed push is unpickled as `None`, so that its exception can be sent to another process.
    fn __reduce__<'py>(this: &Bound<'py, Self>) -> (Bound<'py, PyType>, Bound<'py, PyTuple>) {
        let py = this.py();
        (py.None().bind(py).get_type(), PyTuple::empty(py))
    }
}
