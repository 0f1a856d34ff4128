//! Which rows of a load have arrived.

use std::collections::VecDeque;
use std::ops::Range;

/// A set of rows. It has one bit for each row between the first that is missing and the last that
/// has arrived, so a load in order takes constant memory.
#[derive(Debug, Default)]
pub(super) struct WrittenRows {
    /// The row of the first bit. All rows before it have arrived.
    first: u64,
    bits: VecDeque<u64>,
    pub(super) count: u64,
}

impl WrittenRows {
    pub(super) fn add(&mut self, rows: Range<u64>) {
        for row in rows.start.max(self.first)..rows.end {
            let word = ((row - self.first) / 64) as usize;
            if word >= self.bits.len() {
                self.bits.resize(word + 1, 0);
            }
            let bit = 1 << (row % 64);
            self.count += u64::from(self.bits[word] & bit == 0);
            self.bits[word] |= bit;
        }
        while self.bits.front() == Some(&u64::MAX) {
            self.bits.pop_front();
            self.first += 64;
        }
    }

    pub(super) fn first_missing(&self) -> u64 {
        self.first + u64::from(self.bits.front().map_or(0, |word| word.trailing_ones()))
    }
}
