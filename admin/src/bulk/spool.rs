//! A spool as the source of rows, for a sink that needs their number first or wants them sorted.

use mneme_client::blocking::{Scan, Table};
use mneme_client::{ClientError, Refusal};
use mneme_files::{FileError, Order, Sorter, Spool};

use super::{Batch, Keys, RowSink, RowSource, batch_ranges, scan_all, scanned_entries};
use crate::error::table_conflict;

/// Keys with their rows, of `stride` bytes each.
pub(crate) struct SpooledRows {
    pub(crate) rows: Spool,
    pub(crate) stride: usize,
}

impl SpooledRows {
    /// Sorts the rows of `scans`, each of one shard, into a sibling of `spool`. A key and its row
    /// are read together, so a key that is deleted meanwhile has its row or is absent. `each` is
    /// called before each step.
    pub(crate) fn scan<E: From<ClientError> + From<FileError>>(
        table: &Table,
        scans: impl Iterator<Item = Scan>,
        stride: usize,
        spool: Spool,
        mut each: impl FnMut() -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut rows = Sorter::new(Order::ascending(spool.key_type()), spool);
        for scan in scans {
            scan_all::<E>(scan, 1, |piece| {
                each()?;
                if piece.stride_bytes < stride {
                    let why = "its nodes returned no optimizer state: the table was sealed \
                               meanwhile";
                    return Err(ClientError::from(table_conflict(&table.spec(), why)).into());
                }
                Ok(scanned_entries(&piece, stride).try_for_each(|entry| rows.push(entry))?)
            })?;
        }
        let rows = rows.last_of_each()?;
        Ok(Self { rows, stride })
    }
}

impl<E: From<FileError>> RowSource<E> for SpooledRows {
    fn total_rows(&self) -> u64 {
        self.rows.count()
    }

    fn keys(&self) -> Option<&Spool> {
        Some(&self.rows)
    }

    fn send_to(&mut self, sink: RowSink<'_, E>) -> Result<(), E> {
        let mut reader = self.rows.reader();
        batch_ranges(self.rows.count() as usize, self.stride).try_for_each(|range| {
            let (keys, rows) = reader.take(range.len())?;
            sink(&Batch::new(Keys::select(&keys, 0..range.len()), rows))
        })
    }
}

/// Whether a pull failed because a key was deleted after the keys were listed. [`SpooledRows`]
/// avoids that failure, but needs disk space for all rows.
pub(crate) fn is_key_gone(error: &ClientError) -> bool {
    matches!(error, ClientError::MissingIds { .. })
        || matches!(error.refusal(), Some(Refusal::MissingKeys { .. }))
}
