//! Gives a mapping its pages before their first use, with or without `MADV_POPULATE_WRITE`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::io::{Errno, Result};
use rustix::mm::{Advice, madvise};

use crate::limits::{EXTENT_BYTES, PAGE_BYTES};
use crate::system::mapping::Mapping;

/// Whether `MADV_POPULATE_WRITE` works. Linux before 5.14 and gVisor refuse it, and `qemu-user`
/// reports success without doing anything.
pub(crate) fn has_advice() -> bool {
    static WORKS: LazyLock<bool> = LazyLock::new(|| {
        Mapping::anonymous(1, false).is_ok_and(|page| {
            let mut resident = 0;
            // SAFETY: the page is this function's own, and `mincore` writes one byte for it.
            unsafe {
                madvise(page.base().cast(), 1, Advice::LinuxPopulateWrite).is_ok()
                    && (libc::mincore(page.base().cast(), 1, &raw mut resident) != 0
                        || resident & 1 == 1)
            }
        })
    });
    *WORKS
}

/// Faults in pages for writing, and changes no byte of them. Without [`has_advice`], a file's small
/// pages must have been allocated, because a full file system would raise SIGBUS.
///
/// # Safety
/// `first` is the start of a page of `page_bytes`, and `bytes` from there are mapped writable.
pub(crate) unsafe fn pages(first: *mut u8, bytes: u64, page_bytes: u64) -> Result<()> {
    if has_advice() {
        // SAFETY: the caller's contract.
        return unsafe { madvise(first.cast(), bytes as usize, Advice::LinuxPopulateWrite) };
    }
    let is_small = page_bytes < EXTENT_BYTES;
    // An emulator may report larger pages than its host has.
    let step = if is_small { PAGE_BYTES } else { page_bytes };
    for offset in (0..bytes as usize).step_by(step as usize) {
        // SAFETY: the caller's contract.
        let word = unsafe { AtomicU32::from_ptr(first.add(offset).cast()) };
        if is_small {
            // The page may hold rows. The compiler would turn an addition of 0 into a read.
            let _ = word.compare_exchange(0, 0, Ordering::Relaxed, Ordering::Relaxed);
        } else {
            touch_in_kernel(word)?;
        }
    }
    Ok(())
}

/// Makes the kernel add 0 to `word`. If explicit huge pages have run out, that is an error, where a
/// store would raise SIGBUS.
fn touch_in_kernel(word: &AtomicU32) -> Result<()> {
    let wake = libc::FUTEX_WAKE_OP | libc::FUTEX_PRIVATE_FLAG;
    let add = libc::FUTEX_OP(libc::FUTEX_OP_ADD, 0, libc::FUTEX_OP_CMP_EQ, 0);
    // SAFETY: the call changes the word atomically, and no thread waits on it.
    match unsafe { libc::syscall(libc::SYS_futex, word, wake, 0, 0_usize, word, add) } {
        -1 => Err(Errno::NOMEM),
        _ => Ok(()),
    }
}
