//! Moves values between a caller's buffers of any size and pieces, the cache's fixed-size rows.
//!
//! Long runs of whole pieces are pulled straight into the caller's buffer. Pieces that straddle
//! buffers or end a value pass through a spare buffer, many of them in one pull.

use std::mem::take;

/// Appends `bytes` bytes from `offset` of the concatenated `buffers` to `out`.
pub(super) fn append_range(buffers: &[&[u8]], mut offset: usize, bytes: usize, out: &mut Vec<u8>) {
    let end = out.len() + bytes;
    for buffer in buffers {
        let rest = buffer.get(offset..).unwrap_or_default();
        out.extend_from_slice(&rest[..rest.len().min(end - out.len())]);
        offset = offset.saturating_sub(buffer.len());
        if out.len() == end {
            return;
        }
    }
}

/// Copies `bytes` to the start of the concatenated `buffers`, which must have room for them.
pub(super) fn scatter(mut bytes: &[u8], buffers: &mut [&mut [u8]]) {
    for buffer in buffers {
        let (part, rest) = bytes.split_at(bytes.len().min(buffer.len()));
        buffer[..part.len()].copy_from_slice(part);
        bytes = rest;
    }
}

/// One pull of pieces, and where their bytes go.
#[derive(Debug, Default)]
pub(super) struct Read<'a> {
    /// The indices of the values whose pieces this pull reads.
    owners: Vec<usize>,
    rows: Vec<u64>,
    /// Where all rows go, unless they pass through `spare`.
    direct: Option<&'a mut [u8]>,
    spare: Vec<u8>,
    /// Where the bytes from each offset of `spare` go.
    copies: Vec<(usize, &'a mut [u8])>,
}

impl Read<'_> {
    /// The rows to pull, and the buffer for them.
    pub(super) fn begin(&mut self, piece_bytes: usize) -> (&[u64], &mut [u8]) {
        match &mut self.direct {
            Some(direct) => (&self.rows, direct),
            None => {
                self.spare = vec![0; self.rows.len() * piece_bytes];
                (&self.rows, &mut self.spare)
            }
        }
    }

    /// Copies the spare buffer's bytes to the caller's buffers, and returns `owners`.
    pub(super) fn end(self) -> Vec<usize> {
        for (offset, target) in self.copies {
            target.copy_from_slice(&self.spare[offset..offset + target.len()]);
        }
        self.owners
    }
}

/// Plans the pulls of some values.
#[derive(Debug)]
pub(super) struct Reads<'a> {
    piece_bytes: usize,
    /// The most pieces of one pull.
    pieces_max: usize,
    planned: Vec<Read<'a>>,
    /// The pull through a spare buffer that is not full yet.
    open: Read<'a>,
}

impl<'a> Reads<'a> {
    pub(super) fn new(piece_bytes: usize, read_bytes: usize) -> Self {
        Self {
            piece_bytes,
            pieces_max: read_bytes / piece_bytes,
            planned: Vec::new(),
            open: Read::default(),
        }
    }

    /// Plans to read the `length` bytes in `rows` into `buffers`, which must have room for them.
    pub(super) fn add(
        &mut self,
        owner: usize,
        mut rows: &[u64],
        length: usize,
        buffers: &'a mut [&mut [u8]],
    ) {
        let mut buffers = buffers.iter_mut();
        let mut current = <&mut [u8]>::default();
        // `due` counts the bytes of the last staged piece that have no target buffer yet.
        let mut left = length;
        let mut due = 0;
        let mut offset = 0;
        while left > 0 {
            while current.is_empty() {
                current = buffers.next().expect("the buffers have room");
            }
            let whole = (current.len().min(left) / self.piece_bytes).min(self.pieces_max);
            // A request for a short run would cost more than a copy of it.
            let is_direct = due == 0 && whole > 0 && whole >= self.pieces_max / 4;
            if due == 0 && !is_direct {
                due = left.min(self.piece_bytes);
                offset = self.stage(owner, rows[0]);
                rows = &rows[1..];
            }
            let bytes = if is_direct {
                whole * self.piece_bytes
            } else {
                due.min(current.len())
            };
            let (target, rest) = take(&mut current).split_at_mut(bytes);
            current = rest;
            left -= bytes;
            if is_direct {
                self.planned.push(Read {
                    owners: vec![owner],
                    rows: rows[..whole].to_vec(),
                    direct: Some(target),
                    ..Read::default()
                });
                rows = &rows[whole..];
            } else {
                self.open.copies.push((offset, target));
                due -= bytes;
                offset += bytes;
            }
        }
    }

    /// Adds a row to the open read, and returns its offset in the spare buffer.
    fn stage(&mut self, owner: usize, row: u64) -> usize {
        if self.open.rows.len() == self.pieces_max {
            self.planned.push(take(&mut self.open));
        }
        self.open.owners.push(owner);
        self.open.rows.push(row);
        (self.open.rows.len() - 1) * self.piece_bytes
    }

    pub(super) fn finish(mut self) -> Vec<Read<'a>> {
        if !self.open.rows.is_empty() {
            self.planned.push(self.open);
        }
        self.planned
    }
}
