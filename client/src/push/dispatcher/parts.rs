//! The unfinished parts by their numbers, in cells that are used again.

use std::ops::{Index, IndexMut};

use super::state::PartState;
use crate::limits::PART_CELLS_KEPT;

/// Numbers ascend and are never reused. A number's lowest bits are the index of its cell, so
/// numbers whose cells are taken are skipped.
#[derive(Debug, Default)]
pub(super) struct Parts {
    /// Their number is a power of two, and at most half of them are taken.
    cells: Vec<Option<PartState>>,
    len: usize,
    next: u64,
}

impl Parts {
    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds the part that `make` returns for a new number, and returns that number.
    #[inline]
    pub(super) fn insert(&mut self, make: impl FnOnce(u64) -> PartState) -> u64 {
        if 2 * self.len >= self.cells.len() {
            self.grow();
        }
        loop {
            let number = self.next;
            self.next += 1;
            let at = self.cell(number);
            if let cell @ None = &mut self.cells[at] {
                *cell = Some(make(number));
                self.len += 1;
                return number;
            }
        }
    }

    #[cold]
    fn grow(&mut self) {
        let before = std::mem::take(&mut self.cells);
        self.cells.resize_with((2 * before.len()).max(2), || None);
        for part in before.into_iter().flatten() {
            let at = self.cell(part.number);
            self.cells[at] = Some(part);
        }
    }

    /// Removes a part, which must be unfinished.
    pub(super) fn remove(&mut self, number: u64) {
        debug_assert!(self.get(number).is_some());
        let at = self.cell(number);
        self.cells[at] = None;
        self.len -= 1;
        if self.is_empty() {
            // The next push takes the first cells again, which are in the processor's cache.
            self.next = self.next.next_multiple_of(self.cells.len() as u64);
            if self.cells.len() > PART_CELLS_KEPT {
                self.cells = Vec::new();
            }
        }
    }

    #[inline]
    pub(super) fn get(&self, number: u64) -> Option<&PartState> {
        let part = self.cells.get(self.cell(number))?.as_ref();
        part.filter(|part| part.number == number)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut PartState> {
        let at = self.cell(number);
        let part = self.cells.get_mut(at)?.as_mut();
        part.filter(|part| part.number == number)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &PartState> {
        self.cells.iter().flatten().take(self.len)
    }

    const fn cell(&self, number: u64) -> usize {
        number as usize & self.cells.len().wrapping_sub(1)
    }
}

impl Index<u64> for Parts {
    type Output = PartState;

    #[inline]
    fn index(&self, number: u64) -> &PartState {
        self.get(number).expect("the part is unfinished")
    }
}

impl IndexMut<u64> for Parts {
    #[inline]
    fn index_mut(&mut self, number: u64) -> &mut PartState {
        self.get_mut(number).expect("the part is unfinished")
    }
}
