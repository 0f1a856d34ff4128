//! Buffers for the rows of large calls. They are used again, because an allocator returns such
//! memory to the system, and each call would then fault all its pages in.

use std::ops::{Deref, DerefMut};
use std::sync::Mutex;

use memmap2::{Advice, MmapMut};

use crate::error::ClientError;
use crate::limits::{
    BUFFER_KEPT_FROM_BYTES, BUFFER_MAPPED_FROM_BYTES, BUFFERS_KEPT, BUFFERS_KEPT_BYTES,
};

/// The idle buffers of the process, the oldest first. Nothing waits for this lock, since a fork may
/// have left it locked.
static IDLE: Mutex<Idle> = Mutex::new(Idle::new());

/// Rows as they are stored. When this is dropped, a later call may use its memory.
#[derive(Debug, Default)]
pub struct RowBuffer {
    memory: Memory,
    len: usize,
}

#[derive(Debug)]
enum Memory {
    Allocated(Vec<u8>),
    Mapped(MmapMut),
}

impl Default for Memory {
    fn default() -> Self {
        Self::Allocated(Vec::new())
    }
}

impl Memory {
    /// Later calls are seldom exactly as large, so it has an eighth more.
    fn new(bytes: usize) -> Result<Self, ClientError> {
        let roomy = bytes.saturating_add(bytes / 8);
        if bytes < BUFFER_MAPPED_FROM_BYTES {
            return Ok(Self::Allocated(vec![0; roomy]));
        }
        let mapped = MmapMut::map_anon(roomy).or_else(|_| MmapMut::map_anon(bytes));
        let bytes = bytes as u64;
        let mapped = mapped.map_err(|_| ClientError::OutOfMemory { bytes })?;
        let _ = mapped.advise(Advice::HugePage);
        Ok(Self::Mapped(mapped))
    }

    #[inline]
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Allocated(all) => all,
            Self::Mapped(all) => all,
        }
    }
}

#[derive(Debug)]
struct Idle {
    all: Vec<Memory>,
    bytes: usize,
}

impl Idle {
    const fn new() -> Self {
        let all = Vec::new();
        Self { all, bytes: 0 }
    }

    /// A result may be kept for long, so it gets at most twice its size.
    fn take(&mut self, bytes: usize) -> Option<Memory> {
        let fits = |own: &Memory| (bytes..=bytes.saturating_mul(2)).contains(&own.bytes().len());
        let taken = self.all.remove(self.all.iter().rposition(fits)?);
        self.bytes -= taken.bytes().len();
        Some(taken)
    }

    fn keep(&mut self, memory: Memory) {
        self.bytes += memory.bytes().len();
        self.all.push(memory);
        while self.bytes > BUFFERS_KEPT_BYTES || self.all.len() > BUFFERS_KEPT {
            self.bytes -= self.all.remove(0).bytes().len();
        }
    }
}

impl RowBuffer {
    /// A buffer whose contents are unspecified. It is also for bindings.
    ///
    /// # Errors
    /// [`ClientError::OutOfMemory`].
    #[doc(hidden)]
    #[inline]
    pub fn new(len: usize) -> Result<Self, ClientError> {
        let memory = if len < BUFFER_KEPT_FROM_BYTES {
            Memory::Allocated(vec![0; len])
        } else {
            let kept = IDLE.try_lock().ok().and_then(|mut idle| idle.take(len));
            kept.map_or_else(|| Memory::new(len), Ok)?
        };
        Ok(Self { memory, len })
    }

    /// Returns the memory of idle buffers to the system.
    pub(crate) fn free_idle() {
        if let Ok(mut idle) = IDLE.try_lock() {
            *idle = Idle::new();
        }
    }
}

impl Deref for RowBuffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.memory.bytes()[..self.len]
    }
}

impl DerefMut for RowBuffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.memory {
            Memory::Allocated(all) => &mut all[..self.len],
            Memory::Mapped(all) => &mut all[..self.len],
        }
    }
}

impl AsRef<[u8]> for RowBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for RowBuffer {
    #[inline]
    fn drop(&mut self) {
        if (BUFFER_KEPT_FROM_BYTES..=BUFFERS_KEPT_BYTES).contains(&self.memory.bytes().len())
            && let Ok(mut idle) = IDLE.try_lock()
        {
            idle.keep(std::mem::take(&mut self.memory));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_used_again_for_a_call_of_about_its_size() {
        for bytes in [BUFFER_KEPT_FROM_BYTES, BUFFER_MAPPED_FROM_BYTES] {
            let (mut idle, memory) = (Idle::new(), Memory::new(bytes).unwrap());
            let at = memory.bytes().as_ptr();
            idle.keep(memory);
            assert!(idle.take(bytes / 2).is_none() && idle.take(2 * bytes).is_none());
            let again = idle.take(bytes + bytes / 10).unwrap();
            assert_eq!((again.bytes().as_ptr(), idle.bytes), (at, 0));
        }
    }

    #[test]
    fn idle_buffers_are_bounded() {
        let mut idle = Idle::new();
        (0..9).for_each(|_| idle.keep(Memory::new(BUFFERS_KEPT_BYTES / 4).unwrap()));
        assert_eq!(idle.all.len(), 3);
        (0..2 * BUFFERS_KEPT).for_each(|_| idle.keep(Memory::new(1).unwrap()));
        assert_eq!(idle.all.len(), BUFFERS_KEPT);
    }

    #[test]
    fn a_buffer_that_exceeds_memory_is_an_error() {
        let refused = RowBuffer::new(usize::MAX / 2).unwrap_err();
        assert!(matches!(refused, ClientError::OutOfMemory { .. }));
    }
}
