//! The structures and constants of `<infiniband/verbs.h>` that mneme uses, under their C names.
//!
//! They are part of the binary interface of `libibverbs.so.1`, which never changes. A field whose
//! name begins with `_` stands for fields that mneme neither reads nor sets. `header_test` has a C
//! compiler compare everything here with the system's header.
//!
//! With the feature `ibverbs`, the types are those of `ibverbs-sys`, and the build fails if a
//! declaration here differs from them.

#![allow(non_camel_case_types)]

use std::ffi::{c_char, c_int, c_uint, c_void};

#[cfg(feature = "ibverbs")]
use ibverbs_sys as chosen;
#[cfg(not(feature = "ibverbs"))]
use own as chosen;

pub(super) use chosen::{_compat_ibv_port_attr, ibv_gid};

/// Asserts that a field has the same offset and size in `ibverbs-sys`.
#[cfg(feature = "ibverbs")]
macro_rules! compare {
    ($name:ident: $($field:ident).+) => {{
        const fn bytes<S, F>(_: fn(S) -> F) -> usize {
            size_of::<F>()
        }
        use std::mem::offset_of;
        assert!(offset_of!(own::$name, $($field).+) == offset_of!(chosen::$name, $($field).+));
        #[allow(unused_unsafe, reason = "some fields are in unions")]
        // SAFETY: the closure is never called.
        let theirs = bytes(|whole: chosen::$name| unsafe { whole.$($field).+ });
        assert!(bytes(|whole: own::$name| whole.$($field).+) == theirs);
    }};
    ($name:ident: - $field:ident) => {};
}

/// Declares structures. `..` marks one that continues in C, where only the library knows its size.
/// `-` marks a field that `ibverbs-sys` does not expose under that name.
macro_rules! structures {
    ($(struct $name:ident {
        $($(- $($own:lifetime)?)? $field:ident: $type:ty,)* $(.. $($more:lifetime)?)?
    })*) => {
        #[allow(unused_imports, reason = "some are only parts of others")]
        pub(super) use chosen::{$($name),*};

        #[allow(dead_code, reason = "with `ibverbs` they are only compared")]
        mod own {
            use super::{Post, Remote, c_char, c_int, c_uint, c_void};

            pub type _compat_ibv_port_attr = ibv_port_attr;

            /// A union in C, whose other form is two 64-bit words.
            #[repr(C, align(8))]
            #[derive(Clone, Copy)]
            pub struct ibv_gid {
                pub raw: [u8; 16],
            }

            /// The union `wr` in `ibv_send_wr`.
            #[repr(C)]
            #[derive(Clone, Copy)]
            pub struct Target {
                pub rdma: Remote,
                _rest: [u64; 2],
            }

            $(
                #[repr(C)]
                #[derive(Clone, Copy)]
                pub struct $name {
                    $(pub $field: $type,)*
                }

                impl Default for $name {
                    fn default() -> Self {
                        // SAFETY: all fields are numbers, raw pointers or optional functions.
                        unsafe { std::mem::zeroed() }
                    }
                }
            )*
        }

        #[cfg(feature = "ibverbs")]
        const _: () = {
            $(
                let more = size_of::<chosen::$name>() - size_of::<own::$name>();
                assert!(more == 0 || !stringify!($(.. $($more)?)?).is_empty());
                $(compare!($name: $(- $($own)?)? $field);)*
            )*
            compare!(ibv_send_wr: wr.rdma.remote_addr);
            compare!(ibv_send_wr: wr.rdma.rkey);
        };

        #[cfg(test)]
        pub(super) const STRUCTURES: &[super::header_test::Structure] = {
            use {own::Target, std::mem::offset_of};
            &[$(super::header_test::Structure {
                name: stringify!($name),
                bytes: size_of::<own::$name>(),
                is_whole: stringify!($(.. $($more)?)?).is_empty(),
                fields: &[$(
                    (stringify!($field), offset_of!(own::$name, $field), size_of::<$type>()),
                )*],
            },)*]
        };
    };
}

/// Declares constants, each after the module or type that holds it in `ibverbs-sys`.
macro_rules! constants {
    ($($([$group:ident])? $name:ident = $value:expr,)*) => {
        $(pub(super) const $name: c_uint = $value;)*

        #[cfg(feature = "ibverbs")]
        const _: () = {$(
            // SAFETY: each is an integer of 32 bits, or a transparent wrapper of one.
            let theirs: c_uint = unsafe { std::mem::transmute_copy(&chosen::$($group::)?$name) };
            assert!($name == theirs);
        )*};

        #[cfg(test)]
        pub(super) const CONSTANTS: &[(&str, c_uint)] = &[$((stringify!($name), $name),)*];
    };
}

/// The member `rdma` of the union `wr` in `ibv_send_wr`.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Remote {
    pub remote_addr: u64,
    pub rkey: u32,
}

/// The accessors that `ibverbs-sys` has in place of fields.
#[cfg(not(feature = "ibverbs"))]
impl ibv_wc {
    pub(super) const fn wr_id(&self) -> u64 {
        self.wr_id
    }

    pub(super) const fn len(&self) -> usize {
        self.byte_len as usize
    }

    pub(super) fn error(&self) -> Option<(c_uint, u32)> {
        (self.status != IBV_WC_SUCCESS).then_some((self.status, self.vendor_err))
    }
}

type Post<Queue, Request> =
    Option<unsafe extern "C" fn(*mut Queue, *mut Request, *mut *mut Request) -> c_int>;

structures! {
    struct ibv_device {
        -_ops: [usize; 2],
        -_node_type: c_int,
        transport_type: c_int,
        -_names: [c_char; 128],
        dev_path: [c_char; 256],
        ibdev_path: [c_char; 256],
        ..
    }
    struct ibv_context {
        -_device: usize,
        ops: ibv_context_ops,
        -_cmd_fd: c_int,
        async_fd: c_int,
        num_comp_vectors: c_int,
        ..
    }
    struct ibv_context_ops {
        -_before_poll: [usize; 11],
        poll_cq: Option<unsafe extern "C" fn(*mut ibv_cq, c_int, *mut ibv_wc) -> c_int>,
        req_notify_cq: Option<unsafe extern "C" fn(*mut ibv_cq, c_int) -> c_int>,
        -_before_receive: [usize; 7],
        post_srq_recv: Post<ibv_srq, ibv_recv_wr>,
        -_before_send: [usize; 4],
        post_send: Post<ibv_qp, ibv_send_wr>,
        -_rest: [usize; 6],
    }
    struct ibv_device_attr {
        -_firmware_and_guids: [u64; 10],
        max_mr_size: u64,
        -_page_size_cap: u64,
        -_ids: [u32; 3],
        max_qp: c_int,
        max_qp_wr: c_int,
        -_before_mr: [c_int; 5],
        max_mr: c_int,
        -_max_pd: c_int,
        max_qp_rd_atom: c_int,
        -_before_init: [c_int; 2],
        max_qp_init_rd_atom: c_int,
        -_before_srq: [c_int; 13],
        max_srq: c_int,
        max_srq_wr: c_int,
        -_max_srq_sge: c_int,
        -_before_ports: [u8; 3],
        phys_port_cnt: u8,
    }
    // The exported `ibv_query_port` writes these 48 bytes, however long the header's structure is.
    struct ibv_port_attr {
        state: c_uint,
        max_mtu: c_uint,
        active_mtu: c_uint,
        gid_tbl_len: c_int,
        -_before_lid: [u16; 9],
        lid: u16,
        -_before_flags: [u8; 11],
        flags: u8,
        ..
    }
    struct ibv_gid_entry {
        gid: ibv_gid,
        gid_index: u32,
        port_num: u32,
        gid_type: u32,
        -_ndev_ifindex: u32,
    }
    struct ibv_async_event {
        -_element: usize,
        event_type: c_uint,
    }
    struct ibv_pd {
        -_context: usize,
        ..
    }
    struct ibv_srq {
        -_context: usize,
        ..
    }
    struct ibv_mr {
        -_before_handle: [usize; 4],
        -_handle: u32,
        lkey: u32,
        rkey: u32,
        ..
    }
    struct ibv_comp_channel {
        -_context: usize,
        fd: c_int,
        ..
    }
    struct ibv_cq {
        -_context: usize,
        channel: *mut ibv_comp_channel,
        ..
    }
    struct ibv_qp {
        -_before_handle: [usize; 6],
        -_handle: u32,
        qp_num: u32,
        ..
    }
    struct ibv_srq_attr {
        max_wr: u32,
        max_sge: u32,
        srq_limit: u32,
    }
    struct ibv_srq_init_attr {
        srq_context: *mut c_void,
        attr: ibv_srq_attr,
    }
    struct ibv_qp_cap {
        max_send_wr: u32,
        max_recv_wr: u32,
        max_send_sge: u32,
        max_recv_sge: u32,
        max_inline_data: u32,
    }
    struct ibv_qp_init_attr {
        qp_context: *mut c_void,
        send_cq: *mut ibv_cq,
        recv_cq: *mut ibv_cq,
        srq: *mut ibv_srq,
        cap: ibv_qp_cap,
        qp_type: c_uint,
        sq_sig_all: c_int,
    }
    struct ibv_global_route {
        dgid: ibv_gid,
        flow_label: u32,
        sgid_index: u8,
        hop_limit: u8,
        traffic_class: u8,
    }
    struct ibv_ah_attr {
        grh: ibv_global_route,
        dlid: u16,
        sl: u8,
        -_path_bits_and_rate: [u8; 2],
        is_global: u8,
        port_num: u8,
    }
    struct ibv_qp_attr {
        qp_state: c_uint,
        -_cur_qp_state: c_uint,
        path_mtu: c_uint,
        -_before_psn: [u32; 2],
        rq_psn: u32,
        sq_psn: u32,
        dest_qp_num: u32,
        qp_access_flags: c_uint,
        -_cap: ibv_qp_cap,
        ah_attr: ibv_ah_attr,
        -_alt_ah_attr: ibv_ah_attr,
        pkey_index: u16,
        -_before_atomics: [u8; 4],
        max_rd_atomic: u8,
        max_dest_rd_atomic: u8,
        min_rnr_timer: u8,
        port_num: u8,
        timeout: u8,
        retry_cnt: u8,
        rnr_retry: u8,
        -_alternate: [u8; 2],
        -_rate_limit: u32,
    }
    struct ibv_sge {
        addr: u64,
        length: u32,
        lkey: u32,
    }
    struct ibv_send_wr {
        wr_id: u64,
        next: *mut ibv_send_wr,
        sg_list: *mut ibv_sge,
        num_sge: c_int,
        opcode: c_uint,
        send_flags: c_uint,
        -_imm_data: u32,
        wr: Target,
        -_rest: [u64; 7],
    }
    struct ibv_recv_wr {
        wr_id: u64,
        next: *mut ibv_recv_wr,
        sg_list: *mut ibv_sge,
        num_sge: c_int,
    }
    struct ibv_wc {
        -wr_id: u64,
        -status: c_uint,
        -_opcode: c_uint,
        -vendor_err: u32,
        -byte_len: u32,
        -_imm_data: u32,
        qp_num: u32,
        -_rest: [u32; 4],
    }
}

constants! {
    IBV_TRANSPORT_IB = 0,
    IBV_FORK_DISABLED = 0,
    IBV_FORK_UNNEEDED = 2,
    [ibv_port_state] IBV_PORT_ACTIVE = 4,
    IBV_GID_TYPE_ROCE_V1 = 1,
    IBV_GID_TYPE_ROCE_V2 = 2,

    IBV_EVENT_CQ_ERR = 0,
    IBV_EVENT_DEVICE_FATAL = 8,
    IBV_EVENT_PORT_ACTIVE = 9,
    IBV_EVENT_PORT_ERR = 10,
    IBV_EVENT_LID_CHANGE = 11,
    IBV_EVENT_PKEY_CHANGE = 12,
    IBV_EVENT_SRQ_ERR = 14,
    IBV_EVENT_GID_CHANGE = 18,

    [ibv_access_flags] IBV_ACCESS_LOCAL_WRITE = 1,
    [ibv_access_flags] IBV_ACCESS_REMOTE_READ = 1 << 2,
    [ibv_access_flags] IBV_ACCESS_RELAXED_ORDERING = 1 << 20,

    [ibv_qp_type] IBV_QPT_RC = 2,
    [ibv_qp_state] IBV_QPS_INIT = 1,
    [ibv_qp_state] IBV_QPS_RTR = 2,
    [ibv_qp_state] IBV_QPS_RTS = 3,
    [ibv_qp_state] IBV_QPS_ERR = 6,

    [ibv_qp_attr_mask] IBV_QP_STATE = 1,
    [ibv_qp_attr_mask] IBV_QP_ACCESS_FLAGS = 1 << 3,
    [ibv_qp_attr_mask] IBV_QP_PKEY_INDEX = 1 << 4,
    [ibv_qp_attr_mask] IBV_QP_PORT = 1 << 5,
    [ibv_qp_attr_mask] IBV_QP_AV = 1 << 7,
    [ibv_qp_attr_mask] IBV_QP_PATH_MTU = 1 << 8,
    [ibv_qp_attr_mask] IBV_QP_TIMEOUT = 1 << 9,
    [ibv_qp_attr_mask] IBV_QP_RETRY_CNT = 1 << 10,
    [ibv_qp_attr_mask] IBV_QP_RNR_RETRY = 1 << 11,
    [ibv_qp_attr_mask] IBV_QP_RQ_PSN = 1 << 12,
    [ibv_qp_attr_mask] IBV_QP_MAX_QP_RD_ATOMIC = 1 << 13,
    [ibv_qp_attr_mask] IBV_QP_MIN_RNR_TIMER = 1 << 15,
    [ibv_qp_attr_mask] IBV_QP_SQ_PSN = 1 << 16,
    [ibv_qp_attr_mask] IBV_QP_MAX_DEST_RD_ATOMIC = 1 << 17,
    [ibv_qp_attr_mask] IBV_QP_DEST_QPN = 1 << 20,

    [ibv_wr_opcode] IBV_WR_SEND = 2,
    [ibv_wr_opcode] IBV_WR_RDMA_READ = 4,
    [ibv_send_flags] IBV_SEND_SIGNALED = 1 << 1,
    [ibv_send_flags] IBV_SEND_INLINE = 1 << 3,
    [ibv_wc_status] IBV_WC_SUCCESS = 0,
}
