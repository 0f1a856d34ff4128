//! Joins consecutive sends on a UDP socket into one system call.
//!
//! quinn hands at most ten packets to one call, which is 14 kB at an MTU of 1500. The kernel takes
//! 64 KiB, and its cost is mostly per call. A send that quinn may continue is therefore held until
//! the batch is full, another send arrives, or the runtime has run its other tasks. Smaller sends
//! are never held, and all packets leave in their order.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use quinn::AsyncUdpSocket;
use quinn::udp::{EcnCodepoint, Transmit};
use tokio::runtime::Handle;

use crate::limits::{QUINN_SEND_SEGMENTS, SEND_BATCH_BYTES_MAX};
use crate::steering::CONNECTION_ID_BYTES;

/// The sending half of a socket.
#[derive(Debug)]
pub(crate) struct BatchSender {
    socket: Arc<dyn AsyncUdpSocket>,
    runtime: Handle,
    held: Mutex<PacketBatch>,
}

/// Packets that wait to be sent. All but the last have `segment_bytes`.
#[derive(Debug, Default)]
struct PacketBatch {
    /// `None` if there are no packets.
    route: Option<Route>,
    segment_bytes: usize,
    bytes: Vec<u8>,
}

/// What all packets of one system call have in common.
type Route = (SocketAddr, Option<IpAddr>, Option<EcnCodepoint>);

const fn route_of(transmit: &Transmit<'_>) -> Route {
    (transmit.destination, transmit.src_ip, transmit.ecn)
}

impl BatchSender {
    pub(crate) fn new(socket: Arc<dyn AsyncUdpSocket>, runtime: Handle) -> Arc<Self> {
        Arc::new(Self {
            socket,
            runtime,
            held: Mutex::default(),
        })
    }

    /// Sends the packets or adds them to the batch. On [`ErrorKind::WouldBlock`] it does neither.
    pub(crate) fn try_send(self: &Arc<Self>, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut batch = lock(&self.held);
        if self.can_append(&batch, transmit) {
            batch.bytes.extend_from_slice(transmit.contents);
            if self.may_continue(transmit, batch.bytes.len()) {
                return Ok(());
            }
            return match self.flush(&mut batch) {
                // The batch's task sends it when the socket has room.
                Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
                sent => sent,
            };
        }
        self.flush(&mut batch)?;
        if !self.may_continue(transmit, transmit.contents.len()) {
            drop(batch);
            return self.socket.try_send(transmit);
        }
        batch.route = Some(route_of(transmit));
        batch.segment_bytes = transmit.contents.len() / QUINN_SEND_SEGMENTS;
        batch.bytes.extend_from_slice(transmit.contents);
        drop(batch);
        self.runtime.spawn(Arc::clone(self).flush_soon());
        Ok(())
    }

    fn can_append(&self, batch: &PacketBatch, transmit: &Transmit<'_>) -> bool {
        let segment_bytes = batch.segment_bytes;
        let bytes = transmit.contents.len();
        let has_same_segments = match transmit.segment_size {
            Some(size) => size == segment_bytes,
            None => bytes <= segment_bytes,
        };
        // The receiver steers a whole batch by the connection id of its first packet.
        let connection = 1..=CONNECTION_ID_BYTES;
        batch.route == Some(route_of(transmit))
            && batch.bytes.get(connection.clone()) == transmit.contents.get(connection)
            && has_same_segments
            && batch.bytes.len().is_multiple_of(segment_bytes)
            && self.fits(batch.bytes.len() + bytes, segment_bytes)
    }

    /// Whether to hold the batch for more packets: `transmit` has quinn's maximum length, so more
    /// may follow, and another such send would fit. `batch_bytes` includes `transmit`.
    fn may_continue(&self, transmit: &Transmit<'_>, batch_bytes: usize) -> bool {
        let bytes = transmit.contents.len();
        transmit.segment_size.is_some_and(|size| {
            bytes == size * QUINN_SEND_SEGMENTS && self.fits(batch_bytes + bytes, size)
        })
    }

    fn fits(&self, bytes: usize, segment_bytes: usize) -> bool {
        bytes <= SEND_BATCH_BYTES_MAX.min(segment_bytes * self.socket.max_transmit_segments())
    }

    /// Sends the batch. It stays held only after [`ErrorKind::WouldBlock`].
    fn flush(&self, batch: &mut PacketBatch) -> io::Result<()> {
        let Some((destination, src_ip, ecn)) = batch.route else {
            return Ok(());
        };
        let sent = self.socket.try_send(&Transmit {
            destination,
            ecn,
            contents: &batch.bytes,
            segment_size: Some(batch.segment_bytes),
            src_ip,
        });
        if !matches!(&sent, Err(error) if error.kind() == ErrorKind::WouldBlock) {
            batch.route = None;
            batch.bytes.clear();
        }
        sent
    }

    /// Yields to the connections' tasks, then sends the packets that are still held. After an error
    /// the packets are lost, and QUIC retransmits their contents.
    async fn flush_soon(self: Arc<Self>) {
        tokio::task::yield_now().await;
        let flush = || self.flush(&mut lock(&self.held));
        while flush().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            let mut poller = Arc::clone(&self.socket).create_io_poller();
            if poll_fn(|cx| poller.as_mut().poll_writable(cx))
                .await
                .is_err()
            {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
