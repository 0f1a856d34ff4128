//! Sends and reads large frames in pieces, so that a server's thread can interleave other requests.

use bytes::Bytes;

use crate::limits::RECEIVED_PIECE_BYTES;

/// Regroups the parts of a frame into pieces of `piece_bytes`, without copying. The last piece may
/// be shorter.
#[must_use]
pub fn split(parts: Vec<Bytes>, piece_bytes: usize) -> Vec<Vec<Bytes>> {
    let mut pieces = Vec::new();
    let mut piece = Vec::new();
    let mut free_bytes = piece_bytes;
    for mut part in parts {
        while part.len() > free_bytes {
            piece.extend((free_bytes > 0).then(|| part.split_to(free_bytes)));
            pieces.push(std::mem::take(&mut piece));
            free_bytes = piece_bytes;
        }
        free_bytes -= part.len();
        piece.push(part);
    }
    pieces.push(piece);
    pieces
}

/// Decides when the pieces of an incoming frame are read. The first 64 KiB are read at once.
pub trait ReceivePace {
    /// Waits until another `bytes` may be read. Returns false if the rest needs no pacing.
    fn next_piece(&self, bytes: usize) -> impl Future<Output = bool>;
}

/// Reads a frame as fast as it arrives.
#[derive(Debug)]
pub(crate) struct Unpaced;

impl ReceivePace for Unpaced {
    async fn next_piece(&self, _: usize) -> bool {
        false
    }
}

/// The bytes that are left of the piece that is being read.
#[derive(Debug)]
pub(crate) struct ReadLimit(usize);

impl ReadLimit {
    pub(crate) const FIRST_PIECE: Self = Self(RECEIVED_PIECE_BYTES);

    /// Waits for the next piece if this one has been read.
    pub(crate) async fn renew(&mut self, pace: &impl ReceivePace) {
        if self.0 == 0 {
            self.0 = if pace.next_piece(RECEIVED_PIECE_BYTES).await {
                RECEIVED_PIECE_BYTES
            } else {
                usize::MAX
            };
        }
    }

    /// The part of `free` that the next read may fill.
    pub(crate) fn of<'a>(&self, free: &'a mut [u8]) -> &'a mut [u8] {
        let bytes = free.len().min(self.0);
        &mut free[..bytes]
    }

    /// Counts the bytes of a read.
    pub(crate) const fn count(&mut self, bytes: usize) {
        self.0 -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pieces_are_full_and_in_order(parts: Vec<Vec<u8>>, piece_bytes in 1..200_usize) {
            let parts = [vec![vec![1]], parts].concat();
            let pieces = split(parts.iter().cloned().map(Bytes::from).collect(), piece_bytes);
            let pieces = pieces.iter().map(|piece| piece.concat());
            prop_assert!(pieces.eq(parts.concat().chunks(piece_bytes)));
        }
    }
}
