//! The status of the catalogue's members, as its leader reports it.

use mneme_macros::Word;
use rkyv::{Archive, Deserialize, Serialize};

/// The role of a member in the catalogue's Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize, Word)]
pub enum MemberRole {
    /// The member votes and is the leader.
    Leader,
    /// The member votes.
    Voter,
    /// The member has a copy of the state but no vote, so that the number of voters stays odd.
    Standby,
    /// The member has a new disk under an existing member number, and waits to be admitted.
    Waiting,
}

/// A member of the catalogue.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's number.
    pub member: u64,
    /// The member's network address.
    pub address: String,
    /// The member's role.
    pub role: MemberRole,
    /// Whether the member answered the leader just now.
    pub answers: bool,
}
