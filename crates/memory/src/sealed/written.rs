//! Which rows of a load have arrived.

use std::collections::BTreeMap;
use std::ops::Range;

const GROUP_ROWS: u64 = 512;

/// The set of rows written so far. It keeps bitmaps only for the groups of rows that were written
/// to after the first gap, so an in-order load takes constant memory.
#[derive(Debug, Default)]
pub(super) struct WrittenRows {
    /// The number of leading groups that are complete.
    complete: u64,
    groups: BTreeMap<u64, [u64; GROUP_ROWS as usize / 64]>,
    pub(super) count: u64,
}

impl WrittenRows {
    pub(super) fn add(&mut self, rows: Range<u64>) {
        for group in self.complete.max(rows.start / GROUP_ROWS)..rows.end.div_ceil(GROUP_ROWS) {
            let first = group * GROUP_ROWS;
            let words = self.groups.entry(group).or_default();
            for row in rows.start.saturating_sub(first)..GROUP_ROWS.min(rows.end - first) {
                let word = &mut words[row as usize / 64];
                let bit = 1 << (row % 64);
                self.count += u64::from(*word & bit == 0);
                *word |= bit;
            }
        }
        while self.groups.get(&self.complete) == Some(&[u64::MAX; _]) {
            self.groups.remove(&self.complete);
            self.complete += 1;
        }
    }

    pub(super) fn first_missing(&self) -> u64 {
        let words = self.groups.get(&self.complete).copied().unwrap_or_default();
        let full = words.iter().take_while(|word| **word == u64::MAX).count();
        self.complete * GROUP_ROWS + full as u64 * 64 + u64::from(words[full].trailing_ones())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-12: recording a row with a huge index allocates nothing for the rows before it.
    #[test]
    fn a_far_row_takes_no_memory_for_the_rows_before_it() {
        let mut written = WrittenRows::default();
        for rows in [(1 << 47) - 1..1 << 47, 600..1100, 0..700] {
            written.add(rows);
        }
        assert_eq!((written.count, written.first_missing()), (1101, 1100));
    }
}
