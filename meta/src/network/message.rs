//! The messages between catalogue members and their replies.
//!
//! Both are encoded like the log store's records: a version, then postcard. A message in a newer
//! format is refused with an error that names the version. Messages travel in frames of kind
//! `Member`.

use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{LogId, SnapshotMeta, Vote};
use serde::{Deserialize, Serialize};

use crate::raft::{DiskId, MemberId, MemberNode, TypeConfig};

/// A message from one member to another.
#[derive(Debug, Serialize, Deserialize)]
pub struct Message {
    /// The sender's id.
    pub from: MemberId,
    /// The sender's current address and disk.
    pub sender: MemberNode,
    /// The recipient's id.
    pub to: MemberId,
    /// The recipient's disk. A member whose disk was wiped counts as a different member.
    pub disk: DiskId,
    /// The request.
    pub content: Content,
}

/// The request that a message carries.
#[derive(Debug, Serialize, Deserialize)]
pub enum Content {
    /// Entries of the log, or a heartbeat.
    Append(AppendEntriesRequest<TypeConfig>),
    /// Asks for a vote.
    Vote(VoteRequest<MemberId>),
    /// Part of a snapshot.
    Snapshot(Piece),
    /// Checks that the recipient is alive.
    Ping,
    /// Tells the recipient that it was removed from the catalogue.
    Removed,
    /// A pre-vote: asks whether the recipient would vote for the sender, whose log ends at this id.
    Election(Option<LogId<MemberId>>),
    /// Asks what is wrong with the recipient, which should have applied the log up to this index.
    Health(u64),
}

/// Part of a snapshot; parts come in order.
#[derive(Debug, Serialize, Deserialize)]
pub struct Piece {
    /// The leader's vote.
    pub vote: Vote<MemberId>,
    /// Which snapshot.
    pub meta: SnapshotMeta<MemberId, MemberNode>,
    /// The offset of `bytes` in the snapshot.
    pub offset: u64,
    /// The bytes.
    pub bytes: Vec<u8>,
    /// Whether this is the last part.
    pub last: bool,
}

/// The reply to a message.
#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// Answers `Append`.
    Appended(AppendEntriesResponse<MemberId>),
    /// Answers `Vote`.
    Voted(VoteResponse<MemberId>),
    /// Answers `Ping`, `Removed`, and every part of a snapshot but the last.
    Received,
    /// Answers the last part of a snapshot.
    Installed(SnapshotResponse<MemberId>),
    /// The message is addressed to another member, or to a disk that this member no longer has.
    NotMe,
    /// The sender was removed from the catalogue.
    Removed,
    /// Answers a part of a snapshot whose earlier parts are missing.
    Gap,
    /// This member has stopped on a fault.
    Stopped(String),
    /// Answers `Election`: this member is the leader.
    Leads,
    /// Answers `Election`: whether this member would vote for the sender.
    Votes(bool),
    /// Answers `Health`.
    Health(Option<String>),
}
