//! Frames on a QUIC stream: header first, limits checked, then the body as it arrives.

use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use mneme_host::clock;
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader, FrameKind};
use quinn::{ReadError, RecvStream, SendStream, WriteError};
use zerocopy::IntoBytes;

use crate::body::Body;
use crate::error::NetError;
use crate::limits::CHUNKS_PER_READ;

/// Why no frame could be read.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) enum ReadFault {
    /// The stream broke.
    Stream(#[from] ReadError),
    /// The received bytes are not a valid frame.
    Frame(#[from] BadFrame),
}

/// Describes an invalid frame.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub(crate) struct BadFrame {
    /// The request id, or 0 if it could not be read.
    pub(crate) request: u64,
    /// What is wrong.
    pub(crate) error: FrameError,
}

impl BadFrame {
    /// Whether the frame's checksum does not match.
    pub(crate) const fn is_damage(&self) -> bool {
        matches!(self.error, FrameError::Crc { .. })
    }
}

/// Reads one frame, up to the end of its stream. Memory grows with the bytes received; nothing is
/// reserved for the length that the header claims (I-12).
pub(crate) async fn read_frame(
    recv: &mut RecvStream,
) -> Result<(FrameHeader, FrameKind, Body), ReadFault> {
    let mut body = Body::default();
    let mut small = BytesMut::new();
    let mut head = None;
    loop {
        let mut chunks: [Bytes; CHUNKS_PER_READ] = [const { Bytes::new() }; CHUNKS_PER_READ];
        let Some(count) = recv.read_chunks(&mut chunks).await? else {
            break;
        };
        for chunk in chunks.into_iter().take(count) {
            body.push(chunk, &mut small);
        }
        if head.is_none() && body.len() >= FRAME_HEADER_BYTES {
            body.flush(&mut small);
            head = Some(take_header(&mut body)?);
        }
        if let Some((header, _)) = &head {
            check_length(header, body.len(), u32::gt)?;
        }
    }
    body.flush(&mut small);
    let Some((header, kind)) = head else {
        return Err(wrong_length(None, body.len()).into());
    };
    check_length(&header, body.len(), u32::ne)?;
    if is_checked(kind) {
        // The body is an archive, which can be read only from contiguous memory.
        let whole = body.into_contiguous();
        check_body(&header, kind, &whole)?;
        body = whole.into();
    }
    Ok((header, kind, body))
}

fn take_header(body: &mut Body) -> Result<(FrameHeader, FrameKind), BadFrame> {
    let mut bytes = [0; FRAME_HEADER_BYTES];
    body.copy_to_slice(&mut bytes);
    parse_header(&bytes)
}

/// Parses a frame's header and checks its fields against the limits.
pub(crate) fn parse_header(
    bytes: &[u8; FRAME_HEADER_BYTES],
) -> Result<(FrameHeader, FrameKind), BadFrame> {
    FrameHeader::parse(bytes).map_err(|error| {
        // These bytes are a request id only if the magic number was right.
        let request = match error {
            FrameError::Magic(_) => 0,
            _ => u64::from_le_bytes(std::array::from_fn(|i| bytes[8 + i])),
        };
        BadFrame { request, error }
    })
}

/// Checks that a header claims a body of at most `limit` bytes.
pub(crate) fn check_claim(
    header: &FrameHeader,
    kind: FrameKind,
    limit: u32,
) -> Result<(), BadFrame> {
    let claimed = header.body_bytes.get();
    if claimed <= limit {
        return Ok(());
    }
    Err(BadFrame {
        request: header.request.get(),
        error: FrameError::TooLarge {
            kind,
            claimed,
            limit,
        },
    })
}

/// Checks the bodies that carry a CRC32C.
pub(crate) fn check_body(
    header: &FrameHeader,
    kind: FrameKind,
    body: &[u8],
) -> Result<(), BadFrame> {
    if !is_checked(kind) {
        return Ok(());
    }
    let request = header.request.get();
    header
        .check_crc(body)
        .map_err(|error| BadFrame { request, error })
}

/// Compares the body's received length with the header's, and fails if `wrong(received, claimed)`.
fn check_length(
    header: &FrameHeader,
    received: usize,
    wrong: fn(&u32, &u32) -> bool,
) -> Result<(), BadFrame> {
    let claimed = header.body_bytes.get();
    if wrong(&u32::try_from(received).unwrap_or(u32::MAX), &claimed) {
        return Err(wrong_length(Some(header), FRAME_HEADER_BYTES + received));
    }
    Ok(())
}

/// The error for a frame of which `arrived` bytes were received, though it has another length.
pub(crate) fn wrong_length(header: Option<&FrameHeader>, arrived: usize) -> BadFrame {
    let Some(header) = header else {
        let why = format!("the stream ended after {arrived} B of its header");
        return malformed(0, why);
    };
    let claimed = header.body_bytes;
    let came = arrived - FRAME_HEADER_BYTES;
    let why = format!("its header claims a body of {claimed} B, {came} B came");
    malformed(header.request.get(), why)
}

pub(crate) fn malformed(request: u64, why: String) -> BadFrame {
    let error = FrameError::Malformed { what: "frame", why };
    BadFrame { request, error }
}

/// Whether bodies of this kind carry a CRC32C. Archived messages do; rows rely on TLS alone.
fn is_checked(kind: FrameKind) -> bool {
    matches!(kind, FrameKind::Control | FrameKind::Refused)
}

/// Builds a frame for writing: the header, followed by the body's parts, which are sent without
/// copying. `body` must already be encoded in `version`.
///
/// # Errors
/// [`NetError::TooLarge`] if the body exceeds the limit for `kind`.
pub(crate) fn frame_parts(
    version: u16,
    kind: FrameKind,
    request: u64,
    body: Vec<Bytes>,
) -> Result<Vec<Bytes>, NetError> {
    request_parts(version, kind, request, body, None)
}

/// Like [`frame_parts`]. A request for rows also tells the node how far away its `deadline` is.
pub(crate) fn request_parts(
    version: u16,
    kind: FrameKind,
    request: u64,
    mut body: Vec<Bytes>,
    deadline: Option<Instant>,
) -> Result<Vec<Bytes>, NetError> {
    let bytes: u64 = body.iter().map(|part| part.len() as u64).sum();
    let limit = kind.body_bytes_max();
    let length = u32::try_from(bytes)
        .ok()
        .filter(|&n| n <= limit)
        .ok_or(NetError::TooLarge { bytes, limit })?;
    let mut header = if is_checked(kind) {
        let whole = match body.len() {
            1 => body.swap_remove(0),
            _ => body.concat().into(),
        };
        let header = FrameHeader::checked(kind, request, &whole);
        body = vec![whole];
        header
    } else {
        FrameHeader::new(kind, request, length)
    };
    header.version = version.into();
    if let (FrameKind::Pull | FrameKind::Batch, Some(deadline)) = (kind, deadline) {
        header.set_time_left(deadline.saturating_duration_since(clock::now()));
    }
    let mut parts = Vec::with_capacity(body.len() + 1);
    parts.push(Bytes::copy_from_slice(header.as_bytes()));
    parts.extend(body.into_iter().filter(|part| !part.is_empty()));
    Ok(parts)
}

/// Writes a frame and ends the stream.
pub(crate) async fn write_frame(
    send: &mut SendStream,
    parts: &mut [Bytes],
) -> Result<(), WriteError> {
    send.write_all_chunks(parts).await?;
    send.finish().map_err(|_| WriteError::ClosedStream)
}
