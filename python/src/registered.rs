//! Arrays that the RDMA device writes without a copy.

use std::sync::{Arc, Mutex};

use mneme_client::blocking::Client;
use mneme_host::sync::lock;
use mneme_net::rdma::Landing;
use numpy::PyUntypedArray;
use pyo3::prelude::*;

use crate::arrays::{self, Plain};
use crate::errors;
use crate::fork::ProcessLocal;

/// An array that `Client.register` has pinned. Use it in a `with`, or `close` it.
#[pyclass(frozen, module = "mneme")]
#[derive(Debug)]
pub struct Registration {
    landing: Mutex<Option<ProcessLocal<Arc<Landing>>>>,
    /// Why the device does not write the array itself; `None` if it does.
    #[pyo3(get)]
    fault: Option<String>,
}

impl Registration {
    /// # Errors
    /// The array is not C-contiguous and writeable.
    pub fn new(client: &Client, array: &Bound<'_, PyUntypedArray>) -> PyResult<Self> {
        let py = array.py();
        let Some(plain) = Plain::of(array).filter(|_| arrays::is_writeable(array)) else {
            let line = "an array to be registered must be C-contiguous and writeable";
            return Err(errors::plain(py, "InvalidError", line));
        };
        let memory = plain.into_memory()?;
        let landing = py.detach(|| client.register_memory(memory));
        Ok(Self {
            fault: landing.as_ref().err().map(ToString::to_string),
            landing: Mutex::new(landing.ok().map(ProcessLocal::new)),
        })
    }
}

#[pymethods]
impl Registration {
    /// Unpins the array, once the pulls into it have ended. It may be repeated.
    fn close(&self) {
        let landing = lock(&self.landing).take();
        drop(landing);
    }

    const fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __exit__(&self, _kind: Py<PyAny>, _error: Py<PyAny>, _trace: Py<PyAny>) {
        self.close();
    }
}
