//! The catalogue's state under Raft: applies committed commands, takes and installs snapshots.
//!
//! The state is kept in memory. The log and the newest snapshot are durable, and openraft rebuilds
//! the state from them at start. Readers use a [`StateView`], which gives access under a briefly
//! held lock and notifies them of new revisions.

mod view;

use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, Entry, EntryPayload, LogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    StorageError, StorageIOError, StoredMembership,
};

use redb::ReadableDatabase;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::limits::DISK_FULL_PAUSE;
use crate::log_store::database::{
    CatalogueStore, LOG, META, Meta, SNAPSHOT, STATE, StoreError, get,
};
use crate::log_store::format;
use crate::raft::{MemberId, MemberNode, StorageResult, TypeConfig};
use crate::state::State;
use crate::state::command::Outcome;

pub use view::StateView;

type Membership = StoredMembership<MemberId, MemberNode>;

/// The state machine that openraft drives: the state, its last applied entry and its snapshots.
#[derive(Debug)]
pub struct StateMachine {
    store: CatalogueStore,
    view: StateView,
    applied: Option<LogId<MemberId>>,
    membership: Membership,
    installs: watch::Sender<()>,
}

impl StateMachine {
    /// The state of the newest snapshot in `store`, or an empty one.
    ///
    /// # Errors
    /// [`StoreError`]: the snapshot is unreadable or a newer release's.
    pub fn open(store: CatalogueStore) -> Result<Self, StoreError> {
        let meta: Option<Meta> = store.read(SNAPSHOT, META)?;
        let state: Option<State> = store.read(SNAPSHOT, STATE)?;
        let meta = meta.unwrap_or_default();
        Ok(Self {
            store,
            view: StateView::new(state.unwrap_or_default()),
            applied: meta.last_log_id,
            membership: meta.last_membership,
            installs: watch::Sender::new(()),
        })
    }

    /// Applies the log of `store` to its snapshot while `goes_on`, even entries that are not known
    /// to be committed. Returns the state and the members.
    pub(crate) fn replay(
        store: &CatalogueStore,
        goes_on: fn(&State) -> bool,
    ) -> Result<(State, openraft::Membership<MemberId, MemberNode>), StoreError> {
        let log = store.database().begin_read()?.open_table(LOG)?;
        let mut state: State = store.read(SNAPSHOT, STATE)?.unwrap_or_default();
        let meta: Meta = store.read(SNAPSHOT, META)?.unwrap_or_default();
        let mut members = meta.last_membership.membership().clone();
        for found in log.range(meta.last_log_id.map_or(0, |last| last.index + 1)..)? {
            if !goes_on(&state) {
                break;
            }
            let entry: Entry<TypeConfig> = format::decode("a log entry", found?.1.value())?;
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => drop(state.apply(command)),
                EntryPayload::Membership(changed) => members = changed,
            }
        }
        Ok((state, members))
    }

    /// A reader of the state.
    #[must_use]
    pub fn view(&self) -> StateView {
        self.view.clone()
    }

    /// Signals each of the leader's snapshots once it is on disk. Closes when `self` is dropped.
    pub(crate) fn installs(&self) -> watch::Receiver<()> {
        self.installs.subscribe()
    }

    fn apply_entry(&mut self, state: &mut State, entry: Entry<TypeConfig>) -> Outcome {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Outcome::Nothing,
            EntryPayload::Normal(command) => state.apply(command),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Outcome::Nothing
            }
        }
    }
}

/// Reads in one transaction, because another task may replace the snapshot meanwhile.
fn read_snapshot(store: &CatalogueStore) -> Result<Option<Snapshot<TypeConfig>>, StoreError> {
    let table = store.database().begin_read()?.open_table(SNAPSHOT)?;
    let Some(meta) = get(&table, META)? else {
        return Ok(None);
    };
    let snapshot = table.get(STATE)?.map(|r| Box::new(r.value().to_vec()));
    Ok(snapshot.map(|snapshot| Snapshot { meta, snapshot }))
}

/// Writes a snapshot's metadata and state in one commit, unless a newer snapshot is stored. The
/// leader's snapshot may be installed, and the log purged up to it, while an older one is being
/// built.
fn write_snapshot(store: &CatalogueStore, meta: &Meta, state: &[u8]) -> Result<(), StoreError> {
    let record = format::encode("a snapshot's description", meta)?;
    let write = store.database().begin_write()?;
    {
        let mut table = write.open_table(SNAPSHOT)?;
        if get::<Meta>(&table, META)?.is_some_and(|kept| kept.last_log_id > meta.last_log_id) {
            return Ok(());
        }
        table.insert(META, record.as_slice())?;
        table.insert(STATE, state)?;
    }
    Ok(write.commit()?)
}

fn write_failed(meta: &Meta, error: &StoreError) -> StorageError<MemberId> {
    StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(error)).into()
}

/// A copy of the state at one log index, to be written as a snapshot.
#[derive(Debug)]
pub struct SnapshotBuilder {
    store: CatalogueStore,
    meta: Meta,
    state: State,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> StorageResult<Snapshot<TypeConfig>> {
        while self.store.has_room().is_err() {
            sleep(DISK_FULL_PAUSE).await;
        }
        let meta = self.meta.clone();
        let state = self.state.clone();
        let write = move |store: &_| {
            let record = format::encode("a snapshot", &state)?;
            write_snapshot(store, &meta, &record)?;
            Ok(record)
        };
        let written = self.store.blocking(write).await;
        let record = written.map_err(|error| write_failed(&self.meta, &error))?;
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: Box::new(record),
        })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> StorageResult<(Option<LogId<MemberId>>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> StorageResult<Vec<Outcome>>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + Send,
        I::IntoIter: Send,
    {
        let view = self.view.clone();
        Ok(view.change(|state| {
            let apply = |entry| self.apply_entry(state, entry);
            entries.into_iter().map(apply).collect()
        }))
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // All members have the same state at a log id, so that id identifies the snapshot.
        let snapshot_id = match &self.applied {
            Some(id) => format!("{}-{}", id.leader_id, id.index),
            None => "empty".into(),
        };
        SnapshotBuilder {
            store: self.store.clone(),
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
                snapshot_id,
            },
            state: self.view.read(State::clone),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<Box<Vec<u8>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: Box<Vec<u8>>) -> StorageResult<()> {
        let failed = |error: StoreError| write_failed(meta, &error);
        let state: State = format::decode("a snapshot", &snapshot).map_err(|e| failed(e.into()))?;
        let kept = meta.clone();
        let write = move |store: &_| write_snapshot(store, &kept, &snapshot);
        self.store.blocking(write).await.map_err(failed)?;
        self.installs.send_replace(());
        self.view.change(|current| *current = state);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<Option<Snapshot<TypeConfig>>> {
        let found = self.store.blocking(read_snapshot).await;
        found.map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)).into())
    }
}
