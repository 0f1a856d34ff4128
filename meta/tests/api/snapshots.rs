//! Snapshots on a member's disk, when they race with each other or with a crash.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_meta::log_store::database::CatalogueStore;
use mneme_meta::log_store::format;
use mneme_meta::network::{Sent, Wire};
use mneme_meta::raft::{
    DiskId, Entry, LeaderId, LogId, Membership, Snapshot, SnapshotMeta, Vote, config,
};
use mneme_meta::state::State;
use mneme_meta::state::command::Command;
use mneme_meta::state_machine::StateMachine;
use mneme_meta::{Clock, Member, MemberSetup};
use mneme_proto::ids::ClusterId;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, RaftSnapshotBuilder};
use redb::backends::InMemoryBackend;
use redb::{BackendError, StorageBackend};

const CLUSTER: ClusterId = ClusterId(7);

fn entry(index: u64, payload: EntryPayload<Command, Membership>) -> Entry {
    let (term, node_id) = (1, 1);
    Entry {
        log_id: LogId::new(LeaderId { term, node_id }, index),
        payload,
    }
}

async fn apply(machine: &mut StateMachine, entries: &[Entry]) {
    let entries = Vec::from_iter(entries.iter().map(|entry| Ok((entry.clone(), None))));
    machine.apply(futures::stream::iter(entries)).await.unwrap();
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
    apply(&mut leader, &log).await;
    let newer = leader.get_snapshot_builder().await.build_snapshot().await;
    let newer = newer.expect("built");

    apply(&mut follower, &log[..1]).await;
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

/// A snapshot at `index`, whose state has that number as its cluster's id.
fn snapshot(index: u64) -> Snapshot {
    let mut state = State::default();
    state.apply(Command::Found {
        cluster: ClusterId(index),
    });
    Snapshot {
        meta: SnapshotMeta {
            last_log_id: Some(entry(index, EntryPayload::Blank).log_id),
            ..SnapshotMeta::default()
        },
        snapshot: format::encode("a snapshot", &state).unwrap(),
    }
}

/// A follower that got a newer state with an older index would apply commands twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_snapshot_is_read_with_its_own_description() {
    let store = CatalogueStore::on(InMemoryBackend::new(), 1, DiskId(1)).unwrap();
    let mut reader = StateMachine::open(store.clone()).unwrap();
    let mut writer = StateMachine::open(store).unwrap();
    let writing = tokio::spawn(async move {
        for Snapshot { meta, snapshot } in (1..300).map(snapshot) {
            writer.install_snapshot(&meta, snapshot).await.unwrap();
        }
    });
    while !writing.is_finished() {
        if let Some(read) = reader.get_current_snapshot().await.unwrap() {
            let state: State = format::decode("a snapshot", &read.snapshot).unwrap();
            let index = read.meta.last_log_id.unwrap().index;
            assert_eq!(state.cluster(), Some(ClusterId(index)));
        }
    }
    writing.await.unwrap();
}

/// A disk that keeps a copy of itself after each sync: what a crash at that point would leave.
#[derive(Debug, Default)]
struct RecordingDisk {
    disk: InMemoryBackend,
    copies: Arc<Mutex<Vec<InMemoryBackend>>>,
}

impl StorageBackend for RecordingDisk {
    fn len(&self) -> Result<u64, BackendError> {
        self.disk.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.disk.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.disk.set_len(len)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.disk.write(offset, data)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut bytes = vec![0; self.len()? as usize];
        self.read(0, &mut bytes)?;
        let copy = InMemoryBackend::new();
        copy.set_len(self.len()?)?;
        copy.write(0, &bytes)?;
        self.copies.lock().unwrap().push(copy);
        Ok(())
    }
}

#[derive(Debug)]
struct NoNetwork;

impl Wire for NoNetwork {
    fn send(&self, _: &str, _: Vec<u8>, _: Duration) -> Sent {
        Box::pin(std::future::pending())
    }
}

async fn follower(store: CatalogueStore) -> Arc<Member> {
    let setup = MemberSetup {
        id: 2,
        store,
        address: String::new(),
        config: config(),
        clock: Clock::boot(),
    };
    Member::start(setup, Box::new(NoNetwork)).await.unwrap()
}

/// Gives a member two committed entries, and an uncommitted one of `last_term`.
async fn append(member: &Member, last_term: u64) {
    let mut entries = Vec::from_iter((0..3).map(|index| entry(index, EntryPayload::Blank)));
    entries[2].log_id.leader_id.term = last_term;
    let append = AppendEntriesRequest {
        vote: Vote::new_committed(2, 1),
        prev_log_id: None,
        leader_commit: Some(entries[1].log_id),
        entries,
    };
    member.raft().append_entries(append).await.unwrap().unwrap();
}

/// Sends a member the snapshot at index 50, and waits until its log ends there.
async fn catch_up(member: &Member) {
    let raft = member.raft();
    let installed = raft.install_full_snapshot(Vote::new_committed(3, 1), snapshot(50));
    installed.await.unwrap();
    let wait = raft.wait(Some(crate::site::PATIENCE));
    wait.log_index(Some(50), "the log's end").await.unwrap();
    let end = snapshot(50).meta.last_log_id;
    wait.purged(end, "the purge").await.unwrap();
}

#[tokio::test]
async fn a_member_that_is_killed_while_it_installs_a_snapshot_starts_again() {
    let disk = RecordingDisk::default();
    let copies = disk.copies.clone();
    let member = follower(CatalogueStore::on(disk, 2, DiskId(1)).unwrap()).await;
    append(&member, 1).await;
    copies.lock().unwrap().clear();
    catch_up(&member).await;

    let copies = std::mem::take(&mut *copies.lock().unwrap());
    assert!(copies.len() >= 2, "the snapshot and the purge");
    for copy in copies {
        let member = follower(CatalogueStore::on(copy, 2, DiskId(2)).unwrap()).await;
        assert_eq!(member.disk(), DiskId(1), "it has kept its vote");
        catch_up(&member).await;
    }
}

/// An uncommitted entry may be of a later term than the snapshot that replaces it.
#[tokio::test]
async fn an_interrupted_purge_is_finished_even_if_the_log_ends_in_a_later_term() {
    let store = CatalogueStore::on(InMemoryBackend::new(), 2, DiskId(1)).unwrap();
    let member = follower(store.clone()).await;
    append(&member, 2).await;
    member.raft().shutdown().await.unwrap();
    let Snapshot { meta, snapshot } = snapshot(50);
    let mut machine = StateMachine::open(store.clone()).unwrap();
    machine.install_snapshot(&meta, snapshot).await.unwrap();
    catch_up(&*follower(store).await).await;
}
