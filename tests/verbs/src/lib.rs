//! A stand-in for `libibverbs.so.1`. It has no rules of its own: it passes each verb to the fabric
//! of a test (`tests/src/cards`). A copy of the library lies in the folder of each simulated host,
//! and so knows its host and its fabric.
//!
//! The functions have the contracts of those in `<infiniband/verbs.h>`, on which the `unsafe`
//! blocks rely. The memory of an object is never freed, so a use after its end reaches the fabric.

#![allow(missing_docs, clippy::missing_safety_doc, reason = "see the header")]

#[allow(unused, unexpected_cfgs, reason = "it is the product's file")]
#[path = "../../../crates/net/src/rdma/verbs/abi.rs"]
mod abi;
#[path = "../../src/cards/calls.rs"]
mod calls;
mod connection;
mod memory;

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::os::fd::IntoRawFd;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering};

use abi::*;
use calls::{
    Call, Completion, Described, Element, Handle, Kind, PairAttributes, PairSpec, Request,
};
use connection::{call, code, fail};

/// A structure of the header, followed by what the stand-in knows of it.
#[repr(C)]
struct Object<T> {
    raw: T,
    number: u32,
    /// The queue of a completion channel.
    queue: *mut ibv_cq,
    /// Whether that queue may have entries. The fabric sets it.
    flag: AtomicBool,
    memory: memory::Pinned,
}

fn flag(channel: *mut ibv_comp_channel) -> &'static AtomicBool {
    // SAFETY: as in `object`.
    unsafe { &(*channel.cast::<Object<ibv_comp_channel>>()).flag }
}

fn make<T>(made: Result<u32, c_int>, raw: impl FnOnce(u32) -> T) -> *mut T {
    let object = |number| Object {
        raw: raw(number),
        number,
        queue: null_mut(),
        flag: AtomicBool::new(false),
        memory: memory::Pinned::default(),
    };
    made.map_or_else(
        |error| fail(error, null_mut()),
        |number| Box::into_raw(Box::new(object(number))).cast(),
    )
}

fn object<T: 'static>(raw: *mut T) -> &'static mut Object<T> {
    // SAFETY: the header's contract: `make` has returned the pointer.
    unsafe { &mut *raw.cast() }
}

fn number<T: 'static>(raw: *mut T) -> u32 {
    // SAFETY: as in `object`.
    unsafe { (*raw.cast::<Object<T>>()).number }
}

fn destroy<T: 'static>(kind: Kind, raw: *mut T) -> c_int {
    let memory = std::mem::take(&mut object(raw).memory);
    code(call(&Call::Destroy {
        handle: (kind, number(raw)),
        has_holes: memory.has_holes(),
    }))
}

fn text<const N: usize>(text: &str) -> [c_char; N] {
    let mut bytes = text.bytes();
    std::array::from_fn(|_| bytes.next().unwrap_or(0) as c_char)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ibv_get_device_list(count: *mut c_int) -> *mut *mut ibv_device {
    let cards: Vec<[String; 3]> = call(&Call::List).unwrap_or_default();
    let device = |[name, folder, verbs_folder]: &[String; 3]| {
        make(Ok(0), |_| ibv_device {
            _names: text(name),
            ibdev_path: text(folder),
            dev_path: text(verbs_folder),
            ..ibv_device::default()
        })
    };
    // SAFETY: the header's contract.
    unsafe { *count = cards.len() as c_int };
    let list = Vec::from_iter(cards.iter().map(device).chain([null_mut()]));
    list.leak().as_mut_ptr()
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_free_device_list(_: *mut *mut ibv_device) {}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_get_device_name(device: *mut ibv_device) -> *const c_char {
    object(device).raw._names.as_ptr()
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_open_device(device: *mut ibv_device) -> *mut ibv_context {
    // SAFETY: `text` has ended the name with a zero.
    let name = unsafe { CStr::from_ptr(ibv_get_device_name(device)) };
    let opened = call(&Call::Open(name.to_string_lossy().into()));
    make(opened, |_| ibv_context {
        ops: ibv_context_ops {
            poll_cq: Some(poll_cq),
            req_notify_cq: Some(req_notify_cq),
            post_srq_recv: Some(post_srq_recv),
            post_send: Some(post_send),
            ..ibv_context_ops::default()
        },
        // SAFETY: it has no preconditions.
        async_fd: unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) },
        num_comp_vectors: 2,
        ..ibv_context::default()
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_close_device(context: *mut ibv_context) -> c_int {
    // SAFETY: the context owns the descriptor.
    unsafe { libc::close(object(context).raw.async_fd) };
    destroy(Kind::Context, context)
}

fn describe(context: *mut ibv_context) -> Result<Described, c_int> {
    let context = number(context);
    call(&Call::Describe { context })
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_query_device(context: *mut ibv_context, out: &mut ibv_device_attr) -> c_int {
    code(describe(context).map(|Described { limits, .. }| {
        *out = ibv_device_attr {
            max_mr_size: limits.region_bytes,
            max_qp: limits.pairs as c_int,
            max_qp_wr: limits.depth as c_int,
            max_mr: 1 << 18,
            max_qp_rd_atom: limits.reads.into(),
            max_qp_init_rd_atom: limits.reads.into(),
            max_srq: limits.receives.min(1 << 12) as c_int,
            max_srq_wr: limits.receives as c_int,
            phys_port_cnt: 1,
            ..ibv_device_attr::default()
        }
    }))
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_query_port(
    context: *mut ibv_context,
    _: u8,
    out: &mut ibv_port_attr,
) -> c_int {
    code(describe(context).map(|port| {
        out.state = if port.is_active { IBV_PORT_ACTIVE } else { 1 };
        // 4,096 B.
        (out.max_mtu, out.active_mtu) = (5, 5);
        out.gid_tbl_len = 1;
        out.lid = port.is_infiniband.into();
    }))
}

#[unsafe(no_mangle)]
pub extern "C" fn _ibv_query_gid_table(
    context: *mut ibv_context,
    out: &mut ibv_gid_entry,
) -> isize {
    let one = |port: Described| {
        out.gid.raw = port.gid;
        out.port_num = 1;
        out.gid_type = IBV_GID_TYPE_ROCE_V2 * u32::from(!port.is_infiniband);
        1
    };
    describe(context).map_or_else(|error| -error as isize, one)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_get_pkey_index(context: *mut ibv_context, _: u8, key: u16) -> c_int {
    let context = number(context);
    let key = u16::from_be(key);
    call(&Call::Partition { context, key }).unwrap_or_else(|error| fail(error, -1))
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_get_async_event(
    context: *mut ibv_context,
    out: &mut ibv_async_event,
) -> c_int {
    let context = number(context);
    match call::<(c_uint, Handle)>(&Call::Event { context }) {
        Ok((event_type, handle)) => {
            out.event_type = event_type;
            out._element = Box::into_raw(Box::new(handle)).expose_provenance();
            0
        }
        Err(error) => fail(error, -1),
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_ack_async_event(event: &ibv_async_event) {
    // SAFETY: `ibv_get_async_event` has stored the pointer, and nothing frees it.
    let handle = unsafe { *std::ptr::with_exposed_provenance(event._element) };
    code(call(&Call::Acknowledge(handle, 1)));
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_is_fork_initialized() -> c_uint {
    IBV_FORK_UNNEEDED
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_fork_init() -> c_int {
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_alloc_pd(context: *mut ibv_context) -> *mut ibv_pd {
    let context = number(context);
    make(call(&Call::CreateDomain { context }), |_| ibv_pd::default())
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_dealloc_pd(domain: *mut ibv_pd) -> c_int {
    destroy(Kind::Domain, domain)
}

fn register(domain: *mut ibv_pd, memory: memory::Pinned, address: u64, access: u32) -> *mut ibv_mr {
    let registered = call(&Call::Register(memory.region(
        number(domain),
        address,
        access,
    )));
    let region = make(registered, |key| ibv_mr {
        lkey: key,
        rkey: key,
        ..ibv_mr::default()
    });
    if !region.is_null() {
        object(region).memory = memory;
    }
    region
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_reg_mr(
    domain: *mut ibv_pd,
    first: *mut c_void,
    bytes: usize,
    access: c_uint,
) -> *mut ibv_mr {
    ibv_reg_mr_iova2(domain, first, bytes, first.addr() as u64, access)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_reg_mr_iova2(
    domain: *mut ibv_pd,
    first: *mut c_void,
    bytes: usize,
    address: u64,
    access: c_uint,
) -> *mut ibv_mr {
    let is_remote = access & IBV_ACCESS_REMOTE_READ != 0;
    let memory = memory::Pinned::at(first.expose_provenance(), bytes, is_remote);
    register(domain, memory, address, access)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_reg_dmabuf_mr(
    domain: *mut ibv_pd,
    offset: usize,
    bytes: usize,
    address: u64,
    file: c_int,
    access: c_uint,
) -> *mut ibv_mr {
    match memory::Pinned::of_file(file, offset, bytes) {
        Some(memory) => register(domain, memory, address, access),
        None => fail(libc::EINVAL, null_mut()),
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_dereg_mr(region: *mut ibv_mr) -> c_int {
    destroy(Kind::Region, region)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_create_comp_channel(context: *mut ibv_context) -> *mut ibv_comp_channel {
    let context = number(context);
    match connection::open(&Call::CreateChannel { context }) {
        Ok((stream, number)) => make(Ok(number), |_| ibv_comp_channel {
            fd: stream.into_raw_fd(),
            ..ibv_comp_channel::default()
        }),
        Err(error) => fail(error, null_mut()),
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_destroy_comp_channel(channel: *mut ibv_comp_channel) -> c_int {
    // SAFETY: the channel owns the descriptor.
    unsafe { libc::close(object(channel).raw.fd) };
    destroy(Kind::Channel, channel)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_create_cq(
    _: *mut ibv_context,
    entries: c_uint,
    _: *mut c_void,
    channel: *mut ibv_comp_channel,
) -> *mut ibv_cq {
    let made = call(&Call::CreateCompletions {
        flag: flag(channel).as_ptr().expose_provenance() as u64,
        channel: number(channel),
        entries,
    });
    object(channel).queue = make(made, |_| ibv_cq {
        channel,
        ..ibv_cq::default()
    });
    object(channel).queue
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_destroy_cq(queue: *mut ibv_cq) -> c_int {
    destroy(Kind::Completions, queue)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_get_cq_event(channel: *mut ibv_comp_channel, of: &mut *mut ibv_cq) -> c_int {
    let channel = object(channel);
    let mut byte = 0u8;
    // SAFETY: the buffer has one byte.
    if unsafe { libc::read(channel.raw.fd, (&raw mut byte).cast(), 1) } != 1 {
        return -1;
    }
    *of = channel.queue;
    code(call(&Call::Interrupted(number(channel.queue))))
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_ack_cq_events(queue: *mut ibv_cq, count: c_uint) {
    let handle = (Kind::Completions, number(queue));
    code(call(&Call::Acknowledge(handle, count)));
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_create_srq(domain: *mut ibv_pd, wanted: &ibv_srq_init_attr) -> *mut ibv_srq {
    let made = call(&Call::CreateReceives {
        domain: number(domain),
        entries: wanted.attr.max_wr,
    });
    make(made, |_| ibv_srq::default())
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_destroy_srq(queue: *mut ibv_srq) -> c_int {
    destroy(Kind::Receives, queue)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_create_qp(domain: *mut ibv_pd, wanted: &ibv_qp_init_attr) -> *mut ibv_qp {
    if wanted.qp_type != IBV_QPT_RC || wanted.send_cq != wanted.recv_cq {
        return fail(libc::EOPNOTSUPP, null_mut());
    }
    let made = call(&Call::CreatePair(PairSpec {
        domain: number(domain),
        completions: number(wanted.send_cq),
        receives: (!wanted.srq.is_null()).then(|| number(wanted.srq)),
        depth: wanted.cap.max_send_wr,
        elements: wanted.cap.max_send_sge,
        inline_bytes: wanted.cap.max_inline_data,
        signals_all: wanted.sq_sig_all != 0,
    }));
    make(made, |qp_num| ibv_qp {
        qp_num,
        ..ibv_qp::default()
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_modify_qp(pair: *mut ibv_qp, to: &ibv_qp_attr, mask: c_uint) -> c_int {
    let to = PairAttributes {
        state: to.qp_state,
        port: to.port_num,
        partition: to.pkey_index,
        access: to.qp_access_flags,
        mtu: to.path_mtu,
        peer: to.dest_qp_num,
        peer_gid: to.ah_attr.grh.dgid.raw,
        gid_index: to.ah_attr.grh.sgid_index,
        is_global: to.ah_attr.is_global != 0,
        traffic_class: to.ah_attr.grh.traffic_class,
        service_level: to.ah_attr.sl,
        first_received: to.rq_psn,
        first_sent: to.sq_psn,
        reads_served: to.max_dest_rd_atomic,
        reads_sent: to.max_rd_atomic,
    };
    let pair = number(pair);
    code(call(&Call::Modify { pair, mask, to }))
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_destroy_qp(pair: *mut ibv_qp) -> c_int {
    destroy(Kind::Pair, pair)
}

#[unsafe(no_mangle)]
pub extern "C" fn ibv_wc_status_str(status: c_uint) -> *const c_char {
    let text = match status {
        4 => c"local protection error",
        5 => c"Work Request Flushed Error",
        9 => c"remote invalid request error",
        10 => c"remote access error",
        12 => c"transport retry counter exceeded",
        _ => c"unknown",
    };
    text.as_ptr()
}

fn element(of: &ibv_sge) -> Element {
    Element {
        address: of.addr,
        bytes: of.length,
        key: of.lkey,
    }
}

unsafe extern "C" fn post_send(
    pair: *mut ibv_qp,
    first: *mut ibv_send_wr,
    refused: *mut *mut ibv_send_wr,
) -> c_int {
    // SAFETY: the header's contract: the chain, its lists and its inline bytes are readable.
    unsafe {
        let next = |work: &*mut ibv_send_wr| Some((**work).next).filter(|next| !next.is_null());
        let all = Vec::from_iter(std::iter::successors(Some(first), next));
        let request = |work: &ibv_send_wr| {
            let list = (!work.sg_list.is_null())
                .then(|| std::slice::from_raw_parts(work.sg_list, work.num_sge as usize));
            let bytes = |of: &ibv_sge| {
                let first = std::ptr::with_exposed_provenance::<u8>(of.addr as usize);
                std::slice::from_raw_parts(first, of.length as usize).to_vec()
            };
            let Remote { remote_addr, rkey } = work.wr.rdma;
            Request {
                id: work.wr_id,
                elements: list.map(|list| list.iter().map(element).collect()),
                remote: (work.opcode == IBV_WR_RDMA_READ).then_some((remote_addr, rkey)),
                is_signalled: work.send_flags & IBV_SEND_SIGNALED != 0,
                inline: (work.send_flags & IBV_SEND_INLINE != 0)
                    .then(|| list.into_iter().flatten().flat_map(bytes).collect()),
            }
        };
        let chain = all.iter().map(|work| request(&**work)).collect();
        let pair = number(pair);
        let (accepted, error): (usize, c_int) =
            call(&Call::Post { pair, chain }).unwrap_or_else(|error| (0, error));
        *refused = all.get(accepted).copied().unwrap_or(null_mut());
        error
    }
}

unsafe extern "C" fn post_srq_recv(
    queue: *mut ibv_srq,
    work: *mut ibv_recv_wr,
    _: *mut *mut ibv_recv_wr,
) -> c_int {
    // SAFETY: the header's contract. mneme posts one request of one element at a time.
    let (id, slot) = unsafe { ((*work).wr_id, element(&*(*work).sg_list)) };
    let queue = number(queue);
    code(call(&Call::PostReceive { queue, id, slot }))
}

unsafe extern "C" fn poll_cq(queue: *mut ibv_cq, most: c_int, out: *mut ibv_wc) -> c_int {
    // SAFETY: the header's contract.
    if !flag(unsafe { (*queue).channel }).swap(false, Ordering::SeqCst) {
        return 0;
    }
    let polled = call::<Vec<Completion>>(&Call::Poll {
        queue: number(queue),
        most: most as usize,
    });
    let Ok(polled) = polled else { return -1 };
    for (at, done) in polled.iter().enumerate() {
        let done = ibv_wc {
            wr_id: done.id,
            status: done.status,
            byte_len: done.bytes,
            qp_num: done.pair,
            ..ibv_wc::default()
        };
        // SAFETY: the header's contract: `out` has `most` entries.
        unsafe { out.add(at).write(done) };
    }
    polled.len() as c_int
}

extern "C" fn req_notify_cq(queue: *mut ibv_cq, _: c_int) -> c_int {
    let queue = number(queue);
    code(call(&Call::Arm { queue }))
}
