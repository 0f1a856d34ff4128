//! The verbs of a real device. On-demand paging is not requested.

mod abi;
mod context;
#[cfg(test)]
mod header_test;
mod library;
#[cfg(feature = "ibverbs")]
pub(super) mod loopback;
mod sysfs;

use std::ffi::{c_int, c_uint};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};

use mneme_proto::rdma::{PairAddress, Qos};

use super::choice::DeviceChoice;
use super::device::Device;
use super::error::RdmaError;
use super::nic::{Access, Buffer, Completion, DeviceLimits, Handle, Kind, Nic, PairSpec, Work};
use super::survey::PortFacts;
use crate::limits::{RDMA_ACK_TIMEOUT, RDMA_CHAIN_MAX, RDMA_INLINE_BYTES, RDMA_RNR_TIMER};
use abi::*;
use context::{Context, check, made};
use library::Library;

/// Completions taken at a time.
const POLLED_MAX: usize = 32;

pub(super) fn survey() -> Result<Vec<PortFacts>, RdmaError> {
    let contexts = Context::all(Library::get()?, &|_| true)?;
    let ports: Result<Vec<_>, _> = contexts.iter().map(Context::ports).collect();
    Ok(ports?.concat())
}

/// Opens the chosen ports of the devices that are `wanted`.
pub(super) fn open(
    choice: &DeviceChoice,
    wanted: &dyn Fn(&str) -> bool,
) -> Result<Vec<Device>, RdmaError> {
    let mut devices = Vec::new();
    let mut fault = None;
    let library = choice
        .library
        .as_deref()
        .map_or_else(Library::get, Library::at)?;
    for context in Context::all(library, &|name| choice.names(name) && wanted(name))? {
        let context = Arc::new(context);
        let ports = context
            .ports()
            .map_err(|error| fault = Some(error))
            .unwrap_or_default();
        for PortFacts { device, port, .. } in ports.into_iter().filter(|port| choice.allows(port)) {
            let nic = Verbs {
                context: Arc::clone(&context),
                port,
                next_vector: AtomicU32::new(0),
                inline_bytes: AtomicU32::new(u32::MAX),
            };
            devices.push(Device::new(format!("{device},port={port}"), nic, choice));
        }
    }
    fault
        .filter(|_| devices.is_empty())
        .map_or(Ok(devices), Err)
}

/// Prepares libibverbs for `fork`. Before Linux 5.13, a fork separates the pages of a driver's
/// queues from the device, unless the library excludes them from the child.
pub(super) fn allow_fork() {
    static ONCE: Once = Once::new();
    if let Ok(library) = Library::get() {
        // SAFETY: both calls run only once. `ibv_fork_init` fails without effect if another user of
        // the library has already registered memory.
        ONCE.call_once(|| unsafe {
            if (library.ibv_is_fork_initialized)() == IBV_FORK_DISABLED {
                (library.ibv_fork_init)();
            }
        });
    }
}

#[derive(Debug)]
struct Verbs {
    context: Arc<Context>,
    port: u8,
    /// Assigns completion queues to the device's interrupt vectors round-robin.
    next_vector: AtomicU32,
    /// The least inline size that a pair for frames was created with.
    inline_bytes: AtomicU32,
}

fn handle<T>(kind: Kind, pointer: *mut T) -> Handle {
    Handle(kind, pointer.expose_provenance())
}

fn raw<T>(handle: Handle) -> *mut T {
    with_exposed_provenance_mut(handle.1)
}

fn element(buffer: Buffer) -> ibv_sge {
    ibv_sge {
        addr: buffer.address,
        length: buffer.bytes,
        lkey: buffer.key,
    }
}

impl Verbs {
    /// The driver's data path.
    fn driver(&self) -> &ibv_context_ops {
        // SAFETY: the context is open, and its functions are set once.
        unsafe { &(*self.context.raw).ops }
    }

    /// # Safety
    /// `pair` is a live pair of this device.
    unsafe fn modify(&self, pair: Handle, mut to: ibv_qp_attr, fields: c_uint) -> io::Result<()> {
        let fields = (fields | IBV_QP_STATE) as c_int;
        // SAFETY: the caller's contract.
        check(unsafe { (self.context.library.ibv_modify_qp)(raw(pair), &raw mut to, fields) })
    }

    fn route_to(&self, gid: u8, qos: Qos, peer: &PairAddress) -> ibv_ah_attr {
        ibv_ah_attr {
            grh: ibv_global_route {
                dgid: ibv_gid { raw: peer.gid },
                flow_label: 0,
                sgid_index: gid,
                hop_limit: u8::MAX,
                traffic_class: qos.traffic_class.unwrap_or(0),
            },
            dlid: peer.lid,
            sl: qos.service_level.unwrap_or(0) & 0xf,
            // Set even within an InfiniBand subnet: virtual functions share a LID and need a GRH.
            is_global: 1,
            port_num: self.port,
            ..ibv_ah_attr::default()
        }
    }

    /// Creates a queue pair in the reset state. No verb reports a device's limit of inline data, so
    /// a pair for frames retries with smaller sizes until one is accepted.
    ///
    /// # Safety
    /// The handles in `spec` are live objects of this device.
    unsafe fn create_queue_pair(&self, spec: &PairSpec) -> io::Result<*mut ibv_qp> {
        let receives = u32::from(spec.receives.is_none());
        let most = spec.receives.map_or(0, |_| self.inline_bytes());
        let mut pair = Err(io::ErrorKind::InvalidInput.into());
        for inline_bytes in RDMA_INLINE_BYTES.into_iter().filter(|bytes| *bytes <= most) {
            let mut wanted = ibv_qp_init_attr {
                send_cq: raw(spec.completions),
                recv_cq: raw(spec.completions),
                srq: spec.receives.map_or(null_mut(), raw),
                cap: ibv_qp_cap {
                    max_send_wr: spec.depth,
                    max_send_sge: 2,
                    max_recv_wr: receives,
                    max_recv_sge: receives,
                    max_inline_data: inline_bytes,
                },
                qp_type: IBV_QPT_RC,
                // `sq_sig_all` must stay 0. Otherwise mlx5 has the CPU copy the bytes of small
                // READs out of their completions, which it cannot do for device memory.
                ..ibv_qp_init_attr::default()
            };
            // SAFETY: the caller's contract.
            pair = made(unsafe {
                (self.context.library.ibv_create_qp)(raw(spec.domain), &raw mut wanted)
            });
            if pair.is_ok() {
                if spec.receives.is_some() {
                    self.inline_bytes.fetch_min(inline_bytes, Ordering::Relaxed);
                }
                break;
            }
        }
        pair
    }
}

const DRIVER: &str = "libibverbs sets every function of a context";

impl Nic for Verbs {
    fn limits(&self) -> DeviceLimits {
        self.context.limits
    }

    fn port(&self) -> Result<PortFacts, RdmaError> {
        Ok(self
            .context
            .ports()?
            .swap_remove(usize::from(self.port) - 1))
    }

    fn events(&self) -> Option<u64> {
        self.context.events()
    }

    fn wait_for_removal(&self) -> bool {
        self.context.wait_for_removal()
    }

    fn class_folder(&self) -> &Path {
        self.context.verbs_folder.parent()
    }

    fn distance(&self, address: &str) -> Option<u32> {
        self.context.folder.distance(address)
    }

    fn partition(&self, key: u16) -> Option<u16> {
        const FULL_MEMBER: u16 = 0x8000;
        let find = self.context.library.ibv_get_pkey_index;
        let context = self.context.raw;
        // SAFETY: the context is open.
        let index = |key: u16| u16::try_from(unsafe { find(context, self.port, key.to_be()) }).ok();
        index(key | FULL_MEMBER).or_else(|| index(key & !FULL_MEMBER))
    }

    fn inline_bytes(&self) -> u32 {
        self.inline_bytes.load(Ordering::Relaxed)
    }

    fn create_domain(&self) -> io::Result<Handle> {
        // SAFETY: the context is open.
        let domain = made(unsafe { (self.context.library.ibv_alloc_pd)(self.context.raw) })?;
        Ok(handle(Kind::Domain, domain))
    }

    fn create_completions(&self, entries: u32) -> io::Result<(Handle, OwnedFd)> {
        let library = self.context.library;
        let context = self.context.raw;
        let turn = self.next_vector.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the context is open. The channel is destroyed with its queue, or here if the
        // queue cannot be created.
        unsafe {
            let vector = (turn % (*context).num_comp_vectors.max(1) as u32) as c_int;
            let channel = made((library.ibv_create_comp_channel)(context))?;
            let file = BorrowedFd::borrow_raw((*channel).fd).try_clone_to_owned();
            let queue = file.and_then(|file| {
                rustix::io::ioctl_fionbio(&file, true)?;
                let queue =
                    (library.ibv_create_cq)(context, entries as c_int, null_mut(), channel, vector);
                Ok((handle(Kind::Completions, made(queue)?), file))
            });
            if queue.is_err() {
                (library.ibv_destroy_comp_channel)(channel);
            }
            queue
        }
    }

    unsafe fn create_receive_queue(&self, domain: Handle, entries: u32) -> io::Result<Handle> {
        let mut wanted = ibv_srq_init_attr::default();
        wanted.attr.max_wr = entries;
        wanted.attr.max_sge = 1;
        // SAFETY: the trait's contract.
        let queue = unsafe { (self.context.library.ibv_create_srq)(raw(domain), &raw mut wanted) };
        Ok(handle(Kind::ReceiveQueue, made(queue)?))
    }

    unsafe fn create_pair(&self, spec: &PairSpec) -> io::Result<(Handle, u32)> {
        let initial = ibv_qp_attr {
            qp_state: IBV_QPS_INIT,
            port_num: self.port,
            pkey_index: spec.partition,
            qp_access_flags: if spec.is_target {
                IBV_ACCESS_REMOTE_READ
            } else {
                0
            },
            ..ibv_qp_attr::default()
        };
        let fields = IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS;
        // SAFETY: the trait's contract; the pair is new.
        unsafe {
            let made = self.create_queue_pair(spec)?;
            let pair = handle(Kind::Pair, made);
            self.modify(pair, initial, fields)
                .inspect_err(|_| drop(self.destroy(pair)))?;
            Ok((pair, (*made).qp_num))
        }
    }

    unsafe fn connect(
        &self,
        pair: Handle,
        gid: u8,
        own: &PairAddress,
        peer: &PairAddress,
    ) -> io::Result<()> {
        let receiving = ibv_qp_attr {
            qp_state: IBV_QPS_RTR,
            ah_attr: self.route_to(gid, own.qos, peer),
            path_mtu: (own.mtu_bytes / 128).max(2).ilog2(),
            dest_qp_num: peer.number,
            rq_psn: peer.first_packet,
            max_dest_rd_atomic: own.reads_max,
            min_rnr_timer: RDMA_RNR_TIMER,
            ..ibv_qp_attr::default()
        };
        let fields = IBV_QP_AV
            | IBV_QP_PATH_MTU
            | IBV_QP_DEST_QPN
            | IBV_QP_RQ_PSN
            | IBV_QP_MAX_DEST_RD_ATOMIC
            | IBV_QP_MIN_RNR_TIMER;
        // SAFETY: the trait's contract.
        unsafe { self.modify(pair, receiving, fields) }?;
        let sending = ibv_qp_attr {
            qp_state: IBV_QPS_RTS,
            sq_psn: own.first_packet,
            max_rd_atomic: own.reads_max,
            timeout: RDMA_ACK_TIMEOUT,
            // Not 7, which Soft-RoCE interprets as unlimited.
            retry_cnt: 6,
            // 7 means unlimited: a shared receive queue stays empty while its thread is busy.
            rnr_retry: 7,
            ..ibv_qp_attr::default()
        };
        let fields = IBV_QP_SQ_PSN
            | IBV_QP_MAX_QP_RD_ATOMIC
            | IBV_QP_TIMEOUT
            | IBV_QP_RETRY_CNT
            | IBV_QP_RNR_RETRY;
        // SAFETY: the trait's contract.
        unsafe { self.modify(pair, sending, fields) }
    }

    unsafe fn register(
        &self,
        domain: Handle,
        memory: *mut [u8],
        to: Access,
    ) -> io::Result<(Handle, u32)> {
        let (address, rights) = match to {
            Access::RemoteRead(address) => (address, IBV_ACCESS_REMOTE_READ),
            _ => (memory.addr() as u64, IBV_ACCESS_LOCAL_WRITE),
        };
        // The flag is optional: a kernel or device that lacks it ignores it.
        let rights = rights | IBV_ACCESS_RELAXED_ORDERING;
        let library = self.context.library;
        let domain = raw(domain);
        let bytes = memory.len();
        // SAFETY: the trait's contract; the region is new.
        unsafe {
            let region = made(match to {
                // The offset is also the address, because both must lie at one place of a page.
                Access::DmaBuf(file) => {
                    (library.ibv_reg_dmabuf_mr)(domain, address, bytes, address, file, rights as _)
                }
                _ => (library.ibv_reg_mr_iova2)(domain, memory.cast(), bytes, address, rights),
            })?;
            let key = match to {
                Access::RemoteRead(_) => (*region).rkey,
                _ => (*region).lkey,
            };
            Ok((handle(Kind::Region, region), key))
        }
    }

    unsafe fn post(&self, pair: Handle, id: u64, chain: &[Work]) -> io::Result<usize> {
        assert!((1..=RDMA_CHAIN_MAX).contains(&chain.len()));
        let mut requests = MaybeUninit::<[ibv_send_wr; RDMA_CHAIN_MAX]>::uninit();
        let mut elements = MaybeUninit::<[ibv_sge; 2 * RDMA_CHAIN_MAX]>::uninit();
        let first = requests.as_mut_ptr().cast::<ibv_send_wr>();
        let mut next_element = elements.as_mut_ptr().cast::<ibv_sge>();
        for (at, work) in chain.iter().enumerate() {
            let mut request = ibv_send_wr {
                wr_id: id,
                sg_list: next_element,
                opcode: IBV_WR_SEND,
                ..ibv_send_wr::default()
            };
            if at + 1 < chain.len() {
                request.next = first.wrapping_add(at + 1);
            }
            if work.signalled {
                request.send_flags = IBV_SEND_SIGNALED;
            }
            if work.is_inline {
                request.send_flags |= IBV_SEND_INLINE;
            }
            if let Some((address, rkey)) = work.remote {
                request.opcode = IBV_WR_RDMA_READ;
                request.wr.rdma.remote_addr = address;
                request.wr.rdma.rkey = rkey;
            }
            for buffer in work.local.into_iter().filter(|buffer| buffer.bytes > 0) {
                // SAFETY: there are two elements for each request.
                unsafe { next_element.write(element(buffer)) };
                next_element = next_element.wrapping_add(1);
                request.num_sge += 1;
            }
            // irdma takes the first element of any list that is not null, whatever its length.
            if request.num_sge == 0 {
                request.sg_list = null_mut();
            }
            // SAFETY: the chain is no longer than the array.
            unsafe { first.add(at).write(request) };
        }
        let mut refused = null_mut();
        // SAFETY: the trait's contract. The driver copies the requests, all of which were written.
        let code =
            unsafe { self.driver().post_send.expect(DRIVER)(raw(pair), first, &raw mut refused) };
        match check(code) {
            Ok(()) => Ok(chain.len()),
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory && !refused.is_null() => {
                Ok((refused.addr() - first.addr()) / size_of::<ibv_send_wr>())
            }
            Err(error) => Err(error),
        }
    }

    unsafe fn post_receive(&self, queue: Handle, id: u64, buffer: Buffer) -> io::Result<()> {
        let mut element = element(buffer);
        let mut refused = null_mut();
        let mut request = ibv_recv_wr {
            wr_id: id,
            next: null_mut(),
            sg_list: &raw mut element,
            num_sge: 1,
        };
        let post = self.driver().post_srq_recv.expect(DRIVER);
        // SAFETY: the trait's contract. The driver copies the request.
        check(unsafe { post(raw(queue), &raw mut request, &raw mut refused) })
    }

    unsafe fn poll(&self, queue: Handle, into: &mut Vec<Completion>) {
        let mut polled = [ibv_wc::default(); POLLED_MAX];
        let poll = self.driver().poll_cq.expect(DRIVER);
        // SAFETY: the trait's contract; `polled` has the length that is passed.
        let count = unsafe { poll(raw(queue), POLLED_MAX as c_int, polled.as_mut_ptr()) };
        // A failed queue returns no completions. The device reports it by an event.
        into.extend(
            polled[..count.max(0) as usize]
                .iter()
                .map(|done| Completion {
                    id: done.wr_id(),
                    pair: done.qp_num,
                    result: match done.error() {
                        None => Ok(done.len() as u32),
                        Some((status, _)) => Err(self.context.library.status(status)),
                    },
                }),
        );
    }

    unsafe fn arm(&self, queue: Handle) -> io::Result<()> {
        let library = self.context.library;
        let queue = raw::<ibv_cq>(queue);
        let mut of = null_mut();
        let mut context = null_mut();
        // SAFETY: the trait's contract. The channel is this queue's alone, and does not block.
        unsafe {
            while (library.ibv_get_cq_event)((*queue).channel, &raw mut of, &raw mut context) == 0 {
                (library.ibv_ack_cq_events)(queue, 1);
            }
            check(self.driver().req_notify_cq.expect(DRIVER)(queue, 0))
        }
    }

    unsafe fn stop(&self, pair: Handle) -> io::Result<()> {
        let failed = ibv_qp_attr {
            qp_state: IBV_QPS_ERR,
            ..ibv_qp_attr::default()
        };
        // SAFETY: the trait's contract.
        unsafe { self.modify(pair, failed, 0) }
    }

    unsafe fn destroy(&self, handle: Handle) -> io::Result<()> {
        let library = self.context.library;
        // SAFETY: the trait's contract.
        check(unsafe {
            match handle.0 {
                Kind::Domain => (library.ibv_dealloc_pd)(raw(handle)),
                Kind::Region => (library.ibv_dereg_mr)(raw(handle)),
                Kind::ReceiveQueue => (library.ibv_destroy_srq)(raw(handle)),
                Kind::Pair => (library.ibv_destroy_qp)(raw(handle)),
                Kind::Completions => {
                    let channel = (*raw::<ibv_cq>(handle)).channel;
                    if let Err(error) = check((library.ibv_destroy_cq)(raw(handle))) {
                        // Close the channel's descriptor, which libibverbs leaks when it cannot
                        // destroy the queue. The descriptor is never used again: a handle is
                        // destroyed once, and the poller has a duplicate.
                        drop(OwnedFd::from_raw_fd((*channel).fd));
                        return Err(error);
                    }
                    (library.ibv_destroy_comp_channel)(channel)
                }
            }
        })
    }
}
