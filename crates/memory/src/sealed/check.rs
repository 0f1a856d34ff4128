//! Checking a sealed file on the disk, without taking memory for its rows.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use mneme_proto::ids::{ClusterId, ShardId};
use mneme_proto::limits::DIGEST_CHUNK_BYTES;
use rustix::fs::Advice;

use super::disk::advise;
use super::error::{damaged, io_at};
use super::file::{LoadAs, SealedFileError, SealedInfo};
use super::{HEAD_BYTES, SealedShard, content_offset};
use crate::limits::{CHECKED_BYTES_AT_ONCE, HEADER_PAGE_BYTES};

impl SealedShard {
    /// Verifies a file that [`SealedShard::save`] wrote, and returns its combined digest. Each
    /// chunk is evicted from the page cache so that the check reads the disk. Evicting the whole
    /// file at once would slow a shard that is served from it. `between` is called after each read,
    /// with the number of bytes read.
    ///
    /// # Errors
    /// [`SealedFileError`], also for an error of `between`.
    pub fn check_file(
        path: &Path,
        cluster: ClusterId,
        shard: ShardId,
        between: &dyn Fn(u64) -> io::Result<()>,
    ) -> Result<u64, SealedFileError> {
        let cached = std::fs::File::open(path).map_err(io_at("opening", path))?;
        let evict = |bytes| advise(&cached, bytes, Advice::DontNeed);
        evict(0..CHECKED_BYTES_AT_ONCE);
        let (info, file) = SealedInfo::open(path, &LoadAs::to_check(cluster, shard))?;
        let read = |range: Range<u64>| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let read = file.read_exact_at(&mut bytes, range.start);
            let read = read.and_then(|()| between(bytes.len() as u64));
            read.map(|()| bytes).map_err(io_at("reading", path))
        };
        let crc_of = |range: Range<u64>| {
            evict(range.clone());
            let mut starts = range.clone().step_by(CHECKED_BYTES_AT_ONCE as usize);
            let crc = starts.try_fold(0, |crc, start| {
                let piece = read(start..range.end.min(start + CHECKED_BYTES_AT_ONCE));
                piece.map(|piece| crc32c::crc32c_append(crc, &piece))
            });
            evict(range);
            crc
        };
        let chunks = info.digests.chunks.len() as u64;
        let content = content_offset(chunks);
        let padding = read(HEADER_PAGE_BYTES + HEAD_BYTES + 4 * chunks..content)?;
        if padding.iter().any(|byte| *byte != 0) {
            return Err(damaged(path, "the padding behind its head is damaged"));
        }
        for chunk in 0..chunks {
            let start = content + chunk * DIGEST_CHUNK_BYTES;
            let computed = crc_of(start..info.ids.start.min(start + DIGEST_CHUNK_BYTES))?;
            info.digests.check_chunk(path, chunk as usize, computed)?;
        }
        if info.ids.end - info.ids.start >= 4 {
            let end = info.ids.end - 4;
            if read(end..info.ids.end)? != crc_of(info.ids.start..end)?.to_le_bytes() {
                return Err(damaged(path, "its string ids are damaged"));
            }
        }
        Ok(info.digests.combined)
    }
}
