//! Copies of memory that another thread, process or NIC may be writing or reading meanwhile.
//!
//! Such memory is never accessed through `&[u8]`. On x86_64 with AVX and on aarch64 the copies are
//! vector moves in inline assembly, which is fast and is not a data race for the compiler.
//! Elsewhere they use relaxed atomic words. Neither orders any access: the seqlock in `slot` does.

use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes that a row occupies in a slab: the next multiple of a word.
#[must_use]
pub const fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(8)
}

/// Copies `out.len()` bytes from `source`, which may be written concurrently. The result may then
/// mix old and new bytes, so the caller must validate it.
///
/// # Safety
/// `source` is aligned to 8 and `padded(out.len())` bytes from it stay mapped and readable for the
/// whole call.
#[inline(always)]
pub unsafe fn copy_out(source: *const u8, out: &mut [u8]) {
    #[cfg(all(any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
    if out.len() >= 32 && has_vectors() {
        // SAFETY: there are vectors; the caller vouches for `source`, `out` is ours, and the
        // lengths are equal and at least 32.
        unsafe { vector_copy(source, out.as_mut_ptr(), out.len()) };
        return;
    }
    // SAFETY: the caller's contract.
    unsafe { words_out(source, out) };
}

/// Copies `bytes` to `target`, which may be read meanwhile.
///
/// # Safety
/// `target` is aligned to 8, `padded(bytes.len())` bytes from it stay mapped and writable for the
/// whole call, and nobody else writes them.
#[inline(always)]
pub unsafe fn copy_in(target: *mut u8, bytes: &[u8]) {
    #[cfg(all(any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
    if bytes.len() >= 32 && has_vectors() {
        // SAFETY: there are vectors; the caller vouches for `target`, `bytes` is a live slice, and
        // the lengths are equal and at least 32.
        unsafe { vector_copy(bytes.as_ptr(), target, bytes.len()) };
        return;
    }
    // SAFETY: the caller's contract.
    unsafe { words_in(target, bytes) };
}

/// Prefetches the cache lines of `bytes` bytes from `address`, but only the start of a wide row.
/// Never faults.
#[inline(always)]
pub fn prefetch(address: *const u8, bytes: usize) {
    let last = bytes.clamp(1, crate::limits::PREFETCH_ROW_BYTES_MAX) - 1;
    // The number of turns does not depend on the address, so the processor predicts it.
    prefetch_line(address);
    let mut offset = 64;
    while offset < last {
        prefetch_line(address.wrapping_add(offset));
        offset += 64;
    }
    prefetch_line(address.wrapping_add(last));
}

/// Prefetches the cache line of one address. Never faults.
#[inline(always)]
pub fn prefetch_line(_line: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch is a hint; it reads nothing and faults on no address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(_line.cast());
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    // SAFETY: as above.
    unsafe {
        std::arch::asm!(
            "prfm pldl1keep, [{}]",
            in(reg) _line,
            options(nostack, readonly, preserves_flags)
        );
    }
}

/// Whether the processor can run `vector_copy`.
#[cfg(all(any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
#[inline(always)]
fn has_vectors() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("avx");
    #[cfg(target_arch = "aarch64")]
    true
}

/// Copies `len >= 32` bytes by pairs of 16-byte moves, two pairs per iteration. The last two pairs
/// may overlap.
///
/// # Safety
/// `len >= 32` bytes are readable at `source` and writable at `target`; the ranges do not overlap.
#[cfg(all(target_arch = "aarch64", not(miri)))]
#[inline]
unsafe fn vector_copy(source: *const u8, target: *mut u8, len: usize) {
    // SAFETY: reads stay in [source, source + len) and writes in [target, target + len): the loop
    // leaves 1 to 64 bytes, one pair follows if more than 32 are left, and the last pair ends at
    // `len`. The assembler block is a compiler barrier for memory.
    unsafe {
        std::arch::asm!(
            "b 3f",
            "2:",
            "ldp q2, q3, [{src}, #32]",
            "ldp q0, q1, [{src}], #64",
            "stp q0, q1, [{dst}], #64",
            "stp q2, q3, [{dst}, #-32]",
            "sub {rest}, {rest}, #64",
            "3:",
            "cmp {rest}, #64",
            "b.hi 2b",
            "cmp {rest}, #32",
            "b.ls 4f",
            "ldp q0, q1, [{src}]",
            "stp q0, q1, [{dst}]",
            "4:",
            "add {src}, {src}, {rest}",
            "add {dst}, {dst}, {rest}",
            "ldp q0, q1, [{src}, #-32]",
            "stp q0, q1, [{dst}, #-32]",
            src = inout(reg) source => _,
            dst = inout(reg) target => _,
            rest = inout(reg) len => _,
            out("v0") _, out("v1") _, out("v2") _, out("v3") _,
            options(nostack)
        );
    }
}

/// Copies `len >= 32` bytes by 32-byte moves, four per iteration. The last two moves may overlap.
///
/// # Safety
/// The processor has AVX; `len >= 32` bytes are readable at `source` and writable at `target`; the
/// two ranges do not overlap.
#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline]
unsafe fn vector_copy(source: *const u8, target: *mut u8, len: usize) {
    // SAFETY: reads stay in [source, source + len) and writes in [target, target + len): the
    // loops stop before `len`, the last move starts at `len - 32`. All vector registers are
    // declared clobbered, and the assembler block is a compiler barrier for memory.
    unsafe {
        std::arch::asm!(
            "cmp {rest}, 128",
            "jb 3f",
            "2:",
            "vmovdqu ymm0, ymmword ptr [{src}]",
            "vmovdqu ymm1, ymmword ptr [{src} + 32]",
            "vmovdqu ymm2, ymmword ptr [{src} + 64]",
            "vmovdqu ymm3, ymmword ptr [{src} + 96]",
            "vmovdqu ymmword ptr [{dst}], ymm0",
            "vmovdqu ymmword ptr [{dst} + 32], ymm1",
            "vmovdqu ymmword ptr [{dst} + 64], ymm2",
            "vmovdqu ymmword ptr [{dst} + 96], ymm3",
            "add {src}, 128",
            "add {dst}, 128",
            "sub {rest}, 128",
            "cmp {rest}, 128",
            "jae 2b",
            "3:",
            "cmp {rest}, 32",
            "jb 5f",
            "4:",
            "vmovdqu ymm0, ymmword ptr [{src}]",
            "vmovdqu ymmword ptr [{dst}], ymm0",
            "add {src}, 32",
            "add {dst}, 32",
            "sub {rest}, 32",
            "cmp {rest}, 32",
            "jae 4b",
            "5:",
            "test {rest}, {rest}",
            "jz 6f",
            "vmovdqu ymm0, ymmword ptr [{src} + {rest} - 32]",
            "vmovdqu ymmword ptr [{dst} + {rest} - 32], ymm0",
            "6:",
            "vzeroupper",
            src = inout(reg) source => _,
            dst = inout(reg) target => _,
            rest = inout(reg) len => _,
            out("xmm0") _, out("xmm1") _, out("xmm2") _, out("xmm3") _,
            out("xmm4") _, out("xmm5") _, out("xmm6") _, out("xmm7") _,
            out("xmm8") _, out("xmm9") _, out("xmm10") _, out("xmm11") _,
            out("xmm12") _, out("xmm13") _, out("xmm14") _, out("xmm15") _,
            options(nostack)
        );
    }
}

/// [`copy_out`] by relaxed atomic words.
///
/// # Safety
/// As [`copy_out`].
#[inline]
unsafe fn words_out(source: *const u8, out: &mut [u8]) {
    let words = source.cast::<AtomicU64>();
    let (chunks, rest) = out.as_chunks_mut();
    for (at, chunk) in chunks.iter_mut().enumerate() {
        // SAFETY: word `at` lies within the range that the caller vouches for, and is aligned.
        let word = unsafe { &*words.add(at) }.load(Ordering::Relaxed);
        *chunk = word.to_ne_bytes();
    }
    if !rest.is_empty() {
        // SAFETY: the last word lies within the padded range.
        let word = unsafe { &*words.add(chunks.len()) }.load(Ordering::Relaxed);
        rest.copy_from_slice(&word.to_ne_bytes()[..rest.len()]);
    }
}

/// [`copy_in`] by relaxed atomic words; what pads the last word becomes zero.
///
/// # Safety
/// As [`copy_in`].
#[inline]
unsafe fn words_in(target: *mut u8, bytes: &[u8]) {
    let store = |at: usize, word: [u8; 8]| {
        // SAFETY: word `at` lies within the padded range that the caller vouches for.
        let target = unsafe { &*target.cast::<AtomicU64>().add(at) };
        target.store(u64::from_ne_bytes(word), Ordering::Relaxed);
    };
    let (whole, rest) = bytes.as_chunks::<8>();
    for (at, word) in whole.iter().enumerate() {
        store(at, *word);
    }
    if !rest.is_empty() {
        let mut word = [0; 8];
        word[..rest.len()].copy_from_slice(rest);
        store(whole.len(), word);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The vector copy and the word copy are exact for every length, and touch no adjacent byte.
    #[test]
    fn copies_every_length() {
        let pattern: Vec<u8> = (0..1024u32).map(|i| (i * 7 + 1) as u8).collect();
        for len in (0..300).chain([511, 512, 513, 1000]) {
            let memory: Vec<AtomicU64> = (0..140).map(|_| AtomicU64::new(u64::MAX)).collect();
            let base = memory.as_ptr().cast::<u8>().cast_mut();
            for vector in [true, false] {
                let mut out = vec![0xEE; len + 8];
                // SAFETY: `memory` holds 1120 bytes, aligned to 8, alive and atomic.
                unsafe {
                    if vector {
                        copy_in(base, &pattern[..len]);
                        copy_out(base, &mut out[..len]);
                    } else {
                        words_in(base, &pattern[..len]);
                        words_out(base, &mut out[..len]);
                    }
                }
                assert_eq!(out[..len], pattern[..len], "len {len} vector {vector}");
                assert_eq!(out[len..], [0xEE; 8], "len {len}");
            }
            let after = memory[padded(len) / 8].load(Ordering::Relaxed);
            assert_eq!(after, u64::MAX, "len {len}");
        }
    }
}
