//! Negotiates a link's wire version.
//!
//! On QUIC the handshake chooses the version (ALPN). On a local socket and over RDMA, each frame
//! names it. An answer has the version of its request.

use bytes::Bytes;
use mneme_proto::first_version::{self, Server};
use mneme_proto::frame::FrameKind;
use mneme_proto::maintenance::Versions;
use mneme_proto::refusal::Refusal;
use mneme_proto::version::{CLUSTER_VERSIONS, WIRE_VERSION};
use quinn::Connection;
use quinn::crypto::rustls::HandshakeData;

use crate::cert::Role;

/// Returns the range of cluster versions that this process supports. In debug and simulation
/// builds, `MNEME_TEST_CLUSTER_VERSION` overrides the highest, so that tests can stage an upgrade.
#[must_use]
pub fn cluster_versions() -> Versions {
    let staged = mneme_host::variable("MNEME_TEST_CLUSTER_VERSION");
    let staged = staged.filter(|_| cfg!(any(debug_assertions, mneme_simulation)));
    let max = staged.and_then(|max| max.parse().ok());
    let max = max.unwrap_or(*CLUSTER_VERSIONS.end());
    Versions::new(*CLUSTER_VERSIONS.start(), max, env!("CARGO_PKG_VERSION"))
}

/// The ALPN names to offer in a TLS configuration, the newest first. They include the versions
/// that are too old, so that the greeting can tell such a peer what it needs.
pub(crate) fn alpn_protocols() -> Vec<Vec<u8>> {
    let versions = (1..=WIRE_VERSION).rev();
    versions.map(|n| format!("mneme/{n}").into()).collect()
}

/// The version that both ends of a connection agreed on.
pub(crate) fn agreed(connection: &Connection) -> Option<u16> {
    let data = connection.handshake_data()?;
    let alpn = data.downcast::<HandshakeData>().ok()?.protocol?;
    str::from_utf8(alpn.strip_prefix(b"mneme/")?)
        .ok()?
        .parse()
        .ok()
}

/// The wire format of a link's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Wire {
    pub(crate) version: u16,
    /// The kind of server on the link, which determines the types of its control messages.
    pub(crate) server: Server,
}

impl Wire {
    /// Returns the wire format for a link that speaks `version` to a server of the role `server`.
    pub(crate) fn of(version: u16, server: Role) -> Self {
        let server = match server {
            Role::Catalogue => Server::Catalogue,
            _ => Server::Node,
        };
        Self { version, server }
    }

    /// Checks that the link's version has a request.
    ///
    /// # Errors
    /// The refusal to use as the answer.
    pub(crate) fn check(self, kind: FrameKind, body: &[Bytes]) -> Result<(), Refusal> {
        first_version::check_request(self.version, self.server, kind, body)
    }
}
