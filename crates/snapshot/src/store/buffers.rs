//! The memory for the parts of uploads, which all uploads of a node share.
//!
//! There are two budgets (*shares*): one for parts being filled, and one for parts being sent. If
//! the first is used up, a part spills to a temporary file, because a blocked snapshot writer would
//! block pushes. Waiting for the second is safe, because each request in flight ends by itself.

// Only uploads to S3 have parts.
#![cfg_attr(not(feature = "s3"), allow(dead_code))]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use memmap2::{Advice, MmapMut};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::DISK_SPARED_BYTES;

/// The memory for the parts of uploads. A permit stands for one byte.
#[derive(Debug)]
pub struct Buffers {
    share_bytes: u32,
    filling: Arc<Semaphore>,
    sending: Arc<Semaphore>,
    folder: PathBuf,
}

/// A part that is being filled: its start in memory, and then the rest in a file without a name.
#[derive(Debug)]
pub(crate) struct Part {
    /// An anonymous mapping, in which only written pages take memory. The heap allocator would
    /// retain freed parts in each thread's cache.
    memory: MmapMut,
    memory_bytes: usize,
    permits: Vec<OwnedSemaphorePermit>,
    rest: Option<File>,
    rest_bytes: usize,
}

impl Part {
    /// An empty part with room for `bytes`.
    pub(crate) fn new(bytes: u64) -> io::Result<Self> {
        let memory = MmapMut::map_anon(bytes as usize)?;
        // A kernel without huge pages refuses the advice.
        let _ = memory.advise(Advice::NoHugePage);
        Ok(Self {
            memory,
            memory_bytes: 0,
            permits: Vec::new(),
            rest: None,
            rest_bytes: 0,
        })
    }
}

impl Buffers {
    /// Makes two shares of `share_bytes` each. Parts that find no room go to files in `folder`. A
    /// part that is larger than a share is sent alone.
    #[must_use]
    pub fn new(share_bytes: u32, folder: &Path) -> Arc<Self> {
        Arc::new(Self {
            share_bytes,
            filling: Semaphore::new(share_bytes as usize).into(),
            sending: Semaphore::new(share_bytes as usize).into(),
            folder: folder.to_owned(),
        })
    }

    /// The memory that parts take now.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        let free = self.filling.available_permits() + self.sending.available_permits();
        2 * u64::from(self.share_bytes) - free as u64
    }

    fn explain(&self, error: &io::Error) -> io::Error {
        let folder = self.folder.display();
        io::Error::other(format!("cannot buffer an upload part in {folder}: {error}"))
    }

    pub(crate) fn append(&self, part: &mut Part, piece: &[u8]) -> io::Result<()> {
        let permits = u32::try_from(piece.len()).unwrap_or(u32::MAX);
        if part.rest.is_none()
            && let Ok(permit) = Arc::clone(&self.filling).try_acquire_many_owned(permits)
        {
            part.memory[part.memory_bytes..][..piece.len()].copy_from_slice(piece);
            part.memory_bytes += piece.len();
            part.permits.push(permit);
            return Ok(());
        }
        self.spill(part, piece)
            .map_err(|error| self.explain(&error))
    }

    fn spill(&self, part: &mut Part, piece: &[u8]) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.folder)?;
        if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < DISK_SPARED_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &mut part.rest {
            Some(file) => file,
            none => none.insert(tempfile::tempfile_in(&self.folder)?),
        };
        part.rest_bytes += piece.len();
        file.write_all(piece)
    }

    /// Waits for memory to send a part, and returns its bytes. Keep the permit for as long as the
    /// bytes are alive.
    pub(crate) async fn finish(&self, mut part: Part) -> io::Result<(Bytes, OwnedSemaphorePermit)> {
        let bytes = part.memory_bytes + part.rest_bytes;
        let permits = bytes.min(self.share_bytes as usize) as u32;
        let permit = Arc::clone(&self.sending).acquire_many_owned(permits).await;
        if let Some(file) = part.rest {
            let read = file.read_exact_at(&mut part.memory[part.memory_bytes..bytes], 0);
            read.map_err(|error| self.explain(&error))?;
        }
        let all = Bytes::from_owner(part.memory).slice(..bytes);
        Ok((all, permit.expect("the semaphore is never closed")))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// I-12: the memory of uploads is bounded.
    #[tokio::test]
    async fn upload_parts_stay_within_the_memory_budgets() {
        let folder = tempfile::TempDir::new().unwrap();
        let buffers = Buffers::new(8, folder.path());
        let mut parts = Vec::from_iter((0..5).map(|_| Part::new(4).unwrap()));
        for piece in [[1, 2], [3, 4]] {
            (parts.iter_mut()).for_each(|part| buffers.append(part, &piece).unwrap());
        }
        assert_eq!(buffers.used_bytes(), 8);
        let mut finish = || buffers.finish(parts.pop().unwrap());
        let sent = [finish().await.unwrap(), finish().await.unwrap()];
        assert!(sent.iter().all(|part| part.0[..] == [1, 2, 3, 4]));
        assert_eq!(buffers.used_bytes(), 6 + 8);
        let third = tokio::time::timeout(Duration::ZERO, finish()).await;
        assert!(third.is_err(), "it waits");
        drop((sent, parts));
        assert_eq!(buffers.used_bytes(), 0);
    }
}
