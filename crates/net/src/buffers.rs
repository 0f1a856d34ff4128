//! A pool of buffers for frames on Unix and TCP sockets. Buffers are reused, so that a frame does
//! not wait for allocation and zeroing. They grow with the bytes received, not with the length that
//! a header claims (I-12). An idle connection holds no buffer.

use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;

use crate::limits::{
    BUFFER_POOL_BYTES, BUFFER_POOLS, LOCAL_BUFFER_BYTES_MIN, LOCAL_IDLE_BYTES_MAX,
};

/// The buffer pool of one thread, core or link. The most recently used buffer is reused first,
/// because it is still in the processor's caches.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct Buffers {
    idle: Mutex<Vec<Vec<u8>>>,
    idle_bytes_max: usize,
}

/// The pools of an endpoint, which many threads may use. Threads on different cores rarely share
/// one.
#[derive(Debug)]
pub(crate) struct BuffersByCore([Arc<Buffers>; BUFFER_POOLS]);

impl Default for Buffers {
    fn default() -> Self {
        Self::keeping(LOCAL_IDLE_BYTES_MAX)
    }
}

impl Default for BuffersByCore {
    fn default() -> Self {
        Self(std::array::from_fn(|_| {
            Arc::new(Buffers::keeping(BUFFER_POOL_BYTES))
        }))
    }
}

impl BuffersByCore {
    pub(crate) const fn of(&self, core: u32) -> &Arc<Buffers> {
        // The sizes of buffers decide those of reads, so a simulation must not depend on its core.
        &self.0[if cfg!(mneme_simulation) {
            0
        } else {
            core as usize % BUFFER_POOLS
        }]
    }
}

/// One buffer. Dropping it returns it to the pool.
#[derive(Debug)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    home: Arc<Buffers>,
}

impl Buffers {
    const fn keeping(idle_bytes_max: usize) -> Self {
        Self {
            idle: Mutex::new(Vec::new()),
            idle_bytes_max,
        }
    }

    /// Takes a buffer of at least `LOCAL_BUFFER_BYTES_MIN` bytes, with arbitrary contents.
    pub(crate) fn take(self: &Arc<Self>) -> Buffer {
        self.take_at_least(LOCAL_BUFFER_BYTES_MIN)
    }

    /// Like [`Buffers::take`], with at least `bytes`. The size must not come from a peer's claim.
    pub(crate) fn take_at_least(self: &Arc<Self>, bytes: usize) -> Buffer {
        let bytes = bytes.next_multiple_of(LOCAL_BUFFER_BYTES_MIN);
        Buffer {
            bytes: self.idle_of(bytes).unwrap_or_else(|| vec![0; bytes]),
            home: Arc::clone(self),
        }
    }

    fn idle_of(&self, bytes: usize) -> Option<Vec<u8>> {
        let mut idle = lock(&self.idle);
        let at = idle.iter().rposition(|buffer| buffer.len() >= bytes)?;
        Some(idle.remove(at))
    }

    fn give_back(&self, buffer: Vec<u8>) {
        let mut idle = lock(&self.idle);
        idle.push(buffer);
        let mut bytes: usize = idle.iter().map(Vec::len).sum();
        while bytes > self.idle_bytes_max {
            bytes -= idle.remove(0).len();
        }
    }
}

impl Buffer {
    /// Grows the buffer for a frame of `wanted` bytes, of which `arrived` have been received.
    /// Switches to an idle buffer if one is large enough. Otherwise it at most doubles, and only
    /// when it is full.
    pub(crate) fn grow(&mut self, arrived: usize, wanted: usize) {
        if self.bytes.len() >= wanted {
            return;
        }
        if let Some(mut larger) = self.home.idle_of(wanted) {
            larger[..arrived].copy_from_slice(&self.bytes[..arrived]);
            let smaller = std::mem::replace(&mut self.bytes, larger);
            self.home.give_back(smaller);
        } else if arrived == self.bytes.len() {
            self.bytes.resize(wanted.min(2 * arrived), 0);
        }
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.home.give_back(std::mem::take(&mut self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-12: a buffer grows with the bytes received, not with the length that the frame claims.
    #[test]
    fn buffers_grow_with_what_arrives_and_are_used_again() {
        const WANTED: usize = 5 * LOCAL_BUFFER_BYTES_MIN;
        let buffers = Arc::new(Buffers::default());
        let mut buffer = buffers.take();
        buffer.bytes_mut()[..3].copy_from_slice(b"abc");
        let mut arrived = 3;
        buffer.grow(arrived, WANTED);
        assert_eq!(buffer.as_ref().len(), LOCAL_BUFFER_BYTES_MIN);
        while buffer.as_ref().len() < WANTED {
            arrived = buffer.as_ref().len();
            buffer.grow(arrived, WANTED);
            assert!(buffer.as_ref().len() <= 2 * arrived);
        }
        assert_eq!(buffer.as_ref()[..3], *b"abc");
        let at = buffer.as_ref().as_ptr();
        drop(buffer);
        let (again, mut small) = (buffers.take(), buffers.take());
        assert_eq!(again.as_ref().as_ptr(), at);
        small.bytes_mut()[..3].copy_from_slice(b"def");
        drop(again);
        small.grow(3, WANTED);
        assert_eq!(
            (small.as_ref().as_ptr(), &small.as_ref()[..3]),
            (at, &b"def"[..])
        );
    }

    #[test]
    fn idle_buffers_are_bounded() {
        let buffers = Arc::new(Buffers::default());
        let large: Vec<Buffer> = (0..6).map(|_| buffers.take()).collect();
        for mut buffer in large {
            buffer.bytes.resize(LOCAL_IDLE_BYTES_MAX / 4, 0);
        }
        assert_eq!(buffers.idle.lock().unwrap().len(), 4);
    }
}
