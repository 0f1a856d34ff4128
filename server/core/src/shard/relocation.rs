//! Moving a shard's rows into another store of the same node while pushes go on.
//!
//! Every entry is applied to both stores, and the rows that no entry touches are copied piece by
//! piece. The log and the sessions stay as they are, so no other copy takes part.

use mneme_memory::StringIds;
use mneme_proto::refusal::Refusal;

use super::Shard;
use super::effects::Effects;
use super::memory_rows::reserve;
use super::rows::Rows;
use super::work::Work;

/// The store that rows move into, or why it could not take them.
pub(super) type Relocation<R> = Option<Box<Result<R, Refusal>>>;

/// Applies effects to the new store. If it has no memory for them, only the relocation fails.
pub(super) fn apply_to(target: &mut Result<impl Rows, Refusal>, effects: &Effects) {
    let Ok(rows) = target else {
        return;
    };
    let ids = (0..effects.len()).map_while(|at| effects.id(at));
    let new_rows = if effects.removes { 0 } else { effects.len() };
    match reserve(rows, new_rows as u64, ids.map(StringIds::cost).sum()) {
        Ok(()) => effects.apply(rows),
        Err(refusal) => *target = Err(refusal),
    }
}

impl<R: Rows> Shard<R> {
    /// Begins to move the rows into `rows`, which is empty or has a dense shard's initial rows.
    pub fn begin_relocation(&mut self, rows: R) {
        self.relocation = Some(Box::new(Ok(rows)));
    }

    /// Copies about `bytes` of rows from `cursor` on, which starts at 0. Returns the next cursor,
    /// or `None` after the last row.
    ///
    /// # Errors
    /// The new store has no memory, or the relocation was cancelled.
    pub fn relocate_rows(
        &mut self,
        cursor: u64,
        bytes: usize,
        work: &mut Work,
    ) -> Result<Option<u64>, Refusal> {
        let next = self.copy_rows(cursor, self.rows_in(bytes), work);
        let target = self.relocation.as_deref_mut().ok_or_else(cancelled)?;
        apply_to(target, &work.entry.effects);
        target.as_ref().map(|_| next).map_err(Refusal::clone)
    }

    /// Ends a relocation. Returns the new store, which has memory for the uncommitted entries. It
    /// has all rows if [`Shard::relocate_rows`] has come to their end.
    ///
    /// # Errors
    /// As [`Shard::relocate_rows`].
    pub fn end_relocation(&mut self) -> Result<R, Refusal> {
        let mut rows = (*self.relocation.take().ok_or_else(cancelled)?)?;
        let waiting = &self.waiting;
        reserve(&mut rows, waiting.promised(), waiting.promised_id_bytes())?;
        Ok(rows)
    }
}

fn cancelled() -> Refusal {
    Refusal::unavailable("the move to a new region was cancelled")
}
