//! openraft's conformance suite on the log store and state machine, over a real file.

use mneme_meta::log_store::LogStore;
use mneme_meta::log_store::database::CatalogueStore;
use mneme_meta::raft::{MemberId, TypeConfig};
use mneme_meta::state_machine::StateMachine;
use openraft::storage::RaftLogStorage;
use openraft::testing::{StoreBuilder, Suite};
use openraft::{StorageError, Vote};
use tempfile::TempDir;

struct InTemporaryDirectory;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for InTemporaryDirectory {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<MemberId>> {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let store = CatalogueStore::open(dir.path(), 0).expect("a fresh store opens");
        let machine = StateMachine::open(store.clone()).expect("a fresh store is readable");
        Ok((dir, LogStore::new(store), machine))
    }
}

#[test]
fn openraft_suite() {
    Suite::test_all(InTemporaryDirectory).unwrap();
}

/// A restarted leader must be elected again: its log may end with entries that are committed later,
/// and it must not answer without them.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_leader_must_be_elected_again() {
    let (_dir, mut log, _) = InTemporaryDirectory.build().await.expect("a store");
    let led = Vote::new_committed(3, 1);
    log.save_vote(&led).await.expect("a vote is kept");
    log.resign(2).expect("another's lead stays");
    assert_eq!(log.read_vote().await.expect("a vote"), Some(led));
    log.resign(1).expect("its own does not");
    assert_eq!(
        log.read_vote().await.expect("a vote"),
        Some(Vote::new(3, 1))
    );
}
