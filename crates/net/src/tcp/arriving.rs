//! Puts a frame together from the bytes of a TCP connection. It does no I/O.

use std::mem::offset_of;

use bytes::Bytes;
use crc32c::crc32c_append;
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader, FrameKind};

use super::records::{CONTENT_BYTES_MAX, OVERHEAD_BYTES, RECORD_BYTES_MAX, RecordError, Records};
use super::stream::Fault;
use crate::buffers::Buffer;
use crate::frames::{BadFrame, check_body, check_claim, malformed, parse_header};
use crate::limits::LOCAL_BUFFER_BYTES_MIN;

/// Without TLS, the checksum covers this many header bytes: all but the checksum field itself.
pub(super) const CHECKED_HEADER_BYTES: usize = offset_of!(FrameHeader, body_crc);

/// A frame that arrived: its header, its kind and its body.
pub(super) type Received = (FrameHeader, FrameKind, Bytes);

/// A frame of which some bytes have arrived.
///
/// `buffer[..plain]` is the frame so far. With TLS, `buffer[opened..received]` is an incomplete
/// record, and the gap before it is what the overhead of earlier records took.
#[derive(Debug)]
pub(super) struct Arriving {
    buffer: Buffer,
    plain: usize,
    opened: usize,
    received: usize,
    /// The CRC32C of the bytes received so far. It is used only without TLS.
    crc: u32,
    head: Option<(FrameHeader, FrameKind)>,
}

impl Arriving {
    pub(super) const fn new(buffer: Buffer) -> Self {
        Self {
            buffer,
            plain: 0,
            opened: 0,
            received: 0,
            crc: 0,
            head: None,
        }
    }

    /// The bytes in the buffer.
    pub(super) const fn received(&self) -> usize {
        self.received
    }

    /// The free part of the buffer, for the next bytes. It is never empty.
    pub(super) fn unfilled(&mut self) -> &mut [u8] {
        let frame_bytes = self.frame_bytes();
        let overhead = frame_bytes / CONTENT_BYTES_MAX * OVERHEAD_BYTES + RECORD_BYTES_MAX;
        let wanted = (frame_bytes + overhead).next_multiple_of(LOCAL_BUFFER_BYTES_MIN);
        self.buffer.grow(self.received, wanted);
        let bytes = self.buffer.bytes_mut();
        if self.received == bytes.len() {
            // The peer sends short or padded records, whose overhead has filled the buffer.
            bytes.copy_within(self.opened..self.received, self.plain);
            self.received -= self.opened - self.plain;
            self.opened = self.plain;
        }
        &mut bytes[self.received..]
    }

    /// Notes that a read has put `bytes` bytes into [`Arriving::unfilled`].
    pub(super) const fn add(&mut self, bytes: usize) -> Result<(), Fault> {
        self.received += bytes;
        match bytes {
            0 => Err(Fault::Ended),
            _ => Ok(()),
        }
    }

    /// Processes the new bytes, and returns whether the frame is complete. Its body is limited to
    /// `body_max` bytes. `records` is `None` without TLS.
    pub(super) fn advance(
        &mut self,
        records: Option<&mut Records>,
        body_max: u32,
    ) -> Result<bool, Fault> {
        self.take_in(records)?;
        if self.head.is_none()
            && let Some(bytes) = self.buffer.as_ref()[..self.plain].first_chunk()
        {
            let (header, kind) = parse_header(bytes)?;
            check_claim(&header, kind, body_max)?;
            self.head = Some((header, kind));
        }
        Ok(self.plain >= self.frame_bytes())
    }

    /// Checks the whole frame. Bytes after it are an error, because a connection carries one
    /// request at a time.
    #[inline]
    pub(super) fn check(&self, is_encrypted: bool) -> Result<(FrameHeader, FrameKind), BadFrame> {
        let (header, kind) = self.head.expect("the frame is whole");
        let request = header.request.get();
        if self.plain > self.frame_bytes() || self.received > self.opened {
            let why = "more bytes arrived before it was answered".into();
            return Err(malformed(request, why));
        }
        let found = self.crc;
        let expected = header.body_crc.get();
        if is_encrypted {
            check_body(&header, kind, self.body())?;
        } else if found != expected {
            let error = FrameError::Crc { found, expected };
            return Err(BadFrame { request, error });
        }
        Ok((header, kind))
    }

    /// The body of a whole frame.
    #[inline]
    pub(super) fn body(&self) -> &[u8] {
        &self.buffer.as_ref()[FRAME_HEADER_BYTES..self.frame_bytes()]
    }

    pub(super) fn into_body(self) -> Bytes {
        let end = self.frame_bytes();
        Bytes::from_owner(self.buffer).slice(FRAME_HEADER_BYTES..end)
    }

    /// [`Arriving::check`], and the body.
    pub(super) fn into_frame(self, is_encrypted: bool) -> Result<Received, BadFrame> {
        let (header, kind) = self.check(is_encrypted)?;
        Ok((header, kind, self.into_body()))
    }

    /// The frame in its buffer, if it is complete and has none of the faults that
    /// [`Arriving::into_frame`] finds in a frame of rows.
    pub(super) fn whole(&self, is_encrypted: bool) -> Option<(&FrameHeader, FrameKind, &[u8])> {
        let (header, kind) = self.head.as_ref()?;
        let is_exact = self.plain == self.frame_bytes() && self.received == self.opened;
        let is_intact = is_encrypted || self.crc == header.body_crc.get();
        let body = &self.buffer.as_ref()[FRAME_HEADER_BYTES..self.plain];
        (is_exact && is_intact).then_some((header, *kind, body))
    }

    /// The length of the frame, as far as it is known.
    fn frame_bytes(&self) -> usize {
        let body = self
            .head
            .as_ref()
            .map(|(header, _)| header.body_bytes.get());
        FRAME_HEADER_BYTES + body.unwrap_or(0) as usize
    }

    /// Decrypts or checksums the bytes that were received last, while they are in the cache.
    fn take_in(&mut self, records: Option<&mut Records>) -> Result<(), RecordError> {
        let bytes = &mut self.buffer.bytes_mut()[..self.received];
        let Some(records) = records else {
            let header = bytes.get(self.plain..self.received.min(CHECKED_HEADER_BYTES));
            let body = bytes.get(self.plain.max(FRAME_HEADER_BYTES)..);
            self.crc = [header, body]
                .into_iter()
                .flatten()
                .fold(self.crc, crc32c_append);
            self.plain = self.received;
            self.opened = self.received;
            return Ok(());
        };
        while let Some(opened) = records.open(&mut bytes[self.plain..], self.opened - self.plain)? {
            self.plain += opened.content_bytes;
            self.opened += opened.record_bytes;
        }
        Ok(())
    }
}
