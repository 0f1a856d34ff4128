//! The memory for the parts of uploads, which all uploads of a node share.
//!
//! A part takes memory from one share while it is filled, and from another while it is sent. Every
//! lane of a snapshot must be able to go on, or pushes would wait. So a part that finds the first
//! share used up is filled in a temporary file. It may wait for the second, because each request
//! ends by itself.

// Only uploads to S3 have parts.
#![cfg_attr(not(feature = "s3"), allow(dead_code))]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The memory for the parts of uploads. A permit stands for one byte.
#[derive(Debug)]
pub struct Buffers {
    share_bytes: u32,
    filling: Arc<Semaphore>,
    sending: Arc<Semaphore>,
    folder: PathBuf,
}

/// A part that is being filled.
#[derive(Debug)]
pub(crate) enum Part {
    Memory(Vec<u8>, #[allow(dead_code)] OwnedSemaphorePermit),
    /// A file without a name, and its size.
    File(File, u64),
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
        io::Error::other(format!("a part of it cannot be kept in {folder}: {error}"))
    }

    /// Begins a part of at most `bytes`.
    pub(crate) fn begin(&self, bytes: u64) -> io::Result<Part> {
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        match Arc::clone(&self.filling).try_acquire_many_owned(permits) {
            Ok(permit) => Ok(Part::Memory(Vec::with_capacity(bytes as usize), permit)),
            Err(_) => match tempfile::tempfile_in(&self.folder) {
                Ok(file) => Ok(Part::File(file, 0)),
                Err(error) => Err(self.explain(&error)),
            },
        }
    }

    pub(crate) fn append(&self, part: &mut Part, more: &[u8]) -> io::Result<()> {
        match part {
            Part::Memory(bytes, _) => bytes.extend_from_slice(more),
            Part::File(file, bytes) => {
                file.write_all(more).map_err(|error| self.explain(&error))?;
                *bytes += more.len() as u64;
            }
        }
        Ok(())
    }

    /// Waits for room to send a part. The permit must be kept for as long as its bytes are.
    pub(crate) async fn finish(&self, part: Part) -> io::Result<(Vec<u8>, OwnedSemaphorePermit)> {
        let bytes = match &part {
            Part::Memory(bytes, _) => bytes.len() as u64,
            Part::File(_, bytes) => *bytes,
        };
        let permits = bytes.min(self.share_bytes.into()) as u32;
        let permit = Arc::clone(&self.sending).acquire_many_owned(permits).await;
        let permit = permit.expect("the semaphore is never closed");
        match part {
            Part::Memory(bytes, _) => Ok((bytes, permit)),
            Part::File(file, _) => {
                let mut all = vec![0; bytes as usize];
                let read = file.read_exact_at(&mut all, 0);
                read.map_err(|error| self.explain(&error))?;
                Ok((all, permit))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// I-12
    #[tokio::test]
    async fn any_number_of_parts_is_filled_within_the_shares() {
        let folder = tempfile::TempDir::new().unwrap();
        let buffers = Buffers::new(8, folder.path());
        let mut parts = Vec::from_iter((0..5).map(|_| buffers.begin(4).unwrap()));
        for (at, part) in parts.iter_mut().enumerate() {
            (0..2).for_each(|_| buffers.append(part, &[at as u8; 2]).unwrap());
        }
        assert_eq!(buffers.used_bytes(), 8);
        let mut finish = || buffers.finish(parts.pop().unwrap());
        let sent = [finish().await.unwrap(), finish().await.unwrap()];
        assert_eq!((&sent[1].0, buffers.used_bytes()), (&vec![3; 4], 16));
        assert!(
            tokio::time::timeout(Duration::ZERO, finish())
                .await
                .is_err()
        );
        drop(sent);
        assert_eq!(finish().await.unwrap().0, [1; 4]);
        assert_eq!(buffers.used_bytes(), 4);
    }
}
