//! Reads the description of a tensor from a DLPack capsule, and makes capsules of arrays.
//!
//! A capsule that is read is not consumed, so its own destructor releases the tensor.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::slice;

use numpy::{PyArrayDescr, PyArrayDescrMethods, PyUntypedArray, PyUntypedArrayMethods};
use pyo3::exceptions::PyBufferError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::arrays::is_writeable;

/// DLPack's codes of types.
pub const INTEGER: u8 = 0;
pub const UNSIGNED: u8 = 1;
const FLOAT: u8 = 2;

/// The code and the bits of each type that is exchanged, with its name in numpy or in `ml_dtypes`.
const TYPES: [(u8, u8, &str); 15] = [
    (FLOAT, 32, "float32"),
    (FLOAT, 16, "float16"),
    (FLOAT, 64, "float64"),
    (INTEGER, 8, "int8"),
    (INTEGER, 16, "int16"),
    (INTEGER, 32, "int32"),
    (INTEGER, 64, "int64"),
    (UNSIGNED, 8, "uint8"),
    (UNSIGNED, 16, "uint16"),
    (UNSIGNED, 32, "uint32"),
    (UNSIGNED, 64, "uint64"),
    (6, 8, "bool"),
    (4, 16, "bfloat16"),
    (10, 8, "float8_e4m3fn"),
    (12, 8, "float8_e5m2"),
];

/// DLPack's devices whose memory the host reads: the CPU, and pinned memory of CUDA and ROCm.
pub const HOST_DEVICES: [i32; 3] = [1, 3, 11];

/// The dtype of a tensor's elements, if it is one of [`TYPES`].
pub fn dtype_of<'py>(
    py: Python<'py>,
    tensor: &Tensor,
) -> PyResult<Option<Bound<'py, PyArrayDescr>>> {
    let is_own = |&(code, bits, _)| (code, bits, 1) == (tensor.code, tensor.bits, tensor.lanes);
    let at = TYPES.iter().position(is_own);
    at.map(|at| dtype_at(py, at)).transpose()
}

fn dtype_at(py: Python<'_>, at: usize) -> PyResult<Bound<'_, PyArrayDescr>> {
    static DTYPES: [PyOnceLock<Py<PyArrayDescr>>; TYPES.len()] =
        [const { PyOnceLock::new() }; TYPES.len()];
    let dtype = DTYPES[at].get_or_try_init(py, || {
        let (code, _, name) = TYPES[at];
        if matches!(code, 4 | 10 | 12) {
            // It tells numpy these names.
            crate::callbacks::run(py, || py.import("ml_dtypes"))?;
        }
        PyArrayDescr::new(py, name).map(Bound::unbind)
    })?;
    Ok(dtype.bind(py).clone())
}

/// `DLTensor` of dlpack.h, with which a `DLManagedTensor` begins.
#[repr(C)]
pub struct Tensor {
    pub data: *const u8,
    pub device: [i32; 2],
    ndim: i32,
    pub code: u8,
    pub bits: u8,
    lanes: u16,
    shape: *const i64,
    strides: *const i64,
    byte_offset: u64,
}

impl Tensor {
    /// The tensor in a capsule that `__dlpack__()` has returned.
    pub fn within<'a>(capsule: &'a Bound<'_, PyAny>) -> PyResult<&'a Self> {
        // SAFETY: the object is live and the GIL is held. For anything but a capsule of this name
        // the function sets an exception and returns null.
        let pointer =
            unsafe { ffi::PyCapsule_GetPointer(capsule.as_ptr(), Managed::NAME.as_ptr()) };
        // SAFETY: a capsule of this name points to a `DLManagedTensor`, and keeps it alive.
        let tensor = unsafe { pointer.cast::<Self>().as_ref() };
        tensor.ok_or_else(|| PyErr::fetch(capsule.py()))
    }

    /// The address of its first element.
    pub const fn first(&self) -> *const u8 {
        self.data.wrapping_add(self.byte_offset as usize)
    }

    /// Its shape and its strides.
    pub fn axes(&self) -> [Option<&[i64]>; 2] {
        [self.shape, self.strides].map(|numbers| {
            let axes = usize::try_from(self.ndim).ok();
            let axes = axes.filter(|_| !numbers.is_null())?;
            // SAFETY: DLPack's shape and strides have `ndim` entries unless they are null.
            Some(unsafe { slice::from_raw_parts(numbers, axes) })
        })
    }
}

/// A tensor of torch in host memory, with two axes, or one that counts as a row. Its elements are
/// used in place, on the terms of [`crate::arrays`].
#[derive(Debug)]
pub struct Matrix<'py> {
    _capsule: Bound<'py, PyAny>,
    data: *mut u8,
    /// The type's code and its bits.
    dtype: (u8, u8),
    pub shape: [usize; 2],
    /// In elements.
    pub strides: [usize; 2],
}

impl<'py> Matrix<'py> {
    /// # Errors
    /// `BufferError` unless the tensor is in host memory, and has one or two axes.
    pub fn of(given: &Bound<'py, PyAny>) -> PyResult<Self> {
        static EXPORT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let export = EXPORT.import(given.py(), "torch.utils.dlpack", "to_dlpack")?;
        let capsule = export.call1((given,))?;
        let tensor = Tensor::within(&capsule)?;
        let axes = match tensor.axes() {
            [Some(&[columns]), Some(&[step])] => [1, columns, 0, step],
            [Some(&[rows, columns]), Some(&[stride, step])] => [rows, columns, stride, step],
            _ => [-1; 4],
        };
        if axes.iter().any(|own| *own < 0) || !HOST_DEVICES.contains(&tensor.device[0]) {
            return Err(PyBufferError::new_err(
                "the tensor is not a matrix in host memory",
            ));
        }
        let [rows, columns, stride, step] = axes.map(|own| own as usize);
        Ok(Self {
            data: tensor.first().cast_mut(),
            dtype: (tensor.code, tensor.bits),
            shape: [rows, columns],
            strides: [stride, if columns > 1 { step } else { 1 }],
            _capsule: capsule,
        })
    }

    /// The memory from its first element to its last, if they are `T`s of DLPack's type `code`.
    fn span<T>(&self, code: u8) -> Option<*mut [T]> {
        let ([rows, columns], [stride, step]) = (self.shape, self.strides);
        let (data, count) = match rows * columns {
            0 => (std::ptr::dangling_mut(), 0),
            _ => (
                self.data.cast::<T>(),
                (rows - 1) * stride + (columns - 1) * step + 1,
            ),
        };
        let fits = self.dtype == (code, 8 * size_of::<T>() as u8);
        (fits && !data.is_null() && data.is_aligned())
            .then(|| std::ptr::slice_from_raw_parts_mut(data, count))
    }

    fn elements<T: zerocopy::FromBytes>(&self, code: u8) -> Option<&[T]> {
        // SAFETY: the span lies in the tensor's storage, which the capsule keeps alive, and any
        // bytes are a valid `T`.
        self.span(code).map(|span| unsafe { &*span })
    }

    /// Its elements from the first to the last, if they are f32 and each row is contiguous.
    pub fn floats(&self) -> Option<&[f32]> {
        let is_plain = self.strides[1] == 1 || self.shape[0] == 0;
        self.elements(FLOAT).filter(|_| is_plain)
    }

    /// [`Matrix::floats`] of a new tensor, which shares no memory with another argument.
    pub fn floats_mut(&mut self) -> Option<&mut [f32]> {
        self.floats()?;
        // SAFETY: as in `elements`.
        self.span(FLOAT).map(|span| unsafe { &mut *span })
    }

    /// Appends its elements to `to`, row by row. Returns false unless they are i64 or i32.
    pub fn copy_integers(&self, to: &mut Vec<u64>) -> bool {
        self.copy::<i64>(to)
            .or_else(|| self.copy::<i32>(to))
            .is_some()
    }

    fn copy<T: zerocopy::FromBytes + Copy + Into<i64>>(&self, to: &mut Vec<u64>) -> Option<()> {
        let ([rows, columns], [stride, step]) = (self.shape, self.strides);
        let all = self.elements::<T>(INTEGER)?;
        let key = |own: T| own.into() as u64;
        if all.is_empty() || (step == 1 && (rows == 1 || stride == columns)) {
            to.extend(all.iter().copied().map(key));
        } else {
            to.reserve(rows * columns);
            for row in 0..rows {
                to.extend((0..columns).map(|column| key(all[row * stride + column * step])));
            }
        }
        Some(())
    }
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
pub struct Versioned {
    version: [u32; 2],
    context: *mut Owner,
    deleter: Option<unsafe extern "C" fn(*mut Self)>,
    flags: u64,
    pub tensor: Tensor,
}

impl Versioned {
    /// Releases the export of another library.
    ///
    /// # Safety
    /// The caller owns `export`, and does not use it again.
    pub unsafe fn release(export: *mut Self) {
        // SAFETY: DLPack's consumer calls the deleter once, if there is one.
        unsafe { (*export).deleter.inspect(|delete| delete(export)) };
    }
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

/// A capsule of an array's memory. numpy's own export knows neither bfloat16 nor float8, and
/// refuses read-only arrays to older consumers.
#[pyfunction]
pub fn export_dlpack<'py>(
    array: &Bound<'py, PyUntypedArray>,
    is_versioned: bool,
) -> PyResult<Bound<'py, PyAny>> {
    const CPU: [i32; 2] = [1, 0];
    const READ_ONLY: u64 = 1;
    let dtype = array.dtype();
    let is_own = |at: &usize| dtype_at(array.py(), *at).is_ok_and(|own| own.is_equiv_to(&dtype));
    let Some((code, bits, _)) = (0..TYPES.len()).find(is_own).map(|at| TYPES[at]) else {
        let line = format!("DLPack has no dtype {dtype}");
        return Err(PyBufferError::new_err(line));
    };
    let size = isize::from(bits / 8);
    if array.strides().iter().any(|stride| stride % size != 0) {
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
        bits,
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
        deleter: Some(delete::<Versioned>),
        flags: if is_writeable(array) { 0 } else { READ_ONLY },
        tensor,
    };
    capsule(array.py(), versioned)
}
