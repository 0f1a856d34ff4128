//! Reading a mutable shard: lock-free, validated row by row (I-5), prefetched.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_proto::frame::Status;
use mneme_proto::ids::Generation;

use super::{MutableKind, Shared, Slot};
use crate::index::Table;
use crate::keys::{KeySource, StagedRead};
use crate::layout::buckets::CandidateBuckets;
use crate::layout::header::RegionHeader;
use crate::layout::slot::SlotRead;
use crate::layout::words;
use crate::limits::{PREFETCH_ROWS, READ_SPINS_MAX};
use crate::slab::Slab;

/// Reads a shard from any thread. Clones are cheap; each keeps the shard's memory alive (I-6).
#[derive(Debug, Clone)]
pub struct MutableReader {
    pub(super) shared: Arc<Shared>,
}

/// The region was marked dead before or during the read, so the copied rows are invalid (I-6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("generation {generation} of the region is gone")]
pub struct Gone {
    /// The generation of the dead region.
    pub generation: Generation,
}

/// Why a read returned no rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The region was marked dead.
    #[error(transparent)]
    Gone(#[from] Gone),
    /// A dense shard has no such row.
    #[error("local row {row} is out of range: the shard has rows 0..{rows}")]
    OutOfRange {
        /// The row asked for.
        row: u64,
        /// Rows of the shard.
        rows: u64,
    },
    /// A buffer does not have the size that the keys need.
    #[error("{what} has {got} bytes, {expected} are needed")]
    Buffer {
        /// Which buffer.
        what: &'static str,
        /// The actual size in bytes.
        got: usize,
        /// The required size in bytes.
        expected: usize,
    },
}

/// The number of keys with each outcome of a batch read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BatchOutcome {
    /// Keys whose row was copied.
    pub found: usize,
    /// Keys that have no row.
    pub missing: usize,
}

impl MutableReader {
    pub(crate) fn slab(&self) -> &Slab {
        &self.shared.rows
    }

    /// Rows in the shard.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.shared.len.load(Ordering::Relaxed)
    }

    /// Bytes of a row.
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.shared.row_bytes
    }

    /// The region's header.
    #[must_use]
    pub fn header(&self) -> RegionHeader {
        self.shared.header.get()
    }

    /// A read-only descriptor of the region's file, for [`crate::attached`] in another process.
    ///
    /// # Errors
    /// The operating system's error, or `NotFound` if the shard has no memory.
    pub fn share(&self) -> io::Result<OwnedFd> {
        self.slab().region().ok_or(io::ErrorKind::NotFound)?.share()
    }

    /// Reads the rows of `keys` into `out`, `row_bytes` each, in the order of the keys.
    ///
    /// The keys of a dense shard are local rows. `status` receives one [`Status`] byte per key. A
    /// missing key leaves its part of `out` unchanged. Each row is read atomically, but the batch
    /// as a whole is not.
    ///
    /// # Errors
    /// [`ReadError`] if the region is dead, a dense row is out of range, or a buffer has the wrong
    /// size. The contents of `out` and `status` are then unspecified.
    pub fn read_batch<K: KeySource + ?Sized>(
        &self,
        keys: &K,
        out: &mut [u8],
        status: &mut [u8],
    ) -> Result<BatchOutcome, ReadError> {
        check_buffers(keys.count(), self.shared.row_bytes, out, status)?;
        let outcome = match self.shared.kind {
            MutableKind::Hashed => self.read_hashed(keys, out, status),
            MutableKind::Dense { rows } => self.read_dense(rows, keys, out, status)?,
        };
        self.check_live()?;
        Ok(outcome)
    }

    /// Prefetches the rows of a dense shard, or the buckets of a hashed one. Returns whether it is
    /// hashed.
    #[inline]
    pub(crate) fn prefetch_staged<S>(&self, reads: &[StagedRead<S>]) -> bool {
        let shared = &*self.shared;
        let keys = reads.iter().map(|read| read.of.key);
        if let MutableKind::Dense { rows } = shared.kind {
            for row in keys.filter(|row| *row < rows) {
                words::prefetch(shared.rows.address(row), shared.slot_bytes());
            }
            return false;
        }
        if let Some(table) = shared.index.table().as_deref() {
            keys.for_each(|key| table.prefetch(&table.candidates(key)));
        }
        true
    }

    /// Notes and prefetches the likely slot of each key that has one.
    #[inline]
    pub(crate) fn guess_staged<S>(&self, reads: &mut [StagedRead<S>]) {
        let shared = &*self.shared;
        let guard = shared.index.table();
        let Some(table) = guard.as_deref() else {
            return;
        };
        for read in reads {
            if let Some(slot) = table.guess(&table.candidates(read.of.key)) {
                words::prefetch(shared.rows.address(slot), shared.slot_bytes());
                read.guess = slot;
            }
        }
    }

    /// Copies a key's row to the start of `out`, and says whether there is one. `guess` must come
    /// from this reader's [`MutableReader::guess_staged`].
    #[inline(always)]
    pub(crate) fn read_staged(
        &self,
        key: u64,
        guess: Option<u64>,
        out: &mut [u8],
    ) -> Result<bool, ReadError> {
        let out = &mut out[..self.shared.row_bytes];
        let slot = match self.shared.kind {
            MutableKind::Dense { rows } if key >= rows => {
                return Err(ReadError::OutOfRange { row: key, rows });
            }
            MutableKind::Dense { .. } => Some(key),
            MutableKind::Hashed => guess,
        };
        let hit = slot.is_some_and(|slot| self.read_slot(slot, key, out)) || self.look_up(key, out);
        self.check_live()?;
        Ok(hit)
    }

    #[inline(never)]
    fn look_up(&self, key: u64, out: &mut [u8]) -> bool {
        let guard = self.shared.index.table();
        (guard.as_deref()).is_some_and(|table| self.read_guessed(table, key, None, out))
    }

    /// Reads one row into `out`; false when the key has none.
    ///
    /// # Errors
    /// As [`MutableReader::read_batch`].
    pub fn read_one(&self, key: u64, out: &mut [u8]) -> Result<bool, ReadError> {
        Ok(self.read_batch(&[key], out, &mut [0])?.found == 1)
    }

    /// The slot of the key's row. This is only a hint, which may be stale immediately.
    #[must_use]
    pub fn locate(&self, key: u64) -> Option<Slot> {
        let shared = &*self.shared;
        match shared.kind {
            MutableKind::Dense { rows } => (key < rows).then_some(Slot(key)),
            MutableKind::Hashed => {
                let guard = shared.index.table();
                let table = guard.as_deref()?;
                let mut check = |slot| {
                    let whole = retry_torn(|| shared.slot(slot).read(key, || {}));
                    whole.then_some(Slot(slot))
                };
                shared.index.find(table, key, &mut check)
            }
        }
    }

    #[inline(always)]
    fn check_live(&self) -> Result<(), Gone> {
        if self.shared.header.is_readable() {
            return Ok(());
        }
        Err(Gone {
            generation: self.shared.header.get().generation,
        })
    }

    /// Copies a slot's row if it is `key`'s.
    #[inline(always)]
    fn read_slot(&self, slot: u64, key: u64, out: &mut [u8]) -> bool {
        let shared = &*self.shared;
        retry_torn(|| {
            shared.slot(slot).read(key, || {
                // SAFETY: `out` is one row; the slot's row has memory for its padded bytes as
                // long as `shared` lives, aligned to 8.
                unsafe { words::copy_out(shared.row(slot), out) };
            })
        })
    }

    fn read_dense<K: KeySource + ?Sized>(
        &self,
        rows: u64,
        keys: &K,
        out: &mut [u8],
        status: &mut [u8],
    ) -> Result<BatchOutcome, ReadError> {
        let shared = &*self.shared;
        let count = keys.count();
        let ahead = |index: usize| {
            if index < count && keys.key(index) < rows {
                words::prefetch(shared.rows.address(keys.key(index)), shared.slot_bytes());
            }
        };
        (0..PREFETCH_ROWS).for_each(ahead);
        let mut found = 0;
        for (index, out) in out.chunks_exact_mut(shared.row_bytes).enumerate() {
            ahead(index + PREFETCH_ROWS);
            let row = keys.key(index);
            if row >= rows {
                return Err(ReadError::OutOfRange { row, rows });
            }
            let hit = self.read_slot(row, row, out);
            status[index] = status_byte(hit);
            found += usize::from(hit);
        }
        Ok(BatchOutcome {
            found,
            missing: count - found,
        })
    }

    /// Reads through a pipeline of three stages, up to [`PREFETCH_ROWS`] keys apart: prefetch the
    /// buckets, prefetch the likely slot, copy the row.
    fn read_hashed<K: KeySource + ?Sized>(
        &self,
        keys: &K,
        out: &mut [u8],
        status: &mut [u8],
    ) -> BatchOutcome {
        const RING: usize = 2 * PREFETCH_ROWS;
        let shared = &*self.shared;
        let count = keys.count();
        let guard = shared.index.table();
        let Some(table) = guard.as_deref() else {
            status.fill(Status::Missing as u8);
            return BatchOutcome {
                found: 0,
                missing: count,
            };
        };
        let mut prefetched: [Option<CandidateBuckets>; RING] = [None; RING];
        let mut guesses = [None; RING];
        let mut found = 0;
        let apart = count.min(PREFETCH_ROWS);
        for turn in 0..count + 2 * apart {
            if turn < count {
                let candidates = table.candidates(keys.key(turn));
                table.prefetch(&candidates);
                prefetched[turn % RING] = Some(candidates);
            }
            let turn = turn.wrapping_sub(apart);
            if turn < count
                && let Some(candidates) = &prefetched[turn % RING]
            {
                let guess = table.guess(candidates);
                if let Some(slot) = guess {
                    words::prefetch(shared.rows.address(slot), shared.slot_bytes());
                }
                guesses[turn % RING] = guess;
            }
            let turn = turn.wrapping_sub(apart);
            if turn < count {
                let out = &mut out[turn * shared.row_bytes..][..shared.row_bytes];
                let hit = self.read_guessed(table, keys.key(turn), guesses[turn % RING], out);
                status[turn] = status_byte(hit);
                found += usize::from(hit);
            }
        }
        BatchOutcome {
            found,
            missing: count - found,
        }
    }

    #[inline(always)]
    fn read_guessed(&self, table: &Table, key: u64, guess: Option<u64>, out: &mut [u8]) -> bool {
        if let Some(slot) = guess
            && self.read_slot(slot, key, out)
        {
            return true;
        }
        let mut check = |slot| self.read_slot(slot, key, out).then_some(());
        self.shared.index.find(table, key, &mut check).is_some()
    }
}

/// Repeats a read until the slot is not being written, and says whether it was the key's.
#[inline(always)]
fn retry_torn(mut read: impl FnMut() -> SlotRead) -> bool {
    let mut spins = 0;
    loop {
        match read() {
            SlotRead::Whole => return true,
            SlotRead::Other => return false,
            SlotRead::Torn => {
                spins += 1;
                if spins % READ_SPINS_MAX == 0 {
                    std::thread::yield_now();
                } else {
                    std::hint::spin_loop();
                }
            }
        }
    }
}

#[inline(always)]
pub(crate) const fn status_byte(found: bool) -> u8 {
    if found {
        Status::Found as u8
    } else {
        Status::Missing as u8
    }
}

/// Checks that `out` and `status` have the right sizes for a batch of `keys` keys.
pub(crate) fn check_buffers(
    keys: usize,
    row_bytes: usize,
    out: &[u8],
    status: &[u8],
) -> Result<(), ReadError> {
    let sized = |what, got, expected| {
        if got == expected {
            return Ok(());
        }
        Err(ReadError::Buffer {
            what,
            got,
            expected,
        })
    };
    sized("the row buffer", out.len(), keys.saturating_mul(row_bytes))?;
    sized("the status buffer", status.len(), keys)
}
