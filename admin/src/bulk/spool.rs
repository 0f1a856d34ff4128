//! A spool as the source of rows, for a file that begins with their number or has them sorted.

use mneme_files::{FileError, Spool};

use super::{Batch, Keys, RowSink, RowSource, batch_ranges};

/// Keys with their rows, of `stride` bytes each.
pub(crate) struct SpooledRows {
    pub(crate) rows: Spool,
    pub(crate) stride: usize,
}

impl<E: From<FileError>> RowSource<E> for SpooledRows {
    fn total_rows(&self) -> u64 {
        self.rows.count()
    }

    fn send_to(&mut self, sink: RowSink<'_, E>) -> Result<(), E> {
        let mut reader = self.rows.reader();
        batch_ranges(self.rows.count() as usize, self.stride).try_for_each(|range| {
            let (keys, rows) = reader.take(range.len())?;
            sink(&Batch::new(Keys::select(&keys, 0..range.len()), rows))
        })
    }
}
