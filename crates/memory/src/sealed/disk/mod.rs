//! Sealed rows that stay in their file, and are read through the page cache.
//!
//! The slab of the [sealed file](super::file) is read in blocks of 4 KiB. Each read of a block is
//! checked against the shard's checksum file (I-5), which `checksums` describes and computes. Only
//! the `index` of a hashed shard and its string ids are in memory. `reads` has the reads of a pull,
//! and `mend` repairs the blocks that fail their check.
//!
//! The file is never mapped: a page fault would stall its thread, and a bad sector would end the
//! process.

mod checksums;
mod index;
mod mend;
mod reads;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, IoSliceMut};
use std::num::NonZero;
use std::ops::{Deref, Range};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwap;
use mneme_host::disk;
use mneme_host::sync::lock;
use mneme_proto::limits::DIGEST_CHUNK_BYTES;
use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};
use zerocopy::FromZeros;

use super::error::{SealedFileError, io_at};
use super::{KEY_BYTES, SealedSpec, content_offset};
use crate::RowCache;
use crate::layout::plan;
use crate::limits::{BAD_BLOCKS_MAX, BLOCK_BYTES, CACHED_CHECKSUM_PAGES};
use crate::system::zeroed::ZeroedSlice;
use checksums::{checksum, checksum_offset};
use index::KeyIndex;

pub(super) use checksums::DiskWriter;
pub use reads::RowReads;

/// What all shards on one disk share.
pub struct SharedDisk {
    /// A direct-mapped cache of pages of checksum files, which saves a system call per block.
    checksums: ZeroedSlice<CachedPage>,
    /// The number that the first page of the next checksum file gets.
    next_page: AtomicU64,
    /// The caches of hot rows by their row sizes, and the memory that they share equally.
    hot_rows: Mutex<Vec<(usize, Weak<ArcSwap<RowCache>>)>>,
    hot_bytes: AtomicU64,
    /// The key that the first row of the next shard has in its cache. No key is given twice (I-8).
    next_key: AtomicU64,
    /// The files of dropped shards and loads.
    unclosed: Mutex<Vec<File>>,
    wake: Box<dyn Fn() + Send + Sync>,
}

/// A page of a checksum file. It needs no lock: checksums are salted by file and block, so a word
/// of another page is just a miss.
#[derive(FromZeros)]
struct CachedPage {
    /// The number of the page that was stored last. It is only a hint.
    number: AtomicU64,
    words: [AtomicU32; BLOCK_BYTES as usize / 4],
}

impl SharedDisk {
    /// Creates the shared state. It calls `wake` when a shard has
    /// [bad blocks](DiskRows::take_bad_blocks) or files wait for [`SharedDisk::close_files`].
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            // Without this memory, every checksum is read from its file.
            checksums: ZeroedSlice::new(CACHED_CHECKSUM_PAGES).unwrap_or_default(),
            next_page: AtomicU64::new(1),
            unclosed: Mutex::default(),
            hot_rows: Mutex::default(),
            hot_bytes: AtomicU64::new(0),
            next_key: AtomicU64::new(0),
            wake: Box::new(wake),
        }
    }

    /// Caches up to `bytes` of rows that were read and verified. The current cache is dropped.
    pub fn keep_hot_rows(&self, bytes: u64) {
        self.hot_bytes.store(bytes, Ordering::Relaxed);
        self.divide(&mut lock(&self.hot_rows));
    }

    fn divide(&self, caches: &mut Vec<(usize, Weak<ArcSwap<RowCache>>)>) {
        caches.retain(|(_, cache)| cache.strong_count() > 0);
        for (row_bytes, cache) in &*caches {
            let share = self.hot_bytes.load(Ordering::Relaxed) / caches.len() as u64;
            if let Some(cache) = cache.upgrade() {
                cache.store(RowCache::growing(share, *row_bytes).into());
            }
        }
    }

    /// The cache for rows of this size. A new one empties the others, which shrink for it.
    fn cache_for(&self, row_bytes: usize) -> Arc<ArcSwap<RowCache>> {
        let mut caches = lock(&self.hot_rows);
        let known = caches.iter().find(|(size, _)| *size == row_bytes);
        if let Some(cache) = known.and_then(|(_, cache)| cache.upgrade()) {
            return cache;
        }
        let cache = Arc::new(ArcSwap::from_pointee(RowCache::new(0, row_bytes)));
        caches.push((row_bytes, Arc::downgrade(&cache)));
        self.divide(&mut caches);
        cache
    }

    /// Closes the files of the shards that were dropped.
    pub fn close_files(&self) {
        let files = std::mem::take(&mut *lock(&self.unclosed));
        drop(files);
    }
}

impl std::fmt::Debug for SharedDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedDisk").finish_non_exhaustive()
    }
}

/// A file whose drop defers the close to [`SharedDisk::close_files`]. Closing a deleted file waits
/// for the disk, which must not happen on a serving thread or under a lock.
#[derive(Debug)]
pub(super) struct DiskFile(Option<File>, Arc<SharedDisk>);

impl DiskFile {
    pub(super) fn new(file: File, shared: &Arc<SharedDisk>) -> Self {
        Self(Some(file), Arc::clone(shared))
    }
}

impl Deref for DiskFile {
    type Target = File;

    fn deref(&self) -> &File {
        self.0.as_ref().expect("only the drop takes it")
    }
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        lock(&self.1.unclosed).extend(self.0.take());
        (self.1.wake)();
    }
}

/// A block that cannot be read, or does not match its checksum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("block {block} of its file {why}")]
pub struct BadBlock {
    /// The block's number in the slab.
    pub block: u64,
    /// Whether an attempt to mend this part of the file has failed.
    pub is_lasting: bool,
    why: String,
}

/// The sizes of a shard's slab.
#[derive(Debug, Clone, Copy)]
struct Shape {
    rows: u64,
    row_bytes: usize,
    key_bytes: usize,
    stride: u64,
}

impl Shape {
    const fn of(spec: &SealedSpec) -> Self {
        Self {
            rows: spec.rows,
            row_bytes: spec.row_bytes as usize,
            key_bytes: if spec.keyed { KEY_BYTES } else { 0 },
            stride: spec.stride(),
        }
    }

    const fn bytes(self) -> u64 {
        self.rows * self.stride
    }

    const fn blocks(self) -> u64 {
        self.bytes().div_ceil(BLOCK_BYTES)
    }

    /// The blocks that these slots touch.
    const fn blocks_of(self, slots: Range<u64>) -> Range<u64> {
        slots.start * self.stride / BLOCK_BYTES..(slots.end * self.stride).div_ceil(BLOCK_BYTES)
    }

    /// The byte range of `blocks` in the sealed file, cut off at the end of the rows.
    fn in_file(self, blocks: Range<u64>) -> Range<u64> {
        let slab = content_offset(self.bytes().div_ceil(DIGEST_CHUNK_BYTES));
        let offset = |block| slab + self.bytes().min(block * BLOCK_BYTES);
        offset(blocks.start)..offset(blocks.end)
    }
}

/// The temporary name of a file, which is removed when this is dropped.
#[derive(Debug)]
pub(super) struct TemporaryName(pub(super) PathBuf);

impl TemporaryName {
    /// Creates a file, and reserves its first `bytes` on the disk if the file system can do that.
    pub(super) fn create(path: PathBuf, bytes: u64) -> Result<(Self, File), SealedFileError> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        let file = options.mode(0o600).open(&path);
        let file = file.map_err(io_at("creating", &path))?;
        let name = Self(path);
        disk::allocate(&file, 0, bytes).map_err(|e| io_at("allocating", &name.0)(e.into()))?;
        Ok((name, file))
    }
}

impl Drop for TemporaryName {
    fn drop(&mut self) {
        // Ignore the error: the name no longer exists if the file was renamed.
        let _ = fs::remove_file(&self.0);
    }
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The path of the checksum file that belongs to a sealed file.
#[must_use]
pub fn checksum_path(sealed: &Path) -> PathBuf {
    with_suffix(sealed, ".sums")
}

/// Opens a file for reading, and for mending it in place if it may be written.
fn open(path: &Path) -> Result<File, SealedFileError> {
    let file = File::options().read(true).write(true).open(path);
    let file = file.or_else(|_| File::open(path));
    file.map_err(io_at("opening", path))
}

/// Calls `fadvise` on a byte range. An empty range means up to the end of the file.
pub(super) fn advise(file: &File, bytes: Range<u64>, advice: Advice) {
    let length = NonZero::new(bytes.end - bytes.start);
    // This is only advice, so a file system may reject it.
    let _ = fadvise(file, bytes.start, length, advice);
}

/// Reads from the page cache. It fails if the read would wait, or the file system cannot tell.
fn read_cached_at(file: &File, out: &mut [u8], offset: u64) -> io::Result<()> {
    let wanted = out.len();
    let out = &mut [IoSliceMut::new(out)];
    // Always miss in a simulation, because the page cache would make it nondeterministic.
    if !cfg!(mneme_simulation) && preadv2(file, out, offset, ReadWriteFlags::NOWAIT)? == wanted {
        Ok(())
    } else {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// A way to fill a buffer from an offset of a file: with or without waiting for the disk.
type ReadAt = fn(&File, &mut [u8], u64) -> io::Result<()>;

/// The rows of a sealed shard on disk.
#[derive(Debug)]
pub struct DiskRows {
    shape: Shape,
    /// The sealed file. It is exchanged when a damaged file is replaced.
    file: ArcSwap<DiskFile>,
    checksums: DiskFile,
    /// The random salt of all block checksums, stored in the checksum file.
    salt: u64,
    /// The CRC32C of each chunk, as sealed.
    chunks: Vec<u32>,
    index: Option<KeyIndex>,
    shared: Arc<SharedDisk>,
    /// The number of the checksum file's first page in the shared cache.
    first_page: u64,
    /// The cache of hot rows, and the key of the first slot in it.
    hot_rows: Arc<ArcSwap<RowCache>>,
    first_key: u64,
    /// The names of a load's checksum file and sealed file, until the shard is saved.
    unsaved: Mutex<Vec<TemporaryName>>,
    /// The blocks that reads have found bad, and that wait to be mended.
    bad_blocks: Mutex<BTreeSet<u64>>,
    /// The chunks that are known not to match their CRC32C.
    bad_chunks: Mutex<BTreeSet<u64>>,
}

impl DiskRows {
    fn new(
        shape: Shape,
        file: DiskFile,
        checksums: checksums::ChecksumFile,
        chunks: Vec<u32>,
        shared: &Arc<SharedDisk>,
    ) -> Self {
        // Without this, the kernel would read ahead of each row.
        advise(&file, 0..0, Advice::Random);
        advise(&checksums.file, 0..0, Advice::Random);
        let pages = checksum_offset(shape.blocks()).div_ceil(BLOCK_BYTES);
        Self {
            shape,
            file: ArcSwap::from_pointee(file),
            checksums: DiskFile::new(checksums.file, shared),
            salt: checksums.salt,
            chunks,
            index: checksums.index,
            shared: Arc::clone(shared),
            first_page: shared.next_page.fetch_add(pages, Ordering::Relaxed),
            unsaved: Mutex::default(),
            hot_rows: shared.cache_for(shape.row_bytes),
            first_key: shared.next_key.fetch_add(shape.rows, Ordering::Relaxed),
            bad_blocks: Mutex::default(),
            bad_chunks: Mutex::default(),
        }
    }

    pub(super) const fn rows(&self) -> u64 {
        self.shape.rows
    }

    pub(super) fn chunks(&self) -> &[u32] {
        &self.chunks
    }

    /// The number of blocks.
    #[must_use]
    pub const fn blocks(&self) -> u64 {
        self.shape.blocks()
    }

    /// The size of the sealed file and the checksum file together, without string ids.
    #[must_use]
    pub const fn file_bytes(&self) -> u64 {
        let shape = self.shape;
        plan::disk_bytes(shape.rows, shape.row_bytes as u32, self.index.is_some())
    }

    /// The slot of a key, or of a dense shard's local row.
    #[must_use]
    pub fn locate(&self, key: u64) -> Option<u64> {
        match &self.index {
            Some(index) => index.find(key),
            None => (key < self.shape.rows).then_some(key),
        }
    }

    /// Reads `blocks` into `buffer` and checks each. An error comes with the block concerned.
    fn read_checked(
        &self,
        blocks: Range<u64>,
        buffer: &mut Vec<u8>,
        read_at: ReadAt,
    ) -> Result<(), (u64, io::Error)> {
        let bytes = self.shape.in_file(blocks.clone());
        buffer.resize((bytes.end - bytes.start) as usize, 0);
        read_at(&self.file.load(), buffer, bytes.start).map_err(|error| (blocks.start, error))?;
        let mut read = blocks.zip(buffer.chunks(BLOCK_BYTES as usize));
        read.try_for_each(|(block, bytes)| {
            self.check(block, bytes, read_at).map_err(|e| (block, e))
        })
    }

    /// The number of the page that has a block's checksum, and that page's entry in the cache.
    fn page_of(&self, block: u64) -> (u64, Option<&CachedPage>) {
        let number = self.first_page + checksum_offset(block) / BLOCK_BYTES;
        let entry = number as usize % CACHED_CHECKSUM_PAGES;
        (number, self.shared.checksums.get(entry))
    }

    /// Compares the bytes of a block with its checksum.
    fn check(&self, block: u64, bytes: &[u8], read_at: ReadAt) -> io::Result<()> {
        let computed = checksum(self.salt, block, bytes);
        let offset = checksum_offset(block);
        let word = (offset % BLOCK_BYTES / 4) as usize;
        let (number, cached) = self.page_of(block);
        if cached.is_some_and(|page| page.words[word].load(Ordering::Relaxed) == computed) {
            return Ok(());
        }
        let start = offset - offset % BLOCK_BYTES;
        let length = BLOCK_BYTES.min(checksum_offset(self.blocks()) - start) as usize;
        let mut stored = [[0; 4]; BLOCK_BYTES as usize / 4];
        read_at(
            &self.checksums,
            &mut stored.as_flattened_mut()[..length],
            start,
        )?;
        if u32::from_le_bytes(stored[word]) != computed {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if let Some(page) = cached {
            page.number.store(number, Ordering::Relaxed);
            for (word, stored) in page.words.iter().zip(stored) {
                word.store(u32::from_le_bytes(stored), Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Reads `blocks` into `buffer`, from the disk if need be. Blocks beyond the last are left out.
    ///
    /// # Errors
    /// The first [`BadBlock`], which is noted for mending.
    pub fn read_blocks(&self, blocks: Range<u64>, buffer: &mut Vec<u8>) -> Result<(), BadBlock> {
        let mut read = |blocks| self.read_checked(blocks, buffer, disk::read_at);
        let Err(first) = read(blocks.clone()) else {
            return Ok(());
        };
        // A failed system call does not tell which of its blocks is bad.
        let mut singly = (first.0..blocks.end).filter_map(|block| read(block..block + 1).err());
        let (block, error) = singly.next().unwrap_or(first);
        let mut bad = lock(&self.bad_blocks);
        if bad.len() < BAD_BLOCKS_MAX && bad.insert(block) {
            (self.shared.wake)();
        }
        Err(BadBlock {
            block,
            is_lasting: lock(&self.bad_chunks).contains(&mend::chunk_of(block)),
            why: match error.kind() {
                io::ErrorKind::InvalidData => "does not match its checksum".into(),
                io::ErrorKind::UnexpectedEof => "is cut off".into(),
                _ => format!("cannot be read: {error}"),
            },
        })
    }

    /// Reads a range of the slab's bytes.
    pub(super) fn read_bytes(&self, bytes: Range<u64>) -> Result<Vec<u8>, BadBlock> {
        let mut buffer = Vec::new();
        let blocks = bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES);
        self.read_blocks(blocks, &mut buffer)?;
        buffer.drain(..(bytes.start % BLOCK_BYTES) as usize);
        buffer.truncate((bytes.end - bytes.start) as usize);
        Ok(buffer)
    }

    /// Calls `complete` to write the head and the string ids of a load's sealed file, syncs it, and
    /// gives both files their final names. The caller syncs the directory.
    pub(super) fn save(
        &self,
        complete: impl FnOnce(&File) -> io::Result<()>,
        path: &Path,
    ) -> io::Result<()> {
        let unsaved = std::mem::take(&mut *lock(&self.unsaved));
        let [checksums, sealed] = &unsaved[..] else {
            return Err(io::Error::other("the shard has its file already"));
        };
        let file = self.file.load();
        complete(&file)?;
        disk::sync_all(&file)?;
        advise(&file, 0..0, Advice::DontNeed);
        fs::rename(&checksums.0, checksum_path(path))?;
        fs::rename(&sealed.0, path)
    }
}
