//! The buffers for the values of large pushes. They are used again, because an allocator returns
//! such memory to the system, and each training step would then fault all its pages in.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use mneme_host::sync::lock;

use crate::limits::{PUSH_BUFFER_BYTES, PUSH_BUFFERS_KEPT_BYTES};

/// The idle buffers of one client, the oldest first. Their capacities are powers of two.
#[derive(Debug, Default)]
pub(crate) struct Buffers(Mutex<Vec<Vec<u8>>>);

/// A buffer that returns to its home when the last frame has dropped it.
struct Lent {
    bytes: Vec<u8>,
    home: Weak<Buffers>,
}

impl Buffers {
    /// Returns what `fill` appends to an empty buffer that has room for `bytes`.
    pub(super) fn filled(
        home: Option<&Arc<Self>>,
        bytes: usize,
        fill: impl FnOnce(Vec<u8>) -> Vec<u8>,
    ) -> Bytes {
        let home = home.filter(|_| PUSH_BUFFER_BYTES.contains(&bytes));
        let bytes = fill(home.map_or_else(|| Vec::with_capacity(bytes), |own| own.take(bytes)));
        match home.map(Arc::downgrade) {
            Some(home) => Bytes::from_owner(Lent { bytes, home }),
            None => bytes.into(),
        }
    }

    fn take(&self, bytes: usize) -> Vec<u8> {
        let capacity = bytes.next_power_of_two();
        let mut idle = lock(&self.0);
        match idle.iter().rposition(|own| own.capacity() == capacity) {
            Some(at) => idle.remove(at),
            None => Vec::with_capacity(capacity),
        }
    }
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let Some(home) = self.home.upgrade() else {
            return;
        };
        self.bytes.clear();
        let mut idle = lock(&home.0);
        idle.push(std::mem::take(&mut self.bytes));
        let mut kept: usize = idle.iter().map(Vec::capacity).sum();
        while kept > PUSH_BUFFERS_KEPT_BYTES {
            kept -= idle.remove(0).capacity();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(home: &Arc<Buffers>, bytes: usize, with: u8) -> Bytes {
        Buffers::filled(Some(home), bytes, |mut buffer| {
            buffer.push(with);
            buffer
        })
    }

    #[test]
    fn a_buffer_is_used_again_after_its_last_slice() {
        let (home, bytes) = (Arc::default(), *PUSH_BUFFER_BYTES.start());
        let first = filled(&home, bytes, 1).slice(..1);
        let second = filled(&home, bytes, 2);
        assert_eq!([first[0], second[0]], [1, 2]);
        let at = first.as_ptr();
        drop(first);
        let third = filled(&home, bytes, 3);
        assert_eq!((third.as_ptr(), &third[..]), (at, &[3][..]));
    }

    #[test]
    fn idle_buffers_are_bounded() {
        let (home, bytes) = (Arc::default(), *PUSH_BUFFER_BYTES.end());
        let most = PUSH_BUFFERS_KEPT_BYTES / bytes;
        drop(Vec::from_iter(
            (0..2 * most).map(|_| filled(&home, bytes, 0)),
        ));
        assert_eq!(lock(&home.0).len(), most);
    }
}
