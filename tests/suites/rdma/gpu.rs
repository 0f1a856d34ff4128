//! A stand-in for the memory of a GPU, which also works with soft-RoCE: a memfd that is mapped
//! twice. One mapping has the device's addresses, and the other shows what a kernel would see.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::{null_mut, with_exposed_provenance, with_exposed_provenance_mut};
use std::sync::Arc;

use mneme_client::DeviceMemory;
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::mm::{MapFlags, MprotectFlags, ProtFlags, mmap, mprotect, munmap};

/// A writable mapping of shared pages.
#[derive(Debug)]
struct Mapping {
    base: usize,
    bytes: usize,
}

impl Mapping {
    fn of_file(file: BorrowedFd<'_>, bytes: usize) -> io::Result<Self> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the system chooses addresses that are free.
        let base = unsafe { mmap(null_mut(), bytes, access, MapFlags::SHARED, file, 0) }?;
        let base = base.expose_provenance();
        Ok(Self { base, bytes })
    }

    fn protect(&self, access: MprotectFlags) -> io::Result<()> {
        // SAFETY: `self` owns the mapping, and no reference points into it.
        Ok(unsafe { mprotect(with_exposed_provenance_mut(self.base), self.bytes, access) }?)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping. A failure only leaves the addresses reserved.
        let _ = unsafe { munmap(with_exposed_provenance_mut(self.base), self.bytes) };
    }
}

/// Device memory that begins as zeros.
#[derive(Debug)]
pub struct StandInGpu {
    file: OwnedFd,
    of_device: Arc<Mapping>,
    of_test: Mapping,
}

impl StandInGpu {
    /// # Errors
    /// The system has no memory or descriptor for it.
    pub fn new(bytes: usize) -> io::Result<Self> {
        let file = memfd_create("gpu", MemfdFlags::CLOEXEC)?;
        ftruncate(&file, bytes as u64)?;
        Ok(Self {
            of_device: Mapping::of_file(file.as_fd(), bytes)?.into(),
            of_test: Mapping::of_file(file.as_fd(), bytes)?,
            file,
        })
    }

    /// Calls `register` with all the memory, by address. Afterwards the CPU faults on that address.
    ///
    /// # Errors
    /// The mapping cannot be protected.
    pub fn by_address<T>(&self, register: impl FnOnce(DeviceMemory) -> T) -> io::Result<T> {
        let own = &self.of_device;
        // Soft-RoCE pins only pages that the process may write.
        own.protect(MprotectFlags::READ | MprotectFlags::WRITE)?;
        // SAFETY: the owner keeps the mapping, and no reference points into it.
        let registered = register(unsafe { DeviceMemory::at(own.base, own.bytes, own.clone()) });
        own.protect(MprotectFlags::empty()).map(|()| registered)
    }

    /// A range of the memory, which only a simulated card takes for a dma-buf.
    ///
    /// # Errors
    /// The process has too many descriptors.
    pub fn dma_buf(&self, offset: usize, bytes: usize) -> io::Result<DeviceMemory> {
        Ok(DeviceMemory::dma_buf(self.file.try_clone()?, offset, bytes))
    }

    /// A copy of all its bytes.
    #[must_use]
    pub fn contents(&self) -> Vec<u8> {
        let first = with_exposed_provenance::<u8>(self.of_test.base);
        // SAFETY: the mapping has these bytes. A card may write them meanwhile.
        let byte = |at| unsafe { first.add(at).read_volatile() };
        (0..self.of_test.bytes).map(byte).collect()
    }
}
