//! The index of one shard of a snapshot: which rows of which chunks belong to it, and their hashes.
//!
//! An index names chunks directly, also those that earlier snapshots wrote. A snapshot therefore
//! depends on no other manifest or index, and each of its keys is in exactly one of its chunks.

use mneme_proto::limits::FRAME_KEYS_MAX;
use mneme_proto::retention::Usage;
use mneme_proto::snapshot::{
    ChunkRef, FileId, RowShape, StoredFile, StoredShard, row_hash, state_hash,
};
use serde::{Deserialize, Serialize};
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

use crate::Error;
use crate::chunk::{ChunkWriter, Kind};
use crate::limits::{
    EARLIER_FILES_MAX, HASHES_PER_CHUNK, HASHES_READ_BYTES, INDEX_BYTES_MAX, ROWS_CHUNK_BYTES_MAX,
};
use crate::read::{Files, end_of, read_chunks};

/// A key with the hashes of its row and of its optimizer state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowHashes {
    /// The key.
    pub key: u64,
    /// The hash of the row.
    pub row: u64,
    /// The hash of the optimizer state; 0 if there is none.
    pub state: u64,
    /// The row's age and push count, unhashed; 0 if there are none. Digests leave them out.
    pub usage: Usage,
}

impl RowHashes {
    /// Hashes a record: a row of `row_bytes`, followed by its optimizer state.
    #[must_use]
    pub fn of(key: u64, record: &[u8], row_bytes: u32) -> Self {
        let (row, state) = record.split_at(row_bytes as usize);
        Self {
            key,
            row: row_hash(key, row),
            state: state_hash(key, state),
            usage: Usage(0),
        }
    }

    /// Hashes a record of a snapshot.
    pub(crate) fn of_shape(key: u64, record: &[u8], shape: RowShape) -> Self {
        let (record, usage) = record.split_at(shape.with_usage(false).record_bytes());
        Self {
            usage: Usage::at_end_of(usage),
            ..Self::of(key, record, shape.row_bytes)
        }
    }

    /// The row's summand in the digest of its table.
    #[must_use]
    pub const fn term(self, with_state: bool) -> u64 {
        self.row
            .wrapping_add(if with_state { self.state } else { 0 })
    }

    /// The number of words that are stored for each row.
    const fn words(shape: RowShape) -> usize {
        match (shape.has_usage, shape.state_bytes) {
            (true, _) => 4,
            (false, 0) => 2,
            (false, _) => 3,
        }
    }
}

/// Where the rows of one shard of a snapshot are.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Index {
    pub(crate) layers: Vec<Layer>,
    /// The chunks of hashes, in the index's own file. They list the rows in the order of `layers`.
    hashes: Vec<ChunkRef>,
}

/// The shard's chunks in one `.rows` file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Layer {
    pub(crate) file: FileId,
    /// The number of rows that the shard wrote into that file.
    pub(crate) written_rows: u64,
    pub(crate) chunks: Vec<RowsChunk>,
}

/// A chunk of rows, and which of them belong to the snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RowsChunk {
    pub(crate) at: ChunkRef,
    pub(crate) rows: u32,
    /// One bit for each row, set if the row belongs to the snapshot. Empty if all do.
    pub(crate) current: Vec<u8>,
}

impl RowsChunk {
    pub(crate) fn is_current(&self, row: usize) -> bool {
        let bits = self.current.get(row / 8);
        self.current.is_empty() || bits.is_some_and(|bits| bits >> (row % 8) & 1 == 1)
    }

    fn current_rows(&self) -> u64 {
        match &self.current[..] {
            [] => self.rows.into(),
            bits => bits.iter().map(|bits| u64::from(bits.count_ones())).sum(),
        }
    }
}

impl Layer {
    pub(crate) fn current_rows(&self) -> u64 {
        self.chunks.iter().map(RowsChunk::current_rows).sum()
    }
}

impl Index {
    /// Reads the index of a shard.
    ///
    /// # Errors
    /// [`Error::Damaged`], or the error of `files`.
    pub fn read<F: Files + ?Sized>(files: &F, shard: &StoredShard) -> Result<Self, F::Error> {
        let file = StoredFile::Index(shard.file);
        let mut index = Self::default();
        if shard.index.bytes > INDEX_BYTES_MAX {
            return Err(files.invalid(&file, shard.index).into());
        }
        read_chunks(files, &file, &[shard.index], Kind::Index, |_, payload| {
            let decoded = postcard::from_bytes(payload).ok();
            index = decoded
                .filter(|index: &Self| index.is_well_formed() && index.rows() == shard.rows)
                .ok_or_else(|| files.invalid(&file, shard.index))?;
            Ok(())
        })?;
        Ok(index)
    }

    /// Whether the index is well formed. No chunk is then larger than its limit or listed twice, so
    /// the size of the files bounds the time and memory for reading the shard (I-12).
    fn is_well_formed(&self) -> bool {
        let is_before = |a: &ChunkRef, b: &ChunkRef| end_of(a) <= b.offset;
        let is_within_limit = |chunk: &ChunkRef| chunk.bytes <= ROWS_CHUNK_BYTES_MAX;
        let fits = |chunk: &RowsChunk| {
            is_within_limit(&chunk.at)
                && chunk.rows <= FRAME_KEYS_MAX.min(chunk.at.bytes / size_of::<u64>() as u32)
                && [0, chunk.rows.div_ceil(8) as usize].contains(&chunk.current.len())
        };
        let is_sound = |(at, layer): (usize, &Layer)| {
            self.layers[..at]
                .iter()
                .all(|other| other.file != layer.file)
                && layer.chunks.iter().all(fits)
                && layer.chunks.is_sorted_by(|a, b| is_before(&a.at, &b.at))
        };
        self.layers.len() <= EARLIER_FILES_MAX + 1
            && self.layers.iter().enumerate().all(is_sound)
            && self.hashes.iter().all(is_within_limit)
            && self.hashes.is_sorted_by(is_before)
    }

    /// Reads the keys and hashes of the shard's rows, in the order in which its rows are read.
    ///
    /// # Errors
    /// [`Error::Damaged`], or the error of `files`.
    pub fn read_hashes<F: Files + ?Sized>(
        &self,
        files: &F,
        shard: &StoredShard,
        shape: RowShape,
    ) -> Result<Vec<RowHashes>, F::Error> {
        self.read_hashes_with(files, shard, shape, || Ok(()))
    }

    /// Like `read_hashes`, but calls `between` after each read.
    pub(crate) fn read_hashes_with<F: Files + ?Sized, E: From<F::Error>>(
        &self,
        files: &F,
        shard: &StoredShard,
        shape: RowShape,
        mut between: impl FnMut() -> Result<(), E>,
    ) -> Result<Vec<RowHashes>, E> {
        let mut all = Vec::new();
        // The row count is not verified yet, so a failure to reserve memory is not an error.
        let _ = all.try_reserve_exact(shard.rows as usize);
        for some in self.hashes(files, shard, shape) {
            all.extend(some?);
            if all.len() as u64 > shard.rows {
                break;
            }
            between()?;
        }
        if all.len() as u64 != shard.rows {
            let invalid = files.invalid(&StoredFile::Index(shard.file), shard.index);
            return Err(F::Error::from(invalid).into());
        }
        Ok(all)
    }

    /// Like `read_hashes`, but yields the hashes in batches and does not check their number.
    pub(crate) fn hashes<F: Files + ?Sized>(
        &self,
        files: &F,
        shard: &StoredShard,
        shape: RowShape,
    ) -> impl Iterator<Item = Result<Vec<RowHashes>, F::Error>> {
        let file = StoredFile::Index(shard.file);
        let span = |chunk: &ChunkRef| chunk.offset / HASHES_READ_BYTES;
        let groups = self.hashes.chunk_by(move |a, b| span(a) == span(b));
        groups.map(move |chunks| {
            let mut some = Vec::new();
            read_chunks(files, &file, chunks, Kind::Hashes, |_, payload| {
                let words = <[U64]>::ref_from_bytes(payload).unwrap_or_default();
                let rows = words.chunks_exact(RowHashes::words(shape));
                some.extend(rows.map(|words| RowHashes {
                    key: words[0].get(),
                    row: words[1].get(),
                    state: words.get(2).map_or(0, |hash| hash.get()),
                    usage: Usage(words.get(3).map_or(0, |usage| usage.get())),
                }));
                Ok(())
            })?;
            Ok(some)
        })
    }

    /// Appends the hashes of the next rows to the index's file.
    pub(crate) fn append_hashes(
        &mut self,
        hashes: &[RowHashes],
        shape: RowShape,
        to: &mut ChunkWriter,
    ) -> Result<(), Error> {
        for some in hashes.chunks(HASHES_PER_CHUNK) {
            let mut words = Vec::with_capacity(some.len() * RowHashes::words(shape));
            for row in some {
                let all = [row.key, row.row, row.state, row.usage.0].map(U64::new);
                words.extend_from_slice(&all[..RowHashes::words(shape)]);
            }
            self.hashes
                .push(to.append(Kind::Hashes, &[words.as_bytes()])?);
        }
        Ok(())
    }

    /// Appends the index to its file, and returns its chunk.
    pub(crate) fn write(&self, to: &mut ChunkWriter) -> Result<ChunkRef, Error> {
        let payload = postcard::to_vec(self).expect("an index holds only plain values");
        to.append(Kind::Index, &[&payload])
    }

    /// The number of rows.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.layers.iter().map(Layer::current_rows).sum()
    }

    /// The number of chunks that hold the rows.
    #[must_use]
    pub fn chunks(&self) -> u64 {
        self.layers.iter().map(|l| l.chunks.len() as u64).sum()
    }

    /// Keeps the rows whose flag is set. `keep` has one for each row, in the order of the hashes.
    pub fn retain(&mut self, keep: &[bool]) {
        let mut keep = keep.iter();
        for chunk in self.layers.iter_mut().flat_map(|layer| &mut layer.chunks) {
            let mut bits = vec![0_u8; (chunk.rows as usize).div_ceil(8)];
            for row in (0..chunk.rows as usize).filter(|row| chunk.is_current(*row)) {
                bits[row / 8] |= u8::from(keep.next() == Some(&true)) << (row % 8);
            }
            chunk.current = bits;
            if chunk.current_rows() == u64::from(chunk.rows) {
                chunk.current = Vec::new();
            }
        }
        for layer in &mut self.layers {
            layer.chunks.retain(|chunk| chunk.current_rows() > 0);
        }
        self.layers.retain(|layer| !layer.chunks.is_empty());
    }
}
