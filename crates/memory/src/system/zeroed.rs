//! Large private arrays that start as zeros, and take memory only where they are written.

use std::io;
use std::ops::Deref;
use std::ptr::{NonNull, null_mut};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};
use zerocopy::FromZeros;

/// A slice of atomics in anonymous memory. It has huge pages where the kernel gives them, so that
/// random accesses miss the TLB less often. Its elements are never dropped.
#[derive(Debug)]
pub struct ZeroedSlice<T> {
    first: NonNull<T>,
    len: usize,
}

// SAFETY: the mapping belongs to no thread, and its elements are only ever borrowed as `&T`.
unsafe impl<T: Sync> Send for ZeroedSlice<T> {}
// SAFETY: as for `Send`.
unsafe impl<T: Sync> Sync for ZeroedSlice<T> {}

impl<T: FromZeros> ZeroedSlice<T> {
    /// Maps `len` elements.
    ///
    /// # Errors
    /// The operating system's error if it refuses that much memory.
    pub fn new(len: usize) -> io::Result<Self> {
        const { assert!(size_of::<T>() > 0 && align_of::<T>() <= 4096) };
        if len == 0 {
            return Ok(Self::default());
        }
        let bytes = len.checked_mul(size_of::<T>());
        let bytes = bytes.ok_or(io::ErrorKind::OutOfMemory)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an address that is not in use.
        let first = unsafe { mmap_anonymous(null_mut(), bytes, access, MapFlags::PRIVATE) }?;
        // SAFETY: the range is the new mapping, and this advice changes none of its bytes.
        let _ = unsafe { madvise(first, bytes, Advice::LinuxHugepage) };
        let first = NonNull::new(first.cast()).expect("the kernel does not choose address 0");
        Ok(Self { first, len })
    }
}

impl<T> Default for ZeroedSlice<T> {
    fn default() -> Self {
        let first = NonNull::dangling();
        Self { first, len: 0 }
    }
}

impl<T> Deref for ZeroedSlice<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        // SAFETY: `len` elements are mapped at a page boundary until the drop. Only `new` makes a
        // slice with elements, and it requires that zeros are a valid `T`.
        unsafe { std::slice::from_raw_parts(self.first.as_ptr(), self.len) }
    }
}

impl<T> Drop for ZeroedSlice<T> {
    fn drop(&mut self) {
        if self.len > 0 {
            // SAFETY: `new` mapped this range, and no borrow of it outlives `self`.
            let _ = unsafe { munmap(self.first.as_ptr().cast(), self.len * size_of::<T>()) };
        }
    }
}
