//! Links between principals: certificates, QUIC endpoints, and frames on streams.
//!
//! * [`addr`]: parses `host:port`; [`advertise`]: chooses the address that peers are given.
//! * [`cert`], [`identity`]: a cluster's certificate authority, its principals, and their files,
//!   which are reloaded when they change.
//! * [`endpoint`]: a UDP port that dials and accepts connections. Both ends of a link present
//!   certificates of the same authority, over TLS 1.3, and the dialer checks the server's role.
//!   Several threads may share the port, each with its own socket.
//! * [`link`]: one request and one answer per stream, with a deadline.
//! * [`peer`]: a link that is dialled when it is needed, with its pool of TCP connections.
//! * [`retry`]: back-off, circuit breaker and hedged request.
//! * [`local`]: the same frames over a Unix socket, with file descriptor passing.
//! * [`tcp`]: the same frames over TCP connections beside a link, with TLS 1.3 or in the clear.
//! * [`rdma`]: the same frames over queue pairs, and one-sided READs.
//! * [`connection`]: one type for a call over any of these four.
//! * [`catalogue`]: the connection to the catalogue's leader, for nodes and clients.
//! * `http` (cargo feature `http`): health probes and metrics of a server.
//! * [`date`]: formats times for messages.
//! * [`semaphore`]: a fair semaphore that bounds links, handshakes or other work.
//! * [`private`]: directories and files that only their owner can access.
//! * [`body`]: a received body as a list of chunks, so that rows are copied once.
//!
//! `meta` and `server` use this crate to dial and to accept; `client` only dials. The crate
//! transports frames and does not interpret their bodies.
//!
//! Guarantees:
//!
//! * Memory is allocated for bytes received, never for a length that a peer claims. An
//!   unauthenticated peer can cause only a small, bounded allocation (I-12).
//! * No wait outlives its caller's deadline.
//! * Dropping a call cancels its own request and affects no other.
//! * Every refusal is a typed error with a one-line message.

#![deny(unsafe_code)]
// This crate runs in the simulation, so it gets time and randomness from `mneme_host`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod addr;
pub mod advertise;
pub mod background;
mod backlog;
pub mod batcher;
pub mod body;
mod buffers;
pub mod busy;
pub mod catalogue;
pub mod cert;
mod congestion;
pub mod connection;
pub mod date;
mod dial;
pub mod endpoint;
pub mod error;
mod expiry;
mod frames;
mod guard;
mod handshake;
#[cfg(feature = "http")]
pub mod http;
pub mod identity;
pub mod limits;
pub mod link;
pub mod local;
pub mod options;
pub mod pacer;
pub mod peer;
mod pieces;
pub mod private;
// RDMA does not run in the simulation.
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
pub mod rdma;
pub mod request;
mod resumption;
pub mod retry;
mod revoked;
pub mod semaphore;
mod send_batch;
mod silence;
mod socket;
mod steering;
pub mod tcp;
mod tls;
mod versions;

pub use addr::HostPort;
pub use background::{Background, SingleFlight};
pub use body::Body;
pub use busy::BusyPoll;
pub use catalogue::{CatalogueError, CatalogueLink};
pub use cert::{CertError, Certificate, Principal, Role, init_authority, issue};
pub use connection::{CallError, Connection};
pub use endpoint::{Endpoint, EndpointStats};
pub use error::{HandshakeFault, NetError};
pub use guard::Guard;
pub use identity::Identity;
pub use link::{Answer, Link, LinkStats};
pub use local::{LocalLink, LocalListener, LocalRequests};
pub use options::{LinkOptions, udp_refusal};
pub use peer::{NoLink, PeerLink, TcpPath};
pub use pieces::ReceivePace;
pub use pieces::split as split_into_pieces;
pub use request::Request;
pub use retry::Breaker;
pub use semaphore::{FairPermit, FairSemaphore, Party};
#[cfg(mneme_simulation)]
pub use socket::SIMULATED_BIND;
pub use tls::Expected;

pub use versions::cluster_versions;
