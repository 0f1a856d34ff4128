//! Errors of links. Each message is one line that says what failed, where, and what to do.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::SystemTime;

use mneme_proto::frame::FrameError;

use crate::cert::{CertError, Principal, Role};
use crate::date::utc;

/// Why a link could not be opened, or a call on it failed.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// A UDP socket could not be opened at this address.
    #[error("cannot use UDP at {addr}: {source}{}", socket_remedy(source))]
    Socket {
        /// The address asked for.
        addr: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// A host name could not be resolved.
    #[error("cannot resolve '{target}': {why}")]
    Resolve {
        /// The `host:port` asked for.
        target: String,
        /// The resolver's error.
        why: String,
    },
    /// The peer sent nothing before the deadline.
    #[error("{}", unanswered(addr))]
    Unreachable {
        /// The address dialed.
        addr: SocketAddr,
    },
    /// The handshake failed.
    #[error("handshake with {addr} failed: {why}")]
    Handshake {
        /// The peer's address.
        addr: SocketAddr,
        /// The reason.
        why: HandshakeFault,
    },
    /// The caller's deadline passed.
    #[error("deadline exceeded while waiting for {waiting_for}")]
    Deadline {
        /// What the call was waiting for, such as `a stream slot` or `the answer`.
        waiting_for: &'static str,
    },
    /// The link is closed.
    #[error("the link to {addr} is closed: {why}")]
    Closed {
        /// The peer's address.
        addr: SocketAddr,
        /// Why it was closed.
        why: String,
    },
    /// The peer cancelled its request, or dropped this end's request without an answer.
    #[error("the peer abandoned the request")]
    Abandoned,
    /// The received bytes are not a valid frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The frame to send exceeds the size limit.
    #[error("a body of {bytes} B is over the limit of {limit} B for one frame")]
    TooLarge {
        /// The size of the body.
        bytes: u64,
        /// The largest body allowed for this kind of frame.
        limit: u32,
    },
    /// This end's certificates are unusable.
    #[error(transparent)]
    Cert(#[from] CertError),
    /// A node's local socket cannot be reached, or is closed.
    #[error("the node's local socket cannot be used: {why}")]
    Local {
        /// The reason.
        why: String,
    },
}

impl NetError {
    pub(crate) fn socket(addr: SocketAddr) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Socket { addr, source }
    }

    /// Whether the link is unusable, so that dialing a new one may help.
    #[must_use]
    pub const fn is_link_lost(&self) -> bool {
        matches!(
            self,
            Self::Closed { .. }
                | Self::Unreachable { .. }
                | Self::Handshake { .. }
                | Self::Local { .. }
        )
    }

    /// Whether the peer refused the connection only for the moment, so that a retry may succeed.
    #[must_use]
    pub const fn is_busy(&self) -> bool {
        matches!(
            self,
            Self::Handshake {
                why: HandshakeFault::Busy,
                ..
            }
        )
    }

    /// Whether the failure is permanent: the peer rejected this end, or this end's certificates are
    /// unusable. The same dial would fail again.
    #[must_use]
    pub const fn is_rejection(&self) -> bool {
        match self {
            Self::Handshake { why, .. } => {
                !matches!(why, HandshakeFault::Busy | HandshakeFault::Other(_))
            }
            Self::Cert(_) | Self::Frame(FrameError::Version { .. }) => true,
            _ => false,
        }
    }
}

fn socket_remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => ": stop the process that uses it, or give another --listen",
        _ => "",
    }
}

/// The message for an address that stayed silent for longer than a handshake takes.
#[must_use]
pub fn unanswered(addr: impl fmt::Display) -> String {
    let addr = addr.to_string();
    let is_loopback = |one: &str| {
        one.parse()
            .is_ok_and(|at: SocketAddr| at.ip().is_loopback())
    };
    let rest = if addr.split(',').all(is_loopback) {
        "; start `mneme dev` or the server again, with the same --data, unless it is only paused"
    } else {
        ", or a firewall drops UDP between here and there"
    };
    format!("UDP to {addr} unanswered: nobody listens there{rest}")
}

/// Why a handshake failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeFault {
    /// The peer does not speak this protocol.
    #[error("no common protocol: the peer is not mneme, or runs an incompatible release")]
    NoCommonProtocol,
    /// A certificate is not valid at this time.
    #[error("{whose} certificate {}", expiry(*.not_after))]
    Expired {
        /// Whose certificate it is: `the peer's` or `this end's`.
        whose: &'static str,
        /// When it expired. `None` if it has not expired by this host's clock.
        not_after: Option<SystemTime>,
    },
    /// The peer's certificate was issued by an authority that this end does not know.
    #[error("the peer's certificate was issued by another authority than this end's ca.pem")]
    OtherAuthority,
    /// The peer does not know the authority that issued this end's certificate.
    #[error("the peer does not know the authority that issued this end's certificate")]
    NotKnownThere,
    /// The peer wants a certificate and got none.
    #[error("the peer wants a client certificate")]
    NoCertificate,
    /// The peer's certificate names no principal of mneme.
    #[error("the peer's certificate names no mneme principal")]
    NoPrincipal,
    /// The peer has a different role from the one that was dialed.
    #[error("a {wanted} was dialed, {found} answered")]
    Role {
        /// The role dialed.
        wanted: Role,
        /// The principal that answered.
        found: Principal,
    },
    /// The peer has a different name from the one that was dialed.
    #[error("'{wanted}' was dialed, {found} answered")]
    Name {
        /// The name dialed.
        wanted: String,
        /// The principal that answered.
        found: Principal,
    },
    /// A certificate was revoked.
    #[error("{whose} certificate was revoked: issue a new one")]
    Revoked {
        /// Whose certificate it is: `the peer's` or `this end's`.
        whose: &'static str,
    },
    /// The peer refused this end's certificate for another reason.
    #[error("the peer refused this end's certificate")]
    CertificateRefused,
    /// The peer accepts no connections: it is stopping, or has too many links or handshakes.
    #[error(
        "the peer refuses connections: it is stopping, or has too many links or handshakes; try \
         again"
    )]
    Busy,
    /// The peer speaks an incompatible protocol version.
    #[error(
        "the peer speaks protocol version {theirs}, this end {ours}: {}",
        upgrade_advice(*.theirs, *.ours)
    )]
    Version {
        /// The peer's version.
        theirs: u16,
        /// This build's version.
        ours: u16,
    },
    /// Any other failure, with the QUIC or TLS library's message.
    #[error("{0}")]
    Other(String),
}

fn expiry(not_after: Option<SystemTime>) -> String {
    match not_after {
        Some(at) => format!("expired on {}: issue a new one", utc(at)),
        None => "is not valid at the peer's current time: correct the clocks of both hosts".into(),
    }
}

const fn upgrade_advice(theirs: u16, ours: u16) -> &'static str {
    if theirs < ours {
        "upgrade the cluster to release 0.7.0 and run `mneme cluster finalize`, or stop all its \
         processes and start them with this release"
    } else {
        "upgrade this end"
    }
}
