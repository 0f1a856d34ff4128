//! Repairs a shard on disk in place. A damaged 4 KiB block is overwritten from another replica. A
//! damaged block checksum is recomputed if the enclosing 64 MiB chunk still matches its CRC32C.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use mneme_host::disk;
use mneme_host::sync::lock;
use mneme_proto::limits::DIGEST_CHUNK_BYTES;
use rustix::fs::Advice;
use zerocopy::IntoBytes;

use super::checksums::{checksum_offset, checksums};
use super::{DiskFile, DiskRows, advise, open};
use crate::limits::{BLOCK_BYTES, BLOCKS_AT_ONCE};

const CHUNK_BLOCKS: u64 = DIGEST_CHUNK_BYTES / BLOCK_BYTES;

pub(super) const fn chunk_of(block: u64) -> u64 {
    block / CHUNK_BLOCKS
}

impl DiskRows {
    /// Reads from the file `path` from now on, if that can be opened.
    pub(in crate::sealed) fn reopen(&self, path: &Path) {
        let identity = |file: &File| file.metadata().map(|about| about.ino()).ok();
        if let Ok(file) = open(path)
            && identity(&file) != identity(&self.file.load())
        {
            advise(&file, 0..0, Advice::Random);
            self.file.store(Arc::new(DiskFile::new(file, &self.shared)));
            self.forget_failures();
        }
    }

    /// Takes the blocks that reads have found bad since the last call.
    #[must_use]
    pub fn take_bad_blocks(&self) -> BTreeSet<u64> {
        std::mem::take(&mut lock(&self.bad_blocks))
    }

    /// Where a block begins in the sealed file. That is the same in every copy.
    #[must_use]
    pub fn offset_of(&self, block: u64) -> u64 {
        self.shape.in_file(block..block).start
    }

    /// Drops a block from the page cache.
    pub(super) fn evict(&self, block: u64) {
        let start = self.offset_of(block);
        let bytes = start..start + BLOCK_BYTES;
        advise(&self.file.load(), bytes, Advice::DontNeed);
    }

    /// Whether a block matches its checksum when it is read from the disk again.
    #[must_use]
    pub fn is_intact(&self, block: u64) -> bool {
        self.evict(block);
        let read = self.read_checked(block..block + 1, &mut Vec::new(), disk::read_at);
        read.is_ok()
    }

    /// Overwrites the blocks from `block` on with `bytes` from another replica, and stops at the
    /// first whose new bytes fail their checksum (I-8). Returns whether `block` was repaired.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn mend_with(&self, block: u64, bytes: &[u8]) -> io::Result<bool> {
        let rest = self.shape.in_file(block..self.blocks());
        let bytes = &bytes[..bytes.len().min((rest.end - rest.start) as usize)];
        let blocks = (block..).zip(bytes.chunks(BLOCK_BYTES as usize));
        let good = blocks.take_while(|(at, b)| self.check(*at, b, disk::read_at).is_ok());
        let good_bytes = good.map(|(_, bytes)| bytes.len()).sum();
        if good_bytes > 0 {
            let file = self.file.load();
            // Preserve the modification time: it records the last scrub, and so schedules the next.
            let scrubbed = file.metadata()?.modified()?;
            disk::write_at(&file, rest.start, &[&bytes[..good_bytes]])?;
            file.set_modified(scrubbed)?;
            disk::sync_data(&file)?;
            self.forget_failures();
        }
        Ok(good_bytes > 0)
    }

    /// Rewrites the block checksums of the chunk that contains `block`, if the chunk matches its
    /// CRC32C. Otherwise returns false, and skips the chunk until [`DiskRows::forget_failures`].
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn mend_checksums(&self, block: u64) -> io::Result<bool> {
        let chunk = chunk_of(block);
        if lock(&self.bad_chunks).contains(&chunk) {
            return Ok(false);
        }
        let mended = self.sum_again(chunk);
        if !matches!(mended, Ok(true)) {
            lock(&self.bad_chunks).insert(chunk);
        }
        mended
    }

    /// Forgets which chunks could not be mended, because the file has changed.
    pub fn forget_failures(&self) {
        lock(&self.bad_chunks).clear();
    }

    fn sum_again(&self, chunk: u64) -> io::Result<bool> {
        let first = chunk * CHUNK_BLOCKS;
        let mut crc = 0;
        let mut sums = Vec::new();
        for block in (first..first + CHUNK_BLOCKS).step_by(BLOCKS_AT_ONCE as usize) {
            let bytes = self.shape.in_file(block..block + BLOCKS_AT_ONCE);
            let mut piece = vec![0; (bytes.end - bytes.start) as usize];
            self.file.load().read_exact_at(&mut piece, bytes.start)?;
            crc = crc32c::crc32c_append(crc, &piece);
            sums.extend(checksums(self.salt, block, &piece));
        }
        let is_intact = crc == self.chunks[chunk as usize];
        if is_intact {
            disk::write_at(&self.checksums, checksum_offset(first), &[sums.as_bytes()])?;
            disk::sync_data(&self.checksums)?;
        }
        Ok(is_intact)
    }
}
