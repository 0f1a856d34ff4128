//! Collects rows whose number is not known beforehand, and writes them as a file of rows.
//!
//! Such a file begins with the number of its rows, and has them in the order of their keys. The
//! rows therefore go to a temporary file first. Only their keys are in memory.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mneme_client::RowSeed;
use mneme_files::limits::FILE_CHUNK_BYTES;
use mneme_files::{Column, FileError, KeyColumn, RowKeys, RowWriter};

use crate::Progress;

/// The rows that will make up `file`.
pub(crate) struct Spool {
    file: PathBuf,
    rows: BufWriter<File>,
}

fn failed(file: &Path) -> impl Fn(std::io::Error) -> FileError {
    move |source| FileError::Io {
        path: file.to_owned(),
        source,
    }
}

impl Spool {
    /// The temporary file lies beside `file`, and has no name.
    pub(crate) fn new(file: &Path) -> Result<Self, FileError> {
        let folder = file.parent().filter(|folder| *folder != Path::new(""));
        let rows = tempfile::tempfile_in(folder.unwrap_or(Path::new("."))).map_err(failed(file))?;
        Ok(Self {
            file: file.to_owned(),
            rows: BufWriter::new(rows),
        })
    }

    /// Appends whole rows, or parts of one.
    pub(crate) fn append(&mut self, rows: &[u8]) -> Result<(), FileError> {
        self.rows.write_all(rows).map_err(failed(&self.file))
    }

    /// Prepares the file: it writes the rows at the positions in `order`, with their `keys`.
    pub(crate) fn write(
        mut self,
        (keys, order): (&RowKeys, &[usize]),
        (columns, seed): (&[Column], Option<RowSeed>),
        progress: &mut dyn FnMut(Progress),
    ) -> Result<RowWriter, FileError> {
        self.rows.flush().map_err(failed(&self.file))?;
        let (stride, total_rows): (usize, _) =
            (columns.iter().map(Column::bytes).sum(), order.len() as u64);
        let mut writer =
            RowWriter::create_seeded(&self.file, columns, total_rows, KeyColumn::of(keys), seed)?;
        let (mut piece, mut done_rows) = (Vec::new(), 0);
        for chunk in order.chunks(usize::max(FILE_CHUNK_BYTES / stride, 1)) {
            piece.resize(chunk.len() * stride, 0);
            for (at, row) in chunk.iter().zip(piece.chunks_exact_mut(stride)) {
                let read = self.rows.get_ref().read_exact_at(row, (at * stride) as u64);
                read.map_err(failed(&self.file))?;
            }
            writer.write(&keys.select(chunk.iter().copied()), &piece)?;
            done_rows += chunk.len() as u64;
            progress(Progress {
                done_rows,
                total_rows,
            });
        }
        Ok(writer)
    }
}

/// The position of each distinct key, in the order of the keys. Of equal ones the last counts: a
/// scan finds a key twice if it was removed and came back.
pub(crate) fn last_of_each<K: Ord>(keys: &[K]) -> Vec<usize> {
    let mut order = Vec::from_iter((0..keys.len()).rev());
    order.sort_by_key(|at| &keys[*at]);
    order.dedup_by_key(|at| &keys[*at]);
    order
}
