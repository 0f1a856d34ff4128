//! openraft's conformance suite on the log store and state machine, over a real file.

use mneme_meta::limits::APPEND_BYTES;
use mneme_meta::log_store::LogStore;
use mneme_meta::log_store::database::CatalogueStore;
use mneme_meta::raft::{Entry, LeaderId, LogId, MemberNode, Membership, TypeConfig};
use mneme_meta::state_machine::StateMachine;
use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, RaftLogReader, StorageError};
use tempfile::TempDir;

struct InTemporaryDirectory;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for InTemporaryDirectory {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let store = CatalogueStore::open(dir.path(), 0).expect("a fresh store opens");
        let machine = StateMachine::open(store.clone()).expect("a fresh store is readable");
        Ok((dir, LogStore::open(store).expect("so is its log"), machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite() {
    Suite::test_all(InTemporaryDirectory).await.unwrap();
}

/// A batch that fits no frame would be sent again for ever.
#[tokio::test(flavor = "multi_thread")]
async fn large_entries_are_read_in_batches_that_fit_a_message() {
    let entry = |(index, tenths): (u64, usize)| {
        let node = MemberNode {
            address: "x".repeat(APPEND_BYTES / 10 * tenths),
            ..MemberNode::default()
        };
        let members = Membership::from(std::collections::BTreeMap::from([(1, node)]));
        let (term, node_id) = (1, 1);
        Entry {
            log_id: LogId::new(LeaderId { term, node_id }, index),
            payload: EntryPayload::Membership(members),
        }
    };
    let (_dir, mut log, _) = InTemporaryDirectory.build().await.unwrap();
    let entries = Vec::from_iter((0..).zip([4, 4, 4, 12, 0]).map(entry));
    log.blocking_append(entries).await.unwrap();
    for (first, count) in [(0, 2), (2, 1), (3, 1)] {
        let batch = log.limited_get_log_entries(first, 5).await.unwrap();
        assert_eq!(batch.len(), count, "from {first}");
    }
}
