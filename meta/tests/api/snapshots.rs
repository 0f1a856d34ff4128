//! Snapshots on a member's disk: the newest stays, whichever is written last.

use mneme_meta::log_store::database::CatalogueStore;
use mneme_meta::raft::TypeConfig;
use mneme_meta::state::State;
use mneme_meta::state::command::Command;
use mneme_meta::state_machine::StateMachine;
use mneme_proto::ids::ClusterId;
use openraft::storage::RaftStateMachine;
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftSnapshotBuilder};

const CLUSTER: ClusterId = ClusterId(7);

fn entry(index: u64, payload: EntryPayload<TypeConfig>) -> Entry<TypeConfig> {
    Entry {
        log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
        payload,
    }
}

/// The log is purged up to the snapshot that a leader has sent: a member that kept an older one
/// could not start again.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_being_built_never_replaces_a_newer_one() {
    let dir = tempfile::tempdir().expect("a temporary directory can be made");
    let open = |member| {
        let store = CatalogueStore::open(&dir.path().join(format!("{member}")), member);
        StateMachine::open(store.expect("the store opens")).expect("it is readable")
    };
    let mut leader = open(1);
    let mut follower = open(2);
    let found = Command::Found { cluster: CLUSTER };
    let log = [
        entry(1, EntryPayload::Blank),
        entry(2, EntryPayload::Normal(found)),
    ];
    leader.apply(log.clone()).await.expect("applied");
    let newer = leader.get_snapshot_builder().await.build_snapshot().await;
    let newer = newer.expect("built");

    let [first, _] = log;
    follower.apply([first]).await.expect("applied");
    let mut builder = follower.get_snapshot_builder().await;
    let installed = follower.install_snapshot(&newer.meta, newer.snapshot).await;
    installed.expect("installed");
    builder.build_snapshot().await.expect("given up quietly");

    let kept = follower.get_current_snapshot().await.expect("readable");
    assert_eq!(kept.expect("there is one").meta, newer.meta);
    let state = follower.view().read(State::clone);
    drop((builder, follower));
    let mut again = open(2);
    let (applied, _) = again.applied_state().await.expect("readable");
    assert_eq!(applied, newer.meta.last_log_id);
    assert_eq!(again.view().read(State::clone), state);
}
