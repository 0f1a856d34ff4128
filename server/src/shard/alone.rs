//! A replica set of one: whatever is ordered is held by every member, and applied in the same step.
//! Nothing is encoded, kept or handed on.

use mneme_proto::frame::PushPart;
use mneme_proto::ids::{Epoch, LogIndex, SessionId, TableGeneration};
use mneme_proto::refusal::Refusal;
use zerocopy::little_endian::U64;

use super::rows::Rows;
use super::session::Outcome;
use super::work::{PartData, Work};
use super::{Ordered, Shard};

impl<R: Rows> Shard<R> {
    /// A push part from order to acknowledgement. `check` is that of [`Shard::order_push`].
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
        self.commit_all(work);
        let ordered = self.order_push(part, check, data, now_ms, work)?;
        let outcome = self.outcome_of(&ordered, work, data.keys);
        if ordered == Ordered::Entry {
            self.commit_alone(work);
        }
        Ok(outcome)
    }

    /// Applies the entry that was just ordered, while none waits.
    pub fn commit_alone(&mut self, work: &Work) {
        debug_assert!(self.waiting.is_empty());
        self.apply(&work.entry);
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
        self.check_open(epoch)?;
        let work = &mut Work::default();
        self.commit_all(work);
        if self.order_room(now_ms, work)? {
            self.apply(&work.entry);
        }
        let session = self.order_open(now_ms, draw, work);
        self.apply(&work.entry);
        Ok(session)
    }

    /// Gives a sequence up.
    ///
    /// # Errors
    /// As [`Shard::order_void`].
    pub fn void(&mut self, session: SessionId, sequence: u64, now_ms: u64) -> Result<(), Refusal> {
        let work = &mut Work::default();
        self.commit_all(work);
        if self.order_void(session, sequence, now_ms, work)? == Ordered::Entry {
            self.apply(&work.entry);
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
        self.commit_all(work);
        if self.order_init(epoch, keys, now_ms, work)? {
            self.apply(&work.entry);
        }
        Ok(())
    }

    /// Takes no push until `load` is published or given up, or gives it up: [`Shard::order_seal`].
    pub fn seal(&mut self, load: TableGeneration, seals: bool, now_ms: u64) {
        let work = &mut Work::default();
        self.commit_all(work);
        if self.order_seal(load, seals, now_ms, work) {
            self.apply(&work.entry);
        }
    }

    /// What waited for others waits for nobody any more.
    #[inline(always)]
    fn commit_all(&mut self, work: &mut Work) {
        if !self.waiting.is_empty() {
            self.commit(LogIndex(u64::MAX), work);
        }
    }
}
