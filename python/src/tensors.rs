//! Tensors of other libraries as numpy arrays of the same memory, by DLPack. numpy's own import
//! knows neither bfloat16 nor float8.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_int, c_void};

use numpy::npyffi::{NPY_ARRAY_WRITEABLE, PY_ARRAY_API, npy_intp};
use numpy::{PyArrayDescrMethods, PyUntypedArray};
use pyo3::exceptions::{PyBufferError, PyRuntimeError, PyTypeError};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyType;
use pyo3::{PyTypeInfo, ffi, intern};

use crate::arrays::Shape;
use crate::callbacks;
use crate::dlpack::{HOST_DEVICES, INTEGER, Tensor, UNSIGNED, Versioned, dtype_of};

type Any<'py> = Bound<'py, PyAny>;
type Array<'py> = Bound<'py, PyUntypedArray>;

/// The libraries whose tensors never change. Their capsules do not say so.
const IMMUTABLE: [&str; 4] = ["jax", "jaxlib", "pyarrow", "tensorflow"];

/// The beginning of DLPack's table of C functions, `DLPackExchangeAPI`.
#[repr(C)]
struct Exchange {
    version: [u32; 2],
    _older: usize,
    _allocate: usize,
    export: unsafe extern "C" fn(*mut c_void, *mut *mut Versioned) -> c_int,
}

/// What is used of torch.
struct Torch {
    class: Py<PyType>,
    increment_version: Py<PyAny>,
    /// Two methods of the class. Looking them up would take as long as their calls.
    is_neg: Py<PyAny>,
    storage_offset: Py<PyAny>,
    /// Releases before 2.10 have none.
    exchange: Option<&'static Exchange>,
}

static TORCH: PyOnceLock<Torch> = PyOnceLock::new();

impl Torch {
    /// torch, if `given` is one of its tensors. It is never imported for anything else.
    fn of(given: &Any<'_>) -> PyResult<Option<&'static Self>> {
        let py = given.py();
        if TORCH.get(py).is_none() && !given.hasattr(intern!(py, "__torch_dispatch__"))? {
            return Ok(None);
        }
        let torch = TORCH.get_or_try_init(py, || Self::load(py))?;
        let is_own = given.get_type().is_subclass(torch.class.bind(py))?;
        Ok(is_own.then_some(torch))
    }

    fn load(py: Python<'_>) -> PyResult<Self> {
        const NAME: &CStr = c"dlpack_exchange_api";
        let class = py.import("torch")?.getattr("Tensor")?;
        let table = class.getattr_opt("__dlpack_c_exchange_api__")?;
        // SAFETY: a capsule of this name points to the table, which lasts as long as the process.
        let exchange = table.and_then(|table| unsafe {
            let is_table = ffi::PyCapsule_IsValid(table.as_ptr(), NAME.as_ptr()) == 1;
            is_table.then(|| &*ffi::PyCapsule_GetPointer(table.as_ptr(), NAME.as_ptr()).cast())
        });
        let graph = py.import("torch.autograd.graph")?;
        Ok(Self {
            is_neg: class.getattr("is_neg")?.unbind(),
            storage_offset: class.getattr("storage_offset")?.unbind(),
            class: class.cast_into()?.unbind(),
            increment_version: graph.getattr("increment_version")?.unbind(),
            exchange: exchange.filter(|own: &&Exchange| own.version[0] == 1),
        })
    }

    /// Whether it negates a tensor's elements as it reads them. DLPack cannot say that.
    fn negates(&self, tensor: &Any<'_>) -> PyResult<bool> {
        is_true(&self.is_neg, tensor)
    }

    /// Whether a tensor has its storage. FSDP frees storages, and the address of a view is then its
    /// offset alone.
    fn has_memory(&self, tensor: &Any<'_>) -> PyResult<bool> {
        let py = tensor.py();
        if !is_true(&self.storage_offset, tensor)? {
            // Its address is null if it has none.
            return Ok(true);
        }
        let storage = tensor.call_method0(intern!(py, "untyped_storage"));
        let address = storage.and_then(|own| own.call_method0(intern!(py, "data_ptr")));
        Ok(address.is_ok_and(|own| own.is_truthy().unwrap_or(false)))
    }
}

/// Calls a method of a tensor, without the tuple of arguments that `call1` makes.
fn is_true(method: &Py<PyAny>, tensor: &Any<'_>) -> PyResult<bool> {
    let end = std::ptr::null_mut::<ffi::PyObject>();
    // SAFETY: the objects are live, the GIL is held, and null ends the arguments. The result is a
    // new reference, or null.
    let result = unsafe {
        let result = ffi::PyObject_CallFunctionObjArgs(method.as_ptr(), tensor.as_ptr(), end);
        Bound::from_owned_ptr_or_err(tensor.py(), result)
    };
    result?.is_truthy()
}

/// Whether this is of the class `torch.Tensor` itself. It is false until one tensor has been seen.
#[inline]
pub fn is_plain_torch(given: &Any<'_>) -> bool {
    let torch = TORCH.get(given.py());
    torch.is_some_and(|torch| given.get_type_ptr().cast() == torch.class.as_ptr())
}

/// A tensor in host memory, which a capsule keeps alive.
pub struct Shared<'py> {
    capsule: Any<'py>,
    tensor: *const Tensor,
}

/// numpy's kind of integers, and their size.
type Integers = (u8, usize);

impl<'py> Shared<'py> {
    /// Shares an ordinary tensor of torch without running Python code, which would take 20 times
    /// as long. Returns `None` for anything else.
    pub fn of_plain_torch(given: &Any<'py>) -> PyResult<Option<Self>> {
        const NAME: &CStr = c"mneme.tensor";
        /// # Safety
        /// Python calls it once, for a capsule of this function.
        unsafe extern "C" fn release(capsule: *mut ffi::PyObject) {
            // SAFETY: the capsule owns the export that it was made with below.
            unsafe { Versioned::release(ffi::PyCapsule_GetPointer(capsule, NAME.as_ptr()).cast()) }
        }
        let py = given.py();
        let torch = TORCH.get(py).filter(|_| is_plain_torch(given));
        let Some((torch, exchange)) = torch.and_then(|own| Some((own, own.exchange?))) else {
            return Ok(None);
        };
        let mut export = std::ptr::null_mut();
        // SAFETY: the object is of the class that has the table, and the GIL is held. The function
        // sets an exception, or gives an export that the caller owns.
        let shared = unsafe {
            if (exchange.export)(given.as_ptr().cast(), &raw mut export) != 0 {
                // `__dlpack__` says better why.
                ffi::PyErr_Clear();
                return Ok(None);
            }
            let capsule = ffi::PyCapsule_New(export.cast(), NAME.as_ptr(), Some(release));
            Self {
                capsule: Bound::from_owned_ptr_or_err(py, capsule)?,
                tensor: &raw const (*export).tensor,
            }
        };
        let tensor = shared.tensor();
        let is_plain = HOST_DEVICES.contains(&tensor.device[0])
            && !tensor.data.is_null()
            && (tensor.code == INTEGER
                || !given.getattr(intern!(py, "requires_grad"))?.is_truthy()?)
            && !torch.negates(given)?
            && torch.has_memory(given)?;
        Ok(is_plain.then_some(shared))
    }

    /// # Errors
    /// `TypeError` if the tensor cannot be shared.
    fn of(given: &Any<'py>, writes: bool) -> PyResult<Self> {
        if let Some(shared) = Self::of_plain_torch(given)? {
            return Ok(shared);
        }
        let py = given.py();
        let export = || {
            let (device, _): (i32, Any<'_>) = given.call_method0("__dlpack_device__")?.extract()?;
            if !HOST_DEVICES.contains(&device) {
                let line = "the tensor is not in host memory: copy it with .cpu()";
                return Err(PyTypeError::new_err(line));
            }
            let Some(torch) = Torch::of(given)? else {
                return given.call_method0("__dlpack__");
            };
            let is_strided = || {
                given
                    .getattr("layout")
                    .map(|own| own.to_string() == "torch.strided")
            };
            if is_strided()? && !torch.has_memory(given)? {
                Err(PyBufferError::new_err("it has no memory of its own"))
            } else if !torch.negates(given)? {
                given.call_method0("__dlpack__")
            } else if writes {
                Err(PyBufferError::new_err("it is a negated view"))
            } else {
                given
                    .call_method0("resolve_neg")?
                    .call_method0("__dlpack__")
            }
        };
        let capsule = export().map_err(|error| {
            if error.is_instance_of::<PyBufferError>(py)
                || error.is_instance_of::<PyRuntimeError>(py)
            {
                PyTypeError::new_err(format!("the tensor cannot be shared: {}", error.value(py)))
            } else {
                error
            }
        })?;
        let tensor = std::ptr::from_ref(Tensor::within(&capsule)?);
        Ok(Self { capsule, tensor })
    }

    fn tensor(&self) -> &Tensor {
        // SAFETY: the capsule keeps it alive.
        unsafe { &*self.tensor }
    }

    /// Its shape, type and bytes, if it has integers in C order, and at least one axis.
    pub fn keys(&self, py: Python<'_>) -> PyResult<Option<(Shape, Integers, &[u8])>> {
        let tensor = self.tensor();
        let (kind, [Some(sizes @ [_, ..]), Some(strides)]) = (tensor.code, tensor.axes()) else {
            return Ok(None);
        };
        let mut count = 1;
        for (&size, &stride) in sizes.iter().zip(strides).rev() {
            if size > 1 && stride != count {
                return Ok(None);
            }
            count *= size;
        }
        let kind = match kind {
            INTEGER => b'i',
            UNSIGNED => b'u',
            _ => return Ok(None),
        };
        let size = usize::from(tensor.bits / 8);
        // SAFETY: a tensor in C order has so many elements at its address, which is not null here.
        // `crate::arrays` covers concurrent writers. `usize` and `i64` have one layout.
        let (sizes, bytes) = unsafe {
            let sizes = std::slice::from_raw_parts(sizes.as_ptr().cast(), sizes.len());
            let bytes = std::slice::from_raw_parts(tensor.first(), count as usize * size);
            (sizes, bytes)
        };
        Ok(Some((Shape::of_keys(py, sizes)?, (kind, size), bytes)))
    }

    /// `given` is the tensor that it shares.
    fn into_array(self, given: &Any<'py>) -> PyResult<Array<'py>> {
        let (py, tensor) = (given.py(), self.tensor());
        let Some(dtype) = dtype_of(py, tensor)? else {
            let dtype = given.getattr("dtype")?;
            let line = format!("the tensor has dtype {dtype}, which no table has");
            return Err(PyTypeError::new_err(line));
        };
        let [sizes, strides] = tensor.axes();
        let (sizes, size) = (sizes.unwrap_or_default(), dtype.itemsize() as i64);
        if tensor.data.is_null() && !sizes.contains(&0) {
            let line = "the tensor cannot be shared: it has no memory of its own";
            return Err(PyTypeError::new_err(line));
        }
        let strides = strides.map(|all| Vec::from_iter(all.iter().map(|own| own * size)));
        let strides = strides.as_deref().map_or(std::ptr::null(), <[_]>::as_ptr);
        // SAFETY: numpy copies the sizes and the strides, which have an `npy_intp` for each axis.
        // They describe memory that the capsule keeps alive, and that becomes the array's base.
        // Both functions steal the reference that they are given.
        unsafe {
            let array = PY_ARRAY_API.PyArray_NewFromDescr(
                py,
                PyUntypedArray::type_object_raw(py),
                dtype.into_dtype_ptr(),
                sizes.len() as c_int,
                sizes.as_ptr().cast::<npy_intp>().cast_mut(),
                strides.cast::<npy_intp>().cast_mut(),
                tensor.first().cast_mut().cast(),
                if tensor.data.is_null() {
                    0
                } else {
                    NPY_ARRAY_WRITEABLE
                },
                std::ptr::null_mut(),
            );
            let array = Bound::from_owned_ptr_or_err(py, array)?;
            let base = self.capsule.into_ptr();
            if PY_ARRAY_API.PyArray_SetBaseObject(py, array.as_ptr().cast(), base) != 0 {
                return Err(PyErr::fetch(py));
            }
            Ok(array.cast_into_unchecked())
        }
    }
}

/// Whether this is a tensor of another library than numpy.
#[pyfunction]
pub fn is_tensor(given: &Any<'_>) -> PyResult<bool> {
    let py = given.py();
    Ok(is_plain_torch(given)
        || !given.is_instance_of::<PyUntypedArray>() && given.hasattr(intern!(py, "__dlpack__"))?)
}

/// The array of a tensor's memory.
///
/// # Errors
/// `TypeError` if there can be none.
#[pyfunction]
pub fn view_tensor<'py>(tensor: &Any<'py>) -> PyResult<Array<'py>> {
    callbacks::run(tensor.py(), || {
        Shared::of(tensor, false)?.into_array(tensor)
    })
}

/// Like [`view_tensor`], for a call that overwrites the tensor.
pub fn view_to_write<'py>(tensor: &Any<'py>) -> PyResult<Array<'py>> {
    let py = tensor.py();
    callbacks::run(py, || {
        let Some(torch) = Torch::of(tensor)? else {
            let module = tensor.get_type().module()?;
            let library = module.to_str()?.split('.').next().unwrap_or_default();
            if IMMUTABLE.contains(&library) {
                let line = format!("out is a tensor of {library}, which is immutable");
                return Err(PyTypeError::new_err(line + ": pull without out"));
            }
            return Shared::of(tensor, true)?.into_array(tensor);
        };
        if tensor.getattr(intern!(py, "is_cuda"))?.is_truthy()? {
            let line = "out is on a GPU: only `Table.pull` and `pull_to_device` fill such a tensor";
            return Err(PyTypeError::new_err(line));
        }
        let array = Shared::of(tensor, true)?.into_array(tensor)?;
        if !(tensor.call_method0(intern!(py, "is_inference"))?).is_truthy()? {
            // A backward pass that needs the earlier values must fail, as it does after `copy_`.
            torch.increment_version.call1(py, (tensor,))?;
        }
        Ok(array)
    })
}

/// Like `numpy.asarray`, but it takes tensors of every dtype that a table may have.
#[pyfunction]
pub fn as_array<'py>(given: &Any<'py>) -> PyResult<Array<'py>> {
    if let Ok(array) = given.cast_exact::<PyUntypedArray>() {
        return Ok(array.clone());
    }
    let py = given.py();
    callbacks::run(py, || {
        if is_tensor(given)? {
            match view_tensor(given) {
                // Arrow's arrays with nulls and JAX's arrays on a device can still be copied.
                Err(error)
                    if error.is_instance_of::<PyTypeError>(py)
                        && given.hasattr("__array__")?
                        && Torch::of(given)?.is_none() => {}
                viewed => return viewed,
            }
        }
        Ok(callbacks::call(py, "numpy", "asarray", (given,))?.cast_into()?)
    })
}
