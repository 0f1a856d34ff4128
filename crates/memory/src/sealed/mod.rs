//! The sealed store of one shard: loaded once, verified, then read and never written (I-8).
//!
//! A dense shard holds bare rows at a fixed stride. A hashed shard holds a key before each row, and
//! an index. [`SealedBuilder`] reserves all memory first and is filled in any order. Its `finish`
//! checks that no row is missing and no key is repeated, and returns a [`SealedShard`]. The
//! [`mod@file`] module saves and loads sealed shards, and [`disk`] serves them from their files.

mod adopt;
mod builder;
mod check;
pub mod disk;
mod error;
pub mod file;
mod intake;
mod on_disk;
mod written;

use std::borrow::Cow;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_host::yielding;
use mneme_proto::ids::{ClusterId, Generation, RegionId, ShardId};
use mneme_proto::limits::DIGEST_CHUNK_BYTES;
use mneme_proto::mix64::mix64;

pub use builder::SealedBuilder;
pub use error::SealError;

use self::disk::{BadBlock, DiskRows};
use crate::ids::StringIds;
use crate::index::Table;
use crate::keys::{KeySource, StagedRead};
use crate::layout::buckets::{CandidateBuckets, Probe};
use crate::layout::header::{LiveHeader, PlaneLayout, RegionHeader, RegionState};
use crate::layout::{plan, words};
use crate::limits::{HEADER_PAGE_BYTES, PREFETCH_ROWS};
use crate::mutable::{BatchOutcome, Gone, ReadError, check_buffers, status_byte};
use crate::pool::Pool;
use crate::pool::region::Region;
use crate::slab::Slab;
use crate::system::cache;

/// Bytes of the key before a hashed row.
const KEY_BYTES: usize = 8;

/// Bytes of the head that follows the header page in a sealed file.
const HEAD_BYTES: u64 = 64;

/// Where the slab starts in a file: after header page, head and chunk digests, at a whole page.
const fn content_offset(chunks: u64) -> u64 {
    (HEADER_PAGE_BYTES + HEAD_BYTES + chunks * 4).next_multiple_of(HEADER_PAGE_BYTES)
}

/// The parameters of a sealed shard.
#[derive(Debug, Clone)]
pub struct SealedSpec {
    /// The cluster.
    pub cluster: ClusterId,
    /// The table and the shard index.
    pub shard: ShardId,
    /// The region.
    pub region: RegionId,
    /// The region's generation, which is never reused (I-6).
    pub generation: Generation,
    /// Bytes of a row; at least 1.
    pub row_bytes: u32,
    /// Rows of this shard.
    pub rows: u64,
    /// Whether rows have keys (hashed) or are found by local row (dense).
    pub keyed: bool,
    /// The seed of the index's hash, random for each table. A dense shard does not use it.
    pub seed: u64,
    /// Planes of a row.
    pub planes: Vec<PlaneLayout>,
}

impl SealedSpec {
    const fn stride(&self) -> u64 {
        plan::sealed_stride(self.row_bytes, self.keyed)
    }

    /// The size of the shard's index in `pool`; 0 for a dense shard.
    fn index_bytes(&self, pool: &Pool) -> u64 {
        let bytes = pool.rounded(plan::sealed_index_bytes(self.rows));
        if self.keyed { bytes } else { 0 }
    }

    fn region_name(&self) -> String {
        format!("mneme sealed {} region {}", self.shard, self.region)
    }
}

/// Digests of a sealed shard's contents: what two replicas compare before they are published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digests {
    /// CRC32C of each 64 MiB of the slab, in order.
    pub chunks: Vec<u32>,
    /// One hash over all chunk digests, the number of rows, the stride and the kind.
    pub combined: u64,
}

impl Digests {
    /// Digests of a slab's `content`.
    fn of(content: &[u8], rows: u64, stride: u64, keyed: bool) -> Self {
        let chunks = content.chunks(DIGEST_CHUNK_BYTES as usize);
        let append = |crc, piece: &[u8]| {
            yielding::count(piece.len());
            mneme_host::progress::note();
            crc32c::crc32c_append(crc, piece)
        };
        let crcs = chunks.map(|chunk| chunk.chunks(yielding::PIECE_BYTES).fold(0, append));
        Self::of_chunks(crcs.collect(), rows, stride, keyed)
    }

    fn of_chunks(chunks: Vec<u32>, rows: u64, stride: u64, keyed: bool) -> Self {
        let shape = mix64(mix64(rows) ^ stride << 1 ^ u64::from(keyed));
        let fold = |sum, crc: &u32| mix64(sum ^ u64::from(*crc));
        let combined = chunks.iter().fold(shape, fold);
        Self { chunks, combined }
    }
}

/// A sealed shard: cheap to clone, read from any thread. Its memory is given back when the last
/// clone goes (I-6).
#[derive(Debug, Clone)]
pub struct SealedShard {
    inner: Arc<Inner>,
}

/// Memory and shape of a sealed shard, while it is built and after.
#[derive(Debug)]
struct Inner {
    pool: Arc<Pool>,
    header: LiveHeader,
    row_bytes: usize,
    stride: usize,
    /// The rows in the slab, which is empty if they are on `disk`.
    rows: u64,
    keyed: bool,
    slab: Slab,
    /// The index, which is complete and immutable like the rows. A dense shard has none.
    index: Option<Table>,
    index_bytes: u64,
    digests: Digests,
    ids: StringIds,
    disk: Option<Arc<DiskRows>>,
    /// The file that was written during the load, until the shard is saved.
    early_file: Mutex<Option<intake::EarlyFile>>,
}

impl Inner {
    /// The address of a slot: its key when there are keys, else its row.
    #[inline(always)]
    fn slot(&self, slot: u64) -> *const u8 {
        debug_assert!(slot < self.rows);
        self.slab.address(slot)
    }

    /// Bytes before the row in each slot.
    #[inline(always)]
    const fn key_bytes(&self) -> usize {
        if self.keyed { KEY_BYTES } else { 0 }
    }

    /// The bytes of all slots. Until the shard is sealed, only the builder may call this.
    fn content(&self) -> &[u8] {
        if self.rows == 0 {
            return &[];
        }
        let bytes = self.rows as usize * self.stride;
        // SAFETY: a fixed slab is one segment, so `rows` slots of `stride` bytes are contiguous and
        // mapped for as long as `self` lives. Only the builder writes, through `&mut Inner`;
        // after sealing nobody does (I-8).
        unsafe { std::slice::from_raw_parts(self.slab.address(0), bytes) }
    }

    /// All slots, for the builder.
    fn content_mut(&mut self) -> &mut [u8] {
        if self.rows == 0 {
            return &mut [];
        }
        let bytes = self.rows as usize * self.stride;
        // SAFETY: as in `content`; `&mut self` makes it the only borrow, and no descriptor of the
        // region has been handed out before it is sealed.
        unsafe { std::slice::from_raw_parts_mut(self.slab.address(0), bytes) }
    }

    /// The key in a slot of a keyed shard.
    #[inline(always)]
    fn key(&self, slot: u64) -> u64 {
        // SAFETY: the slot has memory, its first 8 bytes are the key, aligned; nobody writes.
        u64::from_le(unsafe { self.slot(slot).cast::<u64>().read() })
    }

    /// Whether a slot from the index holds `key`. An adopted index may be damaged and point to
    /// slots that do not exist.
    #[inline(always)]
    fn is_key(&self, slot: u64, key: u64) -> bool {
        slot < self.rows && self.key(slot) == key
    }

    #[inline(always)]
    fn copy_row(&self, slot: u64, out: &mut [u8]) {
        let row = self.slot(slot).wrapping_add(self.key_bytes());
        // SAFETY: the slot has memory for the row's padded bytes, aligned to 8.
        unsafe { words::copy_out(row, out) };
    }

    fn flush(&self) {
        cache::flush_slice(self.content());
        cache::flush_slice(self.index.as_ref().map_or(&[], Table::content));
    }

    fn update_header(&self, change: impl FnOnce(&mut RegionHeader)) {
        self.slab.update_header(&self.header, change);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // Mark the region dead before its memory is freed (I-6).
        if !self.stays() {
            self.update_header(|header| header.state = RegionState::Dead);
        }
    }
}

impl SealedShard {
    /// Rows in the shard.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.disk().map_or(self.inner.rows, |disk| disk.rows())
    }

    /// The shard's rows, if they are on disk. It then has no region.
    #[must_use]
    pub fn disk(&self) -> Option<&Arc<DiskRows>> {
        self.inner.disk.as_ref()
    }

    /// Whether the rows have their room on the disk already, before the shard is saved.
    #[must_use]
    pub fn has_file(&self) -> bool {
        self.disk().is_some() || lock(&self.inner.early_file).is_some()
    }

    /// Bytes of a row.
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.inner.row_bytes
    }

    /// Whether rows have keys.
    #[must_use]
    pub fn keyed(&self) -> bool {
        self.inner.keyed
    }

    /// The bytes that the shard has taken from its pool: rows, index and string ids.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.inner.slab.bytes() + self.inner.index_bytes + self.inner.ids.bytes()
    }

    /// The string ids of its rows.
    #[must_use]
    pub fn ids(&self) -> &StringIds {
        &self.inner.ids
    }

    /// The region's header.
    #[must_use]
    pub fn header(&self) -> RegionHeader {
        self.inner.header.get()
    }

    /// The pool that it was made in.
    #[must_use]
    pub fn pool(&self) -> &Arc<Pool> {
        &self.inner.pool
    }

    /// Returns up to `most` bytes of rows that have no huge pages yet, each part only once.
    #[must_use]
    pub fn small_pages(&self, most: u64) -> Option<crate::SmallPages> {
        self.inner.slab.small_pages(most)
    }

    /// Flushes the shard from the CPU caches, so that the next reads measure the memory itself.
    pub fn evict(&self) {
        self.inner.flush();
    }

    /// The region; `None` for a shard without rows in memory.
    #[must_use]
    pub fn region(&self) -> Option<&Arc<Region>> {
        self.inner.slab.region()
    }

    /// A read-only descriptor of the region's file, for [`crate::attached`] in another process.
    ///
    /// # Errors
    /// The operating system's error, or `NotFound` if the shard has no memory.
    pub fn share(&self) -> io::Result<OwnedFd> {
        self.region().ok_or(io::ErrorKind::NotFound)?.share()
    }

    pub(crate) fn slab(&self) -> &Slab {
        &self.inner.slab
    }

    /// Digests of its contents, as computed when it was sealed.
    #[must_use]
    pub fn digests(&self) -> &Digests {
        &self.inner.digests
    }

    /// Sets the state in the header: draining, then dead. Readers of a dead region get [`Gone`].
    pub fn set_state(&self, state: RegionState) {
        self.inner.update_header(|header| {
            // The dead state is final: nobody may read the rows again.
            if header.state != RegionState::Dead {
                header.state = state;
            }
        });
    }

    /// Reads the rows of `keys` into `out`, `row_bytes` each, in the order of the keys.
    ///
    /// The keys of a dense shard are local rows. `status` receives one
    /// [`mneme_proto::frame::Status`] byte per key. A missing key leaves its part of `out`
    /// unchanged.
    ///
    /// # Errors
    /// [`ReadError`] if the region is dead, a dense row is out of range, or a buffer has the wrong
    /// size. The contents of `out` and `status` are then unspecified.
    ///
    /// # Panics
    /// If the rows are on disk, from where [`disk::RowReads`] reads them.
    pub fn read_batch<K: KeySource + ?Sized>(
        &self,
        keys: &K,
        out: &mut [u8],
        status: &mut [u8],
    ) -> Result<BatchOutcome, ReadError> {
        let inner = &*self.inner;
        assert!(inner.disk.is_none(), "the rows are on disk");
        check_buffers(keys.count(), inner.row_bytes, out, status)?;
        let outcome = if inner.keyed {
            inner.read_keyed(keys, out, status)
        } else {
            inner.read_dense(keys, out)?;
            status.fill(status_byte(true));
            BatchOutcome {
                found: keys.count(),
                missing: 0,
            }
        };
        self.check_live()?;
        Ok(outcome)
    }

    /// Prefetches a row of a dense shard. A row that it does not have is ignored.
    #[inline]
    pub fn prefetch(&self, row: u64) {
        if row < self.inner.rows {
            words::prefetch(self.inner.slot(row), self.inner.row_bytes);
        }
    }

    /// Prefetches the rows of a dense shard, or the buckets of a hashed one. Returns whether it has
    /// an index.
    #[inline(always)]
    pub(crate) fn prefetch_staged<S>(&self, reads: &[StagedRead<S>]) -> bool {
        for key in reads.iter().map(|read| read.of.key) {
            match &self.inner.index {
                Some(table) => table.prefetch(&table.candidates(key)),
                None => self.prefetch(key),
            }
        }
        self.inner.index.is_some()
    }

    /// Notes and prefetches the likely slot of each key that has one.
    #[inline]
    pub(crate) fn guess_staged<S>(&self, reads: &mut [StagedRead<S>]) {
        let inner = &*self.inner;
        let Some(table) = &inner.index else {
            return;
        };
        for read in reads {
            let slot = table.guess(&table.candidates(read.of.key));
            if let Some(slot) = slot.filter(|slot| *slot < inner.rows) {
                words::prefetch(inner.slot(slot), inner.stride);
                read.guess = slot;
            }
        }
    }

    /// Copies a key's row to the start of `out`, and says whether there is one.
    #[inline(always)]
    pub(crate) fn read_staged(
        &self,
        key: u64,
        guess: Option<u64>,
        out: &mut [u8],
    ) -> Result<bool, ReadError> {
        let inner = &*self.inner;
        assert!(inner.disk.is_none(), "the rows are on disk");
        let rows = inner.rows;
        let slot = if inner.keyed {
            (inner.index.as_ref()).and_then(|table| inner.find(table, key, guess))
        } else if key < rows {
            Some(key)
        } else {
            return Err(ReadError::OutOfRange { row: key, rows });
        };
        if let Some(slot) = slot {
            inner.copy_row(slot, &mut out[..inner.row_bytes]);
        }
        self.check_live()?;
        Ok(slot.is_some())
    }

    /// Reads one row into `out`; false when the key has none.
    ///
    /// # Errors
    /// As [`SealedShard::read_batch`].
    pub fn read_one(&self, key: u64, out: &mut [u8]) -> Result<bool, ReadError> {
        Ok(self.read_batch(&[key], out, &mut [0])?.found == 1)
    }

    /// The slot of a key in the region, which never changes while the shard lives.
    #[must_use]
    pub fn locate(&self, key: u64) -> Option<u64> {
        let inner = &*self.inner;
        if !inner.keyed {
            return (key < inner.rows).then_some(key);
        }
        inner.find(inner.index.as_ref()?, key, None)
    }

    #[inline(always)]
    fn check_live(&self) -> Result<(), Gone> {
        if self.inner.header.is_readable() {
            return Ok(());
        }
        Err(Gone {
            generation: self.header().generation,
        })
    }

    /// Key (or local row) and row of each slot of a shard in memory, in order.
    ///
    /// # Panics
    /// If the rows are on disk, from where [`SealedShard::each_from`] reads them.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.iter_from(0)
    }

    /// [`SealedShard::iter`] from slot `slot` on.
    ///
    /// # Panics
    /// If the rows are on disk, from where [`SealedShard::each_from`] reads them.
    pub fn iter_from(&self, slot: u64) -> impl Iterator<Item = (u64, &[u8])> {
        let inner = &*self.inner;
        assert!(inner.disk.is_none(), "the rows are on disk");
        let first = slot.min(inner.rows);
        self.rows_in(&inner.content()[first as usize * inner.stride..], first)
    }

    /// Calls `each` with the key (or local row) and the row of up to `most` slots from `slot` on,
    /// from memory or from disk. Returns the next slot, or `None` at the end of the shard.
    ///
    /// # Errors
    /// [`BadBlock`], if the rows are on disk. `each` was then not called.
    pub fn each_from(
        &self,
        slot: u64,
        most: usize,
        mut each: impl FnMut(u64, &[u8]),
    ) -> Result<Option<u64>, BadBlock> {
        let stride = self.inner.stride as u64;
        let first = slot.min(self.rows());
        let end = self.rows().min(first + most as u64);
        let slots = self.slab_bytes(first * stride..end * stride)?;
        self.rows_in(&slots, first)
            .for_each(|(key, row)| each(key, row));
        Ok((end < self.rows()).then_some(end))
    }

    /// A range of the slab's bytes, from memory or from the disk.
    fn slab_bytes(&self, bytes: Range<u64>) -> Result<Cow<'_, [u8]>, BadBlock> {
        match self.disk() {
            Some(disk) => disk.read_bytes(bytes).map(Cow::Owned),
            None => Ok(self.inner.content()[bytes.start as usize..bytes.end as usize].into()),
        }
    }

    /// The keys and rows in `slots`, which begin with the slot `first`.
    fn rows_in<'a>(&self, slots: &'a [u8], first: u64) -> impl Iterator<Item = (u64, &'a [u8])> {
        let inner = &*self.inner;
        let slots = slots.chunks_exact(inner.stride).zip(first..);
        slots.map(|(bytes, slot)| {
            let (key, row) = bytes.split_at(inner.key_bytes());
            let key = key.try_into().map_or(slot, u64::from_le_bytes);
            (key, &row[..inner.row_bytes])
        })
    }
}

impl Inner {
    fn read_dense<K: KeySource + ?Sized>(&self, keys: &K, out: &mut [u8]) -> Result<(), ReadError> {
        let count = keys.count();
        let ahead = |index: usize| {
            if index < count && keys.key(index) < self.rows {
                words::prefetch(self.slot(keys.key(index)), self.row_bytes);
            }
        };
        (0..PREFETCH_ROWS).for_each(ahead);
        for (index, out) in out.chunks_exact_mut(self.row_bytes).enumerate() {
            ahead(index + PREFETCH_ROWS);
            let row = keys.key(index);
            if row >= self.rows {
                return Err(ReadError::OutOfRange {
                    row,
                    rows: self.rows,
                });
            }
            self.copy_row(row, out);
        }
        Ok(())
    }

    /// Reads through a pipeline of three stages, up to [`PREFETCH_ROWS`] keys apart: prefetch the
    /// buckets, prefetch the likely slot, copy the row.
    fn read_keyed<K: KeySource + ?Sized>(
        &self,
        keys: &K,
        out: &mut [u8],
        status: &mut [u8],
    ) -> BatchOutcome {
        const RING: usize = 2 * PREFETCH_ROWS;
        let count = keys.count();
        let Some(table) = &self.index else {
            status.fill(status_byte(false));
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
                let guess = table.guess(candidates).filter(|slot| *slot < self.rows);
                if let Some(slot) = guess {
                    words::prefetch(self.slot(slot), KEY_BYTES + self.row_bytes);
                }
                guesses[turn % RING] = guess;
            }
            let turn = turn.wrapping_sub(apart);
            if turn < count {
                let out = &mut out[turn * self.row_bytes..][..self.row_bytes];
                let slot = self.find(table, keys.key(turn), guesses[turn % RING]);
                if let Some(slot) = slot {
                    self.copy_row(slot, out);
                    found += 1;
                }
                status[turn] = status_byte(slot.is_some());
            }
        }
        BatchOutcome {
            found,
            missing: count - found,
        }
    }

    #[inline(always)]
    fn find(&self, table: &Table, key: u64, guess: Option<u64>) -> Option<u64> {
        if let Some(slot) = guess
            && self.is_key(slot, key)
        {
            return Some(slot);
        }
        let mut check = |slot| self.is_key(slot, key).then_some(slot);
        match table.probe(&table.candidates(key), &mut check) {
            Probe::Hit(slot) => Some(slot),
            // A sealed index never changes, so a bucket that seems to change is damaged.
            Probe::Absent { .. } | Probe::Changing => None,
        }
    }
}
