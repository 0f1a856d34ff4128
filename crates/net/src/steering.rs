//! Steers packets to the threads that share one UDP port.
//!
//! Each thread has a socket of an `SO_REUSEPORT` group. The kernel chooses among them by the
//! packet's connection id, not by its addresses, so a link keeps its thread when its dialer's
//! address changes. The first two bytes of an id, modulo the number of threads, name the thread.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use nix::libc::{
    BPF_A, BPF_ABS, BPF_ALU, BPF_B, BPF_H, BPF_JA, BPF_JMP, BPF_JSET, BPF_LD, BPF_MOD, BPF_RET,
    sock_filter, sock_fprog,
};
use nix::sys::socket::{setsockopt, sockopt};
use quinn::{ConnectionId, ConnectionIdGenerator, Incoming};
use quinn_proto::InvalidCid;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::net::sockopt::set_socket_reuseport;

use crate::options::{LinkOptions, udp_socket};

pub(crate) const CONNECTION_ID_BYTES: usize = 8;

tokio::task_local! {
    /// The thread that the connection id of a Retry must name. quinn has no parameter for that id.
    static REDIRECTED_TO: u16;
}

/// Generates the connection ids of one socket. They are random, except that they name its thread.
///
/// quinn's default ids are signed with a per-process key, and packets with other ids are dropped.
/// These ids are not, so a restarted process answers packets of its old links with a stateless
/// reset, and the peers reconnect at once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Steering {
    pub(crate) thread: u16,
    pub(crate) threads: u16,
}

impl Steering {
    /// For a socket whose packets are not steered by connection id.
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

    /// Rejects ids of other threads. Receive offload may merge packets of two links of one dialer,
    /// and the first packet decides which socket gets them all. Answering the others with a reset
    /// would end a healthy link on another thread.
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

/// Sends a QUIC Retry, so that the dialer proves its address and its next packet goes to `thread`.
/// A dialer that has already been sent a Retry is refused.
pub(crate) fn redirect(incoming: Incoming, thread: u16) {
    REDIRECTED_TO.sync_scope(thread, || drop(incoming.retry()));
}

/// One socket for each thread, all at `addr`.
pub(crate) fn bind(
    addr: SocketAddr,
    threads: u16,
    options: &LinkOptions,
) -> io::Result<Vec<(UdpSocket, Steering)>> {
    // Enable `SO_REUSEPORT` only after binding, so that a port in use by another process is an
    // error.
    let first = udp_socket(addr, options)?;
    first.bind(&addr.into())?;
    if threads == 1 {
        return Ok(vec![(first.into(), Steering::NONE)]);
    }
    set_socket_reuseport(&first, true)?;
    let bound = first.local_addr()?;
    let join = |_| {
        let next = udp_socket(addr, options)?;
        set_socket_reuseport(&next, true)?;
        next.bind(&bound).map(|()| next)
    };
    let all = std::iter::once(Ok(first)).chain((1..threads).map(join));
    let sockets: Vec<_> = match all.collect::<io::Result<_>>() {
        // gVisor fixes a port's options when it is bound. The first socket is closed by now.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => (0..threads).map(join).collect(),
        sockets => sockets,
    }?;
    let steered = steer(&sockets[0], threads).inspect_err(|error| {
        tracing::warn!(
            %error,
            "this kernel does not steer packets: links are spread over threads by their addresses"
        );
    });
    let steering = |thread| steered.map_or(Steering::NONE, |()| Steering { thread, threads });
    let sockets = sockets.into_iter().map(UdpSocket::from);
    Ok(sockets.zip((0..threads).map(steering)).collect())
}

/// Attaches a classic BPF program, which needs no privilege, to the `SO_REUSEPORT` group. The
/// program reads the UDP payload and returns the index of a socket, in the order of binding.
fn steer(socket: &socket2::Socket, threads: u16) -> nix::Result<()> {
    // RFC 8999, section 5.
    const LONG_HEADER: u32 = 0x80;
    const ID_AT_LONG: u32 = 6;
    const ID_AT_SHORT: u32 = 1;
    let step = |code: u32, k: u32, skipped_if_false: u8| sock_filter {
        code: code as u16,
        jt: 0,
        jf: skipped_if_false,
        k,
    };
    let mut steps = [
        step(BPF_LD | BPF_B | BPF_ABS, 0, 0),
        step(BPF_JMP | BPF_JSET, LONG_HEADER, 2),
        step(BPF_LD | BPF_H | BPF_ABS, ID_AT_LONG, 0),
        step(BPF_JMP | BPF_JA, 1, 0),
        step(BPF_LD | BPF_H | BPF_ABS, ID_AT_SHORT, 0),
        step(BPF_ALU | BPF_MOD, threads.into(), 0),
        step(BPF_RET | BPF_A, 0, 0),
    ];
    let program = sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_mut_ptr(),
    };
    setsockopt(socket, sockopt::AttachReusePortCbpf, &program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_hands_a_packet_to_the_thread_that_its_id_names() {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let sockets = bind(loopback, 5, &LinkOptions::default()).unwrap();
        let sender = UdpSocket::bind(loopback).unwrap();
        for (socket, steering) in &sockets {
            socket.set_nonblocking(false).unwrap();
            socket
                .set_read_timeout(Some(Duration::from_secs(20)))
                .unwrap();
            for header in [&[0x40][..], &[0xc0, 0, 0, 0, 1, 8]] {
                let id = steering.clone().generate_cid();
                let packet = [header, &id].concat();
                sender
                    .send_to(&packet, socket.local_addr().unwrap())
                    .unwrap();
                let mut came = [0; 32];
                let bytes = socket.recv(&mut came).unwrap();
                assert_eq!(came[..bytes], packet);
                for (_, other) in &sockets {
                    assert_eq!(other.validate(&id).is_ok(), other.thread == steering.thread);
                }
            }
        }
    }

    #[test]
    fn a_port_that_is_taken_is_not_shared() {
        let options = LinkOptions::default();
        let sockets = bind(([127, 0, 0, 1], 0).into(), 2, &options).unwrap();
        let error = bind(sockets[0].0.local_addr().unwrap(), 2, &options).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
}
