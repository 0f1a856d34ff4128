//! Mappings of files and of anonymous memory, aligned so that they can be huge pages.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};

use crate::limits::EXTENT_BYTES;

/// What a mapping may be used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Reading only, for the memory of another process.
    Read,
    /// Reading and writing.
    Write,
}

impl Access {
    fn prot(self) -> ProtFlags {
        match self {
            Self::Read => ProtFlags::READ,
            Self::Write => ProtFlags::READ | ProtFlags::WRITE,
        }
    }

    /// The flags for mapping a file. A reader must not reserve explicit huge pages for holes.
    fn shared(self) -> MapFlags {
        match self {
            Self::Read => MapFlags::SHARED | MapFlags::NORESERVE,
            Self::Write => MapFlags::SHARED,
        }
    }
}

/// A range of addresses that is unmapped when this is dropped.
#[derive(Debug)]
pub(crate) struct Mapping {
    base: *mut u8,
    bytes: usize,
}

// SAFETY: this is only an address and a length. Users of the memory justify their own accesses.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps a part of a file so that its extents are at extent-aligned addresses, which huge pages
    /// require. `offset` and `bytes` must be multiples of the file's page size.
    pub(crate) fn of_file(
        file: &File,
        offset: u64,
        bytes: u64,
        access: Access,
    ) -> io::Result<Self> {
        let extent = EXTENT_BYTES as usize;
        let bytes = length(bytes)?;
        let flags = access.shared();
        if bytes < extent {
            // SAFETY: the system chooses addresses that are free.
            let base = unsafe { mmap(null_mut(), bytes, access.prot(), flags, file, offset) }?;
            let base = base.cast();
            return Ok(Self { base, bytes }.not_dumped());
        }
        let mut around = Self::anonymous((bytes + extent) as u64, false)?;
        let skip = (offset as usize).wrapping_sub(around.base as usize) % extent;
        let base = around.base.wrapping_add(skip);
        let flags = flags | MapFlags::FIXED;
        // SAFETY: `skip` is below one extent, so the range lies within `around`, which nobody else
        // has.
        unsafe { mmap(base.cast(), bytes, access.prot(), flags, file, offset) }?;
        around.keep(skip, bytes);
        Ok(around.not_dumped())
    }

    /// Reserves whole extents of addresses, for [`Mapping::overlay`].
    pub(crate) fn window(bytes: u64) -> io::Result<Self> {
        let extent = EXTENT_BYTES as usize;
        let kept = length(bytes)?;
        let mut around = Self::without_file(kept + extent, ProtFlags::empty(), MapFlags::PRIVATE)?;
        around.keep(around.base.addr().wrapping_neg() % extent, kept);
        Ok(around)
    }

    /// Maps a part of a file over this mapping's bytes from `at` on.
    pub(crate) fn overlay(
        &self,
        at: u64,
        file: &File,
        offset: u64,
        bytes: u64,
        access: Access,
    ) -> io::Result<()> {
        let at = length(at)?;
        let bytes = length(bytes)?;
        assert!(
            at <= self.bytes && bytes <= self.bytes - at,
            "within the mapping"
        );
        let address = self.base.wrapping_add(at).cast();
        let flags = access.shared() | MapFlags::FIXED;
        // SAFETY: the addresses belong to this mapping and stay mapped. The `madvise` only excludes
        // them from core dumps, as in `not_dumped`.
        unsafe {
            mmap(address, bytes, access.prot(), flags, file, offset)?;
            let _ = madvise(address, bytes, Advice::LinuxDontDump);
        }
        Ok(())
    }

    /// Reserves anonymous memory, of explicit huge pages if so asked.
    pub(crate) fn anonymous(bytes: u64, huge: bool) -> io::Result<Self> {
        let bytes = length(bytes)?;
        let mut flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        if huge {
            flags |= MapFlags::HUGETLB | MapFlags::HUGE_2MB;
        }
        Self::without_file(bytes, Access::Write.prot(), flags).map(Self::not_dumped)
    }

    /// Maps anonymous memory that stays shared with forked children.
    pub(crate) fn inherited(bytes: usize) -> io::Result<Self> {
        Self::without_file(bytes, Access::Write.prot(), MapFlags::SHARED)
    }

    fn without_file(bytes: usize, prot: ProtFlags, flags: MapFlags) -> io::Result<Self> {
        // SAFETY: the system chooses addresses that are free, because no caller passes `FIXED`.
        let base = unsafe { mmap_anonymous(null_mut(), bytes, prot, flags) }?.cast();
        Ok(Self { base, bytes })
    }

    /// Excludes the memory from core dumps, so that they do not disclose rows.
    fn not_dumped(self) -> Self {
        // SAFETY: the advice changes nothing that the program can see. Where the system does not
        // take it, core files are larger.
        let _ = unsafe { madvise(self.base.cast(), self.bytes, Advice::LinuxDontDump) };
        self
    }

    /// Unmaps all but `bytes` bytes from `skip` on.
    fn keep(&mut self, skip: usize, bytes: usize) {
        let end = skip + bytes;
        for (from, to) in [(0, skip), (end, self.bytes)] {
            if from < to {
                // SAFETY: a part of this mapping that nobody uses. A failure leaves addresses
                // reserved, no more.
                let _ = unsafe { munmap(self.base.wrapping_add(from).cast(), to - from) };
            }
        }
        self.base = self.base.wrapping_add(skip);
        self.bytes = bytes;
    }

    /// Whether reading the first byte would raise SIGBUS.
    pub(crate) fn would_fault(&self) -> bool {
        io::pipe().is_ok_and(|(_reader, writer)| {
            // SAFETY: the kernel reads one byte of this mapping, and reports a fault as an error.
            unsafe { libc::write(writer.as_raw_fd(), self.base.cast(), 1) == -1 }
        })
    }

    /// The address of the first byte.
    pub(crate) const fn base(&self) -> *mut u8 {
        self.base
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is this mapping's own, and its users held a borrow or an `Arc` of it.
        let _ = unsafe { munmap(self.base.cast(), self.bytes) };
    }
}

fn length(bytes: u64) -> io::Result<usize> {
    usize::try_from(bytes).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))
}
