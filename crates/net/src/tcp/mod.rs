//! Links over TCP: the frames of `link`, for networks on which QUIC's work per packet is the limit.
//! With TCP the kernel and the network card do that work.
//!
//! A [`TcpLink`] exists beside a QUIC link to the same node, at the same port number, and ends with
//! it. It is a pool of connections that each carry one request at a time. A small request therefore
//! never waits behind a large answer, a call that is given up disturbs no other, and the
//! caller reads its answer itself, without a task that demultiplexes.
//!
//! A connection begins in one of two ways, which its first byte tells apart:
//!
//! * With a TLS 1.3 handshake, under the same certificate checks as on QUIC.
//! * In the clear, with a frame that holds a ticket. The dialer has fetched that ticket over QUIC.
//!   Every frame then carries a CRC32C of its header and body.
//!
//! The node then sends a greeting, or a refusal if it has too many connections.

mod arriving;
mod fuzz;
mod handshake;
mod link;
mod listener;
mod records;
mod requests;
#[cfg_attr(mneme_simulation, path = "simulated_socket.rs")]
mod socket;
mod stream;
mod tickets;
mod wait;

use std::fmt;
use std::str::FromStr;

use mneme_proto::map::{Medium, PathCost};
use mneme_proto::schema::SchemaError;

pub use fuzz::fuzz_records;
pub use link::BufferedAnswer;
pub use link::{SentCall, TcpConnection, TcpLink};
pub use listener::TcpListener;
pub use requests::{SmallBuffer, SmallOutcome, SmallRequest};
pub use requests::{TcpArrival, TcpBuffers, TcpRequests};
pub use tickets::TcpTickets;
pub use wait::{Watcher, readable};

/// What a node or a client allows over TCP. Two ends use the lesser of their modes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
#[non_exhaustive]
pub enum TcpMode {
    /// TCP is not used.
    Off,
    /// TCP with TLS 1.3.
    #[default]
    Tls,
    /// TCP without encryption if the other end allows that too, and otherwise with TLS 1.3.
    Clear,
}

impl TcpMode {
    /// The mode's name on the command line and in configuration files.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Tls => "tls",
            Self::Clear => "clear",
        }
    }

    /// Returns the TCP mode and predicted cost that `pool`'s node advertises; `None` if TCP is off.
    #[must_use]
    pub fn offered(pool: &Medium) -> Option<(Self, PathCost)> {
        pool.paths.iter().find_map(|path| {
            let is_clear = path.tcp_allows_clear()?;
            Some((if is_clear { Self::Clear } else { Self::Tls }, path.cost))
        })
    }
}

impl fmt::Display for TcpMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

impl FromStr for TcpMode {
    type Err = SchemaError;

    fn from_str(word: &str) -> Result<Self, SchemaError> {
        mneme_proto::words::parse("tcp", word, &[Self::Tls, Self::Clear, Self::Off])
    }
}
