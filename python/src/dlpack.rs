//! Reads the description of a tensor from a DLPack capsule.
//!
//! The capsule is not consumed, so its own destructor releases the tensor. `mneme.dlpack` keeps it
//! for as long as an array refers to the tensor's memory.

#![allow(unsafe_code)]

use std::slice;

use pyo3::ffi;
use pyo3::prelude::*;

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
