//! The verbs that mneme uses, as a trait, so that the safe wrappers also build without the feature
//! `rdma`. They are as unsafe as those of libibverbs.

use std::fmt::Debug;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::path::Path;

use mneme_proto::rdma::PairAddress;

use super::error::RdmaError;
use super::survey::PortFacts;

/// The limits of a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceLimits {
    /// The size of the largest memory region (`max_mr_size`).
    pub region_bytes_max: u64,
    /// Memory regions.
    pub regions_max: u32,
    /// Queue pairs.
    pub pairs_max: u32,
    /// Work requests in one send queue.
    pub depth_max: u32,
    /// READs under way on one pair, as initiator and as target (`max_rd_atomic`).
    pub reads_max: u8,
    /// Whether a `fork` leaves registered pages with the parent. Linux does so from 5.13 on.
    pub fork_safe: bool,
    /// Slots of one shared receive queue; 0 if the device has no such queues (`max_srq`).
    pub receives_max: u32,
}

impl DeviceLimits {
    /// Whether the device can receive frames. READs work in both directions even if it cannot.
    #[must_use]
    pub const fn takes_frames(&self) -> bool {
        self.receives_max as usize >= crate::limits::RDMA_RECEIVE_SLOTS
    }
}

/// Identifies an object that was created on a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Handle(pub(super) Kind, pub(super) usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Domain,
    Region,
    Completions,
    ReceiveQueue,
    Pair,
}

/// The access rights of registered memory. Remote writes are never allowed. The device may read and
/// write bytes in any order (relaxed ordering): mneme relies on checksums and on completions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// This host's work requests may read and write the memory.
    Local,
    /// As `Local`, for memory of a GPU or another device. The CPU cannot access its addresses.
    Device,
    /// As `Device`, for a range of this dma-buf. The addresses are offsets in it.
    DmaBuf(RawFd),
    /// Peers may read the memory, at this remote address.
    RemoteRead(u64),
}

/// A range of registered memory, with its local or its remote key.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Buffer {
    pub(super) address: u64,
    pub(super) bytes: u32,
    pub(super) key: u32,
}

/// The parameters for creating a queue pair.
#[derive(Debug, Clone, Copy)]
pub(super) struct PairSpec {
    pub(super) domain: Handle,
    pub(super) completions: Handle,
    pub(super) receives: Option<Handle>,
    /// The depth of the send queue.
    pub(super) depth: u32,
    /// Whether the peer may READ through this pair.
    pub(super) is_target: bool,
    /// The index of the partition's key in the port's table.
    pub(super) partition: u16,
}

/// A work request: a READ of `remote` into `local`, or without `remote` a SEND of `local`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Work {
    /// The local buffers, used in order. Empty ones are skipped.
    pub(super) local: [Buffer; 2],
    /// The remote address and key.
    pub(super) remote: Option<(u64, u32)>,
    /// Whether success generates a completion. That completion also covers all earlier requests.
    pub(super) signalled: bool,
    /// Whether a SEND's bytes go into the request itself, which saves the device a read of memory.
    pub(super) is_inline: bool,
}

/// The completion of a work request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Completion {
    /// The id that the request was posted with.
    pub(super) id: u64,
    /// The number of the request's queue pair.
    pub(super) pair: u32,
    /// The bytes that were received, or why it failed.
    pub(super) result: Result<u32, &'static str>,
}

/// One port of one device.
///
/// # Safety
/// Callers of the unsafe methods pass handles of this device and of the right kind that are not
/// destroyed. Memory stays mapped while it is registered. Nobody touches the buffers of posted
/// work until it has completed or its queue is destroyed.
pub(super) trait Nic: Debug + Send + Sync {
    fn limits(&self) -> DeviceLimits;

    /// Queries the port's current state and attributes.
    fn port(&self) -> Result<PortFacts, RdmaError>;

    /// Reads the device's events, and returns how many changes of its ports they have reported so
    /// far. `None` once the device or one of its queues has failed, or it is being removed.
    fn events(&self) -> Option<u64>;

    /// Waits until the kernel has destroyed all objects of a device that is being removed. Returns
    /// false if that is not known to have happened.
    fn wait_for_removal(&self) -> bool;

    /// The folder of sysfs that lists the devices of libibverbs.
    fn class_folder(&self) -> &Path;

    /// The distance to the PCI device with this address; `None` if sysfs lacks either device.
    fn distance(&self, address: &str) -> Option<u32>;

    /// The index of a partition's key in the port's table.
    fn partition(&self, key: u16) -> Option<u16>;

    /// The largest inline SEND that all queue pairs for frames created so far support.
    fn inline_bytes(&self) -> u32;

    fn create_domain(&self) -> io::Result<Handle>;

    /// Creates a completion queue, and a file descriptor for its interrupts (see [`Nic::arm`]).
    fn create_completions(&self, entries: u32) -> io::Result<(Handle, OwnedFd)>;

    unsafe fn create_receive_queue(&self, domain: Handle, entries: u32) -> io::Result<Handle>;

    /// Creates a queue pair, and returns its handle and its number.
    unsafe fn create_pair(&self, spec: &PairSpec) -> io::Result<(Handle, u32)>;

    /// Makes a pair ready to receive and to send. `gid` is the index of its own GID. The
    /// pair sends with the quality of service of `own`.
    unsafe fn connect(
        &self,
        pair: Handle,
        gid: u8,
        own: &PairAddress,
        peer: &PairAddress,
    ) -> io::Result<()>;

    /// Pins memory. Returns the region, and the key that `access` needs.
    unsafe fn register(
        &self,
        domain: Handle,
        memory: *mut [u8],
        access: Access,
    ) -> io::Result<(Handle, u32)>;

    /// Posts at most `RDMA_CHAIN_MAX` requests under one doorbell, and returns how many the queue
    /// had room for.
    unsafe fn post(&self, pair: Handle, id: u64, chain: &[Work]) -> io::Result<usize>;

    unsafe fn post_receive(&self, queue: Handle, id: u64, buffer: Buffer) -> io::Result<()>;

    /// Appends available completions to `into`, not necessarily all of them.
    unsafe fn poll(&self, queue: Handle, into: &mut Vec<Completion>);

    /// Drains the queue's file descriptor, and makes the next completion signal it.
    unsafe fn arm(&self, queue: Handle) -> io::Result<()>;

    /// Puts a pair into the error state: all its work fails.
    unsafe fn stop(&self, pair: Handle) -> io::Result<()>;

    /// Destroys an object. After a success the device accesses no memory on its behalf.
    unsafe fn destroy(&self, handle: Handle) -> io::Result<()>;
}
