//! The checksum file of a shard on disk, and the load that writes both of a shard's files.
//!
//! | offset | what |
//! |---|---|
//! | 0 | magic `mnemesum`, version u32, CRC32C u32, the shard's combined digest u64, salt u64 |
//! | 32 | a u32 for each block: its CRC-32 (IEEE), XOR the low half of `mix64(salt ^ block)` |
//! | behind them | for a hashed shard, key u64 and slot u32 of each row, in the index's order |
//!
//! All is little-endian. The CRC32C covers the salt and the keys with their slots. The file follows
//! from the sealed file, so one that is missing, damaged or of another version is made again.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use mneme_host::{disk, yielding};
use mneme_proto::limits::DIGEST_CHUNK_BYTES;
use mneme_proto::mix64::mix64;
use rustix::fs::Advice;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use super::index::{ENTRY_BYTES, KeyIndex};
use super::{
    DiskFile, DiskRows, Shape, SharedDisk, TemporaryName, advise, checksum_path, open, with_suffix,
};
use crate::limits::{
    BLOCK_BYTES, BLOCKS_AT_ONCE, CATCH_UP_BLOCKS, LOAD_BUFFER_BYTES, WRITE_BACK_BYTES,
};
use crate::pool::Pool;
use crate::sealed::error::{SealedFileError, io_at};
use crate::sealed::{Digests, SealError, SealedSpec};

const VERSION: u32 = 1;

#[derive(Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Head {
    magic: [u8; 8],
    version: U32,
    crc: U32,
    digest: U64,
    salt: U64,
}

/// The checksum of a block. The salt and the block's number make a misplaced one fail.
pub(super) fn checksum(salt: u64, block: u64, bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes) ^ mix64(salt ^ block) as u32
}

/// The checksums of the blocks in `bytes`, of which the first has the number `first`.
pub(super) fn checksums(salt: u64, first: u64, bytes: &[u8]) -> Vec<U32> {
    let blocks = (first..).zip(bytes.chunks(BLOCK_BYTES as usize));
    Vec::from_iter(blocks.map(|(block, bytes)| checksum(salt, block, bytes).into()))
}

/// Where a block's checksum is in the checksum file.
pub(super) const fn checksum_offset(block: u64) -> u64 {
    size_of::<Head>() as u64 + 4 * block
}

/// An open checksum file, with the parts of it that are kept in memory.
#[derive(Debug)]
pub(super) struct ChecksumFile {
    pub(super) file: File,
    pub(super) salt: u64,
    pub(super) index: Option<KeyIndex>,
}

impl ChecksumFile {
    fn new(file: File, shape: Shape, pool: &Arc<Pool>) -> Result<Self, SealedFileError> {
        let index = (shape.key_bytes > 0).then(|| KeyIndex::new(pool, shape.rows));
        Ok(Self {
            file,
            salt: mneme_host::random(),
            index: index.transpose()?,
        })
    }

    fn index_bytes(&self) -> &[u8] {
        self.index.as_ref().map_or(&[], KeyIndex::bytes)
    }

    fn head(&self, digests: &Digests) -> Head {
        let crc = crc32c::crc32c(&self.salt.to_le_bytes());
        Head {
            magic: *b"mnemesum",
            version: VERSION.into(),
            crc: crc32c::crc32c_append(crc, self.index_bytes()).into(),
            digest: digests.combined.into(),
            salt: self.salt.into(),
        }
    }

    /// Loads the salt and the index. Returns `None` if they are damaged or belong to other rows.
    fn read(mut self, shape: Shape, digests: &Digests) -> Option<Self> {
        let mut head = Head::new_zeroed();
        self.file.read_exact_at(head.as_mut_bytes(), 0).ok()?;
        self.salt = head.salt.get();
        let end = checksum_offset(shape.blocks());
        if let Some(index) = &mut self.index {
            let entries = index.bytes_mut(shape.rows);
            self.file.read_exact_at(entries, end).ok()?;
            advise(&self.file, end..end, Advice::DontNeed);
            index.finish().ok()?;
        }
        (head == self.head(digests) && self.file.metadata().ok()?.len() >= end).then_some(self)
    }
}

impl DiskRows {
    /// Opens the sealed file `path` with its checksum file, which is made if it cannot be used.
    pub(in crate::sealed) fn open(
        path: &Path,
        spec: &SealedSpec,
        digests: &Digests,
        pool: &Arc<Pool>,
        shared: &Arc<SharedDisk>,
    ) -> Result<Self, SealedFileError> {
        let shape = Shape::of(spec);
        let file = DiskFile::new(open(path)?, shared);
        let own_path = checksum_path(path);
        if let Ok(found) = open(&own_path)
            && let Some(found) = ChecksumFile::new(found, shape, pool)?.read(shape, digests)
        {
            let chunks = digests.chunks.clone();
            return Ok(Self::new(shape, file, found, chunks, shared));
        }
        let mut writer = DiskWriter::new(path, file, shape, pool, shared)?;
        let summed = writer.sum_to(shape.blocks());
        summed.map_err(io_at("making the checksums of", path))?;
        for (chunk, computed) in writer.chunks.iter().enumerate() {
            digests.check_chunk(path, chunk, *computed)?;
        }
        let name = writer.names.remove(0);
        let rows = writer.finish().map_err(io::Error::other);
        let rows = rows.and_then(|rows| fs::rename(&name.0, &own_path).map(|()| rows));
        rows.map_err(io_at("writing", &own_path))
    }
}

/// Writes rows into a sealed file in any order, and writes the block checksums in file order.
///
/// Blocks are read back as soon as all rows up to them have arrived. In a load that is roughly in
/// order they are then still in the page cache, so the disk sees each row once.
#[derive(Debug)]
pub(in crate::sealed) struct DiskWriter {
    shape: Shape,
    /// The names of the checksum file and, in a load, of the sealed file. They are dropped before
    /// the files, because removing the name of an open file is quick.
    names: Vec<TemporaryName>,
    file: DiskFile,
    checksums: ChecksumFile,
    /// The number of blocks whose checksums are written.
    summed: u64,
    /// The running CRC32C of each chunk, over the blocks that are checksummed so far.
    chunks: Vec<u32>,
    shared: Arc<SharedDisk>,
}

impl DiskWriter {
    fn new(
        path: &Path,
        file: DiskFile,
        shape: Shape,
        pool: &Arc<Pool>,
        shared: &Arc<SharedDisk>,
    ) -> Result<Self, SealedFileError> {
        let index_bytes = u64::from(shape.key_bytes > 0) * shape.rows * ENTRY_BYTES;
        let bytes = checksum_offset(shape.blocks()) + index_bytes;
        let (name, checksums) = TemporaryName::create(with_suffix(path, ".sums.partial"), bytes)?;
        Ok(Self {
            shape,
            file,
            checksums: ChecksumFile::new(checksums, shape, pool)?,
            names: vec![name],
            summed: 0,
            chunks: Vec::new(),
            shared: Arc::clone(shared),
        })
    }

    /// Creates a sealed file under the temporary name `path`, and reserves its room on the disk.
    pub(in crate::sealed) fn create(
        path: &Path,
        spec: &SealedSpec,
        pool: &Arc<Pool>,
        shared: &Arc<SharedDisk>,
    ) -> Result<Self, SealedFileError> {
        let shape = Shape::of(spec);
        let bytes = shape.in_file(0..shape.blocks()).end;
        let (name, file) = TemporaryName::create(path.to_owned(), bytes)?;
        // Reading ahead would fill the page cache with the zeros of rows that have not arrived.
        advise(&file, 0..0, Advice::Random);
        let mut writer = Self::new(path, DiskFile::new(file, shared), shape, pool, shared)?;
        writer.names.push(name);
        Ok(writer)
    }

    /// Writes whole slots from the slot `first` on.
    pub(in crate::sealed) fn write(&mut self, first: u64, slots: &[u8]) -> io::Result<()> {
        let summed = self.shape.in_file(0..self.summed);
        let offset = summed.start + first * self.shape.stride;
        // A retry rewrites the same bytes. If checksummed bytes change, restart the checksums.
        let mut before = vec![0; slots.len().min(summed.end.saturating_sub(offset) as usize)];
        self.file.read_exact_at(&mut before, offset)?;
        if !slots.starts_with(&before) {
            self.summed = 0;
            self.chunks.clear();
        }
        disk::write_at(&self.file, offset, &[slots])
    }

    /// Checksums up to `CATCH_UP_BLOCKS` more blocks. The first `rows` rows must have been written.
    pub(in crate::sealed) fn catch_up(&mut self, rows: u64) -> io::Result<()> {
        let whole = (rows * self.shape.stride / BLOCK_BYTES).min(self.summed + CATCH_UP_BLOCKS);
        self.sum_to(whole - whole % BLOCKS_AT_ONCE)
    }

    /// Reads back the remaining blocks before `end`, writes their checksums and indexes their keys.
    fn sum_to(&mut self, end: u64) -> io::Result<()> {
        let shape = self.shape;
        let ChecksumFile { file, salt, index } = &mut self.checksums;
        let mut buffer = [0; LOAD_BUFFER_BYTES];
        while self.summed < end {
            let blocks = self.summed..end.min(self.summed + BLOCKS_AT_ONCE);
            let bytes = shape.in_file(blocks.clone());
            let piece = &mut buffer[..(bytes.end - bytes.start) as usize];
            self.file.read_exact_at(piece, bytes.start)?;
            let sums = checksums(*salt, blocks.start, piece);
            disk::write_at(file, checksum_offset(blocks.start), &[sums.as_bytes()])?;

            let from = blocks.start * BLOCK_BYTES;
            let to = from + piece.len() as u64;
            let chunk = (from / DIGEST_CHUNK_BYTES) as usize;
            self.chunks.resize(chunk + 1, 0);
            self.chunks[chunk] = crc32c::crc32c_append(self.chunks[chunk], piece);
            if let Some(index) = index {
                for slot in from.div_ceil(shape.stride)..to.div_ceil(shape.stride) {
                    let key = piece[(slot * shape.stride - from) as usize..].first_chunk();
                    let key = key.expect("slots are whole words");
                    index.set(slot, u64::from_le_bytes(*key));
                }
            }
            if to.is_multiple_of(WRITE_BACK_BYTES as u64) {
                // These rows must not push the hot rows of served tables out of the page cache.
                advise(&self.file, 0..bytes.end, Advice::DontNeed);
            }
            self.summed = blocks.end;
            yielding::count(piece.len());
        }
        Ok(())
    }

    /// Completes the checksum file and makes it durable. All rows must have been written.
    pub(in crate::sealed) fn finish(mut self) -> Result<DiskRows, SealError> {
        let shape = self.shape;
        advise(&self.file, 0..0, Advice::Sequential);
        self.sum_to(shape.blocks())?;
        let mut checksums = self.checksums;
        checksums.index.iter_mut().try_for_each(KeyIndex::finish)?;
        let keyed = checksums.index.is_some();
        let digests = Digests::of_chunks(self.chunks, shape.rows, shape.stride, keyed);
        let file = &checksums.file;
        let end = checksum_offset(shape.blocks());
        disk::write_at(file, end, &[checksums.index_bytes()])?;
        disk::write_at(file, 0, &[checksums.head(&digests).as_bytes()])?;
        disk::sync_all(file)?;
        advise(file, end..end, Advice::DontNeed);
        let mut rows = DiskRows::new(shape, self.file, checksums, digests.chunks, &self.shared);
        rows.unsaved = self.names.into();
        Ok(rows)
    }
}
