//! Filling a sealed shard, and the checks before it is sealed.

use std::path::Path;
use std::sync::Arc;

use mneme_host::yielding;
use mneme_proto::ids::Epoch;
use mneme_proto::mix64::mix64;

use super::disk::{DiskRows, DiskWriter, SharedDisk};
use super::error::{SealError, SealedFileError};
use super::intake::Intake;
use super::written::WrittenRows;
use super::{Digests, Inner, KEY_BYTES, SealedShard, SealedSpec};
use crate::ids::StringIds;
use crate::index::Table;
use crate::keys::KeySource;
use crate::layout::buckets::Probe;
use crate::layout::header::{LayoutKind, LiveHeader, RegionHeader, RegionState};
use crate::layout::plan;
use crate::limits::{
    DISPLACEMENTS_MAX, EXTENT_BYTES, LOAD_BUFFER_BYTES, PREFETCH_ROWS, SLOTS_MAX, WRITE_BACK_BYTES,
};
use crate::pool::region::Region;
use crate::pool::span::Piece;
use crate::pool::{Pool, PoolError};
use crate::slab::Slab;

/// A shard being loaded. All its memory is reserved, and it has no readers yet.
#[derive(Debug)]
pub struct SealedBuilder {
    inner: Inner,
    seed: u64,
    /// The index's memory. It is allocated up front, so that sealing cannot find the pool full.
    index: Option<Piece>,
    /// The file that takes the rows of a shard on disk.
    file: Option<DiskWriter>,
    rows: u64,
    written: WrittenRows,
    intake: Intake,
}

impl SealedBuilder {
    /// Takes all memory of the shard, index included (I-12).
    ///
    /// # Errors
    /// [`PoolError`] if the shard is too large or cannot be allocated. No memory is kept.
    ///
    /// # Panics
    /// If `spec.row_bytes` is 0, which schema validation rules out.
    pub fn new(pool: &Arc<Pool>, spec: &SealedSpec) -> Result<Self, PoolError> {
        Self::with_pages(pool, spec, u64::MAX)
    }

    /// As [`SealedBuilder::new`], but ordinary memory is populated only as rows arrive. Files,
    /// devices and reserved huge pages can run out, so they are populated at once.
    pub fn reserving(pool: &Arc<Pool>, spec: &SealedSpec) -> Result<Self, PoolError> {
        let is_ordinary =
            pool.folder().is_none() && pool.device().is_none() && pool.page_bytes() < EXTENT_BYTES;
        let populated_bytes = if is_ordinary { EXTENT_BYTES } else { u64::MAX };
        Self::with_pages(pool, spec, populated_bytes)
    }

    /// Writes the rows to a file with the temporary name `path` as they arrive, if the disk
    /// allows it. [`SealedShard::save`] completes and renames the file.
    pub fn write_early(&mut self, path: &Path, shared: &Arc<SharedDisk>) {
        self.intake = Intake::with_file(self.inner.content(), path, shared);
    }

    fn with_pages(
        pool: &Arc<Pool>,
        spec: &SealedSpec,
        populated_bytes: u64,
    ) -> Result<Self, PoolError> {
        assert!(spec.row_bytes > 0, "a row has at least one byte");
        if spec.rows > SLOTS_MAX {
            let what = "rows of one shard";
            return Err(PoolError::too_large(what, spec.rows, SLOTS_MAX));
        }
        let stride = spec.stride();
        let slab = Slab::new(stride, Some(spec.rows));
        let mut index = None;
        let mut index_bytes = 0;
        if spec.rows > 0 {
            let slab_bytes = slab.bytes_needed(spec.rows, pool)?;
            index_bytes = spec.index_bytes(pool);
            let mut taken = pool.take(slab_bytes + index_bytes)?;
            let region = Region::create(pool, &spec.region_name())?;
            region.reserve(0, taken.bytes())?;
            slab.grow_partly(&region, spec.rows, taken.split(slab_bytes), populated_bytes)?;
            if spec.keyed {
                let mut piece = Piece::map(&region, slab_bytes, taken)?;
                piece.populate_step(u64::MAX)?;
                index = Some(piece);
            }
        }
        let inner = Inner {
            pool: Arc::clone(pool),
            header: LiveHeader::new(header_of(spec, stride, &slab, index.as_ref())),
            row_bytes: spec.row_bytes as usize,
            stride: stride as usize,
            rows: spec.rows,
            keyed: spec.keyed,
            slab,
            index: None,
            index_bytes,
            ids: StringIds::new(pool),
            disk: None,
            early_file: None.into(),
            digests: Digests::of(&[], 0, stride, spec.keyed),
        };
        inner.update_header(|_| {});
        Ok(Self {
            inner,
            seed: spec.seed,
            index,
            file: None,
            rows: spec.rows,
            written: WrittenRows::default(),
            intake: Intake::default(),
        })
    }

    /// Begins a shard on disk. Its rows go straight into a file with the temporary name `path`,
    /// which [`SealedShard::save`] renames. `pool` is charged for the index and the string ids.
    ///
    /// # Errors
    /// [`SealedFileError`], if the disk or the pool has no room. No file is left.
    pub fn on_disk(
        pool: &Arc<Pool>,
        spec: &SealedSpec,
        path: &Path,
        shared: &Arc<SharedDisk>,
    ) -> Result<Self, SealedFileError> {
        let mut builder = Self::without_slab(pool, spec)?;
        builder.file = Some(DiskWriter::create(path, spec, pool, shared)?);
        Ok(builder)
    }

    pub(super) fn without_slab(pool: &Arc<Pool>, spec: &SealedSpec) -> Result<Self, PoolError> {
        let mut empty = spec.clone();
        empty.rows = 0;
        let mut builder = Self::new(pool, &empty)?;
        builder.rows = spec.rows;
        Ok(builder)
    }

    /// Rows of the shard.
    #[must_use]
    pub const fn rows(&self) -> u64 {
        self.rows
    }

    /// Rows that were written so far, each counted once.
    #[must_use]
    pub const fn written_rows(&self) -> u64 {
        self.written.count
    }

    /// Bytes that it has taken from its pool: rows and index.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.inner.slab.bytes() + self.inner.index_bytes
    }

    /// Writes consecutive rows from index `first` on. Calls may come in any order, and a repeated
    /// index is overwritten. `rows` holds whole rows of `row_bytes`. `keys` has one key per row for
    /// a hashed shard, and is empty for a dense one.
    ///
    /// # Errors
    /// [`SealError::OutOfRange`] or [`SealError::Shape`], and nothing was written;
    /// [`SealError::Disk`].
    pub fn put<K: KeySource + ?Sized>(
        &mut self,
        first: u64,
        keys: &K,
        rows: &[u8],
    ) -> Result<(), SealError> {
        let row_bytes = self.inner.row_bytes;
        let count = rows.len() / row_bytes;
        let sized = |what, got, expected| {
            if got == expected {
                return Ok(());
            }
            Err(SealError::Shape {
                what,
                got,
                expected,
            })
        };
        sized("bytes of whole rows", rows.len(), count * row_bytes)?;
        let keyed = self.inner.keyed;
        sized("keys", keys.count(), if keyed { count } else { 0 })?;
        let end = first
            .checked_add(count as u64)
            .filter(|end| *end <= self.rows);
        let Some(end) = end else {
            return Err(SealError::OutOfRange {
                first,
                count: count as u64,
                rows: self.rows,
            });
        };
        let stride = self.inner.stride;
        // Copies the rows from `from` on, with their keys, until `slots` is full.
        let fill = |from: usize, slots: &mut [u8]| {
            for (index, mut slot) in (from..).zip(slots.chunks_exact_mut(stride)) {
                if keyed {
                    let (key, rest) = slot.split_at_mut(KEY_BYTES);
                    key.copy_from_slice(&keys.key(index).to_le_bytes());
                    slot = rest;
                }
                slot[..row_bytes].copy_from_slice(&rows[index * row_bytes..][..row_bytes]);
                yielding::count(row_bytes);
            }
        };
        if let Some(file) = &mut self.file {
            file.catch_up(self.written.first_missing())?;
            let mut buffer = [0; LOAD_BUFFER_BYTES];
            let step = LOAD_BUFFER_BYTES / stride;
            for from in (0..count).step_by(step) {
                let slots = &mut buffer[..step.min(count - from) * stride];
                fill(from, slots);
                file.write(first + from as u64, slots)?;
            }
        } else {
            let populated = self.inner.slab.populate_slots(end);
            populated.map_err(|error| SealError::Memory(error.to_string()))?;
            let offset = first as usize * stride;
            let slots = &mut self.inner.content_mut()[offset..][..count * stride];
            // A retry rewrites the same bytes.
            let summed =
                slots[..self.intake.bytes.saturating_sub(offset).min(slots.len())].to_vec();
            fill(0, slots);
            if !slots.starts_with(&summed) {
                self.intake.rewind(offset);
            }
        }
        self.written.add(first..end);
        // The rows behind a gap that has just closed are taken in by several calls.
        let ready = (self.written.first_missing() as usize * stride)
            .min(self.intake.bytes + count * stride + WRITE_BACK_BYTES);
        self.intake.advance(self.inner.content(), ready);
        mneme_host::progress::note();
        Ok(())
    }

    /// The string ids of the rows. The caller adds them together with the rows.
    pub const fn ids_mut(&mut self) -> &mut StringIds {
        &mut self.inner.ids
    }

    /// The whole slab, for loading from a sealed file. The caller must fill all of it.
    pub(super) fn content_mut(&mut self) -> &mut [u8] {
        self.written.count = self.rows;
        self.inner.content_mut()
    }

    /// Whether every row was written.
    ///
    /// # Errors
    /// [`SealError::Incomplete`].
    pub fn check_complete(&self) -> Result<(), SealError> {
        if self.written.count == self.rows {
            return Ok(());
        }
        Err(SealError::Incomplete {
            missing: self.rows - self.written.count,
            rows: self.rows,
            first: self.written.first_missing(),
        })
    }

    /// Seals the shard: checks that it is complete, builds the index, computes the digests. From
    /// then on it never changes (I-8).
    ///
    /// # Errors
    /// [`SealError::Incomplete`] or [`SealError::DuplicateKey`]. The shard's memory is then freed;
    /// [`SealedBuilder::check_complete`] checks for missing rows without consuming the builder.
    pub fn finish(mut self) -> Result<SealedShard, SealError> {
        self.check_complete()?;
        if let Some(file) = self.file.take() {
            return Ok(self.finish_with(file.finish()?));
        }
        if let Some(piece) = self.index.take() {
            let table = Table::mapped(piece, self.seed);
            self.inner.index = Some(build_index(&self.inner, table)?);
        }
        let seed = self.inner.index.as_ref().map_or(0, |table| table.seed());
        let inner = &mut self.inner;
        self.intake.advance(inner.content(), usize::MAX);
        inner.early_file = self.intake.file.into();
        let stride = inner.stride as u64;
        inner.digests = Digests::of_chunks(self.intake.chunks, self.rows, stride, inner.keyed);
        if inner.pool.device().is_some() {
            // Other hosts read the device, not this host's caches (I-8).
            inner.flush();
        }
        let (digest, index_crc) = inner.persist();
        inner.update_header(|header| {
            header.digest = digest;
            header.index_crc = index_crc;
            header.state = RegionState::Sealed;
            header.rows = header.slots;
            header.index_seed = seed;
        });
        Ok(SealedShard {
            inner: Arc::new(self.inner),
        })
    }

    /// Seals a shard without a slab, whose rows are in `disk`.
    pub(super) fn finish_with(self, disk: DiskRows) -> SealedShard {
        let mut inner = self.inner;
        let chunks = disk.chunks().to_vec();
        inner.digests = Digests::of_chunks(chunks, self.rows, inner.stride as u64, inner.keyed);
        inner.index_bytes = plan::disk_index_bytes(self.rows, inner.keyed);
        inner.disk = Some(Arc::new(disk));
        inner.update_header(|header| {
            header.state = RegionState::Sealed;
            header.slots = self.rows;
            header.rows = self.rows;
        });
        let inner = Arc::new(inner);
        SealedShard { inner }
    }
}

fn header_of(spec: &SealedSpec, stride: u64, slab: &Slab, index: Option<&Piece>) -> RegionHeader {
    RegionHeader {
        cluster: spec.cluster,
        shard: spec.shard,
        region: spec.region,
        generation: spec.generation,
        state: RegionState::Loading,
        primary_since: Epoch(0),
        kind: LayoutKind::sealed(spec.keyed),
        slots: slab.slots(),
        rows: 0,
        stride_bytes: stride,
        index_offset: index.map_or(0, |piece| piece.span().offset()),
        index_bytes: index.map_or(0, Piece::bytes),
        index_seed: if spec.keyed { spec.seed } else { 0 },
        digest: 0,
        index_crc: 0,
        planes: spec.planes.clone(),
    }
}

/// Builds a loaded shard's index in `table`. All keys must fit the table itself: a private overflow
/// map would be invisible to clients and lost at a restart. There are no readers yet, so keys can
/// be moved to their other bucket to make space.
fn build_index(inner: &Inner, mut table: Table) -> Result<Table, SealError> {
    while !enter_all(inner, &table)? {
        // Very unlikely at this load. Retry with another hash seed.
        table.reseed(mix64(table.seed() + 1));
    }
    Ok(table)
}

/// Enters all keys into `table`. Returns false if a key did not fit.
fn enter_all(inner: &Inner, table: &Table) -> Result<bool, SealError> {
    for slot in 0..inner.rows {
        yielding::count(inner.row_bytes);
        if slot.is_multiple_of(yielding::PIECE_BYTES as u64) {
            mneme_host::progress::note();
        }
        let ahead = slot + PREFETCH_ROWS as u64;
        if ahead < inner.rows {
            table.prefetch(&table.candidates(inner.key(ahead)));
        }
        let key = inner.key(slot);
        let mut check = |slot| (inner.key(slot) == key).then_some(slot);
        if let Probe::Hit(first) = table.probe(&table.candidates(key), &mut check) {
            return Err(SealError::DuplicateKey {
                key,
                first,
                second: slot,
            });
        }
        if !enter(inner, table, slot) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Enters a slot by cuckoo insertion: an evicted slot is entered again, and may evict another.
fn enter(inner: &Inner, table: &Table, mut slot: u64) -> bool {
    for turn in 0..DISPLACEMENTS_MAX {
        let candidates = table.candidates(inner.key(slot));
        if table.put(&candidates, slot) {
            return true;
        }
        slot = table.displace(&candidates, slot, mix64(slot ^ turn << 48));
    }
    false
}
