//! Raft's log and vote on redb: what openraft's `RaftLogStorage` asks for.
//!
//! It upholds that trait's rules. The log has no holes. Writes are serialized, because openraft
//! calls these methods through `&mut self` and each waits for its commit. Entries are readable and
//! on disk before `append` calls back. The last purged id and the committed id are stored, so that
//! a single member restarts with everything that it acknowledged.

pub mod database;
pub mod format;
pub(crate) mod unchanged;

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{AnyError, Entry, LogId, RaftLogReader, StorageError, StorageIOError, Vote};
use redb::{ReadableDatabase, ReadableTable};
use tokio::sync::watch;

use crate::log_store::database::{COMMITTED, CatalogueStore, FACTS, LOG, PURGED, StoreError, VOTE};
use crate::raft::{MemberId, StorageResult, TypeConfig};

type LogEntry = Entry<TypeConfig>;

/// The log of one member.
#[derive(Debug, Clone)]
pub struct LogStore {
    store: CatalogueStore,
    /// Signals each snapshot that the state machine has installed, if the log has one.
    installs: Option<watch::Receiver<()>>,
}

impl LogStore {
    /// The log kept in `store`.
    #[must_use]
    pub fn new(store: CatalogueStore) -> Self {
        Self {
            store,
            installs: None,
        }
    }

    /// The log of a state machine, which keeps every entry until a stored snapshot covers it.
    /// Finishes a purge that a crash has interrupted.
    pub(crate) fn open(
        store: CatalogueStore,
        installs: watch::Receiver<()>,
    ) -> Result<Self, StoreError> {
        // openraft compares terms here, and so overlooks a short log that ends in a later term.
        if let Some(covered) = store.snapshot_end()?
            && Self::state(&store)?
                .last_log_id
                .is_none_or(|end| end.index < covered.index)
        {
            Self::remove_through(&store, covered)?;
        }
        let installs = Some(installs);
        Ok(Self { store, installs })
    }

    /// Waits until the stored snapshot covers `id`. openraft 0.9 asks for a purge as soon as it has
    /// handed the leader's snapshot to the state machine, which stores it in another task.
    async fn until_covered(&mut self, id: LogId<MemberId>) -> Result<(), AnyError> {
        while let Some(installs) = &mut self.installs
            && self.store.snapshot_end().map_err(|e| AnyError::new(&e))? < Some(id)
        {
            let stopped = |_| AnyError::error("the leader's snapshot could not be stored");
            installs.changed().await.map_err(stopped)?;
        }
        Ok(())
    }

    /// Checks that the disk has enough free space for more entries.
    ///
    /// # Errors
    /// A message that gives the directory, its free space and the required minimum.
    pub fn has_room(&self) -> Result<(), String> {
        self.store.has_room()
    }

    /// If the stored vote says that `member` is the leader, marks it uncommitted, which forces an
    /// election after a restart. Otherwise openraft would resume the old term and answer before the
    /// log's last entries are committed. The member could then renew the lease of a node that one
    /// of those entries declares dead (I-3).
    ///
    /// # Errors
    /// [`StoreError`]: the disk cannot be read or written.
    pub fn resign(&self, member: MemberId) -> Result<(), StoreError> {
        let vote = self.store.read::<Vote<MemberId>>(FACTS, VOTE)?;
        if let Some(mut vote) = vote.filter(|v| v.committed && v.leader_id.node_id == member) {
            vote.committed = false;
            self.store.write_fact(VOTE, &vote)?;
        }
        Ok(())
    }

    /// The id of the log's last entry.
    ///
    /// # Errors
    /// [`StoreError`]: the disk cannot be read.
    pub fn end(&self) -> Result<Option<LogId<MemberId>>, StoreError> {
        Ok(Self::state(&self.store)?.last_log_id)
    }

    fn state(store: &CatalogueStore) -> Result<LogState<TypeConfig>, StoreError> {
        let last_purged_log_id = store.read(FACTS, PURGED)?;
        let log = store.database().begin_read()?.open_table(LOG)?;
        let last = match log.last()? {
            Some((_, record)) => Some(decode_entry(record.value())?.log_id),
            None => last_purged_log_id,
        };
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last,
        })
    }

    fn read_range(&self, range: impl RangeBounds<u64>) -> Result<Vec<LogEntry>, StoreError> {
        let log = self.store.database().begin_read()?.open_table(LOG)?;
        log.range(range)?
            .map(|item| decode_entry(item?.1.value()))
            .collect()
    }

    fn write_entries(store: &CatalogueStore, entries: &[LogEntry]) -> Result<(), StoreError> {
        let write = store.database().begin_write()?;
        {
            let mut log = write.open_table(LOG)?;
            for entry in entries {
                let record = format::encode("a log entry", entry)?;
                log.insert(entry.log_id.index, record.as_slice())?;
            }
        }
        Ok(write.commit()?)
    }

    fn remove_from(store: &CatalogueStore, index: u64) -> Result<(), StoreError> {
        let write = store.database().begin_write()?;
        write.open_table(LOG)?.retain_in(index.., |_, _| false)?;
        Ok(write.commit()?)
    }

    /// Purges entries up to `id`. The same commit stores `id`, so the log's start is always known.
    fn remove_through(store: &CatalogueStore, id: LogId<MemberId>) -> Result<(), StoreError> {
        let record = format::encode(PURGED, &id)?;
        let write = store.database().begin_write()?;
        write.open_table(FACTS)?.insert(PURGED, record.as_slice())?;
        write
            .open_table(LOG)?
            .retain_in(..=id.index, |_, _| false)?;
        Ok(write.commit()?)
    }
}

fn decode_entry(record: &[u8]) -> Result<LogEntry, StoreError> {
    Ok(format::decode("a log entry", record)?)
}

/// Wraps a failure the way openraft reports it; the member stops on it.
fn failed(
    wrap: fn(AnyError) -> StorageIOError<MemberId>,
) -> impl FnOnce(StoreError) -> StorageError<MemberId> {
    move |error| wrap(AnyError::new(&error)).into()
}

impl RaftLogReader<TypeConfig> for LogStore {
    // Reads do not use a blocking thread: recent entries are in the store's page cache.
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> StorageResult<Vec<LogEntry>> {
        self.read_range(range)
            .map_err(failed(StorageIOError::read_logs))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> StorageResult<LogState<TypeConfig>> {
        Self::state(&self.store).map_err(failed(StorageIOError::read_logs))
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<MemberId>) -> StorageResult<()> {
        let vote = *vote;
        self.store
            .blocking(move |store| store.write_fact(VOTE, &vote))
            .await
            .map_err(failed(StorageIOError::write_vote))
    }

    async fn read_vote(&mut self) -> StorageResult<Option<Vote<MemberId>>> {
        self.store
            .read(FACTS, VOTE)
            .map_err(failed(StorageIOError::read_vote))
    }

    async fn save_committed(&mut self, committed: Option<LogId<MemberId>>) -> StorageResult<()> {
        self.store
            .blocking(move |store| store.write_fact(COMMITTED, &committed))
            .await
            .map_err(failed(StorageIOError::write))
    }

    async fn read_committed(&mut self) -> StorageResult<Option<LogId<MemberId>>> {
        let committed = self.store.read::<Option<LogId<MemberId>>>(FACTS, COMMITTED);
        Ok(committed.map_err(failed(StorageIOError::read))?.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> StorageResult<()>
    where
        I: IntoIterator<Item = LogEntry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let write = move |store: &_| Self::write_entries(store, &entries);
        let written = self.store.blocking(write).await;
        let flushed = written
            .as_ref()
            .map_err(|error| io::Error::other(error.to_string()));
        callback.log_io_completed(flushed.copied());
        written.map_err(failed(StorageIOError::write_logs))
    }

    async fn truncate(&mut self, log_id: LogId<MemberId>) -> StorageResult<()> {
        self.store
            .blocking(move |store| Self::remove_from(store, log_id.index))
            .await
            .map_err(failed(StorageIOError::write_logs))
    }

    async fn purge(&mut self, log_id: LogId<MemberId>) -> StorageResult<()> {
        let covered = self.until_covered(log_id).await;
        covered.map_err(StorageIOError::write_logs)?;
        self.store
            .blocking(move |store| Self::remove_through(store, log_id))
            .await
            .map_err(failed(StorageIOError::write_logs))
    }
}
