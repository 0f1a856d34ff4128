//! Turns the caller's pointers into references, after every check that is possible: null,
//! alignment and sizes. `name` is always the argument's name in the header.

use std::ffi::{CStr, c_char};
use std::ptr::NonNull;
use std::time::Duration;

use crate::error::{Error, MNEME_ERROR_BUFFER_TOO_SMALL, Result};
use crate::limits::STRUCT_BYTES_MAX;

#[cold]
fn too_small(name: &str, capacity: usize, needed: usize, each_bytes: usize) -> Error {
    let unit = if each_bytes == 1 { "B" } else { "elements" };
    let message = format!("`{name}` has {capacity} {unit}, but the call needs {needed} {unit}");
    Error::new(MNEME_ERROR_BUFFER_TOO_SMALL, message)
}

#[cold]
fn bad_argument(name: &str, fault: &str) -> Error {
    Error::invalid(format!("`{name}` {fault}"))
}

/// Refuses a null or misaligned pointer.
#[inline]
pub fn checked<T>(name: &str, pointer: *const T) -> Result<NonNull<T>> {
    match NonNull::new(pointer.cast_mut()) {
        Some(pointer) if pointer.is_aligned() => Ok(pointer),
        Some(_) => Err(bad_argument(name, "is not aligned for its type")),
        None => Err(bad_argument(name, "is NULL")),
    }
}

/// Returns `count * each`, or an error if that exceeds `isize::MAX`, the largest object size.
#[inline]
pub fn product(name: &str, count: usize, each: usize) -> Result<usize> {
    let total = count
        .checked_mul(each)
        .filter(|total| isize::try_from(*total).is_ok());
    total.ok_or_else(|| bad_argument(name, "would be larger than memory: check its count"))
}

/// Checks an array without borrowing it. An empty one may be null.
#[inline]
pub fn array<T>(name: &str, first: *const T, count: usize) -> Result<NonNull<[T]>> {
    product(name, count, size_of::<T>())?;
    let first = match count {
        0 => NonNull::dangling(),
        _ => checked(name, first)?,
    };
    Ok(NonNull::slice_from_raw_parts(first, count))
}

/// The first `needed` elements of an output that can hold `capacity`.
#[inline]
pub fn output<T>(
    name: &str,
    first: *mut T,
    capacity: usize,
    needed: usize,
) -> Result<NonNull<[T]>> {
    let array = array(name, first, needed)?;
    if capacity < needed {
        return Err(too_small(name, capacity, needed, size_of::<T>()));
    }
    Ok(array)
}

/// # Safety
/// `first` is null, or points to `count` elements that nothing writes during `'a`.
#[inline]
pub unsafe fn slice<'a, T>(name: &str, first: *const T, count: usize) -> Result<&'a [T]> {
    // SAFETY: `array` checks what the caller does not guarantee.
    Ok(unsafe { array(name, first, count)?.as_ref() })
}

/// # Safety
/// `first` is null, or points to `count` elements that nothing else uses during `'a`.
pub unsafe fn slice_mut<'a, T>(name: &str, first: *mut T, count: usize) -> Result<&'a mut [T]> {
    // SAFETY: `array` checks what the caller does not guarantee.
    Ok(unsafe { array(name, first, count)?.as_mut() })
}

/// # Safety
/// `text` is null, or a C string that nothing writes during `'a`.
pub unsafe fn text<'a>(name: &str, text: *const c_char) -> Result<&'a str> {
    // SAFETY: it is not null, and the caller guarantees the rest.
    let text = unsafe { CStr::from_ptr(checked(name, text)?.as_ptr()) };
    text.to_str()
        .map_err(|_| bad_argument(name, "is not UTF-8"))
}

/// # Safety
/// As [`text`].
pub unsafe fn optional_text<'a>(name: &str, pointer: *const c_char) -> Result<Option<&'a str>> {
    // SAFETY: the same contract.
    (!pointer.is_null())
        .then(|| unsafe { text(name, pointer) })
        .transpose()
}

/// Reads and checks the `size` field of a caller's extensible struct. No release has added fields
/// yet, so a size below that of `T` is an error.
///
/// # Safety
/// `pointer` is null, or points to a struct that begins with its size as a `u32`.
#[inline]
unsafe fn stated_size<T>(name: &str, pointer: *const T) -> Result<usize> {
    // SAFETY: it is aligned and not null, and the caller guarantees the rest.
    let size = unsafe { checked(name, pointer)?.cast::<u32>().read() } as usize;
    if !(size_of::<T>()..=STRUCT_BYTES_MAX).contains(&size) {
        let fault = format!("has the size {size}: set `size` to the struct's sizeof");
        return Err(bad_argument(name, &fault));
    }
    Ok(size)
}

/// Copies a struct of options. Fields of a later release are accepted if they are zero. For that
/// to work, these structs have no padding.
///
/// # Safety
/// As [`stated_size`], and every bit pattern is a `T`.
#[inline(always)]
pub unsafe fn options<T: Default>(name: &str, pointer: *const T) -> Result<T> {
    if pointer.is_null() {
        return Ok(T::default());
    }
    // SAFETY: the struct has as many bytes as it states, which are at least those of a `T`.
    let (known, later) = unsafe {
        let later_bytes = stated_size(name, pointer)? - size_of::<T>();
        (
            pointer.read(),
            slice(name, pointer.add(1).cast::<u8>(), later_bytes)?,
        )
    };
    if later.iter().any(|byte| *byte != 0) {
        let fault = "sets a field that this release does not know: upgrade libmneme";
        return Err(bad_argument(name, fault));
    }
    Ok(known)
}

/// Fills the caller's struct except for its `size`, and zeroes the fields of later releases.
///
/// # Safety
/// As [`stated_size`], and the struct is writable.
pub unsafe fn fill<T>(name: &str, pointer: *mut T, value: T) -> Result {
    // SAFETY: the struct has as many bytes as it states, which are at least those of a `T`.
    unsafe {
        let size = stated_size(name, pointer)?;
        pointer.cast::<u8>().write_bytes(0, size);
        pointer.write(value);
        pointer.cast::<u32>().write(size as u32);
    }
    Ok(())
}

/// Refuses flags beyond `known`, whose constants begin with `prefix`.
#[inline]
pub fn check_flags(flags: u32, known: u32, prefix: &str) -> Result {
    match flags & !known {
        0 => Ok(()),
        unknown => Err(Error::unknown("flags", unknown, prefix)),
    }
}

/// Converts microseconds to a timeout. 0 becomes `None`, which means the client's default.
#[inline]
pub fn deadline(deadline_us: u64) -> Option<Duration> {
    (deadline_us > 0).then(|| Duration::from_micros(deadline_us))
}
