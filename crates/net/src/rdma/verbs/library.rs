//! libibverbs, loaded when it is first needed. Nothing is linked against it, so a program builds
//! and starts where the library is missing. The data path needs none of these functions: it calls
//! the driver through the device's context.
//!
//! The `ibverbs` crate expects to be linked against the library. With that feature, each function
//! is therefore also defined here under its C name, as a forwarder. These symbols are hidden, so
//! other users of libibverbs in the process, such as NCCL, never see them.

use std::ffi::{CStr, CString, c_char, c_int, c_uint, c_void};
use std::path::Path;
use std::sync::OnceLock;

use super::abi::*;
use crate::rdma::error::RdmaError;

#[cfg(all(feature = "ibverbs", target_arch = "x86_64"))]
macro_rules! jump {
    () => {
        "jmp {}"
    };
}
#[cfg(all(feature = "ibverbs", target_arch = "aarch64"))]
macro_rules! jump {
    () => {
        "b {}"
    };
}

macro_rules! library {
    ($($name:ident($($value:ident: $argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The library's functions.
        #[derive(Debug)]
        #[allow(dead_code, reason = "only `ibverbs` calls `ibv_reg_mr`")]
        pub(super) struct Library {
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        /// The name, argument types and result type of each function.
        #[cfg(test)]
        pub(super) const FUNCTIONS: &[(&str, &[&str], &str)] =
            &[$((stringify!($name), &[$(stringify!($argument)),*], stringify!($($result)?)),)*];

        impl Library {
            fn of(handle: *mut c_void) -> Result<Self, String> {
                Ok(Self {$($name: {
                    type Function = unsafe extern "C" fn($($argument),*) $(-> $result)?;
                    let name = concat!(stringify!($name), "\0").as_ptr().cast();
                    let found: Option<Function> =
                        // SAFETY: the library is never closed, and its symbol is such a function.
                        unsafe { std::mem::transmute(libc::dlsym(handle, name)) };
                    found.ok_or("libibverbs is too old: install rdma-core 35 or later")?
                },)*})
            }
        }

        $(
            // The signature is that of `ibverbs-sys`.
            #[cfg(feature = "ibverbs")]
            const _: [unsafe extern "C" fn($($argument),*) $(-> $result)?; 2] =
                [$name, ibverbs_sys::$name];

            #[cfg(feature = "ibverbs")]
            unsafe extern "C" fn $name($($value: $argument),*) $(-> $result)? {
                let library = Library::get().expect("`ibverbs` is called only once it is loaded");
                // SAFETY: the caller keeps the contract of the library's function.
                unsafe { (library.$name)($($value),*) }
            }

            // In the module of `Library::get`: GNU ld drops objects that nothing has used yet.
            #[cfg(feature = "ibverbs")]
            std::arch::global_asm!(
                ".balign 4",
                concat!(".globl ", stringify!($name)),
                concat!(".hidden ", stringify!($name)),
                concat!(stringify!($name), ": ", jump!()),
                sym $name,
            );
        )*
    };
}

library! {
    ibv_get_device_list(count: *mut c_int) -> *mut *mut ibv_device;
    ibv_free_device_list(list: *mut *mut ibv_device);
    ibv_get_device_name(device: *mut ibv_device) -> *const c_char;
    ibv_open_device(device: *mut ibv_device) -> *mut ibv_context;
    ibv_close_device(context: *mut ibv_context) -> c_int;
    ibv_query_device(context: *mut ibv_context, out: *mut ibv_device_attr) -> c_int;
    ibv_query_port(context: *mut ibv_context, port: u8, out: *mut _compat_ibv_port_attr) -> c_int;
    _ibv_query_gid_table(
        context: *mut ibv_context, out: *mut ibv_gid_entry, count: usize, flags: u32, size: usize
    ) -> isize;
    ibv_get_pkey_index(context: *mut ibv_context, port: u8, key: u16) -> c_int;
    ibv_get_async_event(context: *mut ibv_context, out: *mut ibv_async_event) -> c_int;
    ibv_ack_async_event(event: *mut ibv_async_event);
    ibv_is_fork_initialized() -> c_uint;
    ibv_fork_init() -> c_int;
    ibv_alloc_pd(context: *mut ibv_context) -> *mut ibv_pd;
    ibv_dealloc_pd(pd: *mut ibv_pd) -> c_int;
    ibv_reg_mr(pd: *mut ibv_pd, first: *mut c_void, bytes: usize, access: c_int) -> *mut ibv_mr;
    ibv_reg_mr_iova2(pd: *mut ibv_pd, first: *mut c_void, bytes: usize, iova: u64, access: c_uint)
        -> *mut ibv_mr;
    ibv_reg_dmabuf_mr(
        pd: *mut ibv_pd, offset: u64, bytes: usize, iova: u64, file: c_int, access: c_int
    ) -> *mut ibv_mr;
    ibv_dereg_mr(mr: *mut ibv_mr) -> c_int;
    ibv_create_comp_channel(context: *mut ibv_context) -> *mut ibv_comp_channel;
    ibv_destroy_comp_channel(channel: *mut ibv_comp_channel) -> c_int;
    ibv_create_cq(
        context: *mut ibv_context, entries: c_int, tag: *mut c_void,
        channel: *mut ibv_comp_channel, vector: c_int
    ) -> *mut ibv_cq;
    ibv_destroy_cq(cq: *mut ibv_cq) -> c_int;
    ibv_get_cq_event(channel: *mut ibv_comp_channel, cq: *mut *mut ibv_cq, tag: *mut *mut c_void)
        -> c_int;
    ibv_ack_cq_events(cq: *mut ibv_cq, count: c_uint);
    ibv_create_srq(pd: *mut ibv_pd, wanted: *mut ibv_srq_init_attr) -> *mut ibv_srq;
    ibv_destroy_srq(srq: *mut ibv_srq) -> c_int;
    ibv_create_qp(pd: *mut ibv_pd, wanted: *mut ibv_qp_init_attr) -> *mut ibv_qp;
    ibv_modify_qp(qp: *mut ibv_qp, to: *mut ibv_qp_attr, fields: c_int) -> c_int;
    ibv_destroy_qp(qp: *mut ibv_qp) -> c_int;
    ibv_wc_status_str(status: c_uint) -> *const c_char;
}

impl Library {
    /// Loads the library on first use, and returns the process-wide instance.
    pub(super) fn get() -> Result<&'static Self, RdmaError> {
        static LOADED: OnceLock<Result<Library, String>> = OnceLock::new();
        let loaded = LOADED.get_or_init(|| Self::load(c"libibverbs.so.1"));
        loaded
            .as_ref()
            .map_err(|why| RdmaError::NoDevice(why.clone()))
    }

    /// Loads a test's stand-in, and never frees it.
    pub(super) fn at(file: &Path) -> Result<&'static Self, RdmaError> {
        let file = CString::new(file.as_os_str().as_encoded_bytes()).unwrap_or_default();
        let loaded = Self::load(&file).map_err(RdmaError::NoDevice)?;
        Ok(Box::leak(loaded.into()))
    }

    fn load(file: &CStr) -> Result<Self, String> {
        // SAFETY: the library's initialisers change nothing of this program's.
        let handle = unsafe { libc::dlopen(file.as_ptr(), libc::RTLD_NOW) };
        if handle.is_null() {
            let remedy = "install libibverbs1 and ibverbs-providers";
            return Err(format!("libibverbs.so.1 cannot be loaded: {remedy}"));
        }
        Self::of(handle)
    }

    /// The status of a completion in words.
    pub(super) fn status(&self, status: c_uint) -> &'static str {
        // SAFETY: it returns a constant string for any number.
        let text = unsafe { CStr::from_ptr((self.ibv_wc_status_str)(status)) };
        text.to_str().unwrap_or("unknown")
    }
}
