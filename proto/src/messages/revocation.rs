//! Revoked certificates, as the catalogue and the nodes store them.

use mneme_macros::serializable;

use crate::ids::Revision;

/// Revokes the certificates of one name that were issued up to a given time. Later ones stay valid.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    /// The name in the certificates, or `TENANT/NAME` for those of one tenant only.
    pub name: String,
    /// The name of the certificates' role. `None` revokes them in every role.
    pub role: Option<String>,
    /// The latest issue time that is revoked, in ms since 1970.
    pub issued_until_ms: u64,
}

/// All certificates that are revoked.
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revocations {
    /// The catalogue's revision when the list was last changed; 0 if it never was.
    pub changed: Revision,
    /// The revocations, sorted by name and then by role.
    pub list: Vec<Revocation>,
}
