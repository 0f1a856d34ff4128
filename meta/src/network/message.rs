//! The messages between catalogue members and their replies.
//!
//! Both are encoded like the log store's records: a version, then postcard. A message in a newer
//! format is refused with an error that names the version. Messages travel in frames of kind
//! `Member`.

use serde::{Deserialize, Serialize};

use crate::raft::{DiskId, MemberId, MemberNode};
use crate::records::{Entry, LogId, SnapshotMeta, Vote};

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
    Append(Append),
    /// Asks for a vote.
    Vote {
        /// The candidate's vote for itself.
        vote: Vote,
        /// The end of its log.
        log_end: Option<LogId>,
    },
    /// Part of a snapshot.
    Snapshot(Piece),
    /// Checks that the recipient is alive.
    Ping,
    /// Tells the recipient that it was removed from the catalogue.
    Removed,
    /// Asks whether the recipient would vote for the sender, whose log ends at this id.
    PreVote(Option<LogId>),
    /// Asks what is wrong with the recipient, which should have applied the log up to this index.
    Health(u64),
}

/// Entries of the log; none in a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub struct Append {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry that `entries` follow.
    pub previous: Option<LogId>,
    /// The entries.
    pub entries: Vec<Entry>,
    /// The last entry that is committed.
    pub committed: Option<LogId>,
}

/// What a member has done with an [`Append`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Appended {
    /// It has stored all entries.
    All,
    /// It has stored the entries up to this one. No release sends this.
    Through(Option<LogId>),
    /// Its log lacks the entry `previous`.
    Conflict,
    /// It has this vote, which is higher than the sender's.
    HigherVote(Vote),
}

/// Part of a snapshot; parts come in order.
#[derive(Debug, Serialize, Deserialize)]
pub struct Piece {
    /// The leader's vote.
    pub vote: Vote,
    /// Which snapshot.
    pub meta: SnapshotMeta,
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
    Appended(Appended),
    /// Answers `Vote`.
    Voted {
        /// This member's vote.
        vote: Vote,
        /// Whether that is the requested one.
        granted: bool,
        /// The end of this member's log.
        log_end: Option<LogId>,
    },
    /// Answers `Ping`, `Removed`, and every part of a snapshot but the last.
    Received,
    /// Answers the last part of a snapshot, with this member's vote.
    Installed(Vote),
    /// The message is addressed to another member, or to a disk that this member no longer has.
    NotMe,
    /// The sender was removed from the catalogue.
    Removed,
    /// Answers a part of a snapshot whose earlier parts are missing.
    Gap,
    /// This member has stopped on a fault.
    Stopped(String),
    /// Answers `PreVote`: this member is the leader.
    Leads,
    /// Answers `PreVote`: whether this member would vote for the sender.
    Votes(bool),
    /// Answers `Health`.
    Health(Option<String>),
}
