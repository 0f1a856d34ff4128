//! Ports for servers that must keep their address over a restart.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Mutex;

/// Below the ephemeral range, so that no client takes a port while its server is down.
const PORTS: Range<u16> = 10_000..30_000;

/// The ports that a process claims at once. Each claim takes a file descriptor.
const BLOCK: u16 = 50;

/// A free port that no test gets again while this process runs, even if its server is down.
///
/// # Panics
/// If all ports have been given out.
#[must_use]
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().expect("ports were left");
    loop {
        let is_free = |addr| UdpSocket::bind(addr).is_ok() && TcpListener::bind(addr).is_ok();
        match unused.find(|port| is_free(("127.0.0.1", *port))) {
            Some(port) => return port,
            None => *unused = claim_block(),
        }
    }
}

/// A loopback address with a [`free_port`].
#[must_use]
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Reserves a block of ports until this process ends, by binding a socket named after the block.
fn claim_block() -> Range<u16> {
    let claim = |first: u16| {
        let name = SocketAddr::from_abstract_name(format!("mneme-test-ports-{first}")).ok()?;
        std::mem::forget(UnixDatagram::bind_addr(&name).ok()?);
        Some(first..first + BLOCK)
    };
    let mut blocks = Vec::from_iter(PORTS.step_by(BLOCK.into()));
    let start = rand::random_range(0..blocks.len());
    blocks.rotate_left(start);
    blocks.into_iter().find_map(claim).expect("a free block")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn no_port_is_given_twice() {
        let ports = BTreeSet::from_iter((0..1000).map(|_| super::free_port()));
        assert_eq!(ports.len(), 1000);
    }
}
