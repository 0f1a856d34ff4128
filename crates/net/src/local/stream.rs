//! Frames on a Unix socket, the same at both ends: one system call to send a frame, one or a few
//! to receive it.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::sync::Arc;

use bytes::Bytes;
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::limits::LOCAL_FILES_MAX;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg, sockopt,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::buffers::{Buffer, Buffers};
use crate::frames::{BadFrame, check_body, check_claim, malformed, parse_header, wrong_length};
use crate::limits::{LOCAL_PARTS_PER_SEND, LOCAL_SOCKET_BYTES};
use crate::pieces::{ReadLimit, ReceivePace};

/// One end of a connection.
#[derive(Debug)]
pub(super) struct FrameStream {
    socket: UnixStream,
    buffers: Arc<Buffers>,
}

/// A frame that arrived.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) header: FrameHeader,
    pub(super) kind: FrameKind,
    pub(super) body: Bytes,
    pub(super) files: Vec<OwnedFd>,
}

/// A frame of which some bytes have arrived.
#[derive(Debug)]
pub(super) struct Arriving {
    buffer: Buffer,
    bytes: usize,
    files: Files,
    limit: ReadLimit,
}

/// File descriptors received with a frame.
#[derive(Debug, Default)]
struct Files {
    open: Vec<OwnedFd>,
    /// Some were dropped, because this process reached its limit of open files.
    lost: bool,
}

/// Why no frame could be received.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) enum Fault {
    /// The connection broke, or ended within a frame.
    Io(#[from] io::Error),
    /// The received bytes are not a valid frame.
    Frame(#[from] BadFrame),
}

impl FrameStream {
    /// Wraps `socket`, which must be non-blocking. Must be called within a runtime.
    pub(super) fn new(socket: StdStream, buffers: Arc<Buffers>) -> io::Result<Self> {
        // The kernel silently caps the size at its own limit, which is acceptable.
        sockopt::set_socket_send_buffer_size(&socket, LOCAL_SOCKET_BYTES)?;
        Ok(Self {
            socket: UnixStream::from_std(socket)?,
            buffers,
        })
    }

    /// Another descriptor of the socket, which belongs to no runtime.
    pub(super) fn duplicate(&self) -> io::Result<OwnedFd> {
        self.socket.as_fd().try_clone_to_owned()
    }

    /// Sends a frame as `frame_parts` made it; files go with its first byte.
    pub(super) async fn send(&self, parts: &[Bytes], files: &[OwnedFd]) -> io::Result<()> {
        let mut rest = parts;
        let mut skip = 0;
        let mut files = files;
        while let [first, ..] = rest {
            let first = &first[skip..];
            let send = || send_some(&self.socket, first, &rest[1..], files);
            let mut sent = skip + self.socket.async_io(Interest::WRITABLE, send).await?;
            files = &[];
            while let Some(part) = rest.first().filter(|part| part.len() <= sent) {
                sent -= part.len();
                rest = &rest[1..];
            }
            skip = sent;
        }
        Ok(())
    }

    /// Waits for the first bytes of a frame. Returns `None` if the peer closed between frames.
    pub(super) async fn begin(&self) -> io::Result<Option<Arriving>> {
        loop {
            self.socket.readable().await?;
            // Take a buffer only once the socket is readable, so that idle connections hold none.
            let mut arriving = Arriving {
                buffer: self.buffers.take(),
                bytes: 0,
                files: Files::default(),
                limit: ReadLimit::FIRST_PIECE,
            };
            match self.receive_more(&mut arriving) {
                Ok(0) => return Ok(None),
                Ok(_) => return Ok(Some(arriving)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Receives the rest of a frame whose body is at most `body_max` bytes. Bytes after the frame
    /// are an error, because a connection carries one request at a time.
    pub(super) async fn finish(
        &self,
        mut arriving: Arriving,
        body_max: u32,
        pace: &impl ReceivePace,
    ) -> Result<Received, Fault> {
        let mut head = None;
        let (header, kind, end) = loop {
            if head.is_none()
                && let Some(bytes) = arriving.buffer.as_ref()[..arriving.bytes].first_chunk()
            {
                let (header, kind) = parse_header(bytes)?;
                check_claim(&header, kind, body_max)?;
                let end = FRAME_HEADER_BYTES + header.body_bytes.get() as usize;
                head = Some((header, kind, end));
            }
            if let Some(head) = head {
                if arriving.bytes >= head.2 {
                    break head;
                }
                arriving.buffer.grow(arriving.bytes, head.2);
            }
            arriving.limit.renew(pace).await;
            match self.receive_more(&mut arriving) {
                Ok(0) => {
                    let header = head.as_ref().map(|head| &head.0);
                    return Err(wrong_length(header, arriving.bytes).into());
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.socket.readable().await?;
                }
                Err(error) => return Err(error.into()),
            }
        };
        let request = header.request.get();
        if arriving.bytes > end {
            let more = arriving.bytes - end;
            let why = format!("{more} B more arrived before it was answered");
            return Err(malformed(request, why).into());
        }
        if arriving.files.lost {
            let why = "its descriptors were dropped: too many open files (ulimit -n)".into();
            return Err(malformed(request, why).into());
        }
        let body = Bytes::from_owner(arriving.buffer).slice(FRAME_HEADER_BYTES..end);
        check_body(&header, kind, &body)?;
        Ok(Received {
            header,
            kind,
            body,
            files: arriving.files.open,
        })
    }

    /// Receives available bytes and file descriptors into `arriving`, with one system call.
    fn receive_more(&self, arriving: &mut Arriving) -> io::Result<usize> {
        let Arriving {
            buffer,
            bytes,
            files,
            limit,
        } = arriving;
        let free = limit.of(&mut buffer.bytes_mut()[*bytes..]);
        let receive = || receive_some(&self.socket, free, files);
        let received = self.socket.try_io(Interest::READABLE, receive)?;
        *bytes += received;
        limit.count(received);
        Ok(received)
    }
}

/// Sends as much of `first` and `rest` as the socket takes, with one system call.
fn send_some(
    socket: &UnixStream,
    first: &[u8],
    rest: &[Bytes],
    files: &[OwnedFd],
) -> io::Result<usize> {
    let mut slices = [IoSlice::new(&[]); LOCAL_PARTS_PER_SEND];
    slices[0] = IoSlice::new(first);
    for (slice, part) in slices[1..].iter_mut().zip(rest) {
        *slice = IoSlice::new(part);
    }
    let used = (1 + rest.len()).min(slices.len());
    let files: Vec<BorrowedFd<'_>> = files.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LOCAL_FILES_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(&files)) {
        let count = files.len();
        let why = format!("a frame can pass at most {LOCAL_FILES_MAX} files, not {count}");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    Ok(sendmsg(socket, &slices[..used], &mut ancillary, flags)?)
}

/// Receives available bytes into `free` and file descriptors into `files`, with one system call.
fn receive_some(socket: &UnixStream, free: &mut [u8], files: &mut Files) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LOCAL_FILES_MAX))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let received = recvmsg(socket, &mut [IoSliceMut::new(free)], &mut ancillary, flags)?;
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(arrived) = message {
            files.open.extend(arrived);
        }
    }
    files.lost |= received.flags.contains(ReturnFlags::CTRUNC);
    Ok(received.bytes)
}
