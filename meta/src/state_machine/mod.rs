//! The catalogue's state under Raft: applies committed commands, takes and installs snapshots.
//!
//! The state is kept in memory. The log and the newest snapshot are durable, and openraft rebuilds
//! the state from them at start. Readers use a [`StateView`], which gives access under a briefly
//! held lock and notifies them of new revisions.

mod view;

use std::io;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use redb::{ReadableDatabase, ReadableTable};
use tokio::time::sleep;

use crate::limits::DISK_FULL_PAUSE;
use crate::log_store::database::{CatalogueStore, LOG, META, SNAPSHOT, STATE, StoreError, get};
use crate::log_store::{decode_entry, format};
use crate::raft::{Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::records::{self, Payload};
use crate::state::State;
use crate::state::command::Outcome;

pub use view::StateView;

/// Raft, running on this state machine.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The state machine that openraft drives: the state, its last applied entry and its snapshots.
#[derive(Debug)]
pub struct StateMachine {
    store: CatalogueStore,
    view: StateView,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl StateMachine {
    /// The state of the newest snapshot in `store`, or an empty one.
    ///
    /// # Errors
    /// [`StoreError`]: the snapshot is unreadable or a newer release's.
    pub fn open(store: CatalogueStore) -> Result<Self, StoreError> {
        let meta: Option<records::SnapshotMeta> = store.read(SNAPSHOT, META)?;
        let state: Option<State> = store.read(SNAPSHOT, STATE)?;
        let meta = SnapshotMeta::from(meta.unwrap_or_default());
        Ok(Self {
            store,
            view: StateView::new(state.unwrap_or_default()),
            applied: meta.last_log_id,
            membership: meta.last_membership,
        })
    }

    /// Applies the log of `store` to its snapshot while `goes_on`, even entries that are not known
    /// to be committed. Returns the state and the members.
    pub(crate) fn replay(
        store: &CatalogueStore,
        goes_on: fn(&State) -> bool,
    ) -> Result<(State, records::Membership), StoreError> {
        let log = store.database().begin_read()?.open_table(LOG)?;
        let mut state: State = store.read(SNAPSHOT, STATE)?.unwrap_or_default();
        let meta: records::SnapshotMeta = store.read(SNAPSHOT, META)?.unwrap_or_default();
        let mut members = meta.membership;
        for found in log.range(meta.end.map_or(0, |last| last.index + 1)..)? {
            if !goes_on(&state) {
                break;
            }
            match decode_entry(found?.1.value())?.payload {
                Payload::Blank => {}
                Payload::Command(command) => drop(state.apply(*command)),
                Payload::Membership(changed) => members = changed,
            }
        }
        Ok((state, members))
    }

    /// A reader of the state.
    #[must_use]
    pub fn view(&self) -> StateView {
        self.view.clone()
    }

    fn apply_entry(&mut self, state: &mut State, entry: Entry) -> Outcome {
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
fn read_snapshot(store: &CatalogueStore) -> Result<Option<Snapshot>, StoreError> {
    let table = store.database().begin_read()?.open_table(SNAPSHOT)?;
    let Some(meta) = get::<records::SnapshotMeta>(&table, META)? else {
        return Ok(None);
    };
    let meta = meta.into();
    let snapshot = table.get(STATE)?.map(|record| record.value().to_vec());
    Ok(snapshot.map(|snapshot| Snapshot { meta, snapshot }))
}

/// Writes a snapshot's metadata and state in one commit, unless a newer snapshot is stored. The
/// leader's snapshot may be installed, and the log purged up to it, while an older one is being
/// built.
fn write_snapshot(
    store: &CatalogueStore,
    meta: &SnapshotMeta,
    state: &[u8],
) -> Result<(), StoreError> {
    let meta = records::SnapshotMeta::from(meta);
    let record = format::encode("a snapshot's description", &meta)?;
    let write = store.database().begin_write()?;
    {
        let mut table = write.open_table(SNAPSHOT)?;
        if get::<records::SnapshotMeta>(&table, META)?.is_some_and(|kept| kept.end > meta.end) {
            return Ok(());
        }
        table.insert(META, record.as_slice())?;
        table.insert(STATE, state)?;
    }
    Ok(write.commit()?)
}

/// A copy of the state at one log index, to be written as a snapshot.
#[derive(Debug)]
pub struct SnapshotBuilder {
    store: CatalogueStore,
    meta: SnapshotMeta,
    state: State,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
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
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: self.store.blocking(write).await?,
        })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        // Outcomes are sent afterwards, so that their recipients see the new revision.
        let outcomes: Vec<_> = self.view.clone().change(|state| {
            let apply = |entry| self.apply_entry(state, entry);
            entries.into_iter().map(apply).collect()
        });
        for (responder, outcome) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            store: self.store.clone(),
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            state: self.view.read(State::clone),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let state: State = format::decode("a snapshot", &snapshot).map_err(io::Error::other)?;
        let kept = meta.clone();
        let write = move |store: &_| write_snapshot(store, &kept, &snapshot);
        self.store.blocking(write).await?;
        self.view.change(|current| *current = state);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.store.blocking(read_snapshot).await?)
    }
}
