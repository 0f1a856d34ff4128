//! Notifies an event loop that background calls have ended, by making a file descriptor readable.
//! No background thread therefore needs the GIL.

use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};

use pyo3::prelude::*;

/// The receiving end of the notifications. Each event loop has one.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Bell {
    heard: UnixStream,
    rope: Rope,
}

/// The sending end of the notifications. Any thread may use it.
#[derive(Debug, Clone)]
pub struct Rope(Arc<(UnixStream, Mutex<Vec<u64>>)>);

impl Rope {
    /// Queues `token` and wakes the event loop.
    pub fn ring(&self, token: u64) {
        let (wire, rung) = &*self.0;
        let mut rung = rung.lock().unwrap_or_else(PoisonError::into_inner);
        rung.push(token);
        if rung.len() == 1 {
            // The write fails only if the loop's end is closed, or is full and so already readable.
            let _ = (&mut &*wire).write(&[1]);
        }
    }
}

#[pymethods]
impl Bell {
    #[new]
    fn new() -> PyResult<Self> {
        let (heard, wire) = UnixStream::pair()?;
        heard.set_nonblocking(true)?;
        wire.set_nonblocking(true)?;
        Ok(Self {
            heard,
            rope: Rope(Arc::new((wire, Mutex::default()))),
        })
    }

    /// The descriptor to watch.
    fn fileno(&self) -> i32 {
        self.heard.as_raw_fd()
    }

    /// The tokens of the calls that have ended since the last time.
    fn take(&self) -> Vec<u64> {
        let mut sink = [0; 64];
        // An empty socket is fine: the tokens are in the list.
        let _ = (&mut &self.heard).read(&mut sink);
        let mut rung = self.rope.0.1.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *rung)
    }
}

impl Bell {
    pub fn rope(&self) -> Rope {
        self.rope.clone()
    }
}
