//! Links between principals: certificates, QUIC endpoints, and frames on streams.
//!
//! * [`addr`]: `host:port` as people write it; [`advertise`]: as others are told it.
//! * [`cert`], [`identity`]: a cluster's authority, the principals it names, and their files,
//!   reloaded when they change.
//! * [`endpoint`]: a UDP port that dials and answers. Both ends of a link show certificates of
//!   one authority, over TLS 1.3; a dialer says which role it wants to reach. Several
//!   threads may share the port, each with a socket of its own.
//! * [`link`]: one request and one answer per stream, with a deadline.
//! * [`local`]: the same frames over a Unix socket, between processes of one host, with files.
//! * [`rdma`]: the same frames over queue pairs, and one-sided READs.
//! * [`catalogue`]: the way to the catalogue's leader, for nodes and clients alike.
//! * `http` (cargo feature `http`): probes and metrics of whoever serves.
//! * [`date`]: times as messages show them.
//! * [`places`]: a bounded number of links or other work, shared by those who ask.
//! * [`private`]: directories and files for their owner alone.
//! * [`body`]: what arrived, in the chunks in which it arrived, so that rows are copied once.
//!
//! Called by `meta` and `server` (both ends) and `client` (dialing). It knows frames, not what
//! is in them.
//!
//! What it promises: nothing is allocated on a claim, only on bytes received, and before a peer
//! is authenticated only a bounded little (I-12); no wait outlives its caller's deadline; a call
//! that is dropped takes back its own request and disturbs no other; whatever is refused is
//! refused by a typed error of one clear line.

#![deny(unsafe_code)]

pub mod addr;
pub mod advertise;
pub mod background;
pub mod body;
pub mod busy;
pub mod catalogue;
pub mod cert;
mod congestion;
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
pub mod places;
pub mod private;
pub mod rdma;
pub mod request;
mod resumption;
mod revoked;
mod silence;
mod socket;
mod steering;
mod tls;
mod versions;

pub use addr::HostPort;
pub use background::{Background, SingleFlight};
pub use body::Body;
pub use busy::BusyPoll;
pub use catalogue::{CatalogueError, CatalogueLink};
pub use cert::{CertError, Certificate, Principal, Role, init_authority, issue};
pub use endpoint::{Endpoint, EndpointStats};
pub use error::{HandshakeFault, NetError};
pub use guard::Guard;
pub use identity::Identity;
pub use link::{Answer, Link, LinkStats};
pub use local::{LocalLink, LocalListener, LocalRequests};
pub use options::LinkOptions;
pub use places::{Party, Place, Places};
pub use request::Request;
pub use tls::Expected;
