//! Writes an object in parts of one size, several at a time.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use mneme_proto::snapshot::TAKE_AGAIN;
use object_store::path::Path as Key;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;

use super::Bucket;
use crate::limits::{S3_ABORT_WAIT, S3_PART_BYTES, S3_PARTS_MAX};
use crate::store::buffers::Part;
use crate::store::{Buffers, Upload};

/// An object that is being uploaded.
#[derive(Debug)]
pub(super) struct NewObject {
    bucket: Arc<Bucket>,
    buffers: Arc<Buffers>,
    key: Key,
    /// The version of the object that this one replaces.
    pub(super) replaced: Option<String>,
    bytes: u64,
    /// The size of all parts but the last. Some servers refuse parts of different sizes.
    part_bytes: u64,
    part: Option<Part>,
    /// `None` until the first part is full. A small object takes a single request.
    upload: Option<Box<dyn MultipartUpload>>,
    sending: VecDeque<JoinHandle<object_store::Result<()>>>,
}

const fn part_bytes(bytes_max: u64) -> u64 {
    (bytes_max / S3_PARTS_MAX + 1).next_multiple_of(S3_PART_BYTES)
}

/// Explains a "not found" for an upload that had begun.
fn forgotten(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::NotFound => io::Error::new(
            ErrorKind::NotFound,
            format!("the server has forgotten the upload: {TAKE_AGAIN}"),
        ),
        _ => error,
    }
}

impl NewObject {
    pub(super) fn new(
        bucket: &Arc<Bucket>,
        buffers: &Arc<Buffers>,
        key: Key,
        bytes_max: u64,
    ) -> Self {
        Self {
            bucket: Arc::clone(bucket),
            buffers: Arc::clone(buffers),
            key,
            replaced: None,
            bytes: 0,
            part_bytes: part_bytes(bytes_max),
            part: None,
            upload: None,
            sending: VecDeque::new(),
        }
    }

    /// Collects the results of the parts already sent. With `all`, waits for every part.
    fn collect(&mut self, all: bool) -> io::Result<()> {
        let is_due = |part: &JoinHandle<_>| all || part.is_finished();
        while self.sending.front().is_some_and(is_due) {
            let part = self.sending.pop_front().expect("there is one");
            self.bucket.run(async { part.await? }).map_err(forgotten)?;
        }
        Ok(())
    }

    /// Takes the part that is being filled, once there is room to send it.
    fn take_part(&mut self) -> io::Result<(PutPayload, OwnedSemaphorePermit)> {
        let part = self.part.take().map_or_else(|| Part::new(0), Ok)?;
        let (bytes, permit) = self.bucket.runtime().block_on(self.buffers.finish(part))?;
        Ok((bytes.into(), permit))
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.collect(false)?;
        if self.upload.is_none() {
            let begin = self.bucket.client.put_multipart(&self.key);
            self.upload = Some(self.bucket.run(begin)?);
        }
        let (payload, permit) = self.take_part()?;
        let upload = self.upload.as_mut().expect("it has begun");
        let request = upload.put_part(payload);
        let sending = self.bucket.runtime().spawn(async move {
            let _permit = permit;
            request.await
        });
        self.sending.push_back(sending);
        Ok(())
    }

    /// Sends all that was written, so that `finish` takes one short request. Nothing more may be
    /// written.
    pub(super) fn send_all(&mut self) -> io::Result<()> {
        if self.upload.is_some() && self.part.is_some() {
            self.send_part()?;
        }
        self.collect(true)
    }
}

impl Upload for NewObject {
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let free_bytes = self.part_bytes - self.bytes % self.part_bytes;
            let (now, later) = bytes.split_at(bytes.len().min(free_bytes as usize));
            let part = match &mut self.part {
                Some(part) => part,
                none => none.insert(Part::new(self.part_bytes)?),
            };
            self.buffers.append(part, now)?;
            self.bytes += now.len() as u64;
            if now.len() as u64 == free_bytes {
                self.send_part()?;
            }
            bytes = later;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        if self.upload.is_none() {
            let (payload, _permit) = self.take_part()?;
            let put = self.bucket.client.put(&self.key, payload);
            return self.bucket.run(put).map(drop);
        }
        self.send_all()?;
        let this = &mut *self;
        let upload = this.upload.as_mut().expect("it has begun");
        if let Err(error) = this.bucket.run(upload.complete()) {
            // The server may have completed the upload at an attempt whose answer was lost.
            let is_gone = error.to_string().contains("NoSuchUpload");
            let found = is_gone.then(|| this.bucket.head(&this.key)).transpose()?;
            let is_new = |version| this.replaced.is_none() || version != this.replaced;
            if !found
                .flatten()
                .is_some_and(|o| o.size == this.bytes && is_new(o.e_tag))
            {
                return Err(forgotten(error));
            }
        }
        this.upload = None;
        Ok(())
    }
}

impl Drop for NewObject {
    fn drop(&mut self) {
        self.part = None;
        self.sending.iter().for_each(JoinHandle::abort);
        if let Some(mut upload) = self.upload.take() {
            // On a node the abort continues after this wait. If it fails, only a lifecycle rule of
            // the bucket removes the parts.
            let (sender, aborted) = std::sync::mpsc::channel();
            (self.bucket.runtime()).spawn(async move { sender.send(upload.abort().await) });
            let _ = aborted.recv_timeout(S3_ABORT_WAIT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_size_of_parts_fits_the_whole_object() {
        assert_eq!(part_bytes(64 << 30), S3_PART_BYTES);
        for bytes in [0, S3_PARTS_MAX * S3_PART_BYTES + 1, 5 << 40] {
            assert!(bytes.div_ceil(part_bytes(bytes)) <= S3_PARTS_MAX);
        }
    }
}
