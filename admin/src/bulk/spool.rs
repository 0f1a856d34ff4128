//! Collects rows whose number is not known beforehand, as the source for a file of rows.
//!
//! Such a file begins with the number of its rows, and has them in the order of their keys. The
//! rows therefore go to a temporary file first. Only their keys are in memory.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use mneme_files::{FileError, RowKeys};

use super::{Batch, Keys, RowSink, RowSource, batch_ranges};
use crate::error::io_error;

/// The rows that will make up `file`.
pub(crate) struct Spool {
    file: PathBuf,
    rows: BufWriter<File>,
}

impl Spool {
    /// Creates an empty spool, backed by an unnamed temporary file in the folder of `file`.
    pub(crate) fn new(file: &Path) -> Result<Self, FileError> {
        let folder = file.parent().filter(|folder| *folder != Path::new(""));
        let rows =
            tempfile::tempfile_in(folder.unwrap_or(Path::new("."))).map_err(io_error(file))?;
        Ok(Self {
            file: file.to_owned(),
            rows: BufWriter::new(rows),
        })
    }

    /// Appends whole rows, or parts of one.
    pub(crate) fn append(&mut self, rows: &[u8]) -> Result<(), FileError> {
        self.rows.write_all(rows).map_err(io_error(&self.file))
    }

    /// Returns a source of the rows at the positions in `order`. `keys` has each appended row's
    /// key.
    pub(crate) fn into_source(
        self,
        keys: RowKeys,
        order: Vec<usize>,
        stride: usize,
    ) -> SpooledRows {
        SpooledRows {
            spool: self,
            keys,
            order,
            stride,
        }
    }
}

/// The rows of a complete [`Spool`], in a chosen order.
pub(crate) struct SpooledRows {
    spool: Spool,
    keys: RowKeys,
    order: Vec<usize>,
    stride: usize,
}

impl<E: From<FileError>> RowSource<E> for SpooledRows {
    fn total_rows(&self) -> u64 {
        self.order.len() as u64
    }

    fn send_to(&mut self, sink: RowSink<'_, E>) -> Result<(), E> {
        let path = &self.spool.file;
        self.spool.rows.flush().map_err(io_error(path))?;
        let file = self.spool.rows.get_ref();
        let mut rows = BytesMut::new();
        for range in batch_ranges(self.order.len(), self.stride) {
            let positions = &self.order[range];
            rows.resize(positions.len() * self.stride, 0);
            for (at, row) in positions.iter().zip(rows.chunks_exact_mut(self.stride)) {
                let offset = (at * self.stride) as u64;
                file.read_exact_at(row, offset).map_err(io_error(path))?;
            }
            let batch = Batch::new(Keys::select(&self.keys, positions.iter().copied()), rows);
            sink(&batch)?;
            rows = batch.into_buffer();
        }
        Ok(())
    }
}

/// Returns the position of each key's last occurrence, sorted by key. A scan yields a key twice if
/// the key was deleted and inserted again meanwhile.
pub(crate) fn last_of_each<K: Ord>(keys: &[K]) -> Vec<usize> {
    let mut order = Vec::from_iter((0..keys.len()).rev());
    order.sort_by_key(|at| &keys[*at]);
    order.dedup_by_key(|at| &keys[*at]);
    order
}
