//! Notifies an event loop that background calls have ended, by making a file descriptor readable.
//! No background thread therefore needs the GIL.

use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use pyo3::prelude::*;

/// The receiving end of the notifications. Each event loop has one.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Notifier {
    reader: UnixStream,
    sender: NotifySender,
}

/// The sending end of the notifications. Any thread may use it.
#[derive(Debug, Clone)]
pub struct NotifySender(Arc<(UnixStream, Mutex<Vec<u64>>)>);

impl NotifySender {
    /// Queues `token` and wakes the event loop.
    pub fn notify(&self, token: u64) {
        let (writer, tokens) = &*self.0;
        let mut tokens = lock(tokens);
        tokens.push(token);
        if tokens.len() == 1 {
            // The write fails only if the loop's end is closed, or is full and so already readable.
            let _ = (&mut &*writer).write(&[1]);
        }
    }
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self {
            reader,
            sender: NotifySender(Arc::new((writer, Mutex::default()))),
        })
    }

    /// The descriptor to watch.
    fn fileno(&self) -> i32 {
        self.reader.as_raw_fd()
    }

    /// The tokens of the calls that have ended since the last time.
    fn take(&self) -> Vec<u64> {
        let mut sink = [0; 64];
        // An empty socket is fine: the tokens are in the list.
        let _ = (&mut &self.reader).read(&mut sink);
        std::mem::take(&mut *lock(&self.sender.0.1))
    }
}

impl Notifier {
    pub fn sender(&self) -> NotifySender {
        self.sender.clone()
    }
}
