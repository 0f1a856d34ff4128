//! Frames on a TCP connection, the same at both ends. A small frame takes one system call to send
//! and one to receive. A large one is encrypted and sent in pieces, so that the receiver decrypts
//! one piece while the sender encrypts the next.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use mneme_proto::frame::FrameHeader;
use zerocopy::{FromBytes, IntoBytes};

use super::arriving::{Arriving, CHECKED_HEADER_BYTES, Received};
use super::records::{
    CONTENT_BYTES_MAX, HEADER_BYTES, OVERHEAD_BYTES, RECORD_BYTES_MAX, RecordError, Records,
};
use super::socket::{self, TcpStream};
use crate::buffers::{Buffer, Buffers};
use crate::frames::BadFrame;
use crate::limits::{
    LOCAL_BUFFER_BYTES_MIN, TCP_AT_ONCE_BYTES_MAX, TCP_COPY_BYTES_MAX, TCP_RECORDS_PER_LARGE_SEND,
    TCP_RECORDS_PER_SEND,
};
use crate::pieces::{self, ReadLimit, ReceivePace, Unpaced};

/// Where [`FrameStream::seal_in_place`] expects a frame's body.
pub(super) const IN_PLACE_BODY_AT: usize = HEADER_BYTES + size_of::<FrameHeader>();

/// One end of a connection. After any error it must be dropped.
#[derive(Debug)]
pub(super) struct FrameStream {
    pub(super) socket: TcpStream,
    /// `None` on a connection in the clear.
    records: Option<Box<Records>>,
    pub(super) buffers: Arc<Buffers>,
    /// When the first bytes of the latest frame reached this host, if the socket tells that.
    pub(super) arrived: Option<SystemTime>,
}

/// Why a frame could not be sent or received.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error("the other end closed the TCP connection")]
    Ended,
    #[error("TCP: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Frame(#[from] BadFrame),
}

impl FrameStream {
    pub(super) const fn new(
        socket: TcpStream,
        records: Option<Box<Records>>,
        buffers: Arc<Buffers>,
    ) -> Self {
        Self {
            socket,
            records,
            buffers,
            arrived: None,
        }
    }

    pub(super) fn into_parts(self) -> (TcpStream, Option<Box<Records>>) {
        (self.socket, self.records)
    }

    pub(super) const fn is_encrypted(&self) -> bool {
        self.records.is_some()
    }

    /// Whether the connection should be replaced, because its keys are half used up.
    pub(super) fn is_worn(&self) -> bool {
        self.records.as_deref().is_some_and(Records::is_half_used)
    }

    /// Shuts the connection down. A close alone would leave it open while a forked child holds the
    /// descriptor. With `discard`, the later close also drops the kernel's unsent bytes.
    pub(super) fn shut_down(&self, discard: bool) {
        socket::shut_down(&self.socket, discard);
    }

    /// Sends a frame as `frame_parts` made it.
    pub(super) async fn send(&mut self, parts: &[Bytes]) -> Result<(), Fault> {
        let Some(records) = &mut self.records else {
            let header = header_with_crc(parts);
            return Ok(send_clear(&mut self.socket, header.as_bytes(), &parts[1..]).await?);
        };
        let mut left: usize = parts.iter().map(Bytes::len).sum();
        let mut source = Parts(&[], parts.iter());
        let per_send = if left > 2 * TCP_RECORDS_PER_LARGE_SEND * CONTENT_BYTES_MAX {
            TCP_RECORDS_PER_LARGE_SEND
        } else {
            TCP_RECORDS_PER_SEND
        };
        let mut buffer = self.buffers.take_at_least(per_send * RECORD_BYTES_MAX);
        while left > 0 {
            let mut filled = 0;
            for _ in 0..left.div_ceil(CONTENT_BYTES_MAX).min(per_send) {
                let content = left.min(CONTENT_BYTES_MAX);
                let record = &mut buffer.bytes_mut()[filled..][..content + OVERHEAD_BYTES];
                source.copy_to(&mut record[HEADER_BYTES..][..content]);
                records.seal(record)?;
                filled += record.len();
                left -= content;
            }
            self.socket
                .send(&mut [IoSlice::new(&buffer.as_ref()[..filled])])
                .await?;
        }
        Ok(())
    }

    /// Like [`FrameStream::send`], but awaits `pace` with the size of each piece before that piece.
    pub(super) async fn send_in_pieces(
        &mut self,
        mut parts: Vec<Bytes>,
        pace: impl AsyncFn(usize),
    ) -> Result<(), Fault> {
        if !self.is_encrypted() {
            parts[0] = Bytes::copy_from_slice(header_with_crc(&parts).as_bytes());
        }
        for piece in pieces::split(parts, TCP_RECORDS_PER_SEND * CONTENT_BYTES_MAX) {
            pace(piece.iter().map(Bytes::len).sum()).await;
            if self.is_encrypted() {
                self.send(&piece).await?
            } else {
                send_clear(&mut self.socket, &piece[0], &piece[1..]).await?
            }
        }
        Ok(())
    }

    /// Reads the first bytes of a frame. It takes a buffer only once they are there, so an idle
    /// connection holds none.
    #[inline]
    pub(super) fn poll_begin(&mut self, cx: &mut Context<'_>) -> Poll<Result<Arriving, Fault>> {
        ready!(self.socket.poll_read_ready(cx))?;
        let mut arriving = Arriving::new(self.buffers.take());
        let free = ReadLimit::FIRST_PIECE.of(arriving.unfilled());
        let (received, arrived) = ready!(self.socket.poll_read(cx, free))?;
        self.arrived = arrived;
        Poll::Ready(arriving.add(received).map(|()| arriving))
    }

    /// Processes the bytes that have arrived of a frame, without reading more.
    pub(super) fn advance(&mut self, arriving: &mut Arriving) -> Result<bool, Fault> {
        arriving.advance(self.records.as_deref_mut(), u32::MAX)
    }

    /// Makes a frame of `header` and the body at `buffer[IN_PLACE_BODY_AT..]` ready to be sent, and
    /// returns its bytes. The buffer must have room for the overhead of each record.
    pub(super) fn seal_in_place<'b>(
        &mut self,
        mut header: FrameHeader,
        buffer: &'b mut [u8],
    ) -> Result<&'b [u8], Fault> {
        let frame_bytes = size_of::<FrameHeader>() + header.body_bytes.get() as usize;
        let frame = HEADER_BYTES..HEADER_BYTES + frame_bytes;
        if !self.is_encrypted() {
            let seed = crc32c(&header.as_bytes()[..CHECKED_HEADER_BYTES]);
            header.body_crc = crc32c_append(seed, &buffer[IN_PLACE_BODY_AT..frame.end]).into();
        }
        buffer[HEADER_BYTES..IN_PLACE_BODY_AT].copy_from_slice(header.as_bytes());
        let Some(records) = &mut self.records else {
            return Ok(&buffer[frame]);
        };
        let count = frame_bytes.div_ceil(CONTENT_BYTES_MAX);
        // Each record's content moves up by the overhead of those before it.
        for record in (1..count).rev() {
            let from = frame.start + record * CONTENT_BYTES_MAX;
            let content = from..frame.end.min(from + CONTENT_BYTES_MAX);
            buffer.copy_within(content, from + record * OVERHEAD_BYTES);
        }
        let sealed = &mut buffer[..frame_bytes + count * OVERHEAD_BYTES];
        for record in sealed.chunks_mut(RECORD_BYTES_MAX) {
            records.seal(record)?;
        }
        Ok(sealed)
    }

    /// Receives the rest of a frame whose body is at most `body_max` bytes.
    pub(super) async fn finish(
        &mut self,
        mut arriving: Arriving,
        body_max: u32,
        pace: &impl ReceivePace,
    ) -> Result<Received, Fault> {
        let mut limit = ReadLimit::FIRST_PIECE;
        limit.count(arriving.received());
        while !arriving.advance(self.records.as_deref_mut(), body_max)? {
            limit.renew(pace).await;
            let (received, _) = self.socket.read(limit.of(arriving.unfilled())).await?;
            limit.count(received);
            arriving.add(received)?;
        }
        Ok(arriving.into_frame(self.is_encrypted())?)
    }

    /// Receives a whole frame whose body is at most `body_max` bytes.
    pub(super) async fn receive(&mut self, body_max: u32) -> Result<Received, Fault> {
        let arriving = poll_fn(|cx| self.poll_begin(cx)).await?;
        self.finish(arriving, body_max, &Unpaced).await
    }

    /// Goes on with the frame in `so_far`, which outlives a cancelled wait, until it is whole.
    /// Without a `task` to wake, it does not use the runtime.
    #[inline]
    pub(super) fn poll_receive(
        &mut self,
        so_far: &mut Option<Arriving>,
        mut task: Option<&mut Context<'_>>,
    ) -> Poll<Result<(), Fault>> {
        if let (None, Some(task)) = (&so_far, &mut task) {
            ready!(self.socket.poll_read_ready(task))?;
        }
        let arriving = so_far.get_or_insert_with(|| Arriving::new(self.buffers.take()));
        loop {
            let (received, _) = ready!(match &mut task {
                Some(task) => self.socket.poll_read(task, arriving.unfilled()),
                None => self.socket.try_read(arriving.unfilled()),
            })?;
            arriving.add(received)?;
            if arriving.advance(self.records.as_deref_mut(), u32::MAX)? {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Sends a frame with a body of at most [`TCP_AT_ONCE_BYTES_MAX`], if that needs no wait.
    /// Returns the buffer that it has used, for the answer.
    #[inline]
    pub(super) fn send_at_once<'p>(
        &mut self,
        header: FrameHeader,
        body: impl Iterator<Item = &'p [u8]>,
    ) -> Option<Buffer> {
        let mut buffer = self.buffers.take();
        let bytes = buffer.bytes_mut();
        let mut end = IN_PLACE_BODY_AT;
        body.for_each(|part| {
            for piece in part.chunks(TCP_COPY_BYTES_MAX) {
                bytes[end..end + piece.len()].copy_from_slice(piece);
                end += piece.len();
            }
        });
        let mut unsent = self.seal_in_place(header, bytes).ok()?;
        while !unsent.is_empty() {
            let sent = (self.socket.send_some(unsent).ok()).filter(|sent| *sent > 0)?;
            unsent = &unsent[sent..];
        }
        Some(buffer)
    }
}

/// A frame's header with the CRC32C of header and body, as it is sent in the clear.
fn header_with_crc(parts: &[Bytes]) -> FrameHeader {
    let (header, body) = parts.split_first().expect("a frame has a header");
    let mut header = FrameHeader::read_from_bytes(header).expect("the header is a part of its own");
    let seed = crc32c(&header.as_bytes()[..CHECKED_HEADER_BYTES]);
    let crc = body.iter().fold(seed, |crc, part| crc32c_append(crc, part));
    header.body_crc = crc.into();
    header
}

/// Sends bytes without copying them.
async fn send_clear(socket: &mut TcpStream, first: &[u8], rest: &[Bytes]) -> io::Result<()> {
    let mut slices = Vec::with_capacity(1 + rest.len());
    slices.push(IoSlice::new(first));
    slices.extend(rest.iter().map(|part| IoSlice::new(part)));
    socket.send(&mut slices).await
}

/// The unsent bytes of a frame: the rest of one part, and the parts after it.
struct Parts<'a>(&'a [u8], std::slice::Iter<'a, Bytes>);

impl Parts<'_> {
    fn copy_to(&mut self, mut out: &mut [u8]) {
        while !out.is_empty() {
            if self.0.is_empty() {
                self.0 = self.1.next().expect("the caller has counted the bytes");
            }
            let bytes = self.0.len().min(out.len()).min(TCP_COPY_BYTES_MAX);
            let (now, later) = self.0.split_at(bytes);
            let (filled, rest) = out.split_at_mut(now.len());
            filled.copy_from_slice(now);
            self.0 = later;
            out = rest;
        }
    }
}

const _: () = assert!(TCP_AT_ONCE_BYTES_MAX + CONTENT_BYTES_MAX <= LOCAL_BUFFER_BYTES_MIN);
const _: () = assert!(TCP_RECORDS_PER_SEND * RECORD_BYTES_MAX <= LOCAL_BUFFER_BYTES_MIN);
