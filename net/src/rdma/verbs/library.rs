//! libibverbs, loaded when it is first needed. Nothing is linked against it, so a program builds
//! and starts where the library is missing. The data path needs none of these functions: it calls
//! the driver through the device's context.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::sync::OnceLock;

use super::abi::*;
use crate::rdma::error::RdmaError;

macro_rules! library {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        /// The library's functions.
        #[derive(Debug)]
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
    };
}

library! {
    ibv_get_device_list(*mut c_int) -> *mut *mut ibv_device;
    ibv_free_device_list(*mut *mut ibv_device);
    ibv_get_device_name(*mut ibv_device) -> *const c_char;
    ibv_open_device(*mut ibv_device) -> *mut ibv_context;
    ibv_close_device(*mut ibv_context) -> c_int;
    ibv_query_device(*mut ibv_context, *mut ibv_device_attr) -> c_int;
    ibv_query_port(*mut ibv_context, u8, *mut ibv_port_attr) -> c_int;
    _ibv_query_gid_table(*mut ibv_context, *mut ibv_gid_entry, usize, u32, usize) -> isize;
    ibv_get_pkey_index(*mut ibv_context, u8, u16) -> c_int;
    ibv_get_async_event(*mut ibv_context, *mut ibv_async_event) -> c_int;
    ibv_ack_async_event(*mut ibv_async_event);
    ibv_is_fork_initialized() -> c_uint;
    ibv_fork_init() -> c_int;
    ibv_alloc_pd(*mut ibv_context) -> *mut ibv_pd;
    ibv_dealloc_pd(*mut ibv_pd) -> c_int;
    ibv_reg_mr_iova2(*mut ibv_pd, *mut c_void, usize, u64, c_uint) -> *mut ibv_mr;
    ibv_dereg_mr(*mut ibv_mr) -> c_int;
    ibv_create_comp_channel(*mut ibv_context) -> *mut ibv_comp_channel;
    ibv_destroy_comp_channel(*mut ibv_comp_channel) -> c_int;
    ibv_create_cq(*mut ibv_context, c_int, *mut c_void, *mut ibv_comp_channel, c_int)
        -> *mut ibv_cq;
    ibv_destroy_cq(*mut ibv_cq) -> c_int;
    ibv_get_cq_event(*mut ibv_comp_channel, *mut *mut ibv_cq, *mut *mut c_void) -> c_int;
    ibv_ack_cq_events(*mut ibv_cq, c_uint);
    ibv_create_srq(*mut ibv_pd, *mut ibv_srq_init_attr) -> *mut ibv_srq;
    ibv_destroy_srq(*mut ibv_srq) -> c_int;
    ibv_create_qp(*mut ibv_pd, *mut ibv_qp_init_attr) -> *mut ibv_qp;
    ibv_modify_qp(*mut ibv_qp, *mut ibv_qp_attr, c_int) -> c_int;
    ibv_destroy_qp(*mut ibv_qp) -> c_int;
    ibv_wc_status_str(c_uint) -> *const c_char;
}

impl Library {
    /// Loads the library on first use, and returns the process-wide instance.
    pub(super) fn get() -> Result<&'static Self, RdmaError> {
        static LOADED: OnceLock<Result<Library, String>> = OnceLock::new();
        let loaded = LOADED.get_or_init(|| {
            // SAFETY: the system's library, whose initialisers change nothing of this program's.
            let handle = unsafe { libc::dlopen(c"libibverbs.so.1".as_ptr(), libc::RTLD_NOW) };
            if handle.is_null() {
                let remedy = "install libibverbs1 and ibverbs-providers";
                return Err(format!("libibverbs.so.1 cannot be loaded: {remedy}"));
            }
            Self::of(handle)
        });
        loaded
            .as_ref()
            .map_err(|why| RdmaError::NoDevice(why.clone()))
    }

    /// The status of a completion in words.
    pub(super) fn status(&self, status: c_uint) -> &'static str {
        // SAFETY: it returns a constant string for any number.
        let text = unsafe { CStr::from_ptr((self.ibv_wc_status_str)(status)) };
        text.to_str().unwrap_or("unknown")
    }
}
