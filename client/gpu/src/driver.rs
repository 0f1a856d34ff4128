//! The functions of NVIDIA's driver, which is loaded when it is first needed. Nothing is linked
//! against it, so a program builds and starts where it is missing.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::sync::OnceLock;

use crate::error::GpuError;
use crate::limits::DRIVER_VERSION_MIN;

/// A context, module, function, stream, event, graph or user object. The driver locks them itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct Handle(pub(crate) usize);

/// `CUDA_KERNEL_NODE_PARAMS_v1`.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct KernelNode {
    pub(crate) function: Handle,
    pub(crate) grid: [c_uint; 3],
    pub(crate) block: [c_uint; 3],
    pub(crate) shared_bytes: c_uint,
    pub(crate) arguments: *const *const c_void,
    pub(crate) extra: *const *const c_void,
}

macro_rules! driver {
    ($($name:ident($($value:ident: $argument:ty),*);)*) => {
        /// The driver's functions, with the contracts of `<cuda.h>`.
        #[derive(Debug)]
        #[allow(non_snake_case)]
        pub(crate) struct Driver {
            $($name: unsafe extern "C" fn($($argument),*) -> c_int,)*
        }

        #[allow(non_snake_case, dead_code, clippy::too_many_arguments)]
        impl Driver {
            fn of(library: *mut c_void) -> Result<Self, String> {
                Ok(Self {$($name: {
                    type Function = unsafe extern "C" fn($($argument),*) -> c_int;
                    let name = concat!(stringify!($name), "\0").as_ptr().cast();
                    let found: Option<Function> =
                        // SAFETY: the library is never closed, and its symbol is such a function.
                        unsafe { std::mem::transmute(libc::dlsym(library, name)) };
                    found.ok_or(concat!("NVIDIA's driver lacks ", stringify!($name)))?
                },)*})
            }

            $(pub(crate) unsafe fn $name(&self, $($value: $argument),*) -> Result<(), GpuError> {
                // SAFETY: the caller keeps the contract of the driver's function.
                match unsafe { (self.$name)($($value),*) } {
                    0 => Ok(()),
                    code => Err(self.error(stringify!($name), code)),
                }
            })*
        }
    };
}

driver! {
    cuInit(flags: c_uint);
    cuGetErrorName(code: c_int, name: &mut *const c_char);
    cuDriverGetVersion(version: &mut c_int);
    cuDeviceGetCount(count: &mut c_int);
    cuDeviceGet(device: &mut c_int, ordinal: c_int);
    cuDeviceGetName(name: *mut c_char, bytes: c_int, device: c_int);
    cuDeviceGetAttribute(value: &mut c_int, attribute: c_int, device: c_int);
    cuDevicePrimaryCtxRetain(context: &mut Handle, device: c_int);
    cuCtxPushCurrent_v2(context: Handle);
    cuCtxPopCurrent_v2(context: &mut Handle);
    cuThreadExchangeStreamCaptureMode(mode: &mut c_int);
    cuModuleLoadData(module: &mut Handle, image: *const c_char);
    cuModuleGetFunction(function: &mut Handle, module: Handle, name: *const c_char);
    cuMemAlloc_v2(address: &mut u64, bytes: usize);
    cuMemFree_v2(address: u64);
    cuMemHostRegister_v2(address: usize, bytes: usize, flags: c_uint);
    cuMemHostUnregister(address: usize);
    cuMemHostGetDevicePointer_v2(on_device: &mut u64, address: usize, flags: c_uint);
    cuMemcpyHtoDAsync_v2(to: u64, from: *const u8, bytes: usize, stream: Handle);
    cuMemcpyDtoHAsync_v2(to: *mut u8, from: u64, bytes: usize, stream: Handle);
    cuStreamCreate(stream: &mut Handle, flags: c_uint);
    cuStreamDestroy_v2(stream: Handle);
    cuStreamSynchronize(stream: Handle);
    cuStreamBeginCapture_v2(stream: Handle, mode: c_int);
    cuStreamEndCapture(stream: Handle, graph: &mut Handle);
    cuStreamGetCaptureInfo_v2(
        stream: Handle, status: &mut c_int, id: &mut u64, graph: &mut Handle,
        dependencies: &mut *const Handle, dependency_count: &mut usize
    );
    cuGraphCreate(graph: &mut Handle, flags: c_uint);
    cuGraphAddKernelNode(
        node: &mut Handle, graph: Handle, dependencies: *const Handle, dependency_count: usize,
        kernel: &KernelNode
    );
    cuGraphInstantiateWithFlags(executable: &mut Handle, graph: Handle, flags: u64);
    cuGraphLaunch(executable: Handle, stream: Handle);
    cuGraphDestroy(graph: Handle);
    cuGraphExecDestroy(executable: Handle);
    cuUserObjectCreate(
        object: &mut Handle, data: *mut c_void, destroy: unsafe extern "C" fn(*mut c_void),
        references: c_uint, flags: c_uint
    );
    cuUserObjectRelease(object: Handle, references: c_uint);
    cuGraphRetainUserObject(graph: Handle, object: Handle, references: c_uint, flags: c_uint);
    cuLaunchKernel(
        function: Handle, grid_x: c_uint, grid_y: c_uint, grid_z: c_uint,
        block_x: c_uint, block_y: c_uint, block_z: c_uint, shared_bytes: c_uint, stream: Handle,
        arguments: *const *const c_void, extra: *const *const c_void
    );
}

impl Driver {
    /// The initialized driver, and its version as 1000 times the major plus 10 times the minor one.
    pub(crate) fn get() -> Result<&'static (Self, c_int), GpuError> {
        static LOADED: OnceLock<Result<(Driver, c_int), String>> = OnceLock::new();
        let loaded = LOADED.get_or_init(Self::load).as_ref();
        loaded.map_err(|why| GpuError::Unsupported(why.clone()))
    }

    fn load() -> Result<(Self, c_int), String> {
        // SAFETY: the name is a C string, and the driver's initializers are safe to run.
        let library = unsafe { libc::dlopen(c"libcuda.so.1".as_ptr(), libc::RTLD_NOW) };
        if library.is_null() {
            return Err("NVIDIA's driver (libcuda.so.1) is not installed".into());
        }
        let driver = Self::of(library)?;
        let mut version = 0;
        // SAFETY: neither function has a precondition.
        let started = unsafe {
            driver
                .cuInit(0)
                .and(driver.cuDriverGetVersion(&mut version))
        };
        started.map_err(|error| error.to_string())?;
        if version < DRIVER_VERSION_MIN {
            return Err("NVIDIA's driver is older than release 525".into());
        }
        Ok((driver, version))
    }

    #[cold]
    fn error(&self, call: &'static str, code: c_int) -> GpuError {
        let mut name = std::ptr::null();
        // SAFETY: on success, `name` is a static C string.
        let name =
            unsafe { ((self.cuGetErrorName)(code, &mut name) == 0).then(|| CStr::from_ptr(name)) };
        let error = name.map_or_else(|| format!("code {code}"), |n| n.to_string_lossy().into());
        GpuError::Driver { call, error }
    }
}
