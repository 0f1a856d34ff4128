//! Reads the description of a tensor from a DLPack capsule, and makes capsules of arrays.
//!
//! A capsule that is read is not consumed, so its own destructor releases the tensor.
//! `mneme.dlpack` keeps it for as long as an array refers to the tensor's memory.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::slice;

use numpy::{PyArrayDescrMethods, PyUntypedArray, PyUntypedArrayMethods};
use pyo3::exceptions::PyBufferError;
use pyo3::ffi;
use pyo3::prelude::*;

use crate::arrays::is_writeable;

/// `DLTensor` of dlpack.h, with which a `DLManagedTensor` begins.
#[repr(C)]
struct Tensor {
    data: *const u8,
    device: [i32; 2],
    ndim: i32,
    code: u8,
    bits: u8,
    lanes: u16,
    shape: *const i64,
    strides: *const i64,
    byte_offset: u64,
}

/// Where a tensor's elements are.
#[derive(IntoPyObject)]
pub struct Layout {
    address: usize,
    shape: Vec<i64>,
    /// In elements. `None` stands for C order.
    strides: Option<Vec<i64>>,
    /// The type's code, its bits and its lanes.
    dtype: (u8, u8, u16),
}

/// The layout of the tensor in a capsule that `__dlpack__()` has returned.
#[pyfunction]
pub fn read_dlpack(capsule: &Bound<'_, PyAny>) -> PyResult<Layout> {
    // SAFETY: the object is live and the GIL is held. For anything but a capsule of this name the
    // function sets an exception and returns null.
    let pointer = unsafe { ffi::PyCapsule_GetPointer(capsule.as_ptr(), c"dltensor".as_ptr()) };
    // SAFETY: a capsule of this name points to a `DLManagedTensor`, which lives as long as it does.
    let tensor = unsafe { pointer.cast::<Tensor>().as_ref() };
    let tensor = tensor.ok_or_else(|| PyErr::fetch(capsule.py()))?;
    let per_axis = |numbers: *const i64| {
        let axes = usize::try_from(tensor.ndim)
            .ok()
            .filter(|_| !numbers.is_null())?;
        // SAFETY: DLPack's shape and strides have `ndim` entries unless they are null.
        Some(unsafe { slice::from_raw_parts(numbers, axes) }.to_vec())
    };
    Ok(Layout {
        address: tensor.data.expose_provenance() + tensor.byte_offset as usize,
        shape: per_axis(tensor.shape).unwrap_or_default(),
        strides: per_axis(tensor.strides),
        dtype: (tensor.code, tensor.bits, tensor.lanes),
    })
}

/// `DLManagedTensor`, for consumers of DLPack before version 1.
#[repr(C)]
struct Managed {
    tensor: Tensor,
    context: *mut Owner,
    deleter: unsafe extern "C" fn(*mut Self),
}

/// `DLManagedTensorVersioned`.
#[repr(C)]
struct Versioned {
    version: [u32; 2],
    context: *mut Owner,
    deleter: unsafe extern "C" fn(*mut Self),
    flags: u64,
    tensor: Tensor,
}

/// What an exported tensor points to.
struct Owner {
    _array: Py<PyAny>,
    shape: Vec<i64>,
    strides: Vec<i64>,
}

/// The two forms of an exported tensor.
trait Exported: Sized {
    /// The name of its capsule until a consumer takes it.
    const NAME: &CStr;

    fn context(&self) -> *mut Owner;
}

impl Exported for Managed {
    const NAME: &CStr = c"dltensor";

    fn context(&self) -> *mut Owner {
        self.context
    }
}

impl Exported for Versioned {
    const NAME: &CStr = c"dltensor_versioned";

    fn context(&self) -> *mut Owner {
        self.context
    }
}

/// Releases an exported tensor. Its consumer calls this once, on any thread.
///
/// # Safety
/// `tensor` was made by this module, and has not been released.
unsafe extern "C" fn delete<T: Exported>(tensor: *mut T) {
    // SAFETY: `capsule` and `export_dlpack` have boxed both, and DLPack calls the deleter once.
    let owner = unsafe { Box::from_raw(Box::from_raw(tensor).context()) };
    // Without the GIL the array would be released only at this module's next call.
    Python::try_attach(|_| drop(owner));
}

/// Releases the tensor of a capsule that no consumer has taken. A consumer renames the capsule.
///
/// # Safety
/// `capsule` was made by this module for a `T`, and the caller holds the GIL.
unsafe extern "C" fn delete_untaken<T: Exported>(capsule: *mut ffi::PyObject) {
    // SAFETY: Python calls this with the capsule and the GIL. Under its first name the capsule
    // still owns the `T` that it was made with.
    unsafe {
        if ffi::PyCapsule_IsValid(capsule, T::NAME.as_ptr()) == 1 {
            delete::<T>(ffi::PyCapsule_GetPointer(capsule, T::NAME.as_ptr()).cast());
        }
    }
}

fn capsule<T: Exported>(py: Python<'_>, tensor: T) -> PyResult<Bound<'_, PyAny>> {
    let tensor = Box::into_raw(Box::new(tensor)).cast();
    // SAFETY: the GIL is held, the name is static, and the result is a new reference or null.
    unsafe {
        let capsule = ffi::PyCapsule_New(tensor, T::NAME.as_ptr(), Some(delete_untaken::<T>));
        Bound::from_owned_ptr_or_err(py, capsule)
    }
}

/// A capsule of an array's memory, whose elements have DLPack's type `code`. numpy's own export
/// knows neither bfloat16 nor float8, and refuses read-only arrays to older consumers.
#[pyfunction]
pub fn export_dlpack<'py>(
    array: &Bound<'py, PyUntypedArray>,
    code: u8,
    is_versioned: bool,
) -> PyResult<Bound<'py, PyAny>> {
    const CPU: [i32; 2] = [1, 0];
    const READ_ONLY: u64 = 1;
    let size = array.dtype().itemsize() as isize;
    if !(1..=8).contains(&size) || array.strides().iter().any(|stride| stride % size != 0) {
        let line = "the rows are not a whole number of elements apart";
        return Err(PyBufferError::new_err(line));
    }
    let owner = Box::leak(Box::new(Owner {
        _array: array.clone().into_any().unbind(),
        shape: array.shape().iter().map(|axis| *axis as i64).collect(),
        strides: array.strides().iter().map(|s| (s / size) as i64).collect(),
    }));
    let tensor = Tensor {
        // SAFETY: the pointer is that of a live array object.
        data: unsafe { (*array.as_array_ptr()).fields.data }.cast(),
        device: CPU,
        ndim: array.ndim() as i32,
        code,
        bits: size as u8 * 8,
        lanes: 1,
        shape: owner.shape.as_ptr(),
        strides: owner.strides.as_ptr(),
        byte_offset: 0,
    };
    let context = std::ptr::from_mut(owner);
    if !is_versioned {
        let deleter = delete::<Managed>;
        let managed = Managed {
            tensor,
            context,
            deleter,
        };
        return capsule(array.py(), managed);
    }
    let versioned = Versioned {
        version: [1, 1],
        context,
        deleter: delete::<Versioned>,
        flags: if is_writeable(array) { 0 } else { READ_ONLY },
        tensor,
    };
    capsule(array.py(), versioned)
}
