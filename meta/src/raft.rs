//! openraft as the catalogue uses it: its types and its timing.

use std::fmt;
use std::sync::Arc;

use mneme_host::limit;
use openraft::type_config::alias;
use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use serde::{Deserialize, Serialize};

use crate::limits::{
    ENTRIES_AT_ONCE, ENTRIES_KEPT, HEARTBEAT_MS, INSTALL_SNAPSHOT_MS, LEAD_LEASE,
    SNAPSHOT_EVERY_ENTRIES, VOTE_WAIT_MS,
};
use crate::state::command::{Command, Outcome};

/// The number of a catalogue member, `--id`.
pub type MemberId = u64;

/// The identity of a member's disk, drawn at random when its store is created. A member that lost
/// its disk has forgotten its votes, so on a new disk it counts as a different member and does not
/// answer messages addressed to the old disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskId(pub u64);

/// A member's entry in Raft's membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberNode {
    /// `host:port`, as the leader stored it last.
    pub address: String,
    /// The disk on which the member stores its votes.
    pub disk: DiskId,
}

openraft::declare_raft_types!(
    /// The catalogue's Raft group: commands in, outcomes out.
    pub TypeConfig:
        D = Command,
        R = Outcome,
        NodeId = MemberId,
        Node = MemberNode,
);

/// A term and its leader. In one term, a member with a higher id can replace a lower one.
pub type LeaderId = alias::LeaderIdOf<TypeConfig>;
/// openraft's id of an entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// openraft's vote.
pub type Vote = alias::VoteOf<TypeConfig>;
/// openraft's entry of the log.
pub type Entry = alias::EntryOf<TypeConfig>;
/// openraft's voters and standbys.
pub type Membership = openraft::Membership<MemberId, MemberNode>;
/// A membership with the id of its entry.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// openraft's description of a snapshot.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A description, and the state as one record.
pub type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;

/// openraft requires this for its log lines.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a command")
    }
}

/// Timing and snapshot policy, from [`limits`](crate::limits).
#[must_use]
pub fn config() -> Arc<Config> {
    let config = Config {
        cluster_name: "mneme-catalogue".into(),
        heartbeat_interval: HEARTBEAT_MS,
        // The `elections` module starts elections, not openraft. The two election timeouts
        // therefore mean how long a vote request may take, and how long a member refuses votes
        // after it has heard from a leader.
        enable_elect: false,
        election_timeout_min: VOTE_WAIT_MS,
        election_timeout_max: LEAD_LEASE.as_millis() as u64,
        // A restarted leader is a follower, and needs a pre-vote like any other.
        enable_leader_restore: Some(false),
        // A follower may be started from an old copy of its file. Its leader would otherwise
        // repeat the same entries without end, and the follower would never catch up.
        allow_log_reversion: Some(true),
        removed_leader_step_down: StepDownPolicy::After(0),
        install_snapshot_timeout: INSTALL_SNAPSHOT_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(limit!(SNAPSHOT_EVERY_ENTRIES)),
        max_in_snapshot_log_to_keep: limit!(ENTRIES_KEPT),
        max_payload_entries: ENTRIES_AT_ONCE,
        ..Config::default()
    };
    Arc::new(
        config
            .validate()
            .expect("limits.rs asserts the relations that validate checks"),
    )
}
