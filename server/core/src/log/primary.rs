//! A shard's [`Replica`] on a node. With durability `disk`, its store is its *journal*: the shard's
//! records in the node's write-ahead log, and its checkpoint.

use std::sync::Arc;

use bytes::Bytes;
use mneme_memory::MutableWriter;
use mneme_proto::ids::LogIndex;

use super::journal::Journal;
use super::queue::Queue;
use super::{JournalId, LogError, Position};
use crate::replica::{CatchUp, LogStore, Replica};
use crate::shard::Shard;
use crate::shard::entry::Entry;

/// A copy of a shard in a node's memory, primary or backup, with its journal if it has one.
pub type Primary = Replica<MutableWriter, JournalStore>;

/// A journal as the store of a replica.
#[derive(Debug)]
pub struct JournalStore(Arc<Journal>);

impl LogStore<MutableWriter> for JournalStore {
    fn append(&mut self, entry: &Entry, shard: &Shard<MutableWriter>) {
        let encoded = shard.encoded_after(LogIndex(entry.index.0 - 1)).next();
        self.append_encoded(entry, encoded.expect("it is uncommitted"), shard);
    }

    fn append_encoded(&mut self, entry: &Entry, encoded: Bytes, shard: &Shard<MutableWriter>) {
        let rows = shard.rows().len() + shard.rows_promised();
        self.0.append(entry, encoded, rows);
    }

    fn catch_up(&mut self, step: CatchUp<'_>, shard: &Shard<MutableWriter>) {
        let rows = shard.rows().len() + shard.rows_promised();
        self.0.catch_up(step, shard.last(), rows);
    }

    fn take_durable(&mut self) -> Option<LogIndex> {
        self.0.state().last_durable(self.0.queue.durable())
    }

    fn applied(&mut self, shard: &Shard<MutableWriter>) {
        let mut state = self.0.state();
        state.applied(shard.last());
        state.shard_bytes = shard.copy_bytes();
    }

    fn write_soon(&mut self) {
        self.0.queue.writer.ring();
    }
}

/// Entries on their way to the disk.
#[derive(Debug)]
#[must_use]
pub struct Flush {
    queue: Arc<Queue>,
    end: Position,
}

impl Flush {
    /// Returns whichever of the two flushes ends later.
    pub fn max(self, other: Self) -> Self {
        std::cmp::max_by_key(self, other, |flush| flush.end)
    }

    /// Whether the entries are durable already.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.queue.durable() >= self.end
    }

    /// Waits until the entries are durable.
    ///
    /// # Errors
    /// The log has failed. The entries may or may not be there after a restart.
    pub async fn wait(&self) -> Result<(), LogError> {
        self.queue.flush(self.end).await
    }
}

impl Primary {
    /// Continues with the journal that the shard was recovered from.
    pub(super) fn reattach(&mut self, journal: &Arc<Journal>) {
        self.recovered_from(JournalStore(Arc::clone(journal)));
    }

    /// Appends the uncommitted entries and all later ones to this journal.
    pub(super) fn attach(&mut self, journal: &Arc<Journal>) {
        self.set_store(JournalStore(Arc::clone(journal)));
    }

    /// The id of its journal, if it has one.
    #[must_use]
    pub fn journal_id(&self) -> Option<JournalId> {
        self.store().map(|own| own.0.id)
    }

    /// What must be awaited before this copy holds all its uncommitted entries on disk.
    #[must_use]
    pub fn flush(&self) -> Option<Flush> {
        let JournalStore(journal) = self.store()?;
        let end = journal.state().awaited()?;
        let queue = Arc::clone(&journal.queue);
        Some(Flush { queue, end })
    }
}
