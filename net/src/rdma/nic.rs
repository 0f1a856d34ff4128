//! The verbs that mneme uses. They are as unsafe as the library's; what makes them safe stands
//! above this trait, and so runs on the fake NIC too.

use std::fmt::Debug;
use std::io;
use std::os::fd::OwnedFd;

use mneme_proto::rdma::PairAddress;

use super::error::RdmaError;

/// What a device can do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceLimits {
    /// Of one memory region (`max_mr_size`).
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
}

/// Something that a device has made.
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

/// Who may do what with registered memory. Nobody may ever write it from another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// This host's work requests read and write it.
    Local,
    /// Peers read it, under this address.
    RemoteRead(u64),
}

/// A range of registered memory, with its local or its remote key.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Buffer {
    pub(super) address: u64,
    pub(super) bytes: u32,
    pub(super) key: u32,
}

/// What a queue pair is made of.
#[derive(Debug, Clone, Copy)]
pub(super) struct PairSpec {
    pub(super) domain: Handle,
    pub(super) completions: Handle,
    pub(super) receives: Option<Handle>,
    /// Of its send queue.
    pub(super) depth: u32,
    /// Whether its peer may READ.
    pub(super) is_target: bool,
}

/// A work request: a READ of `remote` into `local`, or without `remote` a SEND of `local`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Work {
    /// One after the other; empty ones do not count.
    pub(super) local: [Buffer; 2],
    /// Address and key.
    pub(super) remote: Option<(u64, u32)>,
    /// Whether its success makes a completion, which stands for all work before it too.
    pub(super) signalled: bool,
}

/// The end of a work request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Completion {
    /// As it was posted.
    pub(super) id: u64,
    /// The number of its pair.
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

    /// GID, LID and MTU of the port at this moment.
    fn address(&self) -> Result<PairAddress, RdmaError>;

    fn create_domain(&self) -> io::Result<Handle>;

    /// A completion queue, and a file that becomes readable as [`Nic::arm`] says.
    fn create_completions(&self, entries: u32) -> io::Result<(Handle, OwnedFd)>;

    unsafe fn create_receive_queue(&self, domain: Handle, entries: u32) -> io::Result<Handle>;

    /// A pair and its number.
    unsafe fn create_pair(&self, spec: &PairSpec) -> io::Result<(Handle, u32)>;

    /// Makes a pair ready to receive and to send.
    unsafe fn connect(&self, pair: Handle, own: &PairAddress, peer: &PairAddress)
    -> io::Result<()>;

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

    /// Appends some of the completions that are there.
    unsafe fn poll(&self, queue: Handle, into: &mut Vec<Completion>);

    /// Empties the queue's file, and has the next completion make it readable.
    unsafe fn arm(&self, queue: Handle) -> io::Result<()>;

    /// Puts a pair into the error state: all its work fails.
    unsafe fn stop(&self, pair: Handle) -> io::Result<()>;

    /// After a success the device touches no memory on behalf of it.
    unsafe fn destroy(&self, handle: Handle) -> io::Result<()>;
}
