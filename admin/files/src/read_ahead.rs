//! Reads a file's rows in chunks, one chunk ahead of the caller.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use super::{FileError, RowFile};
use crate::limits::{PIECES_AHEAD, chunk_rows};

/// Reads all rows on another thread, and calls `take(first_row, bytes)` for each chunk in order.
///
/// # Errors
/// [`FileError`], or the error of `take`. `take` is not called again after either.
pub fn read_ahead<E: From<FileError>>(
    file: &mut RowFile,
    mut take: impl FnMut(u64, Vec<u8>) -> Result<(), E>,
) -> Result<(), E> {
    thread::scope(|scope| {
        let (pieces, read) = sync_channel(PIECES_AHEAD);
        scope.spawn(move || read_all(file, &pieces));
        for piece in read {
            let (first, rows) = piece?;
            take(first, rows)?;
        }
        Ok(())
    })
}

/// Reads and sends chunks until the file ends, a read fails or the receiver is dropped.
fn read_all(file: &mut RowFile, pieces: &SyncSender<Result<(u64, Vec<u8>), FileError>>) {
    let stride = file.row_bytes();
    let piece_rows = chunk_rows(stride) as u64;
    let mut first = 0;
    while first < file.rows() {
        let count = piece_rows.min(file.rows() - first);
        let mut rows = vec![0; count as usize * stride];
        let read = file.read(first, &mut rows).map(|()| (first, rows));
        let failed = read.is_err();
        if pieces.send(read).is_err() || failed {
            return;
        }
        first += count;
    }
}
