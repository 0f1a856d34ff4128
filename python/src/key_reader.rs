//! Reads keys from any form that Python has for them: arrays, tensors, iterables and nested lists.

#![allow(unsafe_code)]

use std::cell::Cell;

use numpy::{PyArrayDescrMethods, PyUntypedArray, PyUntypedArrayMethods};
use pyo3::exceptions::{PyOverflowError, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyInt, PyList, PySequence, PyString, PyTuple};
use pyo3::{ffi, intern};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::arrays::{Plain, Shape};
use crate::callbacks;
use crate::errors::{check_room, invalid};
use crate::limits::{KEY_AXES_MAX, KEY_COPY_BYTES, STRING_BYTES_KEPT, STRING_COPY_BYTES};
use crate::tensors::{self, Shared};

type Any<'py> = Bound<'py, PyAny>;

/// An integer key, or a string id.
pub trait Key: Sized {
    /// What an error calls them.
    const PLURAL: &str;

    /// Appends the items of a list that is not nested.
    fn append_items(list: &Bound<'_, PyList>, to: &mut Vec<Self>) -> PyResult<()>;

    /// Appends the elements of an array or a tensor, and returns its shape.
    fn append_array(given: &Any<'_>, to: &mut Vec<Self>) -> PyResult<Shape>;

    /// Whether an item of a list holds keys itself.
    fn is_nested(item: &Any<'_>) -> bool {
        item.is_instance_of::<PyList>() || item.is_instance_of::<PyTuple>()
    }
}

/// Appends the caller's keys to `to` and returns their shape. Negative integers are taken as their
/// two's complement.
///
/// # Errors
/// `TypeError`, `OverflowError`, `InvalidError`. Nothing is appended then.
pub fn read_keys<K: Key>(given: &Any<'_>, to: &mut Vec<K>) -> PyResult<Shape> {
    let before = to.len();
    append(given, to, 0).inspect_err(|_| to.truncate(before))
}

/// Like [`read_keys`], but sets `shape`, which saves copies of it in a call of many tables.
#[inline(always)]
pub fn append_keys(given: &Any<'_>, to: &mut Vec<u64>, shape: &mut Shape) -> PyResult<()> {
    if let Ok(list) = given.cast_exact::<PyList>() {
        let (before, count) = (to.len(), list.len());
        check_room(given.py(), before + count, KEY_COPY_BYTES)?;
        to.reserve(count);
        if append_plain_ints(list, 0..count, to) == count {
            shape.set_list(count);
            return Ok(());
        }
        to.truncate(before);
    }
    *shape = read_keys(given, to)?;
    Ok(())
}

/// `depth` is the number of lists around `given`.
fn append<K: Key>(given: &Any<'_>, to: &mut Vec<K>, depth: usize) -> PyResult<Shape> {
    let py = given.py();
    if let Ok(list) = given.cast_exact::<PyList>() {
        return append_list(list, to, depth);
    }
    if tensors::is_plain_torch(given) || given.is_instance_of::<PyUntypedArray>() {
        return K::append_array(given, to);
    }
    callbacks::run(py, || {
        let is_tuple = given.is_exact_instance_of::<PyTuple>();
        let is_text = given.is_instance_of::<PyString>() || given.is_instance_of::<PyBytes>();
        if !is_tuple
            && !is_text
            && (tensors::is_tensor(given)? || given.hasattr(intern!(py, "__array__"))?)
        {
            return K::append_array(given, to);
        }
        if is_text || !given.hasattr(intern!(py, "__iter__"))? {
            let (class, plural) = (given.get_type().name()?, K::PLURAL);
            let line = format!("keys are {class}: give an array or a list of {plural}");
            return Err(PyTypeError::new_err(line));
        }
        let list = py.get_type::<PyList>().call1((given,))?;
        append_list(list.cast()?, to, depth)
    })
}

fn append_list<K: Key>(list: &Bound<'_, PyList>, to: &mut Vec<K>, depth: usize) -> PyResult<Shape> {
    let (py, before) = (list.py(), to.len());
    if list.is_empty() || !list.iter().all(|item| K::is_nested(&item)) {
        K::append_items(list, to)?;
        return Shape::of_keys(py, &[to.len() - before]);
    }
    if depth == KEY_AXES_MAX {
        let line = format!("keys have too many axes: at most {KEY_AXES_MAX} are taken");
        return Err(invalid(py, line));
    }
    let (mut count, mut first) = (0, None);
    for item in list {
        let inner = append(&item, to, depth + 1)?;
        if first.get_or_insert(inner).sizes() != inner.sizes() {
            let line = "keys: lists within a list must be of one length";
            return Err(invalid(py, line));
        }
        count += 1;
    }
    Shape::of_keys(
        py,
        &[&[count], first.unwrap_or(Shape::NONE).sizes()].concat(),
    )
}

/// Appends the elements of an array of Python's objects, or of strings.
fn append_objects<K: Key>(array: &Bound<'_, PyUntypedArray>, to: &mut Vec<K>) -> PyResult<()> {
    let py = array.py();
    let flat = || array.call_method0("ravel")?.call_method0("tolist");
    K::append_items(callbacks::run(py, flat)?.cast()?, to)
}

impl Key for u64 {
    const PLURAL: &str = "ints";

    fn append_items(list: &Bound<'_, PyList>, to: &mut Vec<Self>) -> PyResult<()> {
        check_room(list.py(), to.len() + list.len(), KEY_COPY_BYTES)?;
        to.reserve(list.len());
        let mut at = 0;
        // An item's `__index__` may change the list.
        while at < list.len() {
            at = append_plain_ints(list, at..list.len(), to);
            if at < list.len() {
                to.push(read_key(&list.get_item(at)?)?);
                at += 1;
            }
        }
        Ok(())
    }

    fn append_array(given: &Any<'_>, to: &mut Vec<Self>) -> PyResult<Shape> {
        let py = given.py();
        if let Some(tensor) = Shared::of_plain_torch(given)?
            && let Some((shape, (kind, size), bytes)) = tensor.keys(py)?
            && append_integers(py, kind, size, bytes, to)?
        {
            return Ok(shape);
        }
        let array = tensors::as_array(given)?;
        if array.ndim() == 0 {
            let line = "keys: a single number is not an array of keys; write [key]";
            return Err(PyTypeError::new_err(line));
        }
        let (shape, dtype) = (Shape::of_keys(py, array.shape())?, array.dtype());
        let is_native = dtype.is_native_byteorder().unwrap_or(true);
        if let Some(plain) = Plain::of(&array).filter(|_| is_native)
            && append_integers(py, dtype.kind(), dtype.itemsize(), plain.bytes(), to)?
        {
            return Ok(shape);
        }
        match dtype.kind() {
            // numpy stores ints that fit no dtype as objects.
            b'O' => append_objects(&array, to).map(|()| shape),
            b'i' | b'u' => {
                let arguments = (array, numpy::dtype::<Self>(py), "CAE");
                Self::append_array(&callbacks::call(py, "numpy", "require", arguments)?, to)
            }
            _ => {
                let line = callbacks::run(py, || format!("keys have dtype {dtype}: give integers"));
                Err(PyTypeError::new_err(line))
            }
        }
    }
}

/// Appends integers of numpy's `kind`, if they have 4 or 8 bytes and are aligned.
fn append_integers(
    py: Python<'_>,
    kind: u8,
    size: usize,
    bytes: &[u8],
    to: &mut Vec<u64>,
) -> PyResult<bool> {
    fn widen<T: FromBytes + Immutable + Copy + Into<i64>>(bytes: &[u8], to: &mut Vec<u64>) -> bool {
        let keys = <[T]>::ref_from_bytes(bytes);
        keys.map(|keys| to.extend(keys.iter().map(|&key| key.into() as u64)))
            .is_ok()
    }
    let widen = match (kind, size) {
        (b'i' | b'u', 8) => widen::<i64>,
        (b'i', 4) => widen::<i32>,
        (b'u', 4) => widen::<u32>,
        _ => return Ok(false),
    };
    check_room(py, to.len() + bytes.len() / size, KEY_COPY_BYTES)?;
    Ok(widen(bytes, to))
}

/// Appends the items at `places` up to the first that is not a plain int in the range of keys, and
/// returns the place of that.
#[inline(always)]
fn append_plain_ints(
    list: &Bound<'_, PyList>,
    places: std::ops::Range<usize>,
    to: &mut Vec<u64>,
) -> usize {
    for at in places.clone() {
        // SAFETY: the callers give places within the list. The GIL is held and no Python code runs
        // here, so the list keeps its length and its items.
        let key = unsafe {
            let item = ffi::PyList_GetItem(list.as_ptr(), at as ffi::Py_ssize_t);
            // `True` is an int to Python, but not a valid key.
            if ffi::PyLong_CheckExact(item) == 0 {
                return at;
            }
            bits_of_int(item)
        };
        let Some(key) = key else { return at };
        to.push(key);
    }
    places.end
}

/// The 64 bits of an int from -2^63 to 2^64 - 1.
///
/// # Safety
/// `int` is an int, and the caller holds the GIL.
#[inline(always)]
unsafe fn bits_of_int(int: *mut ffi::PyObject) -> Option<u64> {
    let mut overflow = 0;
    // SAFETY: see above. The only error is that of a number that is too large.
    unsafe {
        let signed = ffi::PyLong_AsLongLongAndOverflow(int, &raw mut overflow);
        if overflow <= 0 {
            return (overflow == 0).then_some(signed as u64);
        }
        let unsigned = ffi::PyLong_AsUnsignedLong(int);
        if unsigned == u64::MAX && !ffi::PyErr_Occurred().is_null() {
            ffi::PyErr_Clear();
            return None;
        }
        Some(unsigned)
    }
}

/// One integer key. A negative one is taken as its two's complement.
#[pyfunction]
pub fn read_key(item: &Any<'_>) -> PyResult<u64> {
    let py = item.py();
    callbacks::run(py, || {
        let is_bool = item.is_instance_of::<PyBool>()
            || item.get_type().is(numpy::dtype::<bool>(py).typeobj());
        // SAFETY: the object is live and the GIL is held.
        if is_bool || unsafe { ffi::PyIndex_Check(item.as_ptr()) } == 0 {
            return Err(not_a_key(item, "give an int"));
        }
        // SAFETY: as above. The result is a new reference to an int, or null.
        let int = unsafe { Bound::from_owned_ptr_or_err(py, ffi::PyNumber_Index(item.as_ptr())) };
        let int = int?.cast_into::<PyInt>()?;
        // SAFETY: it is an int.
        unsafe { bits_of_int(int.as_ptr()) }.ok_or_else(|| {
            PyOverflowError::new_err(format!("key {int} is outside -2^63 to 2^64 - 1"))
        })
    })
}

#[cold]
fn not_a_key(item: &Any<'_>, advice: &str) -> PyErr {
    let shown = callbacks::run(item.py(), || format!("{item:?}"));
    PyTypeError::new_err(format!("a key is {shown:.60}: {advice}"))
}

thread_local! {
    /// The strings of this thread's last pull. Allocating them would take as long as the pull.
    static SPARE: Cell<Vec<String>> = const { Cell::new(Vec::new()) };
}

/// Keeps the memory of string ids for this thread's next call.
pub fn give_back(ids: Vec<String>) {
    let bytes = || ids.iter().map(String::capacity).sum::<usize>();
    if !ids.is_empty() && ids.len() * STRING_COPY_BYTES + bytes() <= STRING_BYTES_KEPT {
        SPARE.set(ids);
    }
}

impl Key for String {
    const PLURAL: &str = "str";

    fn append_items(list: &Bound<'_, PyList>, to: &mut Vec<Self>) -> PyResult<()> {
        let py = list.py();
        let mut bytes = (to.len() + list.len()) * STRING_COPY_BYTES;
        check_room(py, 1, bytes)?;
        to.reserve(list.len());
        let (mut checked, mut spare) = (bytes, SPARE.take());
        for item in list {
            let id = item.cast::<PyString>();
            let id = id.map_err(|_| not_a_key(&item, "the table has string ids"))?;
            let id = id.to_str()?;
            bytes += id.len();
            if bytes > checked {
                checked = 2 * bytes;
                check_room(py, 1, checked)?;
            }
            let own = to.push_mut(spare.pop().unwrap_or_default());
            own.clear();
            own.push_str(id);
        }
        SPARE.set(spare);
        Ok(())
    }

    fn append_array(given: &Any<'_>, to: &mut Vec<Self>) -> PyResult<Shape> {
        let py = given.py();
        let array = callbacks::call(py, "numpy", "asarray", (given, "O"))?;
        let array = array.cast::<PyUntypedArray>()?;
        append_objects(array, to)?;
        Shape::of_keys(py, array.shape())
    }

    fn is_nested(item: &Any<'_>) -> bool {
        let py = item.py();
        let holds_ids = || {
            item.cast::<PySequence>().is_ok()
                || item.hasattr(intern!(py, "__array__")).unwrap_or(false)
        };
        let is_text = item.is_instance_of::<PyString>() || item.is_instance_of::<PyBytes>();
        !is_text && callbacks::run(py, holds_ids)
    }
}

fn array_of<'py>(py: Python<'py>, keys: &[u64], shape: &Shape) -> PyResult<Any<'py>> {
    let mut array = Plain::new(&numpy::dtype::<u64>(py), shape)?;
    array.bytes_mut().copy_from_slice(keys.as_bytes());
    Ok(array.into_array().into_any())
}

/// Integer keys as a plain array of uint64. It shares the memory of an array that has their bits.
#[pyfunction]
pub fn key_array<'py>(given: &Any<'py>) -> PyResult<Any<'py>> {
    let py = given.py();
    let unsigned = numpy::dtype::<u64>(py);
    if let Ok(array) = given.cast_exact::<PyUntypedArray>()
        && array.ndim() > 0
        && array.is_c_contiguous()
        && array.is_aligned()
        && [&unsigned, &numpy::dtype::<i64>(py)].map(|own| array.dtype().is_equiv_to(own))
            != [false; 2]
    {
        return array.call_method1("view", (unsigned,));
    }
    let mut keys = Vec::new();
    let shape = read_keys(given, &mut keys)?;
    array_of(given.py(), &keys, &shape)
}

/// String ids as a flat list, and the shape that they had.
#[pyfunction]
pub fn string_list<'py>(given: &Any<'py>) -> PyResult<(Vec<String>, Bound<'py, PyTuple>)> {
    let mut ids = Vec::new();
    let shape = read_keys(given, &mut ids)?;
    Ok((ids, PyTuple::new(given.py(), shape.sizes())?))
}

/// The `string_key` of each id, in an array of uint64 of their shape.
#[pyfunction]
pub fn string_key_array<'py>(given: &Any<'py>) -> PyResult<Any<'py>> {
    let mut ids = Vec::<String>::new();
    let shape = read_keys(given, &mut ids)?;
    let keys = Vec::from_iter(ids.iter().map(|id| mneme_client::string_key(id)));
    array_of(given.py(), &keys, &shape)
}
