//! A shard's primary in a replica set of one. What it orders is committed at once where the table
//! is in memory, and when the log has synced it where the table is on disk (I-1, I-4).

use std::ops::Deref;
use std::sync::Arc;

use mneme_memory::MutableWriter;
use mneme_proto::frame::PushPart;
use mneme_proto::ids::{Epoch, LogIndex, SessionId, TableGeneration};
use mneme_proto::refusal::Refusal;
use zerocopy::little_endian::U64;

use super::journal::Journal;
use super::queue::Queue;
use super::{LogError, Position};
use crate::shard::session::Outcome;
use crate::shard::work::{PartData, Work};
use crate::shard::{Ordered, Shard};

/// A shard with its journal, if it has one.
///
/// What its methods answer may be told to a client only after [`Primary::flush`] has been waited
/// for and [`Primary::commit`] has been called.
#[derive(Debug)]
pub struct Primary {
    shard: Shard<MutableWriter>,
    journal: Option<Arc<Journal>>,
}

/// Entries on their way to the disk.
#[derive(Debug)]
#[must_use]
pub struct Flush {
    queue: Arc<Queue>,
    end: Position,
}

impl Flush {
    /// The one of both that ends later.
    pub fn max(self, other: Self) -> Self {
        std::cmp::max_by_key(self, other, |flush| flush.end)
    }

    /// Waits until they are durable.
    ///
    /// # Errors
    /// The log has failed: they may or may not be there after a restart.
    pub async fn wait(&self) -> Result<(), LogError> {
        self.queue.flush(self.end).await
    }
}

impl Deref for Primary {
    type Target = Shard<MutableWriter>;

    fn deref(&self) -> &Self::Target {
        &self.shard
    }
}

impl Primary {
    /// A shard in memory alone.
    #[must_use]
    pub const fn new(shard: Shard<MutableWriter>) -> Self {
        let journal = None;
        Self { shard, journal }
    }

    /// The shard, for changes that are no entries: its epoch, its rules, the upkeep of its memory.
    pub const fn unlogged(&mut self) -> &mut Shard<MutableWriter> {
        &mut self.shard
    }

    /// Its entries go to this journal from here on.
    pub(super) fn attach(&mut self, journal: &Arc<Journal>) {
        journal.state().shard_bytes = self.shard.copy_bytes();
        self.journal = Some(Arc::clone(journal));
    }

    /// Its table is in memory from here on: nothing waits for the disk.
    pub fn detach(&mut self) {
        self.journal = None;
        self.shard.commit(LogIndex(u64::MAX), &mut Work::default());
    }

    /// Whether it has a journal.
    #[must_use]
    pub const fn is_logged(&self) -> bool {
        self.journal.is_some()
    }

    /// Whether its entries go to this journal.
    pub(super) fn writes_to(&self, journal: &Journal) -> bool {
        self.journal.as_ref().is_some_and(|j| j.id == journal.id)
    }

    /// What must be waited for until all that it has ordered is committed.
    #[must_use]
    pub fn flush(&self) -> Option<Flush> {
        let journal = self.journal.as_ref()?;
        let end = journal.state().awaited()?;
        let queue = Arc::clone(&journal.queue);
        Some(Flush { queue, end })
    }

    /// Applies the entries that are durable, whoever ordered them.
    pub fn commit(&mut self, work: &mut Work) {
        let Some(journal) = &self.journal else {
            return;
        };
        let mut state = journal.state();
        if let Some(last) = state.take_durable(journal.queue.durable()) {
            self.shard.commit(last, work);
            state.shard_bytes = self.shard.copy_bytes();
        }
    }

    /// Sends the entry that was just ordered on its way.
    fn propose(&mut self, work: &mut Work) {
        match &self.journal {
            Some(journal) => {
                let rows = self.rows().len() + self.rows_promised() + work.inserts();
                journal.append(&work.entry, rows);
                self.shard.hold(work);
            }
            None => self.shard.commit_alone(work),
        }
    }

    /// Orders a push part, or finds what became of it before (I-2).
    ///
    /// # Errors
    /// As [`Shard::order_push`].
    pub fn push(
        &mut self,
        part: &PushPart,
        check: Result<(), Refusal>,
        data: PartData<'_>,
        now_ms: u64,
        work: &mut Work,
    ) -> Result<Outcome, Refusal> {
        self.commit(work);
        let ordered = self.shard.order_push(part, check, data, now_ms, work)?;
        let outcome = self.shard.outcome_of(&ordered, work, data.keys);
        if ordered == Ordered::Entry {
            self.propose(work);
        }
        Ok(outcome)
    }

    /// Checks that a session could be opened.
    ///
    /// # Errors
    /// As [`Primary::open_session`].
    pub fn check_session(&mut self, epoch: Epoch, now_ms: u64) -> Result<(), Refusal> {
        let work = &mut Work::default();
        self.commit(work);
        self.shard.check_open(epoch)?;
        self.shard.order_room(now_ms, work).map(drop)
    }

    /// Opens a session. `draw` is that of [`Shard::order_open`].
    ///
    /// # Errors
    /// As [`Shard::check_open`] and [`Shard::order_room`].
    pub fn open_session(
        &mut self,
        epoch: Epoch,
        now_ms: u64,
        draw: impl FnMut() -> u64,
    ) -> Result<SessionId, Refusal> {
        let work = &mut Work::default();
        self.shard.check_open(epoch)?;
        if self.shard.order_room(now_ms, work)? {
            self.propose(work);
        }
        let session = self.shard.order_open(now_ms, draw, work);
        self.propose(work);
        Ok(session)
    }

    /// Gives a sequence up.
    ///
    /// # Errors
    /// As [`Shard::order_void`].
    pub fn void(&mut self, session: SessionId, sequence: u64, now_ms: u64) -> Result<(), Refusal> {
        let work = &mut Work::default();
        if self.shard.order_void(session, sequence, now_ms, work)? == Ordered::Entry {
            self.propose(work);
        }
        Ok(())
    }

    /// Inserts initial rows.
    ///
    /// # Errors
    /// As [`Shard::order_init`].
    pub fn init(
        &mut self,
        epoch: Epoch,
        keys: &[U64],
        now_ms: u64,
        work: &mut Work,
    ) -> Result<(), Refusal> {
        self.commit(work);
        if self.shard.order_init(epoch, keys, now_ms, work)? {
            self.propose(work);
        }
        Ok(())
    }

    /// Takes no push until `load` is published or given up, or gives it up: [`Shard::order_seal`].
    /// The entry is written also if nobody waits for it.
    pub fn seal(&mut self, load: TableGeneration, seals: bool, now_ms: u64) {
        let work = &mut Work::default();
        self.commit(work);
        if self.shard.order_seal(load, seals, now_ms, work) {
            self.propose(work);
        }
        if let Some(journal) = &self.journal {
            journal.queue.writer.ring();
        }
    }
}
