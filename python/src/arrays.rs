//! Memory of numpy arrays: where Rust reads and writes it, and what makes that sound.
//!
//! Keys are copied first. Their range is checked only once, and another Python thread could change
//! them while the call runs without the GIL. Rows and values are read and written in place. Every
//! bit pattern is valid for them, and nothing else depends on their contents. A program that
//! changes an array during a call therefore gets mixed rows, as with numpy's own functions, and
//! nothing worse.

#![allow(unsafe_code)]

use std::os::raw::c_int;
use std::slice;

use mneme_client::{RowBuffer, Status};
use mneme_net::rdma::Memory;
use numpy::npyffi::{NPY_ARRAY_WRITEABLE, NPY_TYPES, PY_ARRAY_API, npy_intp};
use numpy::{PyArrayDescr, PyArrayDescrMethods, PyUntypedArray, PyUntypedArrayMethods};
use pyo3::PyTypeInfo;
use pyo3::prelude::*;
use pyo3::types::{PyCapsule, PyWeakrefReference};
use zerocopy::FromBytes;

use crate::errors;
use crate::limits::KEY_AXES_MAX;

/// The shape of an array of keys, with room for the axis that rows add.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    sizes: [usize; KEY_AXES_MAX + 1],
    axes: usize,
}

impl Shape {
    /// Without axes.
    pub const NONE: Self = Self {
        sizes: [0; KEY_AXES_MAX + 1],
        axes: 0,
    };

    /// # Errors
    /// There are more axes than keys may have.
    pub fn of_keys(py: Python<'_>, sizes: &[usize]) -> PyResult<Self> {
        if sizes.len() > KEY_AXES_MAX {
            let axes = sizes.len();
            let line = format!("keys have {axes} axes: at most {KEY_AXES_MAX} are taken");
            return Err(errors::invalid(py, line));
        }
        let mut shape = Self::NONE;
        shape.axes = sizes.len();
        shape.sizes[..sizes.len()].copy_from_slice(sizes);
        Ok(shape)
    }

    /// Makes this the shape of a list.
    #[inline(always)]
    pub const fn set_list(&mut self, count: usize) {
        (self.sizes[0], self.axes) = (count, 1);
    }

    /// The shape of the keys' rows. It has one more axis, unless `dim` is `None` because a row is a
    /// single element.
    #[must_use]
    pub const fn of_rows(mut self, dim: Option<usize>) -> Self {
        if let Some(dim) = dim {
            self.sizes[self.axes] = dim;
            self.axes += 1;
        }
        self
    }

    pub fn sizes(&self) -> &[usize] {
        &self.sizes[..self.axes]
    }
}

/// A C-contiguous array that this call may read, and may write if it has checked that it is
/// writeable.
#[derive(Debug)]
pub struct Plain<'py> {
    array: Bound<'py, PyUntypedArray>,
    /// The size of an array that this call has made, and that no other code can resize.
    own_bytes: Option<usize>,
}

impl<'py> Plain<'py> {
    /// Creates an uninitialised array.
    ///
    /// # Errors
    /// `MemoryError`.
    #[inline(always)]
    pub fn new(dtype: &Bound<'py, PyArrayDescr>, shape: &Shape) -> PyResult<Self> {
        // SAFETY: without data, numpy allocates it.
        unsafe { Self::at(dtype, shape, std::ptr::null_mut()) }
    }

    /// Creates an array that owns `rows`.
    ///
    /// # Errors
    /// `InvalidError` unless they have its size.
    pub fn over(
        dtype: &Bound<'py, PyArrayDescr>,
        shape: &Shape,
        mut rows: RowBuffer,
    ) -> PyResult<Self> {
        let (py, mut sizes) = (dtype.py(), shape.sizes().iter());
        if sizes.try_fold(dtype.itemsize(), |all, own| all.checked_mul(*own)) != Some(rows.len()) {
            return Err(errors::invalid(py, "the rows have another shape"));
        }
        let data = rows.as_mut_ptr();
        let owner = PyCapsule::new_with_value(py, rows, c"mneme.rows")?;
        // SAFETY: the buffer has the array's size, and its bytes do not move with it. The array
        // takes over the reference to its owner, also if that fails.
        unsafe {
            let made = Self::at(dtype, shape, data)?;
            let array = made.array.as_array_ptr();
            match PY_ARRAY_API.PyArray_SetBaseObject(py, array, owner.into_ptr()) {
                0 => Ok(made),
                _ => Err(PyErr::fetch(py)),
            }
        }
    }

    /// # Safety
    /// `data` is null, or has the array's size and outlives it.
    #[inline(always)]
    unsafe fn at(dtype: &Bound<'py, PyArrayDescr>, shape: &Shape, data: *mut u8) -> PyResult<Self> {
        let py = dtype.py();
        let mut sizes = shape.sizes.map(|size| size as npy_intp);
        // SAFETY: the type is numpy's array type, the function steals the dtype reference and is
        // given an owned one, and `sizes` has at least `axes` entries. numpy chooses the strides.
        // The result has the given type.
        let made = unsafe {
            let class = PyUntypedArray::type_object_raw(py);
            let dtype = dtype.clone().into_dtype_ptr();
            let axes = shape.axes as c_int;
            let none = std::ptr::null_mut();
            // Without data, any flag would ask for Fortran's order.
            let flags = if data.is_null() {
                0
            } else {
                NPY_ARRAY_WRITEABLE
            };
            let nobody = std::ptr::null_mut();
            let array = PY_ARRAY_API.PyArray_NewFromDescr(
                py,
                class,
                dtype,
                axes,
                sizes.as_mut_ptr(),
                none,
                data.cast(),
                flags,
                nobody,
            );
            Bound::from_owned_ptr_or_err(py, array)?.cast_into_unchecked()
        };
        Ok(Self {
            array: made,
            own_bytes: Some(shape.sizes().iter().product::<usize>() * dtype.itemsize()),
        })
    }

    /// The array, if it is C-contiguous.
    pub fn of(array: &Bound<'py, PyUntypedArray>) -> Option<Self> {
        array.is_c_contiguous().then(|| Self {
            array: array.clone(),
            own_bytes: None,
        })
    }

    pub fn as_any(&self) -> &Bound<'py, PyAny> {
        self.array.as_any()
    }

    pub fn into_array(self) -> Bound<'py, PyUntypedArray> {
        self.array
    }

    /// Where its elements begin, and how many bytes they take.
    #[inline(always)]
    fn extent(&self) -> (*mut u8, usize) {
        let measured = || self.array.len() * self.array.dtype().itemsize();
        let bytes = self.own_bytes.unwrap_or_else(measured);
        // SAFETY: the pointer is that of a live array object.
        let data = unsafe { (*self.array.as_array_ptr()).fields.data }.cast::<u8>();
        if bytes == 0 {
            // Even an empty slice needs a non-null pointer.
            return (std::ptr::NonNull::<u64>::dangling().as_ptr().cast(), 0);
        }
        (data, bytes)
    }

    /// The array's elements, to be registered. The caller has made sure that it is writeable.
    ///
    /// # Errors
    /// `MemoryError`.
    pub fn into_memory(self) -> PyResult<Memory> {
        let (data, bytes) = self.extent();
        // numpy resizes no array that has a weak reference, even without `refcheck`.
        let weak = PyWeakrefReference::new(&self.array)?.unbind();
        let owner = (weak, self.array.unbind());
        // SAFETY: the array keeps its elements, or the export of the buffer that it was made over.
        Ok(unsafe { Memory::foreign(std::ptr::slice_from_raw_parts_mut(data, bytes), owner) })
    }

    /// The array's elements as bytes.
    pub fn bytes(&self) -> &[u8] {
        let (data, bytes) = self.extent();
        // SAFETY: a C-contiguous array has `bytes` bytes at `data`, and lives as long as `self`.
        // The module's documentation covers concurrent writers.
        unsafe { slice::from_raw_parts(data, bytes) }
    }

    /// The array's elements as bytes to be written. The caller has made sure that it is writeable.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        let (data, bytes) = self.extent();
        // SAFETY: as in `bytes`. A new array's contents are whatever the allocator left, and Rust
        // sees them as ordinary bytes, because foreign code allocated them.
        unsafe { slice::from_raw_parts_mut(data, bytes) }
    }

    /// The elements as f32, if the array is f32 and aligned.
    pub fn floats(&self) -> Option<&[f32]> {
        let own = is_f32(&self.array).then(|| self.bytes())?;
        <[f32]>::ref_from_bytes(own).ok()
    }

    /// The elements as mutable f32, if the array is f32 and aligned. The array must be writeable.
    pub fn floats_mut(&mut self) -> Option<&mut [f32]> {
        let own = is_f32(&self.array).then(|| self.bytes_mut())?;
        <[f32]>::mut_from_bytes(own).ok()
    }
}

/// Whether a dtype is f32 in the machine's byte order.
pub fn is_f32(array: &Bound<'_, PyUntypedArray>) -> bool {
    let dtype = array.dtype();
    dtype.num() == NPY_TYPES::NPY_FLOAT as c_int && dtype.is_native_byteorder() != Some(false)
}

/// Whether an array may be written.
pub fn is_writeable(array: &Bound<'_, PyUntypedArray>) -> bool {
    // SAFETY: the pointer is that of a live array object.
    let flags = unsafe { (*array.as_array_ptr()).fields.flags };
    flags & NPY_ARRAY_WRITEABLE != 0
}

/// The statuses of a pull as an array of bytes in the shape of its keys.
///
/// # Errors
/// `MemoryError`.
pub fn status_array<'py>(
    py: Python<'py>,
    statuses: &[Status],
    shape: &Shape,
) -> PyResult<Bound<'py, PyUntypedArray>> {
    let mut made = Plain::new(&numpy::dtype::<u8>(py), shape)?;
    for (byte, status) in made.bytes_mut().iter_mut().zip(statuses) {
        *byte = *status as u8;
    }
    Ok(made.into_array())
}

/// Raises `InvalidError` with `line` if two arrays that one call writes share memory.
pub fn check_disjoint<'a, 'py: 'a>(
    py: Python<'py>,
    arrays: impl Iterator<Item = &'a Plain<'py>>,
    line: &str,
) -> PyResult<()> {
    let mut ranges: Vec<_> = arrays.map(|array| array.bytes().as_ptr_range()).collect();
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    if ranges.array_windows().any(|[a, b]| a.end > b.start) {
        Err(errors::invalid(py, line))
    } else {
        Ok(())
    }
}
