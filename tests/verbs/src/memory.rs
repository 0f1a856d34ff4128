//! Registered memory. A shared mapping that is registered for local writes stands for a GPU's
//! memory. Its owner may protect it from the CPU, so the card gets a mapping of its own.

use std::ffi::c_int;
use std::ptr::{null_mut, with_exposed_provenance_mut};

use libc::{MAP_FAILED, MAP_SHARED, MREMAP_MAYMOVE, PROT_READ, PROT_WRITE};

use crate::calls::Region;

#[derive(Default)]
pub struct Pinned {
    /// The address of the first page.
    base: usize,
    /// The bytes from there to the region, and to its end.
    skipped: usize,
    end: usize,
    is_remote: bool,
    is_of_gpu: bool,
}

fn page_bytes() -> usize {
    // SAFETY: it has no preconditions.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

impl Pinned {
    pub fn at(first: usize, bytes: usize, is_remote: bool) -> Self {
        let skipped = first % page_bytes();
        let end = skipped + bytes;
        let mut base = with_exposed_provenance_mut(first - skipped);
        // SAFETY: with an old size of 0, the old mapping stays as it is. Only a shared one can be
        // mapped again.
        let is_of_gpu = unsafe {
            let again = (!is_remote).then(|| libc::mremap(base, 0, end, MREMAP_MAYMOVE));
            again
                .filter(|again| *again != MAP_FAILED)
                .is_some_and(|again| {
                    base = again;
                    libc::mprotect(again, end, PROT_READ | PROT_WRITE) == 0
                })
        };
        Self {
            base: base.expose_provenance(),
            skipped,
            end,
            is_remote,
            is_of_gpu,
        }
    }

    /// Like a card, it refuses a range beyond the end of the dma-buf.
    pub fn of_file(file: c_int, offset: usize, bytes: usize) -> Option<Self> {
        let end = offset.checked_add(bytes)?;
        // SAFETY: the system chooses addresses that are free.
        let base = unsafe {
            let size = usize::try_from(libc::lseek(file, 0, libc::SEEK_END)).ok()?;
            let access = PROT_READ | PROT_WRITE;
            (end <= size).then(|| libc::mmap(null_mut(), end, access, MAP_SHARED, file, 0))?
        };
        (base != MAP_FAILED).then(|| Self {
            base: base.expose_provenance(),
            skipped: offset,
            end,
            is_remote: false,
            is_of_gpu: true,
        })
    }

    pub fn region(&self, domain: u32, address: u64, access: u32) -> Region {
        Region {
            domain,
            base: (self.base + self.skipped) as u64,
            address,
            bytes: (self.end - self.skipped) as u64,
            access,
            is_of_gpu: self.is_of_gpu,
            has_holes: self.has_holes(),
        }
    }

    pub fn has_holes(&self) -> bool {
        let mut resident = vec![0; self.end.div_ceil(page_bytes())];
        let base = with_exposed_provenance_mut(self.base);
        // SAFETY: the vector has a byte for each page; the range itself is not touched.
        let code = unsafe { libc::mincore(base, self.end, resident.as_mut_ptr()) };
        self.end > 0 && (code != 0 || self.is_remote && resident.iter().any(|page| page & 1 == 0))
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        if self.is_of_gpu {
            // SAFETY: `self` owns this mapping.
            unsafe { libc::munmap(with_exposed_provenance_mut(self.base), self.end) };
        }
    }
}
