//! Handles: boxed values that belong to one process.
//!
//! A forked child inherits sockets and locks that its parent still uses, but not the threads. It
//! must neither use nor drop such a value.

use std::cell::Cell;
use std::ffi::c_int;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::background::drop_on_new_thread;
use crate::error::{Error, MNEME_ERROR_FORKED, Result, boundary};
use crate::foreign::checked;

/// Changes in the child with every fork.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Installs the handler that counts forks. In a forked child, reseeds this thread's generators.
pub fn watch_forks() -> Result {
    // Not a `Once`, which a fork could leave locked. A second handler does no harm.
    static IS_WATCHING: AtomicBool = AtomicBool::new(false);
    extern "C" fn in_child() {
        FORKS.fetch_add(1, Ordering::Relaxed);
        crate::exit::forget_parent();
    }
    if !IS_WATCHING.load(Ordering::Acquire) {
        // SAFETY: the handler only changes atomics, which is async-signal-safe.
        if unsafe { libc::pthread_atfork(None, None, Some(in_child)) } != 0 {
            return Err(Error::other("pthread_atfork: out of memory"));
        }
        IS_WATCHING.store(true, Ordering::Release);
    }
    reseed_after_fork(FORKS.load(Ordering::Relaxed))
}

/// Reseeds the random generator, or forked siblings would choose equal connection and request ids.
fn reseed_after_fork(forks: u64) -> Result {
    thread_local! {
        static SEEDED_AT: Cell<u64> = const { Cell::new(0) };
    }
    if SEEDED_AT.get() != forks {
        if rand::rng().reseed().is_err() {
            return Err(Error::other("cannot get random numbers from the system"));
        }
        SEEDED_AT.set(forks);
    }
    Ok(())
}

/// What an opaque pointer of the header points to.
pub struct Handle<T> {
    value: T,
    forks: u64,
}

/// The caller's variable for a new handle.
pub struct Slot<T>(NonNull<*mut Handle<T>>);

impl<T: Send + Sync> Slot<T> {
    /// Wraps the caller's output variable and sets it to null, so that it is null after an error.
    ///
    /// # Safety
    /// `variable` is null, or writable for as long as the slot exists.
    pub unsafe fn new(name: &str, variable: *mut *mut Handle<T>) -> Result<Self> {
        let variable = checked(name, variable)?;
        // SAFETY: it is aligned and not null, and the caller guarantees the rest.
        unsafe { variable.write(null_mut()) };
        Ok(Self(variable))
    }

    /// # Safety
    /// As [`Slot::new`].
    pub unsafe fn optional(name: &str, variable: *mut *mut Handle<T>) -> Result<Option<Self>> {
        // SAFETY: the same contract.
        (!variable.is_null())
            .then(|| unsafe { Self::new(name, variable) })
            .transpose()
    }

    pub fn set(self, value: T) {
        let forks = FORKS.load(Ordering::Relaxed);
        let handle = Box::into_raw(Box::new(Handle { value, forks }));
        // SAFETY: the contract of `new`.
        unsafe { self.0.write(handle) };
    }
}

/// The body of a function that makes a handle.
///
/// # Safety
/// As [`Slot::new`].
pub unsafe fn open<T: Send + Sync>(
    name: &str,
    variable: *mut *mut Handle<T>,
    make: impl FnOnce() -> Result<T>,
) -> c_int {
    boundary(|| {
        // SAFETY: the same contract.
        let slot = unsafe { Slot::new(name, variable)? };
        make().map(|value| slot.set(value))
    })
}

/// The value of a handle of this process.
///
/// # Safety
/// `handle` is null, or comes from [`Slot::set`] and is not closed during `'a`.
#[inline(always)]
pub unsafe fn get<'a, T>(name: &str, handle: *const Handle<T>) -> Result<&'a T> {
    // SAFETY: it is not null, and the caller guarantees the rest.
    let handle = unsafe { checked(name, handle)?.as_ref() };
    if handle.forks != FORKS.load(Ordering::Relaxed) {
        let message = format!("`{name}` was opened before a fork: connect again in this process");
        return Err(Error::new(MNEME_ERROR_FORKED, message));
    }
    if handle.forks > 0 {
        reseed_after_fork(handle.forks)?;
    }
    Ok(&handle.value)
}

/// Like [`get`], for a value that a forked child may read.
///
/// # Safety
/// As [`get`].
pub unsafe fn get_inherited<'a, T>(name: &str, handle: *const Handle<T>) -> Result<&'a T> {
    // SAFETY: it is not null, and the caller guarantees the rest.
    Ok(&unsafe { checked(name, handle)?.as_ref() }.value)
}

/// Like [`get`], for calls that do nothing with a null or inherited handle. It does not reseed the
/// thread's random generators, so it also works while the thread ends.
///
/// # Safety
/// As [`get`].
#[inline(always)]
pub unsafe fn get_if_own<'a, T>(handle: *const Handle<T>) -> Option<&'a T> {
    let handle = NonNull::new(handle.cast_mut()).filter(|own| own.is_aligned())?;
    // SAFETY: it is aligned and not null, and the caller guarantees the rest.
    let handle = unsafe { handle.as_ref() };
    (handle.forks == FORKS.load(Ordering::Relaxed)).then_some(&handle.value)
}

/// # Safety
/// As [`get`], and [`get_if_own`] has accepted the handle.
#[inline(always)]
pub unsafe fn get_unchecked<'a, T>(handle: *const Handle<T>) -> &'a T {
    // SAFETY: the caller's contract.
    unsafe { &(*handle).value }
}

/// Frees a handle of this process, and returns its value.
///
/// # Safety
/// `handle` is null, or comes from [`Slot::set`] and is not used again.
pub unsafe fn take<T>(handle: *mut Handle<T>) -> Option<T> {
    // SAFETY: the caller gives up the box that `Slot::set` has made.
    unsafe {
        get_if_own(handle)?;
        Some(Box::from_raw(handle).value)
    }
}

/// The body of a function that closes a handle.
///
/// # Safety
/// As [`take`].
pub unsafe fn close<T: Send + 'static>(handle: *mut Handle<T>) {
    // SAFETY: the same contract.
    unsafe { close_by(handle, Some) }
}

/// Like [`close`], for a handle that a request may open and close. `release` gives up its
/// references, and returns any last reference. Only that is dropped on a new thread.
///
/// # Safety
/// As [`take`].
pub unsafe fn close_by<T, L: Send + 'static>(handle: *mut Handle<T>, release: fn(T) -> Option<L>) {
    boundary(|| {
        // SAFETY: the same contract.
        if let Some(last) = unsafe { take(handle) }.and_then(release) {
            drop_on_new_thread(last);
        }
        Ok(())
    });
}
