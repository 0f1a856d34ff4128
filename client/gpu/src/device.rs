//! A GPU with the kernel loaded, and the driver's objects as owned values.
//!
//! Any thread of the process may be capturing a graph, so all calls run in the relaxed mode of
//! capture, and none waits for the whole device. Only freeing may, so a thread of its own does
//! that.

use std::any::Any;
use std::ffi::{CStr, c_int, c_void};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mneme_host::sync::lock;

use crate::abi::Call;
use crate::driver::{Driver, Handle, KernelNode};
use crate::error::{GpuError, require};
use crate::limits::{EXIT_WAIT, IDLE_POLL};

const PTX: &str = concat!(include_str!("kernel.ptx"), "\0");

// The constants of `<cuda.h>`.
const MULTIPROCESSOR_COUNT: c_int = 16;
const COMPUTE_CAPABILITY: [c_int; 2] = [75, 76];
const USES_HOST_PAGE_TABLES: c_int = 100;
const READ_ONLY_REGISTER_SUPPORTED: c_int = 113;
const REGISTER_DEVICEMAP: u32 = 2;
const REGISTER_READ_ONLY: u32 = 8;
const STREAM_NON_BLOCKING: u32 = 1;
const CAPTURE_MODE_RELAXED: c_int = 2;
const USER_OBJECT_NO_DESTRUCTOR_SYNC: u32 = 1;

/// A `cudaStream_t` of the device's primary context, as a number. 0 is the default stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stream(pub usize);

/// The stages and the shape of one launch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Launch {
    pub(crate) stages: u32,
    pub(crate) blocks: u32,
    pub(crate) threads: u32,
}

/// What decides how lookups work on one GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceReport {
    /// The GPU's model.
    pub name: String,
    /// The major and minor compute capability.
    pub capability: [i32; 2],
    /// The major and minor CUDA release of the driver.
    pub driver: [i32; 2],
    /// The number of multiprocessors.
    pub multiprocessors: u32,
    /// Whether read-only memory can be registered, which the direct way needs.
    pub registers_read_only: bool,
    /// Whether the GPU uses the host's page tables, so that a registration pins no pages.
    pub uses_host_page_tables: bool,
}

/// The GPUs that this process sees, by their ordinals.
///
/// # Errors
/// [`GpuError::Unsupported`] without a driver, or [`GpuError::Driver`].
pub fn devices() -> Result<Vec<DeviceReport>, GpuError> {
    let (driver, version) = Driver::get()?;
    let mut count = 0;
    // SAFETY: the driver is initialized.
    unsafe { driver.cuDeviceGetCount(&mut count)? };
    let report = |ordinal| {
        let mut device = 0;
        let mut name = [0_u8; 256];
        // SAFETY: the ordinal exists, and `name` has room for the stated length.
        unsafe {
            driver.cuDeviceGet(&mut device, ordinal)?;
            driver.cuDeviceGetName(name.as_mut_ptr().cast(), 255, device)?;
        }
        let attribute = |attribute| {
            let mut value = 0;
            // SAFETY: the device exists.
            unsafe { driver.cuDeviceGetAttribute(&mut value, attribute, device) }.map(|()| value)
        };
        let name = CStr::from_bytes_until_nul(&name).unwrap_or_default();
        Ok(DeviceReport {
            name: name.to_string_lossy().into(),
            capability: [
                attribute(COMPUTE_CAPABILITY[0])?,
                attribute(COMPUTE_CAPABILITY[1])?,
            ],
            driver: [version / 1000, version % 1000 / 10],
            multiprocessors: attribute(MULTIPROCESSOR_COUNT)? as u32,
            registers_read_only: attribute(READ_ONLY_REGISTER_SUPPORTED)? != 0,
            uses_host_page_tables: attribute(USES_HOST_PAGE_TABLES)? != 0,
        })
    };
    (0..count).map(report).collect()
}

/// The primary context of a GPU, which torch and CUDA's runtime use too. It is never released.
#[derive(Debug)]
pub(crate) struct Device {
    driver: &'static Driver,
    ordinal: u32,
    process: u32,
    context: Handle,
    kernel: Handle,
    pub(crate) report: DeviceReport,
}

/// The driver frees its state at an exit, so the calls that are under way must end before that.
static CALLS: AtomicUsize = AtomicUsize::new(0);
static IS_EXITING: AtomicBool = AtomicBool::new(false);

extern "C" fn end_calls() {
    IS_EXITING.store(true, Ordering::SeqCst);
    let until = Instant::now() + EXIT_WAIT;
    while CALLS.load(Ordering::SeqCst) > 0 && Instant::now() < until {
        std::thread::sleep(IDLE_POLL);
    }
}

/// Runs `work` on a thread of its own. If there is none to be had, `work` is dropped.
pub(crate) fn in_background(work: impl FnOnce() + Send + 'static) -> Result<(), GpuError> {
    let thread = std::thread::Builder::new().name("mneme-gpu".into());
    let started = thread.spawn(move || {
        // A caller's interrupt may take a lock that it holds while it waits for the GPU.
        mneme_client::ignore_interrupts_on_this_thread();
        work();
    });
    let failed = |error| GpuError::Unsupported(format!("no thread can be started ({error})"));
    started.map(drop).map_err(failed)
}

/// Frees memory without a wait of the caller.
pub(crate) fn release(value: impl Send + 'static) {
    let _ = in_background(move || drop(value));
}

impl Device {
    /// The GPU with this ordinal. The first call loads the kernel.
    pub(crate) fn get(ordinal: u32) -> Result<&'static Self, GpuError> {
        static OPEN: Mutex<Vec<&'static Device>> = Mutex::new(Vec::new());
        let (driver, _) = Driver::get()?;
        let mut open = lock(&OPEN);
        if let Some(device) = open.iter().find(|device| device.ordinal == ordinal) {
            return device.call(|_| Ok(*device));
        }
        let unsupported = |error: GpuError| GpuError::Unsupported(error.to_string());
        let mut all = devices().map_err(unsupported)?;
        let count = all.len();
        require!(
            (ordinal as usize) < count,
            "there is no GPU {ordinal}: this process sees {count}"
        );
        let mut device = Self {
            driver,
            ordinal,
            process: std::process::id(),
            context: Handle(0),
            kernel: Handle(0),
            report: all.swap_remove(ordinal as usize),
        };
        device.load().map_err(unsupported)?;
        // SAFETY: the handler only uses statics. It runs before the driver's, which is older.
        unsafe { libc::atexit(end_calls) };
        Ok(*open.push_mut(Box::leak(Box::new(device))))
    }

    fn load(&mut self) -> Result<(), GpuError> {
        let mut device = 0;
        // SAFETY: the ordinal exists.
        unsafe {
            self.driver
                .cuDeviceGet(&mut device, self.ordinal as c_int)?;
            self.driver
                .cuDevicePrimaryCtxRetain(&mut self.context, device)?;
        }
        let mut module = Handle(0);
        let mut kernel = Handle(0);
        // SAFETY: both texts end with a zero.
        self.call(|driver| unsafe {
            driver.cuModuleLoadData(&mut module, PTX.as_ptr().cast())?;
            driver.cuModuleGetFunction(&mut kernel, module, c"lookup".as_ptr())
        })?;
        self.kernel = kernel;
        Ok(())
    }

    /// Fails in a forked child, which has neither the context nor the pinned memory.
    pub(crate) fn check_process(&self) -> Result<(), GpuError> {
        if std::process::id() == self.process {
            return Ok(());
        }
        Err(GpuError::Unsupported(
            "CUDA does not work in a forked process".into(),
        ))
    }

    /// Runs `calls` with the context current, and in the relaxed mode of capture.
    fn call<T>(&self, calls: impl FnOnce(&Driver) -> Result<T, GpuError>) -> Result<T, GpuError> {
        self.check_process()?;
        let in_context = || {
            require!(!IS_EXITING.load(Ordering::SeqCst), "the process is exiting");
            let mut mode = CAPTURE_MODE_RELAXED;
            // SAFETY: the context is retained, and the thread gets its context and mode back.
            unsafe {
                self.driver.cuCtxPushCurrent_v2(self.context)?;
                let result =
                    (self.driver.cuThreadExchangeStreamCaptureMode(&mut mode)).and_then(|()| {
                        let result = calls(self.driver);
                        let _ = self.driver.cuThreadExchangeStreamCaptureMode(&mut mode);
                        result
                    });
                let _ = self.driver.cuCtxPopCurrent_v2(&mut Handle(0));
                result
            }
        };
        CALLS.fetch_add(1, Ordering::SeqCst);
        let result = in_context();
        CALLS.fetch_sub(1, Ordering::SeqCst);
        result
    }

    /// Launches the kernel.
    ///
    /// # Safety
    /// The stream exists, and all memory that `call` names lasts until the kernel has run.
    pub(crate) unsafe fn launch(
        &self,
        stream: Stream,
        call: &mut Call,
        Launch {
            stages,
            blocks,
            threads,
        }: Launch,
    ) -> Result<(), GpuError> {
        call.stages = stages;
        let arguments = [std::ptr::from_ref(&*call).cast()];
        let (arguments, none) = (arguments.as_ptr(), std::ptr::null());
        let stream = Handle(stream.0);
        // SAFETY: the kernel takes one `Call`, which the driver copies. The rest is the caller's.
        self.call(|driver| unsafe {
            driver.cuLaunchKernel(
                self.kernel,
                blocks,
                1,
                1,
                threads,
                1,
                1,
                0,
                stream,
                arguments,
                none,
            )
        })
    }

    /// The graph that a stream is capturing, if any.
    ///
    /// # Safety
    /// The stream exists.
    pub(crate) unsafe fn capture(&self, stream: Stream) -> Result<Option<Handle>, GpuError> {
        let mut status = 0;
        let mut graph = Handle(0);
        // SAFETY: the caller's.
        self.call(|driver| unsafe {
            let (stream, unused) = (Handle(stream.0), &mut std::ptr::null());
            driver.cuStreamGetCaptureInfo_v2(
                stream,
                &mut status,
                &mut 0,
                &mut graph,
                unused,
                &mut 0,
            )
        })?;
        Ok((status != 0).then_some(graph))
    }

    /// Keeps `value` until the graph, its executables and their launches are gone. A thread of the
    /// driver drops it, which must not call the driver.
    ///
    /// # Safety
    /// The graph exists.
    pub(crate) unsafe fn keep_in(&self, graph: Handle, value: Arc<()>) -> Result<(), GpuError> {
        unsafe extern "C" fn destroy(value: *mut c_void) {
            // SAFETY: the driver calls this once, with the pointer of `into_raw`.
            drop(unsafe { Arc::from_raw(value.cast::<()>()) });
        }
        let mut object = Handle(0);
        // SAFETY: the graph takes a reference of its own, and ours is released.
        self.call(|driver| unsafe {
            let value = Arc::into_raw(value).cast_mut().cast();
            driver.cuUserObjectCreate(
                &mut object,
                value,
                destroy,
                1,
                USER_OBJECT_NO_DESTRUCTOR_SYNC,
            )?;
            let kept = driver.cuGraphRetainUserObject(graph, object, 1, 0);
            kept.and(driver.cuUserObjectRelease(object, 1))
        })
    }

    /// Waits for a stream.
    ///
    /// # Safety
    /// The stream exists.
    pub(crate) unsafe fn synchronize(&self, stream: Stream) -> Result<(), GpuError> {
        // SAFETY: the caller's.
        self.call(|driver| unsafe { driver.cuStreamSynchronize(Handle(stream.0)) })
    }
}

/// Device memory.
#[derive(Debug)]
pub(crate) struct Buffer {
    device: &'static Device,
    pub(crate) address: u64,
    bytes: usize,
}

impl Buffer {
    pub(crate) fn new(device: &'static Device, bytes: usize) -> Result<Self, GpuError> {
        let mut address = 0;
        // SAFETY: the size is not zero.
        device.call(|driver| unsafe { driver.cuMemAlloc_v2(&mut address, bytes.max(1)) })?;
        Ok(Self {
            device,
            address,
            bytes,
        })
    }

    /// Writes the first bytes, and waits for that.
    pub(crate) fn write(&self, bytes: &[u8], stream: &OwnStream) -> Result<(), GpuError> {
        assert!(bytes.len() <= self.bytes);
        // SAFETY: both ranges are valid until the stream has finished.
        self.device.call(|driver| unsafe {
            driver.cuMemcpyHtoDAsync_v2(
                self.address,
                bytes.as_ptr(),
                bytes.len(),
                stream.handle,
            )?;
            driver.cuStreamSynchronize(stream.handle)
        })
    }

    /// Reads all bytes after the stream's work.
    pub(crate) fn read(&self, stream: &OwnStream) -> Result<Vec<u8>, GpuError> {
        let mut bytes = vec![0; self.bytes];
        // SAFETY: both ranges are valid until the stream has finished.
        self.device.call(|driver| unsafe {
            // A copy to pageable memory would wait for the stream too, but in the driver's lock.
            driver.cuStreamSynchronize(stream.handle)?;
            driver.cuMemcpyDtoHAsync_v2(
                bytes.as_mut_ptr(),
                self.address,
                self.bytes,
                stream.handle,
            )?;
            driver.cuStreamSynchronize(stream.handle)
        })?;
        Ok(bytes)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: its owner has waited for the kernels that use it.
        let _ = (self.device).call(|driver| unsafe { driver.cuMemFree_v2(self.address) });
    }
}

/// Host memory that the GPU can access.
#[derive(Debug)]
pub(crate) struct Registration {
    device: &'static Device,
    on_host: usize,
    /// The address for kernels.
    pub(crate) address: u64,
    /// Unmapping would leave the registration behind, so this keeps the memory mapped.
    _memory: Arc<dyn Any + Send + Sync>,
}

impl Registration {
    /// # Safety
    /// `memory` keeps the range mapped.
    pub(crate) unsafe fn new(
        device: &'static Device,
        memory: Arc<dyn Any + Send + Sync>,
        range: *const [u8],
        is_read_only: bool,
    ) -> Result<Self, GpuError> {
        let on_host = range.cast::<u8>().expose_provenance();
        let flags = REGISTER_DEVICEMAP | if is_read_only { REGISTER_READ_ONLY } else { 0 };
        // SAFETY: the range stays mapped until it is unregistered.
        device.call(|cuda| unsafe { cuda.cuMemHostRegister_v2(on_host, range.len(), flags) })?;
        let mut made = Self {
            device,
            on_host,
            address: 0,
            _memory: memory,
        };
        let address = &mut made.address;
        // SAFETY: the range is registered.
        device.call(|cuda| unsafe { cuda.cuMemHostGetDevicePointer_v2(address, on_host, 0) })?;
        Ok(made)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // SAFETY: its owner has waited for the kernels that use it.
        let _ = (self.device).call(|driver| unsafe { driver.cuMemHostUnregister(self.on_host) });
    }
}

/// A stream that is not ordered with any other.
#[derive(Debug)]
pub(crate) struct OwnStream {
    device: &'static Device,
    handle: Handle,
}

impl OwnStream {
    pub(crate) fn new(device: &'static Device) -> Result<Self, GpuError> {
        let mut handle = Handle(0);
        // SAFETY: it has no precondition.
        device.call(|driver| unsafe { driver.cuStreamCreate(&mut handle, STREAM_NON_BLOCKING) })?;
        Ok(Self { device, handle })
    }

    pub(crate) const fn stream(&self) -> Stream {
        Stream(self.handle.0)
    }

    /// Captures what `launch` puts on this stream, and times `times` replays. Meanwhile no thread
    /// may wait for the whole device, so only a program that owns its process may call this.
    pub(crate) fn time_capture(
        &self,
        times: usize,
        launch: impl FnOnce() -> Result<(), GpuError>,
    ) -> Result<Duration, GpuError> {
        let mut graph = Handle(0);
        // SAFETY: the stream exists, and the graph is new.
        self.device.call(|driver| unsafe {
            driver.cuStreamBeginCapture_v2(self.handle, CAPTURE_MODE_RELAXED)?;
            let launched = launch();
            driver.cuStreamEndCapture(self.handle, &mut graph)?;
            self.replay(driver, graph, launched, times)
        })
    }

    /// Runs these launches of the kernel in a graph, one after the other, and waits for them.
    ///
    /// # Safety
    /// As [`Device::launch`].
    pub(crate) unsafe fn run_in_graph(
        &self,
        call: &Call,
        mut launches: impl Iterator<Item = Launch>,
    ) -> Result<(), GpuError> {
        let mut graph = Handle(0);
        let mut last = None;
        // SAFETY: the driver copies each node's arguments. The rest is the caller's.
        self.device.call(|driver| unsafe {
            driver.cuGraphCreate(&mut graph, 0)?;
            let added = launches.try_for_each(
                |Launch {
                     stages,
                     blocks,
                     threads,
                 }| {
                    let call = Call { stages, ..*call };
                    let arguments = [std::ptr::from_ref(&call).cast()];
                    let kernel = KernelNode {
                        function: self.device.kernel,
                        grid: [blocks, 1, 1],
                        block: [threads, 1, 1],
                        shared_bytes: 0,
                        arguments: arguments.as_ptr(),
                        extra: std::ptr::null(),
                    };
                    let before = last;
                    let after = before.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
                    let node = last.insert(Handle(0));
                    driver.cuGraphAddKernelNode(node, graph, after, before.iter().count(), &kernel)
                },
            );
            self.replay(driver, graph, added, 1).map(drop)
        })
    }

    /// Replays a graph if it was `built`, destroys it, and returns how long the replays took.
    ///
    /// # Safety
    /// The graph exists, and the context is current.
    unsafe fn replay(
        &self,
        driver: &Driver,
        graph: Handle,
        built: Result<(), GpuError>,
        times: usize,
    ) -> Result<Duration, GpuError> {
        let mut executable = Handle(0);
        // SAFETY: each object is used only between its creation and its end.
        unsafe {
            let made =
                built.and_then(|()| driver.cuGraphInstantiateWithFlags(&mut executable, graph, 0));
            driver.cuGraphDestroy(graph).and(made)?;
            let begun = Instant::now();
            let replayed =
                (0..times).try_for_each(|_| driver.cuGraphLaunch(executable, self.handle));
            let ended = driver
                .cuStreamSynchronize(self.handle)
                .map(|()| begun.elapsed());
            replayed
                .and(driver.cuGraphExecDestroy(executable))
                .and(ended)
        }
    }
}

impl Drop for OwnStream {
    fn drop(&mut self) {
        // SAFETY: the stream exists.
        let _ = (self.device).call(|driver| unsafe { driver.cuStreamDestroy_v2(self.handle) });
    }
}
