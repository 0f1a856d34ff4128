//! Computes the digests of a shard in memory, and writes its file, while its rows arrive. The rows
//! are then still in the processor's cache, and disk writes overlap with the transfer.

use std::io;
use std::path::Path;
use std::sync::Arc;

use mneme_host::{clock, disk, yielding};
use mneme_proto::limits::DIGEST_CHUNK_BYTES;

use super::content_offset;
use super::disk::{DiskFile, SharedDisk, TemporaryName};
use super::file::evict;
use crate::limits::{EARLY_WRITE_MAX, WRITE_BACK_BYTES};

/// A sealed file that has the first `bytes` of its slab, and still lacks its head.
#[derive(Debug)]
pub(super) struct EarlyFile {
    pub(super) name: TemporaryName,
    pub(super) file: DiskFile,
    pub(super) bytes: usize,
    /// Whether the rest is left for the end of the load, which has a longer deadline than a frame.
    is_slow: bool,
}

impl EarlyFile {
    fn append(&mut self, slab: &[u8], piece: &[u8]) -> io::Result<()> {
        let began = clock::now();
        disk::write_at(&self.file, slab_offset(slab) + self.bytes as u64, &[piece])?;
        self.bytes += piece.len();
        if self.bytes.is_multiple_of(WRITE_BACK_BYTES) {
            evict(&self.file);
        }
        self.is_slow = clock::since(began) > EARLY_WRITE_MAX;
        Ok(())
    }
}

/// How much of a slab has been checksummed and written.
#[derive(Debug, Default)]
pub(super) struct Intake {
    pub(super) bytes: usize,
    /// The running CRC32C of each chunk.
    pub(super) chunks: Vec<u32>,
    /// Dropped after any error. Saving the shard then writes the whole file, or fails.
    pub(super) file: Option<EarlyFile>,
}

const fn slab_offset(slab: &[u8]) -> u64 {
    content_offset((slab.len() as u64).div_ceil(DIGEST_CHUNK_BYTES))
}

impl Intake {
    /// Starts over, with a preallocated file under the temporary name `path`.
    pub(super) fn with_file(slab: &[u8], path: &Path, shared: &Arc<SharedDisk>) -> Self {
        let bytes = slab_offset(slab) + slab.len() as u64;
        let file = TemporaryName::create(path.to_owned(), bytes).map(|(name, file)| EarlyFile {
            name,
            file: DiskFile::new(file, shared),
            bytes: 0,
            is_slow: false,
        });
        Self {
            file: file.ok(),
            ..Self::default()
        }
    }

    /// Checksums and writes the whole pieces among the first `ready` bytes of `slab`.
    pub(super) fn advance(&mut self, slab: &[u8], ready: usize) {
        for piece in slab[self.bytes..].chunks(yielding::PIECE_BYTES) {
            if self.bytes + piece.len() > ready {
                return;
            }
            let chunk = self.bytes / DIGEST_CHUNK_BYTES as usize;
            self.chunks.resize(chunk + 1, 0);
            self.chunks[chunk] = crc32c::crc32c_append(self.chunks[chunk], piece);
            self.file
                .take_if(|file| !file.is_slow && file.append(slab, piece).is_err());
            self.bytes += piece.len();
            yielding::count(piece.len());
            mneme_host::progress::note();
        }
    }

    /// Goes back to the chunk of the byte at `offset`, which has changed.
    pub(super) fn rewind(&mut self, offset: usize) {
        self.chunks
            .truncate(offset.min(self.bytes) / DIGEST_CHUNK_BYTES as usize);
        self.bytes = self.chunks.len() * DIGEST_CHUNK_BYTES as usize;
        if let Some(file) = &mut self.file {
            file.bytes = file.bytes.min(self.bytes);
        }
    }
}
