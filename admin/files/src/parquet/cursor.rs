//! Decodes the rows of a parquet file in order.

use std::path::PathBuf;

use super::footer::ParquetFile;
use super::guard::guarded;
use super::leaf::LeafReader;
use super::pages::PageLimits;
use super::slot::{Fault, Slot};
use crate::FileError;
use crate::bad_rows::BadRows;
use crate::limits::{PARQUET_BATCH_ROWS, PARQUET_LIST_SLACK, PARQUET_PIECE_BYTES};
use crate::rows::Decoder;

/// Reads a file's rows in order. It keeps the file open only while reading, so that a folder of
/// many files does not exhaust file descriptors.
pub(super) struct Cursor {
    path: PathBuf,
    /// The file's bytes and rows when it was checked.
    size: (u64, u64),
    slots: Vec<Slot>,
    /// The bytes that unpacked pages may take, all columns together.
    budget: u64,
    open: Option<OpenFile>,
    bad: BadRows,
}

struct OpenFile {
    file: ParquetFile,
    /// For each slot (a column's part of the row), the readers of its leaf columns.
    readers: Vec<Vec<LeafReader>>,
    next_row: u64,
}

impl std::fmt::Debug for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cursor")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl Cursor {
    /// Decodes the whole file once. Returns a cursor at its start, and `bad` with its bad rows.
    pub fn check(
        file: ParquetFile,
        slots: Vec<Slot>,
        budget: u64,
        bad: BadRows,
    ) -> Result<(Self, BadRows), FileError> {
        let path = file.source.path.clone();
        let size = (file.source.bytes, file.rows);
        let mut cursor = Self {
            path,
            size,
            slots,
            budget,
            open: None,
            bad,
        };
        let mut open = cursor.start(file);
        let mut row = Vec::new();
        while open.next_row < size.1 {
            cursor.read_row(&mut open, &mut row)?;
        }
        let bad = cursor.bad.take();
        Ok((cursor, bad))
    }

    fn start(&self, file: ParquetFile) -> OpenFile {
        let row_bytes: usize = self.slots.iter().map(|slot| slot.bytes).sum();
        let batch_rows = (PARQUET_PIECE_BYTES / row_bytes).clamp(1, PARQUET_BATCH_ROWS);
        let readers = |slot: &Slot| {
            let limits = PageLimits {
                page_bytes: self.budget / self.slots.len() as u64,
                list_values: (2 * slot.bytes / slot.value_bytes()) as u64 + PARQUET_LIST_SLACK,
            };
            slot.readers(limits, batch_rows)
        };
        OpenFile {
            file,
            readers: self.slots.iter().map(readers).collect(),
            next_row: 0,
        }
    }

    /// Decodes the next row. The cell of a skipped row gives zeros.
    fn read_row(&mut self, open: &mut OpenFile, row: &mut Vec<u8>) -> Result<(), FileError> {
        row.clear();
        let number = open.next_row;
        for (slot, readers) in self.slots.iter().zip(&mut open.readers) {
            let start = row.len();
            let fault = match slot.read(&open.file, readers, row) {
                Ok(()) if row.len() - start == slot.bytes => continue,
                Ok(()) => Fault::Bad(format!(
                    "has {} values and the other rows {}: these are lists of several lengths",
                    (row.len() - start) / slot.value_bytes(),
                    slot.bytes / slot.value_bytes()
                )),
                Err(fault) => fault,
            };
            let why = fault.describe(&slot.name, slot.values().depth > 0, number);
            let why = why.map_err(|why| FileError::malformed(&self.path, "parquet", why))?;
            self.bad
                .note(number, why)
                .map_err(|why| FileError::unsuitable(&self.path, why))?;
            row.truncate(start);
            row.resize(start + slot.bytes, 0);
        }
        open.next_row += 1;
        Ok(())
    }

    fn read_unguarded(&mut self, first: u64, mut out: &mut [u8]) -> Result<(), FileError> {
        let mut open = match self.open.take().filter(|open| open.next_row <= first) {
            Some(open) => open,
            None => self.start(ParquetFile::open(&self.path)?),
        };
        if (open.file.source.bytes, open.file.rows) != self.size {
            let why = "it changed while it was being read";
            return Err(FileError::unsuitable(&self.path, why));
        }
        let mut row = Vec::new();
        while !out.is_empty() {
            self.read_row(&mut open, &mut row)?;
            if open.next_row > first {
                let own;
                (own, out) = out.split_at_mut(row.len());
                own.copy_from_slice(&row);
            }
        }
        // `check` has already reported these bad rows.
        self.bad.take();
        self.open = Some(open).filter(|open| open.next_row < self.size.1);
        Ok(())
    }
}

impl Decoder for Cursor {
    fn read(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError> {
        let path = self.path.clone();
        guarded(&path, || self.read_unguarded(first, out))
    }
}
