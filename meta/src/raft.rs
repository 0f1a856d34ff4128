//! openraft as the catalogue uses it: its types and its timing.

use std::sync::Arc;

use mneme_host::limit;
use openraft::{Config, SnapshotPolicy};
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
    /// The catalogue's Raft group: commands in, outcomes out, snapshots as one record.
    pub TypeConfig:
        D = Command,
        R = Outcome,
        NodeId = MemberId,
        Node = MemberNode,
        Entry = openraft::Entry<TypeConfig>,
        SnapshotData = Vec<u8>,
        AsyncRuntime = openraft::TokioRuntime,
);

/// A running member.
pub type Raft = openraft::Raft<TypeConfig>;

/// What the methods of openraft's storage traits return.
pub(crate) type StorageResult<T> = Result<T, openraft::StorageError<MemberId>>;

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
