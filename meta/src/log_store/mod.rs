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

use openraft::RaftLogReader;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use redb::{ReadableDatabase, ReadableTable};

use crate::limits::APPEND_BYTES;
use crate::log_store::database::{COMMITTED, CatalogueStore, FACTS, LOG, PURGED, StoreError, VOTE};
use crate::raft::{self, TypeConfig};
use crate::records::{Entry, LogId, Vote};

/// The log of one member.
#[derive(Debug, Clone)]
pub struct LogStore {
    store: CatalogueStore,
}

impl LogStore {
    /// The log kept in `store`. Finishes a purge that a crash has interrupted.
    ///
    /// # Errors
    /// [`StoreError`]: the disk cannot be read or written.
    pub fn open(store: CatalogueStore) -> Result<Self, StoreError> {
        let log = Self { store };
        // openraft compares terms here, and so overlooks a short log that ends in a later term.
        if let Some(covered) = log.store.snapshot_end()?
            && log.end()?.is_none_or(|end| end.index < covered.index)
        {
            remove_through(&log.store, covered)?;
        }
        Ok(log)
    }

    /// The id of the log's last entry, even if that was purged.
    ///
    /// # Errors
    /// [`StoreError`]: the disk cannot be read.
    pub fn end(&self) -> Result<Option<LogId>, StoreError> {
        let log = self.store.database().begin_read()?.open_table(LOG)?;
        match log.last()? {
            Some((_, record)) => Ok(Some(decode_entry(record.value())?.id)),
            None => self.store.read(FACTS, PURGED),
        }
    }

    /// Reads the first entry of `range`, and further ones while all fit into `bytes_max`.
    fn read_range(
        &self,
        range: impl RangeBounds<u64>,
        bytes_max: usize,
    ) -> Result<Vec<raft::Entry>, StoreError> {
        let log = self.store.database().begin_read()?.open_table(LOG)?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        for item in log.range((range.start_bound().cloned(), range.end_bound().cloned()))? {
            let (_, record) = item?;
            bytes += record.value().len();
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(decode_entry(record.value())?.into());
        }
        Ok(entries)
    }
}

pub(crate) fn decode_entry(record: &[u8]) -> Result<Entry, StoreError> {
    Ok(format::decode("a log entry", record)?)
}

fn write_entries(store: &CatalogueStore, entries: &[Entry]) -> Result<(), StoreError> {
    let write = store.database().begin_write()?;
    {
        let mut log = write.open_table(LOG)?;
        for entry in entries {
            let record = format::encode("a log entry", entry)?;
            log.insert(entry.id.index, record.as_slice())?;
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
fn remove_through(store: &CatalogueStore, id: LogId) -> Result<(), StoreError> {
    let record = format::encode(PURGED, &id)?;
    let write = store.database().begin_write()?;
    write.open_table(FACTS)?.insert(PURGED, record.as_slice())?;
    write
        .open_table(LOG)?
        .retain_in(..=id.index, |_, _| false)?;
    Ok(write.commit()?)
}

// Reads do not use a blocking thread: recent entries are in the store's page cache.
impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<raft::Entry>> {
        Ok(self.read_range(range, usize::MAX)?)
    }

    /// Reads the entries for one message to a follower.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<raft::Entry>> {
        Ok(self.read_range(start..end, APPEND_BYTES)?)
    }

    async fn read_vote(&mut self) -> io::Result<Option<raft::Vote>> {
        Ok(self.store.read::<Vote>(FACTS, VOTE)?.map(Into::into))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.store.read::<LogId>(FACTS, PURGED)?.map(Into::into),
            last_log_id: self.end()?.map(Into::into),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &raft::Vote) -> io::Result<()> {
        let vote = Vote::from(*vote);
        let write = move |store: &CatalogueStore| store.write_fact(VOTE, &vote);
        Ok(self.store.blocking(write).await?)
    }

    async fn save_committed(&mut self, committed: Option<raft::LogId>) -> io::Result<()> {
        let committed = committed.map(LogId::from);
        let write = move |store: &CatalogueStore| store.write_fact(COMMITTED, &committed);
        Ok(self.store.blocking(write).await?)
    }

    async fn read_committed(&mut self) -> io::Result<Option<raft::LogId>> {
        let committed = self.store.read::<Option<LogId>>(FACTS, COMMITTED)?;
        Ok(committed.flatten().map(Into::into))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = raft::Entry> + Send,
        I::IntoIter: Send,
    {
        let entries = Vec::from_iter(entries.into_iter().map(Entry::from));
        let write = move |store: &_| write_entries(store, &entries);
        self.store.blocking(write).await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<raft::LogId>) -> io::Result<()> {
        let first = last.map_or(0, |last| last.index + 1);
        let write = move |store: &_| remove_from(store, first);
        Ok(self.store.blocking(write).await?)
    }

    /// openraft calls this only when a stored snapshot covers `last`.
    async fn purge(&mut self, last: raft::LogId) -> io::Result<()> {
        let write = move |store: &_| remove_through(store, last.into());
        Ok(self.store.blocking(write).await?)
    }
}
