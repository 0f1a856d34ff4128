//! Sorts rows by their ids. A dense table's version is loaded from its first row to its last, but a
//! file may hold rows in any order, so they are written to their offsets in a temporary file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::array::{InputFile, Part};
use super::rows::{Body, KeySource};
use super::{FileError, RowFile, read_ahead};

impl RowFile {
    /// Reorders the rows so that each one is at the position of its id. `ids` has one id per row,
    /// and those of kept rows must be distinct. Without `keep` all rows are kept.
    ///
    /// # Errors
    /// [`FileError::Io`], of the file or of the temporary one.
    pub fn order(&mut self, ids: &[u64], keep: Option<&[bool]>) -> Result<(), FileError> {
        let is_kept = |at: u64| keep.is_none_or(|keep| keep[at as usize]);
        self.order_by(|at| Ok(is_kept(at).then(|| ids[at as usize])))
    }

    /// As [`RowFile::order`]. `id_of` gets each position in turn, and returns `None` to leave its
    /// row out.
    #[doc(hidden)]
    pub fn order_by(
        &mut self,
        mut id_of: impl FnMut(u64) -> Result<Option<u64>, FileError>,
    ) -> Result<(), FileError> {
        let stride = self.row_bytes();
        let path = self.path.clone();
        let failed = |error: io::Error| {
            let error = io::Error::new(error.kind(), format!("ordering its rows: {error}"));
            FileError::io(&path)(error)
        };
        let ordered = tempfile::tempfile().map_err(failed)?;
        read_ahead(self, |first, rows| {
            let positions = (first..).take(rows.len() / stride);
            let ids: Result<Vec<_>, _> = positions.map(&mut id_of).collect();
            write(&ordered, &ids?, &rows, stride).map_err(failed)
        })?;
        let source = InputFile::of(&path, ordered)?;
        self.rows = source.bytes / stride as u64;
        self.body = Body::Positioned(vec![Part::whole_rows(&source, stride)]);
        self.keys.source = KeySource::None;
        Ok(())
    }
}

/// Writes rows at the offsets of their ids, with one write for each run of consecutive ids.
fn write(to: &File, ids: &[Option<u64>], mut rows: &[u8], stride: usize) -> io::Result<()> {
    for run in ids.chunk_by(|a, b| a.map(|id| id.wrapping_add(1)) == *b) {
        let piece;
        (piece, rows) = rows.split_at(run.len() * stride);
        if let Some(first) = run[0] {
            to.write_all_at(piece, first * stride as u64)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{Wanted, open};

    #[test]
    fn rows_are_ordered_by_their_ids() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("rows.npy");
        let header = crate::npy::write("|u1", &[5, 2]);
        let rows = [30, 31, 40, 41, 99, 99, 10, 11, 0, 1];
        std::fs::write(&path, [&header[..], &rows].concat()).expect("written");
        let mut file = open(&path, &Wanted::default()).expect("rows");
        let keep = [true, true, false, true, true];
        file.order(&[2, 3, 1, 1, 0], Some(&keep)).expect("ordered");
        let mut out = vec![0; 8];
        assert_eq!(file.rows(), 4);
        file.read(0, &mut out).expect("read");
        assert_eq!(out, [0, 1, 10, 11, 30, 31, 40, 41]);
    }
}
