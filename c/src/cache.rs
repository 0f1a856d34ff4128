//! Caches.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{c_char, c_int, c_void};
use std::sync::Arc;

use ::mneme_client::blocking;

use crate::client::{Connection, mneme_client};
use crate::error::{Error, Result, boundary};
use crate::foreign::{self, deadline};
use crate::handle::{self, Handle};

/// Values of any size by name, such as KV blocks. Each call takes `count` names and has a result
/// for each. A node that does not answer causes misses, not errors. A `deadline_us` of 0 means the
/// configuration's.
pub type mneme_cache = Handle<Cache>;

/// Bytes that are read.
#[repr(C)]
pub struct mneme_bytes {
    data: *const c_void,
    length: usize,
}

/// Bytes that are written.
#[repr(C)]
pub struct mneme_buffer {
    data: *mut c_void,
    length: usize,
}

/// Opens a cache. `layout` is NULL, or a JSON object that the cache's own layout must equal.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_cache_open(
    client: *const mneme_client,
    name: *const c_char,
    layout: *const c_char,
    cache: *mut *mut mneme_cache,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        handle::open("cache", cache, || {
            let connection = handle::get("client", client)?;
            let layout = foreign::optional_text("layout", layout)?;
            let name = foreign::text("name", name)?;
            let opened = connection.client.cache(name, layout);
            Ok(Cache {
                inner: opened.map_err(|error| connection.lookup_error("cache", error))?,
                _connection: Arc::clone(connection),
            })
        })
    }
}

/// Closes the handle.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_cache_close(cache: *mut mneme_cache) {
    // SAFETY: the conventions.
    unsafe { handle::close(cache) }
}

/// Stores values, each joined from `parts` consecutive entries of `values`. A name that has a value
/// keeps it. `stored` gets 0 where a node had no room or did not answer, and 1 otherwise.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_cache_put(
    cache: *const mneme_cache,
    names: *const mneme_bytes,
    count: usize,
    values: *const mneme_bytes,
    parts: usize,
    stored: *mut u8,
    deadline_us: u64,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        call(cache, names, count, "stored", stored, |cache, names| {
            let all = slices("values", values, total_parts(count, parts)?)?;
            let values = Vec::from_iter(all.chunks(parts));
            Ok(cache.put(names, &values, deadline(deadline_us))?)
        })
    }
}

/// Reads values, each into `parts` consecutive entries of `buffers`. `lengths` gets a value's
/// bytes, or -1 if there is none that fits. Its buffers are then unspecified.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_cache_get(
    cache: *const mneme_cache,
    names: *const mneme_bytes,
    count: usize,
    buffers: *const mneme_buffer,
    parts: usize,
    lengths: *mut i64,
    deadline_us: u64,
) -> c_int {
    // SAFETY: the conventions, by which the buffers do not overlap.
    unsafe {
        call(cache, names, count, "lengths", lengths, |cache, names| {
            let mut all = Vec::new();
            for buffer in foreign::slice("buffers", buffers, total_parts(count, parts)?)? {
                let data = buffer.data.cast();
                all.push(foreign::slice_mut("data", data, buffer.length)?);
            }
            let mut into = Vec::from_iter(all.chunks_mut(parts));
            let found = cache.get(names, &mut into, deadline(deadline_us))?;
            let signed = |length: Option<u64>| length.map_or(-1, u64::cast_signed);
            Ok(found.into_iter().map(signed).collect())
        })
    }
}

/// `found` gets 1 for each name that has a value, and 0 for the others. This counts as a use.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_cache_exists(
    cache: *const mneme_cache,
    names: *const mneme_bytes,
    count: usize,
    found: *mut u8,
    deadline_us: u64,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        call(cache, names, count, "found", found, |cache, names| {
            Ok(cache.exists(names, deadline(deadline_us))?)
        })
    }
}

/// Like `mneme_cache_exists`, but it counts no hits or misses. Later names are evicted first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_cache_touch(
    cache: *const mneme_cache,
    names: *const mneme_bytes,
    count: usize,
    found: *mut u8,
    deadline_us: u64,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        call(cache, names, count, "found", found, |cache, names| {
            Ok(cache.touch(names, deadline(deadline_us))?)
        })
    }
}

/// Removes values. `found` gets 1 for each name that had one, and 0 for the others.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_cache_delete(
    cache: *const mneme_cache,
    names: *const mneme_bytes,
    count: usize,
    found: *mut u8,
    deadline_us: u64,
) -> c_int {
    // SAFETY: the conventions.
    unsafe {
        call(cache, names, count, "found", found, |cache, names| {
            Ok(cache.delete(names, deadline(deadline_us))?)
        })
    }
}

pub struct Cache {
    inner: blocking::Cache,
    _connection: Arc<Connection>,
}

/// The body of a call that has one result for each name.
///
/// # Safety
/// The pointers follow the conventions.
unsafe fn call<Answer, Output: From<Answer>>(
    cache: *const mneme_cache,
    names: *const mneme_bytes,
    count: usize,
    outputs_name: &str,
    outputs: *mut Output,
    make: impl FnOnce(&blocking::Cache, &[&[u8]]) -> Result<Vec<Answer>>,
) -> c_int {
    // SAFETY: the same contract.
    boundary(|| unsafe {
        let cache = handle::get("cache", cache)?;
        let outputs = foreign::slice_mut(outputs_name, outputs, count)?;
        let answers = make(&cache.inner, &slices("names", names, count)?)?;
        for (output, answer) in outputs.iter_mut().zip(answers) {
            *output = answer.into();
        }
        Ok(())
    })
}

/// # Safety
/// The list and its entries follow the conventions during `'a`.
unsafe fn slices<'a>(name: &str, list: *const mneme_bytes, count: usize) -> Result<Vec<&'a [u8]>> {
    // SAFETY: the same contract.
    unsafe {
        let bytes = |entry: &mneme_bytes| foreign::slice("data", entry.data.cast(), entry.length);
        let all: Result<_> = foreign::slice(name, list, count)?
            .iter()
            .map(bytes)
            .collect();
        all.map_err(|error| error.context(name))
    }
}

fn total_parts(count: usize, parts: usize) -> Result<usize> {
    match parts {
        0 => Err(Error::invalid("`parts` must be at least 1")),
        _ => foreign::product("parts", count, parts),
    }
}
