//! Several threads behind one UDP port: which of them gets a packet.
//!
//! Each thread has a socket of an `SO_REUSEPORT` group. The kernel chooses among them by the
//! packet's addresses.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use quinn::{ConnectionId, ConnectionIdGenerator, Incoming};
use quinn_proto::InvalidCid;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::net::sockopt::set_socket_reuseport;

use crate::options::{LinkOptions, udp_socket};

const CONNECTION_ID_BYTES: usize = 8;

tokio::task_local! {
    /// The thread that the id of a Retry names: the library takes no id from its caller.
    static REDIRECTED_TO: u16;
}

/// Connection ids of one socket: random, but for the thread that they name. The library's own are
/// signed with a key of the process, and packets for others are dropped; with these a restarted
/// process answers the packets of its predecessor's links with a reset, so that the peers dial
/// again at once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Steering {
    pub(crate) thread: u16,
    pub(crate) threads: u16,
}

impl Steering {
    /// Of a socket whose packets are not chosen by their ids.
    pub(crate) const NONE: Self = Self {
        thread: 0,
        threads: 1,
    };
}

impl ConnectionIdGenerator for Steering {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; CONNECTION_ID_BYTES];
        SystemRandom::new()
            .fill(&mut id)
            .expect("the system's random source works, or TLS would not either");
        let thread = REDIRECTED_TO.try_with(|to| *to).unwrap_or(self.thread);
        let multiple = u16::from_be_bytes([id[0], id[1]]) % (u16::MAX / self.threads);
        id[..2].copy_from_slice(&(multiple * self.threads + thread).to_be_bytes());
        ConnectionId::new(&id)
    }

    /// Receive offload may join packets of two links of one dialer, and the first decides where all
    /// go. A reset for the others would end a link that lives on another thread.
    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let named = id.first_chunk().map(|two| u16::from_be_bytes(*two));
        match named {
            Some(named) if named % self.threads == self.thread => Ok(()),
            _ => Err(InvalidCid),
        }
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Has a dialer come again, to `thread` and with a proof of its address (QUIC Retry). One that has
/// done so before is refused.
pub(crate) fn redirect(incoming: Incoming, thread: u16) {
    REDIRECTED_TO.sync_scope(thread, || drop(incoming.retry()));
}

/// One socket for each thread, all at `addr`.
pub(crate) fn bind(
    addr: SocketAddr,
    threads: u16,
    options: &LinkOptions,
) -> io::Result<Vec<(UdpSocket, Steering)>> {
    // The port is shared only after it is bound: one that another process has is an error.
    let first = udp_socket(addr, options)?;
    first.bind(&addr.into())?;
    if threads == 1 {
        return Ok(vec![(first.into(), Steering::NONE)]);
    }
    set_socket_reuseport(&first, true)?;
    let bound = first.local_addr()?;
    let mut sockets = vec![first];
    for _ in 1..threads {
        let next = udp_socket(addr, options)?;
        set_socket_reuseport(&next, true)?;
        next.bind(&bound)?;
        sockets.push(next);
    }
    let sockets = sockets.into_iter().map(UdpSocket::from);
    Ok(sockets.map(|socket| (socket, Steering::NONE)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_is_taken_is_not_shared() {
        let options = LinkOptions::default();
        let sockets = bind(([127, 0, 0, 1], 0).into(), 2, &options).unwrap();
        let error = bind(sockets[0].0.local_addr().unwrap(), 2, &options).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
}
