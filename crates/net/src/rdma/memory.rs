//! Memory that a device may access. A registration owns its memory, so the memory is deregistered
//! before it is freed.

use std::ops::{Deref, DerefMut};
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::{null_mut, slice_from_raw_parts_mut, without_provenance_mut};
use std::sync::atomic::Ordering;
use std::sync::{Arc, RwLock};
use std::{fmt, io};

use mneme_host::sync::{read_lock, write_lock};
use mneme_proto::rdma::ExposedByte;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};
use zerocopy::{FromBytes, IntoBytes};

use super::device::{Device, Domain, FAR, Object};
use super::error::RdmaError;
use super::nic::{Access, Buffer};

/// An address and a length, which give no access by themselves.
#[derive(Debug)]
struct Extent<T>(*mut [T]);

// SAFETY: an `Extent` gives no access by itself; each dereference has its own justification.
unsafe impl<T: Send> Send for Extent<T> {}
// SAFETY: as above.
unsafe impl<T: Sync> Sync for Extent<T> {}

/// A range of memory with its owner, which keeps it at a fixed address until this value is dropped.
pub struct Memory {
    extent: Extent<u8>,
    owner: Arc<dyn Send + Sync>,
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.extent.fmt(f)
    }
}

impl Memory {
    /// Wraps memory that was allocated elsewhere, for example by Python.
    ///
    /// # Safety
    /// `bytes` stays mapped to the same pages, and writable, until `owner` is dropped.
    pub unsafe fn foreign(bytes: *mut [u8], owner: impl Send + Sync + 'static) -> Self {
        Self {
            extent: Extent(bytes),
            owner: Arc::new(owner),
        }
    }

    fn share(&self) -> Self {
        Self {
            extent: Extent(self.extent.0),
            owner: Arc::clone(&self.owner),
        }
    }

    /// Maps new anonymous pages. They are not inherited by a child process, so that copy-on-write
    /// after a `fork` cannot separate them from the device.
    fn pages(bytes: usize) -> io::Result<Self> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the system chooses addresses that are free.
        let base = unsafe { mmap_anonymous(null_mut(), bytes, access, MapFlags::PRIVATE) }?;
        let all = slice_from_raw_parts_mut(base.cast(), bytes);
        let pages = Pages(Extent(all));
        // SAFETY: the mapping is new, and `pages` keeps it.
        unsafe {
            madvise(base, bytes, Advice::LinuxDontFork)?;
            madvise(base, bytes, Advice::LinuxDontDump)?;
            Ok(Self::foreign(all, pages))
        }
    }
}

/// Memory of a GPU or another device, which a network card can write (GPUDirect RDMA). The CPU
/// never reads or writes it.
#[derive(Debug)]
pub struct DeviceMemory {
    memory: Memory,
    access: Access,
}

impl DeviceMemory {
    /// The `bytes` at a device's address, such as one of `cudaMalloc`. To register it, the kernel
    /// needs a peer memory driver, such as `nvidia-peermem`. `owner` is dropped once no card can
    /// write the memory any more.
    ///
    /// # Safety
    /// The range stays allocated until `owner` is dropped, and no Rust reference points into it
    /// until then.
    pub unsafe fn at(address: usize, bytes: usize, owner: impl Send + Sync + 'static) -> Self {
        Self::new(address, bytes, Access::Device, Arc::new(owner))
    }

    /// The `bytes` at `offset` of a dma-buf, such as one of `cuMemGetHandleForAddressRange`.
    #[must_use]
    pub fn dma_buf(file: OwnedFd, offset: usize, bytes: usize) -> Self {
        let access = Access::DmaBuf(file.as_raw_fd());
        Self::new(offset, bytes, access, Arc::new(file))
    }

    fn new(first: usize, bytes: usize, access: Access, owner: Arc<dyn Send + Sync>) -> Self {
        let all = slice_from_raw_parts_mut(without_provenance_mut(first), bytes);
        let extent = Extent(all);
        let memory = Memory { extent, owner };
        Self { memory, access }
    }
}

struct Pages(Extent<u8>);

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping. A failure only leaves the addresses reserved.
        let _ = unsafe { munmap(self.0.0.cast(), self.0.0.len()) };
    }
}

/// A caller's buffer whose allocation a [`Memory`] shares.
#[derive(Debug)]
pub struct Shared<T>(Arc<Allocation<T>>);

#[derive(Debug)]
struct Allocation<T>(Extent<T>);

impl<T: FromBytes + IntoBytes + Send + Sync + 'static> Shared<T> {
    /// Returns the buffer, and a `Memory` for registering the same allocation.
    #[must_use]
    pub fn new(buffer: Vec<T>) -> (Self, Memory) {
        let bytes = size_of_val(buffer.as_slice());
        let elements = Box::into_raw(buffer.into_boxed_slice());
        let allocation = Arc::new(Allocation(Extent(elements)));
        let extent = Extent(slice_from_raw_parts_mut(elements.cast(), bytes));
        let owner = allocation.clone();
        (Self(allocation), Memory { extent, owner })
    }
}

impl<T> Deref for Shared<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        // SAFETY: the elements are accessed only through `self`. A device writes them only for a
        // call that has borrowed them mutably from `self`.
        unsafe { &*self.0.0.0 }
    }
}

impl<T> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        // SAFETY: as in `deref`.
        unsafe { &mut *self.0.0.0 }
    }
}

impl<T> Drop for Allocation<T> {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `Box::into_raw`, and this is its last owner.
        drop(unsafe { Box::from_raw(self.0.0) });
    }
}

/// A memory region.
#[derive(Debug)]
pub(super) struct Registration {
    object: Object,
    extent: Extent<u8>,
    key: u32,
}

impl Registration {
    fn new(domain: &Domain, memory: Memory, access: Access) -> Result<Self, RdmaError> {
        let device = domain.device();
        let all = memory.extent.0;
        let asked = all.len() as u64;
        let limit = device.limits().region_bytes_max;
        if asked > limit {
            let what = "bytes in one memory region (max_mr_size)";
            return Err(RdmaError::Limit { what, asked, limit });
        }
        // SAFETY: the region's object holds the domain and the memory.
        let made = unsafe { device.nic().register(domain.0.handle, all, access) };
        let what = match access {
            Access::Device => "register device memory by address, which needs a peer memory driver",
            Access::DmaBuf(_) => "register this range of the dma-buf",
            _ => "register memory",
        };
        let (handle, key) = made.map_err(|error| device.refused(what, asked, error))?;
        device.pinned().fetch_add(asked, Ordering::Relaxed);
        Ok(Self {
            object: device.own(handle, (domain.clone(), memory)),
            extent: Extent(all),
            key,
        })
    }

    /// Allocates and registers memory for this host's work requests.
    pub(super) fn allocate(domain: &Domain, bytes: usize) -> Result<Arc<Self>, RdmaError> {
        let memory = Memory::pages(bytes).map_err(RdmaError::of("get memory"))?;
        Self::new(domain, memory, Access::Local).map(Arc::new)
    }

    /// A pointer to `bytes` bytes of the region, starting at `offset`.
    #[inline]
    pub(super) fn part(&self, offset: usize, bytes: usize) -> *mut [u8] {
        assert!(
            offset + bytes <= self.extent.0.len(),
            "a part lies within its region"
        );
        slice_from_raw_parts_mut(self.extent.0.cast::<u8>().wrapping_add(offset), bytes)
    }

    /// The same range as `part`, as a buffer for a work request.
    #[inline]
    pub(super) fn buffer(&self, offset: usize, bytes: usize) -> Buffer {
        let address = self.part(offset, bytes).cast::<u8>().expose_provenance() as u64;
        Buffer {
            address,
            bytes: bytes as u32,
            key: self.key,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let bytes = self.extent.0.len() as u64;
        self.object
            .device
            .pinned()
            .fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// A caller's buffer, registered so that READs write into it without a copy.
#[derive(Debug)]
pub struct Landing {
    memory: Memory,
    access: Access,
    /// The buffer's registrations, one for each device, and the device's distance from the GPU.
    regions: RwLock<Vec<(Arc<Registration>, u32)>>,
    /// The PCI address of the GPU that has the memory.
    gpu: RwLock<Option<String>>,
}

impl Landing {
    /// Registers `memory` for the readers of `domain`.
    ///
    /// # Errors
    /// `RdmaError` if the registration fails, or if the kernel is older than Linux 5.13, where a
    /// `fork` would separate the pages from the device.
    pub fn new(domain: &Domain, memory: Memory) -> Result<Self, RdmaError> {
        let landing = Self::unregistered(memory, Access::Local);
        landing.add(domain).map(|()| landing)
    }

    /// A buffer in device memory. No reader can write it before [`Landing::add`].
    #[must_use]
    pub fn in_device(memory: DeviceMemory) -> Self {
        Self::unregistered(memory.memory, memory.access)
    }

    fn unregistered(memory: Memory, access: Access) -> Self {
        Self {
            memory,
            access,
            regions: RwLock::default(),
            gpu: RwLock::default(),
        }
    }

    /// The buffer's size.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.memory.extent.0.len()
    }

    /// Whether it is device memory.
    #[must_use]
    pub fn is_on_device(&self) -> bool {
        self.access != Access::Local
    }

    /// The distance of a device from the buffer's GPU; `None` if it cannot write the buffer.
    #[must_use]
    pub fn distance(&self, device: &Device) -> Option<u32> {
        let regions = read_lock(&self.regions);
        let found = regions.iter().find(|own| own.0.object.device == *device);
        found.map(|(_, distance)| *distance)
    }

    /// Says which GPU has the memory.
    ///
    /// # Errors
    /// [`RdmaError::NoGpu`] if no card's distance from that address is known.
    pub fn set_gpu(&self, address: &str) -> Result<(), RdmaError> {
        let unknown = || RdmaError::NoGpu(address.into());
        // CUDA writes capitals, and `nvidia-smi` a domain of eight digits.
        let (domain, rest) = address.split_once(':').ok_or_else(unknown)?;
        let domain = u32::from_str_radix(domain, 16).map_err(|_| unknown())?;
        let name = format!("{domain:04x}:{}", rest.to_lowercase());
        let mut regions = write_lock(&self.regions);
        let distance = |own: &(Arc<Registration>, _)| own.0.object.nic().distance(&name);
        if !regions.iter().any(|own| distance(own).is_some()) {
            return Err(unknown());
        }
        for own in regions.iter_mut() {
            own.1 = distance(own).unwrap_or(FAR);
            own.0.object.device.note_gpu(own.1);
        }
        *write_lock(&self.gpu) = Some(name);
        Ok(())
    }

    /// Registers the buffer for the readers of another device too.
    ///
    /// # Errors
    /// As [`Landing::new`].
    pub fn add(&self, domain: &Domain) -> Result<(), RdmaError> {
        if self.on(domain.device()).is_some() {
            return Ok(());
        }
        if !domain.device().limits().fork_safe {
            let why = "registered pages are not fork-safe before Linux 5.13".into();
            return Err(RdmaError::Verb {
                what: "write a caller's memory",
                why,
            });
        }
        let region = Arc::new(Registration::new(domain, self.memory.share(), self.access)?);
        let mut regions = write_lock(&self.regions);
        let gpu = read_lock(&self.gpu);
        let distance = gpu
            .as_ref()
            .and_then(|gpu| region.object.nic().distance(gpu));
        let distance = distance.unwrap_or(FAR);
        if self.is_on_device() {
            domain.device().note_gpu(distance);
        }
        regions.push((region, distance));
        Ok(())
    }

    /// Drops the registrations on devices that have failed or were removed. Blocks.
    pub fn leave_ended(&self) {
        let mut regions = write_lock(&self.regions);
        let ended = Vec::from_iter(regions.extract_if(.., |own| own.0.object.device.has_ended()));
        drop((regions, ended));
    }

    pub(super) fn on(&self, device: &Device) -> Option<Arc<Registration>> {
        let regions = read_lock(&self.regions);
        let found = regions.iter().find(|own| own.0.object.device == *device);
        found.map(|(region, _)| Arc::clone(region))
    }

    /// The offset of `bytes` in this buffer, or `None` if they do not lie entirely within it.
    #[must_use]
    pub fn offset_of(&self, bytes: &[u8]) -> Option<usize> {
        let all = self.memory.extent.0;
        let offset = bytes.as_ptr().addr().checked_sub(all.addr())?;
        // The addresses of a dma-buf may equal those of a slice.
        (self.access == Access::Local && offset + bytes.len() <= all.len()).then_some(offset)
    }
}

/// Memory that peers may READ. Once this is dropped, every READ of it fails.
#[derive(Debug)]
pub struct RemoteMemory {
    registration: Registration,
    address: u64,
}

impl RemoteMemory {
    /// Registers the bytes of `owner` for the peers of `domain`'s pairs.
    ///
    /// # Errors
    /// `RdmaError::Limit` if the memory is too large for one region, `RdmaError::Memlock` if it
    /// cannot be locked, or `RdmaError::Verb` if the device refuses.
    pub fn new<T>(domain: &Domain, owner: Arc<T>) -> Result<Self, RdmaError>
    where
        T: AsRef<[ExposedByte]> + Send + Sync + 'static,
    {
        // The pointer stays valid while `owner` lives: the content of a shared `Arc` is neither
        // moved nor mutably borrowed.
        let bytes = T::as_ref(&owner);
        let all = slice_from_raw_parts_mut(bytes.as_ptr().cast_mut().cast(), bytes.len());
        let address = Device::fresh_address(all);
        let memory = Memory {
            extent: Extent(all),
            owner,
        };
        let registration = Registration::new(domain, memory, Access::RemoteRead(address))?;
        Ok(Self {
            registration,
            address,
        })
    }

    /// The remote address of the first byte, for use in READs.
    #[must_use]
    pub const fn address(&self) -> u64 {
        self.address
    }

    /// The remote key, for use in READs.
    #[must_use]
    pub const fn rkey(&self) -> u32 {
        self.registration.key
    }
}
