//! Moves rows in bulk: [`copy`] passes each [`Batch`] of a [`RowSource`] to a [`RowSink`].
//!
//! The sources here are a file, [`PulledRows`] and [`SpooledRows`]. A source that filters or
//! converts rows wraps one of these. The sinks are [`assign_to`] for a mutable table,
//! [`write_file`], and the load of a sealed [`version`](crate::version).

mod batch;
mod convert;
mod spool;
mod steps;
mod table;

use mneme_files::{FileError, RowFile, RowKeys, RowWriter, Spool, read_ahead};
use mneme_proto::schema::RowSchema;

use crate::progress::{OnProgress, report};
use crate::{AdminError, Progress};
pub(crate) use batch::{Batch, Keys, batch_ranges, gather_for_version};
pub(crate) use convert::{ConvertedRows, Converter, DecodedRows, cast_to, quantize_remedy};
pub use convert::{Quantized, elements};
pub(crate) use spool::{SpooledRows, is_key_gone};
pub(crate) use steps::ForeignSteps;
pub(crate) use table::{
    NO_PATH, PulledRows, ReadVersion, assign_to, check_path, drop_if_unpublished, pull_options,
    push_settings, record_bytes, scan_all, scanned_entries, scanned_rows, sorted_keys,
};

/// Takes the batches of a source. An error ends the copy.
pub(crate) type RowSink<'a, E> = &'a mut dyn FnMut(&Batch<'_>) -> Result<(), E>;

/// Rows that can be read from the start any number of times.
///
/// A source calls its sink, instead of being an iterator, so that it can read ahead on a scoped
/// thread and lend out its keys.
pub(crate) trait RowSource<E> {
    /// The number of rows in all batches together.
    fn total_rows(&self) -> u64;

    /// The keys of all rows, if they are listed. A version of a hashed table needs them.
    fn keys(&self) -> Option<&Spool> {
        None
    }

    /// Passes all rows to `sink`, and stops at the first error.
    fn send_to(&mut self, sink: RowSink<'_, E>) -> Result<(), E>;
}

/// A row's key is its position in the file. The next batch is read while the sink is working.
impl RowSource<AdminError> for RowFile {
    fn total_rows(&self) -> u64 {
        self.rows()
    }

    fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        let stride = self.row_bytes();
        read_ahead(self, |first, rows| {
            let end = first + (rows.len() / stride) as u64;
            sink(&Batch::new(Keys::Range(first..end), rows))
        })
    }
}

/// Passes all rows of `source` to `sink`. `progress` is called between reading and storing each
/// batch, and may stop the copy.
pub(crate) fn copy(
    source: &mut dyn RowSource<AdminError>,
    sink: RowSink<'_, AdminError>,
    progress: OnProgress<'_>,
) -> Result<(), AdminError> {
    let mut now = Progress::new(0, source.total_rows());
    source.send_to(&mut |batch| {
        report(progress, now, AdminError::Interrupted)?;
        now.done_rows += batch.keys.len() as u64;
        sink(batch)
    })
}

/// Reads all rows and stores none, to find faults in the source before existing rows are deleted.
/// Returns the number of records of `stride` bytes whose rows have a NaN or an infinity. The
/// progress stays at 0.
pub(crate) fn check_readable(
    source: &mut dyn RowSource<AdminError>,
    (schema, stride): (&RowSchema, usize),
    progress: OnProgress<'_>,
) -> Result<u64, AdminError> {
    let start = Progress::new(0, source.total_rows());
    let mut non_finite_rows = 0;
    source.send_to(&mut |batch| {
        non_finite_rows += schema.non_finite_rows(&batch.rows, stride);
        report(progress, start, AdminError::Interrupted)
    })?;
    Ok(non_finite_rows)
}

/// Writes all rows of `source` into a file. `progress` is called after each batch.
pub(crate) fn write_file<E: From<FileError>>(
    source: &mut dyn RowSource<E>,
    writer: &mut RowWriter,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), E> {
    let mut now = Progress::new(0, source.total_rows());
    source.send_to(&mut |batch| {
        let keys = match &batch.keys {
            _ if batch.rows.is_empty() => return Ok(()),
            Keys::Range(_) => RowKeys::default(),
            Keys::Integers(keys) => keys.clone().into(),
            Keys::Strings(ids) => RowKeys::of_strings(ids.iter().map(|&id| id.into()).collect()),
        };
        writer.write(&keys, &batch.rows)?;
        now.done_rows += batch.keys.len() as u64;
        progress(now);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ops::ControlFlow;

    use super::*;

    /// A source of one row that simulates a user's interrupt while the row is being read.
    struct Interrupting<'a>(&'a Cell<ControlFlow<()>>);

    impl RowSource<AdminError> for Interrupting<'_> {
        fn total_rows(&self) -> u64 {
            1
        }

        fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
            self.0.set(ControlFlow::Break(()));
            sink(&Batch::new(Keys::Range(0..1), vec![0_u8; 4]))
        }
    }

    #[test]
    fn an_interrupt_while_the_last_batch_is_read_stops_the_copy() {
        let signal = Cell::new(ControlFlow::Continue(()));
        let mut source = Interrupting(&signal);
        let copied = copy(&mut source, &mut |_| Ok(()), &mut |_| signal.get());
        assert!(matches!(copied, Err(AdminError::Interrupted)));
        assert!(copied.unwrap_err().to_string().contains("run it again"));
    }
}
