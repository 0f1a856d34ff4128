//! The processor's caches, for memory that hosts share without coherence: a store reaches the
//! device when its line is flushed, and a load sees the device only after a flush of its line.

/// Whether lines can be flushed on this processor. Elsewhere a flush is only a fence.
pub(crate) const CAN_FLUSH: bool = cfg!(target_arch = "x86_64");

const LINE_BYTES: usize = 64;

/// Writes the lines of a range back and drops them from all caches of this host. Earlier accesses
/// end before it, later ones begin after it.
///
/// # Safety
/// `bytes` bytes from `first` on are mapped and readable.
pub(crate) unsafe fn flush(first: *const u8, bytes: usize) {
    let skew = first.addr() % LINE_BYTES;
    fence();
    for offset in (0..skew + bytes).step_by(LINE_BYTES) {
        // SAFETY: the line has a byte of the range, so it is in a mapped page.
        unsafe { flush_line(first.wrapping_sub(skew).wrapping_add(offset)) };
    }
    fence();
}

/// Flushes lines that hold `bytes`.
pub(crate) fn flush_slice(bytes: &[u8]) {
    if !bytes.is_empty() {
        // SAFETY: a live slice.
        unsafe { flush(bytes.as_ptr(), bytes.len()) };
    }
}

/// Begins to flush one line. Flushes between two calls of [`fence`] overlap.
///
/// # Safety
/// `address` is mapped and readable.
#[inline]
pub(crate) unsafe fn flush_line(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    {
        use std::arch::x86_64::{__cpuid, __cpuid_count, _mm_clflush};
        use std::sync::LazyLock;
        #[allow(unused_unsafe, reason = "older compilers need it")]
        static HAS_CLFLUSHOPT: LazyLock<bool> = LazyLock::new(|| {
            // SAFETY: every x86_64 processor has `cpuid`.
            unsafe { __cpuid(0).eax >= 7 && __cpuid_count(7, 0).ebx & (1 << 23) != 0 }
        });
        // SAFETY: the caller's contract; neither instruction changes a byte, and the optional one
        // was detected.
        unsafe {
            if *HAS_CLFLUSHOPT {
                std::arch::asm!("clflushopt [{}]", in(reg) address, options(nostack));
            } else {
                _mm_clflush(address);
            }
        }
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}

/// Orders loads, stores and flushes.
#[inline]
pub(crate) fn fence() {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: every x86_64 processor has the instruction, and it touches no memory.
    unsafe {
        std::arch::asm!("mfence", options(nostack));
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
}
