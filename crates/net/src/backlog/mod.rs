//! Drops the first packets of clients while a socket's receive queue does not drain.
//!
//! quinn derives keys for each first packet before the [pacer](crate::pacer) can refuse it. In a
//! burst of clients that alone fills the queue, and the packets of Raft and of leases wait behind
//! them. The election that follows makes all clients dial again. A dropped packet costs only its
//! copy from the kernel, and its sender repeats it.
//!
//! This protects against many honest clients. A dialer that poses as a server is not dropped.

use std::io::IoSliceMut;
use std::net::IpAddr;
use std::time::Instant;

use quinn::ConnectionId;
use quinn::udp::RecvMeta;

use crate::limits::BACKLOG_TOLERATED;
use crate::steering::CONNECTION_ID_BYTES;

/// The end of the first connection id of a dialer that says it is a node or a member.
pub(crate) const SERVER_HINT: &[u8] = b"server";

pub(crate) fn id_with_hint() -> ConnectionId {
    ConnectionId::new(&[&mneme_host::random::<[u8; 14]>(), SERVER_HINT].concat())
}

/// The state of one socket's receive queue.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Since when every read has filled all buffers.
    since: Option<Instant>,
    /// The host of the client that was kept last.
    favoured: Option<IpAddr>,
}

impl Backlog {
    /// Records a read that has put the packets `received`, perhaps none, into `bufs`. Drops packets
    /// by setting their length to zero, and returns their number.
    ///
    /// One client of each read is kept, so that a socket which is always busy still admits clients.
    /// It is of another host than the last one if possible (I-13).
    pub(crate) fn shed(
        &mut self,
        bufs: &[IoSliceMut<'_>],
        received: &mut [RecvMeta],
        now: impl FnOnce() -> Instant,
    ) -> usize {
        let is_full = received.len() == bufs.len();
        if !is_full && self.since.is_none() {
            return 0;
        }
        let now = now();
        let since = self.since.unwrap_or(now);
        self.since = is_full.then_some(since);
        if now.saturating_duration_since(since) < BACKLOG_TOLERATED {
            return 0;
        }
        let packets = bufs.iter().zip(received);
        let firsts = packets.filter(|(buf, meta)| is_first_of_client(&buf[..meta.len]));
        let mut clients = Vec::from_iter(firsts.map(|(_, meta)| meta));
        clients.sort_by_key(|meta| Some(meta.addr.ip()) == self.favoured);
        let Some((kept, dropped)) = clients.split_first_mut() else {
            return 0;
        };
        self.favoured = Some(kept.addr.ip());
        for meta in &mut *dropped {
            meta.len = 0;
        }
        dropped.len()
    }
}

/// Whether `packet` is an Initial packet (RFC 9000, 17.2.2) of a client that has had no answer yet.
/// After an answer, its destination is an id of this endpoint, which is shorter.
fn is_first_of_client(packet: &[u8]) -> bool {
    let [flags, _, _, _, _, id_bytes, rest @ ..] = packet else {
        return false;
    };
    let is_initial = flags & 0b1011_0000 == 0b1000_0000;
    let is_of_client = |id: &[u8]| id.len() > CONNECTION_ID_BYTES && !id.ends_with(SERVER_HINT);
    is_initial && rest.get(..usize::from(*id_bytes)).is_some_and(is_of_client)
}

#[cfg(test)]
mod tests;
