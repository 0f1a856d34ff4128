//! Wakes an event loop by making a file descriptor readable: when background calls have ended, and
//! when pulls that the loop polls can go on. No background thread therefore needs the GIL.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};

use mneme_host::sync::lock;
use pyo3::prelude::*;

use crate::fork::ProcessLocal;
use crate::loop_pulls::LoopPulls;

/// The receiving end of the notifications. Each event loop has one.
#[pyclass(frozen, module = "mneme._mneme")]
pub struct Notifier(ProcessLocal<Receiver>);

struct Receiver {
    reader: UnixStream,
    sender: NotifySender,
    pulls: Arc<LoopPulls>,
    /// The buffer for the tokens of the pulls to poll.
    polled: Mutex<Vec<u64>>,
}

/// The sending end of the notifications. Any thread may use it.
#[derive(Debug, Clone)]
pub struct NotifySender(Arc<(UnixStream, Mutex<Queue>)>);

#[derive(Debug, Default)]
struct Queue {
    /// The tokens of those who await calls that have ended.
    ended: Vec<u64>,
    /// The tokens of pulls to poll as soon as possible.
    woken: Vec<u64>,
    /// The tokens of pulls to poll after the loop's other callbacks.
    postponed: Vec<u64>,
    /// Whether the loop will look at the queue without a further signal.
    is_signalled: bool,
}

impl NotifySender {
    /// Tells the event loop that the call which `token` awaits has ended.
    pub fn notify(&self, token: u64) {
        self.send(|queue| queue.ended.push(token));
    }

    /// A waker that has the loop poll the pull with this token.
    pub fn waker(&self, token: u64) -> Waker {
        Arc::new(PullWaker(self.clone(), token)).into()
    }

    /// Has the loop poll the pull with this token, after the callbacks that are ready now.
    pub fn wake_in_next_turn(&self, token: u64) {
        self.send(|queue| queue.postponed.push(token));
    }

    fn send(&self, add: impl FnOnce(&mut Queue)) {
        let (writer, queue) = &*self.0;
        let mut queue = lock(queue);
        add(&mut queue);
        if !std::mem::replace(&mut queue.is_signalled, true) {
            // The write fails only if the loop's end is closed, or is full and so already readable.
            let _ = (&mut &*writer).write(&[1]);
        }
    }
}

struct PullWaker(NotifySender, u64);

impl Wake for PullWaker {
    fn wake(self: Arc<Self>) {
        self.0.send(|queue| queue.woken.push(self.1));
    }
}

#[pymethods]
impl Notifier {
    /// `loop_id` is Python's `id` of the event loop.
    #[new]
    fn new(loop_id: usize) -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        let sender = NotifySender(Arc::new((writer, Mutex::default())));
        Ok(Self(ProcessLocal::new(Receiver {
            reader,
            pulls: LoopPulls::new(loop_id, sender.clone())?,
            sender,
            polled: Mutex::default(),
        })))
    }

    /// The descriptors to watch: that of the notifications, and that of the pulls' sockets.
    fn descriptors(&self, py: Python<'_>) -> PyResult<(RawFd, RawFd)> {
        let own = self.0.own(py)?;
        Ok((own.reader.as_raw_fd(), own.pulls.descriptor()))
    }

    /// Polls the pulls that can go on, after the first descriptor (`is_notified`) or the second has
    /// become readable. Returns the tokens of those who await calls that have ended.
    fn take(&self, py: Python<'_>, is_notified: bool) -> PyResult<Vec<u64>> {
        let own = self.0.own(py)?;
        let queue = &own.sender.0.1;
        let polled = &mut *lock(&own.polled);
        if is_notified {
            // An empty socket is fine: the tokens are in the queue.
            let _ = (&mut &own.reader).read(&mut [0; 64]);
        } else {
            own.pulls.add_readable(polled);
        }
        {
            let mut queue = lock(queue);
            queue.is_signalled = true;
            polled.append(&mut queue.woken);
            polled.append(&mut queue.postponed);
        }
        own.pulls.resume(polled.drain(..));
        // A pull that has read a shared frame has woken the others in that frame.
        polled.append(&mut lock(queue).woken);
        own.pulls.resume(polled.drain(..));

        let mut queue = lock(queue);
        queue.is_signalled = false;
        let ended = std::mem::take(&mut queue.ended);
        if !(queue.woken.is_empty() && queue.postponed.is_empty()) {
            drop(queue);
            own.sender.send(|_| ());
        }
        Ok(ended)
    }
}

impl Notifier {
    /// The sender for a task that awaits a call. Later pulls of this thread begin on its loop.
    pub fn for_task(&self, py: Python<'_>) -> PyResult<NotifySender> {
        let own = self.0.own(py)?;
        own.pulls.set_for_thread();
        Ok(own.sender.clone())
    }
}
