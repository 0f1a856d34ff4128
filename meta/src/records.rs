//! Raft's values as members store and send them, and their conversions to openraft's types.
//!
//! The bytes of these types are released formats: [`format`](crate::log_store::format) says how
//! they may change. openraft is built without serde, so a new release of it cannot change them.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::raft::{self, MemberId, MemberNode};
use crate::state::command::Command;

/// Identifies an entry of the log. Ids are ordered by their fields, as in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogId {
    /// The term in which the entry was proposed.
    pub term: u64,
    /// The member that proposed it.
    pub leader: MemberId,
    /// Its position in the log.
    pub index: u64,
}

impl From<raft::LogId> for LogId {
    fn from(id: raft::LogId) -> Self {
        Self {
            term: id.leader_id.term,
            leader: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<LogId> for raft::LogId {
    fn from(id: LogId) -> Self {
        let (term, node_id) = (id.term, id.leader);
        Self::new(raft::LeaderId { term, node_id }, id.index)
    }
}

/// The candidate or leader that a member supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The term of the election.
    pub term: u64,
    /// The candidate.
    pub member: MemberId,
    /// Whether the candidate is known to have won.
    pub committed: bool,
}

impl From<raft::Vote> for Vote {
    fn from(vote: raft::Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            member: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<Vote> for raft::Vote {
    fn from(vote: Vote) -> Self {
        Self {
            committed: vote.committed,
            ..Self::new(vote.term, vote.member)
        }
    }
}

/// The members of the group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// One set of voters, or the old and the new set during a change.
    pub voters: Vec<BTreeSet<MemberId>>,
    /// All voters and standbys.
    pub nodes: BTreeMap<MemberId, MemberNode>,
}

impl From<&raft::Membership> for Membership {
    fn from(membership: &raft::Membership) -> Self {
        let nodes = membership.nodes().map(|(id, node)| (*id, node.clone()));
        Self {
            voters: membership.get_joint_config().clone(),
            nodes: nodes.collect(),
        }
    }
}

impl From<Membership> for raft::Membership {
    fn from(Membership { voters, mut nodes }: Membership) -> Self {
        // No release writes a voter without a node. Such a voter is one that never answers.
        for voter in voters.iter().flatten() {
            nodes.entry(*voter).or_default();
        }
        Self::new(voters, nodes).expect("every voter has a node")
    }
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// Its id.
    pub id: LogId,
    /// Its content.
    pub payload: Payload,
}

/// The content of an entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Payload {
    /// The first entry of a leader.
    Blank,
    /// A change of the state.
    Command(Box<Command>),
    /// A change of the members.
    Membership(Membership),
}

impl From<raft::Entry> for Entry {
    fn from(entry: raft::Entry) -> Self {
        Self {
            id: entry.log_id.into(),
            payload: match entry.payload {
                EntryPayload::Blank => Payload::Blank,
                EntryPayload::Normal(command) => Payload::Command(Box::new(command)),
                EntryPayload::Membership(members) => Payload::Membership((&members).into()),
            },
        }
    }
}

impl From<Entry> for raft::Entry {
    fn from(entry: Entry) -> Self {
        Self {
            log_id: entry.id.into(),
            payload: match entry.payload {
                Payload::Blank => EntryPayload::Blank,
                Payload::Command(command) => EntryPayload::Normal(*command),
                Payload::Membership(members) => EntryPayload::Membership(members.into()),
            },
        }
    }
}

/// The description of a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub end: Option<LogId>,
    /// The entry that has set `membership`.
    pub membership_id: Option<LogId>,
    /// The members at `end`.
    pub membership: Membership,
    /// The name by which a recipient tells the parts of different snapshots apart.
    pub name: String,
}

impl From<&raft::SnapshotMeta> for SnapshotMeta {
    fn from(meta: &raft::SnapshotMeta) -> Self {
        let end = meta.last_log_id.map(LogId::from);
        Self {
            end,
            membership_id: meta.last_membership.log_id().map(Into::into),
            membership: meta.last_membership.membership().into(),
            // All members have the same state at a log id, so that id identifies the snapshot.
            name: match end {
                Some(end) => format!("T{}-N{}-{}", end.term, end.leader, end.index),
                None => "empty".into(),
            },
        }
    }
}

impl From<SnapshotMeta> for raft::SnapshotMeta {
    fn from(meta: SnapshotMeta) -> Self {
        let membership_id = meta.membership_id.map(Into::into);
        Self {
            last_log_id: meta.end.map(Into::into),
            last_membership: raft::StoredMembership::new(membership_id, meta.membership.into()),
        }
    }
}
