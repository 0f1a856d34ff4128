//! Handles rows with a null or an unreadable cell. Such rows are either refused, or left out and
//! counted.
//!
//! A reader keeps a placeholder for each such row. [`RowFile::without_skipped`] then removes the
//! placeholders, so that no other row changes its id.

use crate::cells::OTHER_MINUS;
use crate::rows::{Body, Decoder, KeySource, Selection};
use crate::{FileError, KeysFrom, ReadOptions, RowFile, RowKeys, Spool};

/// The bad rows that a reader has met.
#[derive(Debug, Clone, Default)]
pub(crate) struct BadRows {
    skip: bool,
    /// Whether the caller has an option to skip bad rows. `mneme push` has no such option.
    may_skip: bool,
    rows: Vec<u64>,
    first: Option<String>,
}

impl BadRows {
    pub fn new(options: &ReadOptions<'_>) -> Self {
        Self {
            skip: options.skip_bad_rows,
            may_skip: options.keys != KeysFrom::Export,
            ..Self::default()
        }
    }

    /// Records a bad row if such rows are to be skipped. Otherwise returns `why` as the error.
    pub fn note(&mut self, row: u64, why: String) -> Result<(), String> {
        if !self.skip {
            let remedy = "; --skip-bad-rows leaves such rows out";
            // Skipping would drop all rows with a negative number.
            let helps = self.may_skip && !why.contains(OTHER_MINUS);
            return Err(if helps { why + remedy } else { why });
        }
        if self.rows.last() != Some(&row) {
            self.rows.push(row);
        }
        self.first.get_or_insert(why);
        Ok(())
    }

    /// Returns the rows that were noted, and begins a new list.
    #[cfg(feature = "parquet")]
    pub fn take(&mut self) -> Self {
        Self {
            rows: std::mem::take(&mut self.rows),
            first: self.first.take(),
            ..*self
        }
    }

    pub fn report(mut self, selection: &mut Selection) {
        self.rows.sort_unstable();
        self.rows.dedup();
        selection.skipped_rows = self.rows;
        selection.first_skipped = self.first;
    }
}

impl Selection {
    /// As [`Selection::without_skipped`], for a spool.
    #[doc(hidden)]
    pub fn kept_keys(&self, keys: Spool) -> Result<Spool, FileError> {
        if self.skipped_rows.is_empty() {
            return Ok(keys);
        }
        let mut kept = keys.sibling();
        keys.for_each(|at, entry| match self.skipped_rows.binary_search(&at) {
            Ok(_) => Ok(()),
            Err(_) => kept.push(entry),
        })?;
        Ok(kept)
    }

    /// Drops the keys of skipped rows from `keys`, which has one key for each row of the file.
    #[must_use]
    pub fn without_skipped(&self, keys: RowKeys) -> RowKeys {
        if self.skipped_rows.is_empty() {
            return keys;
        }
        let is_kept = |at: &usize| self.skipped_rows.binary_search(&(*at as u64)).is_err();
        keys.select((0..keys.numbers.len()).filter(is_kept))
    }
}

impl RowFile {
    /// Removes the skipped rows and their keys.
    pub(crate) fn without_skipped(mut self) -> Result<Self, FileError> {
        let Some(first) = &self.selection.first_skipped else {
            return Ok(self);
        };
        let skipped = self.selection.skipped_rows.clone();
        let rows = self.rows - skipped.len() as u64;
        if rows == 0 {
            let why = format!("none of its rows can be read: {first}");
            return Err(FileError::unsuitable(&self.path, why));
        }
        if let Some(keys) = self.take_spooled_keys()? {
            self.keys.source = KeySource::Read(self.selection.kept_keys(keys)?);
        }
        let kept_before = Vec::from_iter((0..).zip(&skipped).map(|(earlier, row)| row - earlier));
        Ok(Self {
            path: self.path.clone(),
            rows,
            columns: self.columns.clone(),
            keys: std::mem::take(&mut self.keys),
            selection: std::mem::take(&mut self.selection),
            body: Body::Encoded(Box::new(KeptRows {
                file: self,
                kept_before,
            })),
        })
    }
}

/// The rows of a file that were not skipped.
#[derive(Debug)]
struct KeptRows {
    file: RowFile,
    /// For each skipped row, the number of kept rows before it.
    kept_before: Vec<u64>,
}

impl Decoder for KeptRows {
    fn read(&mut self, mut first: u64, mut out: &mut [u8]) -> Result<(), FileError> {
        let stride = self.file.row_bytes();
        while !out.is_empty() {
            let skipped = self.kept_before.partition_point(|kept| *kept <= first);
            let next_gap = self.kept_before.get(skipped);
            let run = next_gap.map_or(u64::MAX, |kept| kept - first);
            let rows = run.min((out.len() / stride) as u64);
            let piece;
            (piece, out) = out.split_at_mut(rows as usize * stride);
            self.file.read(first + skipped as u64, piece)?;
            first += rows;
        }
        Ok(())
    }
}
