//! Arrays and CUDA tensors that the RDMA device writes without a copy.

#![allow(unsafe_code)]

use std::os::fd::{BorrowedFd, RawFd};
use std::sync::{Arc, Mutex};

use mneme_client::blocking::Client;
use mneme_client::{DeviceBuffer, DeviceMemory, RdmaError};
use mneme_host::sync::lock;
use mneme_net::rdma::Landing;
use numpy::PyUntypedArray;
use pyo3::prelude::*;

use crate::arrays::{self, Plain};
use crate::errors;
use crate::fork::ProcessLocal;

/// An array that `Client.register` has pinned. Use it in a `with`, or `close` it.
#[pyclass(frozen, weakref, module = "mneme")]
#[derive(Debug)]
pub struct Registration {
    pinned: Mutex<Option<ProcessLocal<Pinned>>>,
    /// Why the device does not write the array itself; `None` if it does.
    #[pyo3(get)]
    fault: Option<String>,
}

#[derive(Debug)]
enum Pinned {
    Host {
        _landing: Arc<Landing>,
    },
    Device {
        buffer: Arc<DeviceBuffer>,
        _owner: Py<PyAny>,
    },
}

impl Registration {
    /// # Errors
    /// The array is not C-contiguous and writeable.
    pub fn new(client: &Client, array: &Bound<'_, PyUntypedArray>) -> PyResult<Self> {
        let py = array.py();
        let Some(plain) = Plain::of(array).filter(|_| arrays::is_writeable(array)) else {
            let line = "an array to be registered must be C-contiguous and writeable";
            return Err(errors::invalid(py, line));
        };
        let memory = plain.into_memory()?;
        let landing = py.detach(|| client.register_memory(memory));
        Ok(Self::of(landing.map(|_landing| Pinned::Host { _landing })))
    }

    /// Registers `bytes` of a GPU's memory: those of `dma_buf`, a descriptor and an offset, or else
    /// those at `address`, which `owner` keeps allocated.
    pub fn on_device(
        client: &Client,
        owner: &Bound<'_, PyAny>,
        (address, bytes): (usize, usize),
        dma_buf: Option<(RawFd, usize)>,
    ) -> PyResult<Self> {
        let memory = match dma_buf {
            // SAFETY: `mneme.device` passes the range of a tensor's storage on a GPU, and pulls
            // only while the storage still has that range.
            None => unsafe { DeviceMemory::at(address, bytes, owner.clone().unbind()) },
            Some((file @ 0.., offset)) => {
                // SAFETY: the descriptor is not negative, and is only duplicated.
                let file = unsafe { BorrowedFd::borrow_raw(file) }.try_clone_to_owned()?;
                DeviceMemory::dma_buf(file, offset, bytes)
            }
            Some(_) => return Err(std::io::Error::from_raw_os_error(libc::EBADF).into()),
        };
        let buffer = owner.py().detach(|| client.register_device(memory));
        Ok(Self::of(buffer.map(|own| Pinned::Device {
            buffer: own.into(),
            _owner: owner.clone().unbind(),
        })))
    }

    fn of(pinned: Result<Pinned, RdmaError>) -> Self {
        Self {
            fault: pinned.as_ref().err().map(ToString::to_string),
            pinned: Mutex::new(pinned.ok().map(ProcessLocal::new)),
        }
    }

    /// The GPU's memory, while this process has it registered.
    pub fn device_buffer(&self) -> Option<Arc<DeviceBuffer>> {
        match lock(&self.pinned).as_ref()?.get()? {
            Pinned::Device { buffer, .. } => Some(Arc::clone(buffer)),
            Pinned::Host { .. } => None,
        }
    }
}

#[pymethods]
impl Registration {
    /// Unpins the array, once the pulls into it have ended. It may be repeated.
    fn close(&self) {
        let pinned = lock(&self.pinned).take();
        drop(pinned);
    }

    /// Names the GPU by its PCI address. Returns why that has failed, if it has.
    fn _set_gpu(&self, pci_address: &str) -> Option<String> {
        let set = self.device_buffer()?.set_gpu(pci_address);
        set.err().map(|error| error.to_string())
    }

    fn _is_on_device(&self) -> bool {
        self.device_buffer().is_some()
    }

    const fn __enter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __exit__(&self, _kind: Py<PyAny>, _error: Py<PyAny>, _trace: Py<PyAny>) {
        self.close();
    }
}
