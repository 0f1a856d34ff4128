//! Reserves memory for rows before a push is acknowledged (I-12), and grows the row slab, the
//! optimizer state and the index together.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{MutableKind, MutableWriter};
use crate::limits::SLOTS_MAX;
use crate::pool::PoolError;
use crate::pool::huge::SmallPages;
use crate::pool::region::Region;

impl MutableWriter {
    /// Makes sure that `new_rows` more rows can be inserted: memory of a push is taken before the
    /// push is acknowledged (I-12).
    ///
    /// # Errors
    /// [`PoolError`] if the pool is full, the shard would become too large, or a system call fails.
    /// Nothing has changed then.
    pub fn reserve(&mut self, new_rows: u64) -> Result<(), PoolError> {
        if matches!(self.shared.kind, MutableKind::Dense { .. }) || new_rows == 0 {
            return Ok(());
        }
        let fresh = new_rows.saturating_sub(self.free);
        let slots = self.high.checked_add(fresh).ok_or(PoolError::TooLarge {
            what: "slots of one slab",
            asked: u64::MAX,
            limit: SLOTS_MAX,
        })?;
        self.take(slots, new_rows)
    }

    /// Grows the slabs to `slots` slots and the index by `more` keys. A full pool changes nothing.
    fn take(&mut self, slots: u64, more: u64) -> Result<(), PoolError> {
        let pool = &self.pool;
        let shared = &self.shared;
        let for_rows = if slots > self.slots {
            shared.rows.bytes_needed(slots, pool)?
        } else {
            0
        };
        let for_state = match &self.state {
            Some(state) if slots > self.slots => state.slab.bytes_needed(slots, pool)?,
            _ => 0,
        };
        let for_index = if more > 0 {
            self.index.bytes_needed(more, pool)?
        } else {
            0
        };
        if slots <= self.slots && for_index == 0 {
            return Ok(());
        }
        let asked = for_rows + for_state + for_index;
        let mut taken = match pool.take(asked) {
            // A retired index table may still hold memory: free it and retry.
            Err(PoolError::Full { .. }) if self.index.free_retired() => pool.take(asked)?,
            taken => taken?,
        };
        let region = match shared.rows.region() {
            Some(region) => Arc::clone(region),
            None => Region::create(pool, &shared.region_name("rows"))?,
        };
        if slots > self.slots {
            if let Some(state) = &self.state {
                let region = match state.slab.region() {
                    Some(region) => Arc::clone(region),
                    None => Region::create_private(pool, &shared.region_name("state of"))?,
                };
                state.slab.grow(&region, slots, taken.split(for_state))?;
            }
            shared.rows.grow(&region, slots, taken.split(for_rows))?;
            let in_state = self
                .state
                .as_ref()
                .map_or(u64::MAX, |state| state.slab.slots());
            self.slots = shared.rows.slots().min(in_state);
        }
        if for_index > 0 {
            // A push that is large relative to the index may arrive during a growth. It then
            // finishes that growth, which is cheap because the index is small.
            while !self.index.is_idle() {
                self.index.step(&*self.shared)?;
            }
            self.follow_index();
            self.index.grow(&region, taken)?;
        }
        self.publish_header();
        Ok(())
    }

    /// Rewrites the header page if the index has moved to a new table. Until then, other processes
    /// use the old table and miss new keys. The old table is freed only afterwards (I-6).
    #[inline(always)]
    pub(super) fn follow_index(&mut self) {
        if self.index.extent().0 != self.index_named {
            self.publish_header();
        }
    }

    pub(super) fn publish_header(&mut self) {
        let (index_offset, index_bytes) = self.index.extent();
        self.index_named = index_offset;
        let slots = self.slots;
        let rows = self.len();
        self.shared.update_header(|header| {
            header.slots = slots;
            header.rows = rows;
            header.index_offset = index_offset;
            header.index_bytes = index_bytes;
        });
        if let Some(state) = &self.state {
            state.update_header(|header| {
                header.slots = slots;
                header.rows = rows;
            });
        }
    }

    /// Advances the growth of the index by up to `steps` bounded steps, and returns whether work
    /// remains. Call it when idle: inserts also advance the growth, but if they stop, both the old
    /// and the new index would keep their memory.
    ///
    /// # Errors
    /// [`PoolError::System`] if memory cannot be populated. The growth can be resumed.
    pub fn advance_growth(&mut self, steps: u32) -> Result<bool, PoolError> {
        for _ in 0..steps {
            if !self.index.is_growing() {
                break;
            }
            // Freeing an extent takes as long as many other steps, so stop after one.
            let gives_back = self.index.is_idle();
            self.index.step(&*self.shared)?;
            self.follow_index();
            if gives_back {
                break;
            }
        }
        Ok(self.index.is_growing())
    }

    /// Returns the next range of up to `most` bytes of rows, state or index that can be collapsed
    /// into huge pages. No range is returned twice. The result does not borrow the writer, so the
    /// caller can collapse it when idle.
    pub fn small_pages(&mut self, most: u64) -> Option<SmallPages> {
        let state = self.state.as_ref();
        let of_rows = self.shared.rows.small_pages(most);
        of_rows
            .or_else(|| state.and_then(|state| state.slab.small_pages(most)))
            .or_else(|| self.index.small_pages(most))
    }

    /// Does all idle-time work at once: finishes the growth of the index and makes huge pages. Use
    /// it when no push is waiting.
    ///
    /// # Errors
    /// As [`MutableWriter::advance_growth`].
    pub fn rest(&mut self) -> Result<(), PoolError> {
        while self.advance_growth(u32::MAX)? {}
        while let Some(pages) = self.small_pages(u64::MAX) {
            pages.gather();
        }
        Ok(())
    }

    /// Takes the memory of a dense shard and writes every row.
    pub(super) fn fill_dense(
        &mut self,
        rows: u64,
        mut fill: impl FnMut(u64, &mut [u8], &mut [u8]),
    ) -> Result<(), PoolError> {
        self.take(rows, 0)?;
        let mut row = vec![0; self.shared.row_bytes];
        let mut state = vec![0; self.state_bytes()];
        for local in 0..rows {
            row.fill(0);
            state.fill(0);
            fill(local, &mut row, &mut state);
            self.store(local, local, &row, &state);
        }
        self.high = rows;
        self.shared.len.store(rows, Ordering::Release);
        self.publish_header();
        Ok(())
    }
}
