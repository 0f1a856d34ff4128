//! Caches: values by name, in and out of arrays of bytes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use mneme_admin::reports::{CacheDescription, ValuePlace};
use mneme_client::{CacheOptions, ClientError, blocking};
use mneme_host::sync::lock;
use mneme_memory::parse_size;
use mneme_proto::refusal::Refusal;
use numpy::{PyArrayDescrMethods, PyUntypedArray, PyUntypedArrayMethods};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyByteArray, PyBytes, PyList, PyMemoryView, PyTuple};

use crate::arrays::{Plain, check_disjoint, is_writeable};
use crate::fork::ProcessLocal;
use crate::link::{Link, Live, json};
use crate::log::detached;
use crate::table::deadline_of;
use crate::{callbacks, errors, tensors};

/// The names of the values of one call.
type Names = Vec<PyBackedBytes>;

/// The cache as this process has opened it.
type Opened = (Arc<Live>, Arc<ProcessLocal<blocking::Cache>>);

/// The calls of `mneme.Cache`.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct CacheLink {
    link: Py<Link>,
    name: String,
    layout: Option<String>,
    /// `None` until the first call. Locked only under the GIL, as `Link::live`.
    opened: Mutex<Option<Opened>>,
}

impl CacheLink {
    /// Makes a call without the GIL. The cache is opened on first use, and again in a forked child.
    fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&blocking::Cache) -> Result<T, ClientError> + Send,
    ) -> PyResult<T> {
        let link = self.link.get();
        let name = self.name.as_str();
        let known = lock(&self.opened)
            .clone()
            .filter(|(live, _)| link.is_live(live));
        let (_live, cache) = match known {
            Some(opened) => opened,
            None => {
                let open = |client: &blocking::Client| client.cache(name, self.layout.as_deref());
                let cache = ProcessLocal::new(link.call(py, Some(name), open)?);
                let opened = (link.live(py)?, Arc::new(cache));
                *lock(&self.opened) = Some(opened.clone());
                opened
            }
        };
        let cache = cache.own(py)?;
        let done = detached(py, || call(cache))?;
        if let Err(ClientError::Refused(Refusal::UnknownTable { .. })) = &done {
            // The next call finds a cache that is created again under this name.
            *lock(&self.opened) = None;
        }
        done.map_err(|error| errors::of_client(py, Some(name), &error))
    }
}

/// The buffers of each value, which is one buffer or a list of them. `writes` says whether the call
/// overwrites them.
fn plain<'py>(values: &Bound<'py, PyAny>, writes: bool) -> PyResult<Vec<Vec<Plain<'py>>>> {
    let (py, what) = (values.py(), if writes { "into" } else { "values" });
    if values.is_instance_of::<PyBytes>()
        || values.is_instance_of::<PyByteArray>()
        || values.is_instance_of::<PyMemoryView>()
    {
        let line = format!("{what}: a single buffer is not a list of values; write [buffer]");
        return Err(PyTypeError::new_err(line));
    }
    let scattered = || errors::invalid(py, format!("{what}: a buffer is not C-contiguous"));
    let of_buffer = |buffer: PyResult<Bound<'py, PyAny>>| {
        let array = match buffer?.cast_into::<PyUntypedArray>() {
            Ok(array) => array,
            Err(other) => array_over(&other.into_inner(), writes)?.ok_or_else(scattered)?,
        };
        if array.dtype().has_object() {
            let line = format!("{what}: an array of objects has no bytes to store");
            return Err(PyTypeError::new_err(line));
        }
        if writes && !is_writeable(&array) {
            return Err(errors::invalid(py, "into: a buffer must be writeable"));
        }
        Plain::of(&array).ok_or_else(scattered)
    };
    let of_value = |value: PyResult<Bound<'py, PyAny>>| match value? {
        all if all.is_instance_of::<PyList>() || all.is_instance_of::<PyTuple>() => {
            all.try_iter()?.map(of_buffer).collect()
        }
        one => Ok(vec![of_buffer(Ok(one))?]),
    };
    callbacks::run(py, || values.try_iter()?.map(of_value).collect())
}

/// An array over the memory of a tensor, or of a buffer of Python if that is C-contiguous.
fn array_over<'py>(
    buffer: &Bound<'py, PyAny>,
    writes: bool,
) -> PyResult<Option<Bound<'py, PyUntypedArray>>> {
    let py = buffer.py();
    if tensors::is_tensor(buffer)? {
        let view = if writes {
            tensors::view_to_write
        } else {
            tensors::view_tensor
        };
        return view(buffer).map(Some);
    }
    let (view, bytes) = (PyMemoryView::from(buffer)?, numpy::dtype::<u8>(py));
    if !view.getattr("c_contiguous")?.is_truthy()? {
        return Ok(None);
    }
    let array = if view.getattr("nbytes")?.is_truthy()? {
        callbacks::call(py, "numpy", "frombuffer", (view, bytes))?
    } else {
        callbacks::call(py, "numpy", "empty", (0, bytes))?
    };
    Ok(Some(array.cast_into()?))
}

#[pymethods]
impl CacheLink {
    #[new]
    const fn new(link: Py<Link>, name: String, layout: Option<String>) -> Self {
        Self {
            link,
            name,
            layout,
            opened: Mutex::new(None),
        }
    }

    /// The layout as JSON, and the length of the largest value.
    fn settings(&self, py: Python<'_>) -> PyResult<(String, u64)> {
        self.call(py, |cache| {
            Ok((cache.layout().into(), cache.geometry().value_bytes_max()))
        })
    }

    fn put(
        &self,
        py: Python<'_>,
        names: Names,
        values: &Bound<'_, PyAny>,
        deadline: Option<f64>,
    ) -> PyResult<Vec<bool>> {
        let deadline = deadline_of(py, deadline)?;
        let arrays = plain(values, false)?;
        let buffers = arrays.iter().map(|value| value.iter().map(Plain::bytes));
        let buffers = Vec::from_iter(buffers.map(Vec::from_iter));
        let values = Vec::from_iter(buffers.iter().map(Vec::as_slice));
        self.call(py, |cache| cache.put(&names, &values, deadline))
    }

    fn get(
        &self,
        py: Python<'_>,
        names: Names,
        into: &Bound<'_, PyAny>,
        deadline: Option<f64>,
    ) -> PyResult<Vec<Option<u64>>> {
        let deadline = deadline_of(py, deadline)?;
        let mut arrays = plain(into, true)?;
        check_disjoint(py, arrays.iter().flatten(), "into: two buffers overlap")?;
        let buffers = arrays.iter_mut();
        let buffers = buffers.map(|value| Vec::from_iter(value.iter_mut().map(Plain::bytes_mut)));
        let mut buffers = Vec::from_iter(buffers);
        let mut into = Vec::from_iter(buffers.iter_mut().map(Vec::as_mut_slice));
        self.call(py, |cache| cache.get(&names, &mut into, deadline))
    }

    fn exists(&self, py: Python<'_>, names: Names, deadline: Option<f64>) -> PyResult<Vec<bool>> {
        let deadline = deadline_of(py, deadline)?;
        self.call(py, |cache| cache.exists(&names, deadline))
    }

    fn touch(&self, py: Python<'_>, names: Names, deadline: Option<f64>) -> PyResult<Vec<bool>> {
        let deadline = deadline_of(py, deadline)?;
        self.call(py, |cache| cache.touch(&names, deadline))
    }

    /// Returns the values' locations, as `mneme cache locate --json` prints them.
    fn locate(&self, py: Python<'_>, names: Names, deadline: Option<f64>) -> PyResult<String> {
        let deadline = deadline_of(py, deadline)?;
        self.call(py, |cache| {
            let places = cache.locate(&names, deadline)?;
            let places = places.iter().map(|p| p.as_ref().map(ValuePlace::json));
            json(&Vec::from_iter(places))
        })
    }

    fn delete(&self, py: Python<'_>, names: Names, deadline: Option<f64>) -> PyResult<Vec<bool>> {
        let deadline = deadline_of(py, deadline)?;
        self.call(py, |cache| cache.delete(&names, deadline))
    }

    fn failures(&self, py: Python<'_>) -> PyResult<u64> {
        self.call(py, |cache| Ok(cache.failures()))
    }

    fn last_failures(&self, py: Python<'_>) -> PyResult<BTreeMap<&'static str, String>> {
        self.call(py, |cache| Ok(cache.last_failures()))
    }

    /// As `mneme cache describe --json`.
    fn describe(&self, py: Python<'_>) -> PyResult<String> {
        self.call(py, |cache| json(&CacheDescription::of(cache)?))
    }
}

/// The options of a new cache.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct NewCache {
    bytes: String,
    disk_bytes: String,
    layout: String,
    piece: String,
    shards: Option<u32>,
    tier: String,
    exist_ok: bool,
}

/// Creates a cache.
#[pyfunction]
pub fn create_cache(py: Python<'_>, link: &Link, name: &str, new: NewCache) -> PyResult<()> {
    let invalid = |line: String| errors::invalid(py, line);
    let size = |field, text| parse_size(text).map_err(|why| invalid(format!("{field}: {why}")));
    let mut options = CacheOptions::new(size("bytes", &new.bytes)?);
    options.disk_bytes = size("disk_bytes", &new.disk_bytes)?;
    options.piece_bytes = size("piece", &new.piece)?;
    options.tier = new.tier.parse().map_err(|e| invalid(format!("{e}")))?;
    options.shards = new.shards;
    options.exist_ok = new.exist_ok;
    options.layout = new.layout;
    link.call(py, Some(name), |client| {
        client.create_cache(name, &options).map(drop)
    })
}

/// Returns the list of caches, as `mneme cache list --json` prints it.
#[pyfunction]
pub fn list_caches(py: Python<'_>, link: &Link) -> PyResult<String> {
    link.call(py, None, |client| json(&CacheDescription::all(client)?))
}
