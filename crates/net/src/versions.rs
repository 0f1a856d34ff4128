//! Negotiates a link's wire version, and translates frames between it and the current version.
//!
//! On QUIC the handshake chooses the version (ALPN). On a local socket and over RDMA, each frame
//! names it. An answer has the version of its request. Clients may speak any version. Nodes and
//! catalogue members must speak the wire version of some cluster version, or the greeting rejects
//! them.

use bytes::Bytes;
use mneme_proto::frame::{FrameError, FrameKind};
use mneme_proto::maintenance::Versions;
use mneme_proto::refusal::Refusal;
use mneme_proto::released::RELEASED;
use mneme_proto::translation::{Server, Translation};
use mneme_proto::version::{ALPN, CLUSTER_VERSIONS, WIRE_VERSION};
use mneme_proto::{first_version, tags, wire3, wire4, wire5, wire6};
use quinn::Connection;
use quinn::crypto::rustls::HandshakeData;

use crate::cert::Role;

/// Returns the versions that this build speaks with their ALPN names, the newest first.
fn spoken() -> impl Iterator<Item = (&'static [u8], u16)> {
    let released = RELEASED.map(|wire| (wire.alpn, wire.version));
    let untranslated = [
        (ALPN, WIRE_VERSION),
        (wire6::ALPN, wire6::VERSION),
        (wire5::ALPN, wire5::VERSION),
        (wire4::ALPN, wire4::VERSION),
        (wire3::ALPN, wire3::VERSION),
    ];
    untranslated.into_iter().chain(released)
}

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

/// The ALPN names to offer in a TLS configuration.
pub(crate) fn alpn_protocols() -> Vec<Vec<u8>> {
    spoken().map(|(alpn, _)| alpn.to_vec()).collect()
}

/// The version that both ends of a connection agreed on.
pub(crate) fn agreed(connection: &Connection) -> Option<u16> {
    let data = connection
        .handshake_data()?
        .downcast::<HandshakeData>()
        .ok()?;
    let alpn = data.protocol?;
    let found = spoken().find(|(spoken, _)| *spoken == alpn);
    found.map(|(_, version)| version)
}

/// Whether a principal of this role may speak a version.
pub(crate) fn may_speak(role: Role, version: u16) -> bool {
    version >= wire3::VERSION || matches!(role, Role::Client | Role::Admin)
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

    /// Converts a request to the link's version.
    ///
    /// # Errors
    /// The refusal to use as the answer, if the link's version cannot express the request.
    pub(crate) fn request(self, kind: FrameKind, body: Vec<Bytes>) -> Result<Vec<Bytes>, Refusal> {
        first_version::check_request(self.version, self.server, kind, &body)?;
        match Translation::of(self.version) {
            None => Ok(body),
            Some(released) => released.request(self.server, kind, body),
        }
    }

    /// Converts a received request to the current version.
    ///
    /// # Errors
    /// The refusal to answer with.
    pub(crate) fn request_today(self, kind: FrameKind, body: Bytes) -> Result<Bytes, Refusal> {
        let body = self.received(kind, body);
        match Translation::of(self.version) {
            None => Ok(body),
            Some(released) => released.request_today(self.server, kind, body),
        }
    }

    /// Converts an answer to the link's version.
    pub(crate) fn answer(self, kind: FrameKind, body: Vec<Bytes>) -> (FrameKind, Vec<Bytes>) {
        // The client would skip a required field without noticing.
        if self.lacks_tags(kind)
            && body
                .first()
                .is_some_and(|start| tags::cluster_version(start) > 0)
        {
            let refusal = Refusal::Version {
                theirs: self.version,
                ours: WIRE_VERSION,
            };
            return self.answer(FrameKind::Refused, vec![refusal.to_bytes()]);
        }
        match Translation::of(self.version) {
            None => (kind, body),
            Some(released) => released.answer(self.server, kind, body),
        }
    }

    /// Converts a received answer to the current version.
    ///
    /// # Errors
    /// [`FrameError::Malformed`] if the body is not a valid answer in the link's version.
    pub(crate) fn answer_today(self, kind: FrameKind, body: Bytes) -> Result<Bytes, FrameError> {
        let body = self.received(kind, body);
        let Some(released) = Translation::of(self.version) else {
            return Ok(body);
        };
        let today = released.answer_today(self.server, kind, body);
        today.map_err(|error| FrameError::Malformed {
            what: error.what,
            why: error.why,
        })
    }

    /// Returns whether a received frame of this kind needs no conversion.
    pub(crate) fn is_today(self, kind: FrameKind) -> bool {
        self.version >= wire3::VERSION && !self.lacks_tags(kind)
    }

    /// Whether this is a control message of a version that has no tagged fields.
    fn lacks_tags(self, kind: FrameKind) -> bool {
        self.version <= wire4::VERSION && kind == FrameKind::Control
    }

    fn received(self, kind: FrameKind, body: Bytes) -> Bytes {
        if self.lacks_tags(kind) {
            tags::untagged(body)
        } else {
            body
        }
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::control::NodeResponse;

    use super::*;

    /// A section whose tag 99 is required from cluster version 3 on, and has the value `true`.
    const SECTION: &[u8; 16] = b"\xFFmnemetg\x01\x63\x03\x02\x00\x01\0\0";

    #[test]
    fn only_a_peer_that_knows_tags_sends_or_gets_a_required_one() {
        let message = Bytes::from([SECTION, &NodeResponse::Done.to_bytes()[..]].concat());
        for version in wire3::VERSION..=WIRE_VERSION {
            let wire = Wire::of(version, Role::Node);
            let kind = FrameKind::Control;
            let has_tags = |body: Bytes| tags::cluster_version(&body) == 3;
            let passes = [
                wire.request(kind, vec![message.clone()]).is_ok(),
                wire.answer(kind, vec![message.clone()]).0 == kind,
                has_tags(wire.request_today(kind, message.clone()).unwrap()),
                has_tags(wire.answer_today(kind, message.clone()).unwrap()),
                wire.is_today(kind),
            ];
            assert_eq!(passes, [version > wire4::VERSION; 5], "wire {version}");
        }
    }
}
