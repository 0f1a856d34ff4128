//! An array's location in a file, and positioned reads of it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mneme_proto::string_ids::KeyType;

use super::element::Element;
use super::{FileError, listed};
use crate::Spool;
use crate::limits::{CLAIM_FREE_BYTES, CLAIM_RATIO_MAX, STRING_KEY_BYTES};

/// Bytes that a pass over a whole array reads at once.
const PIECE_BYTES: usize = 1 << 20;

/// The largest size of a Git LFS pointer file.
const LFS_POINTER_BYTES_MAX: u64 = 1024;

/// An open file with its name. Its layout is checked against `bytes` when it is opened. If the file
/// is truncated later, reads fail.
#[derive(Debug)]
pub(crate) struct InputFile {
    /// The file's name, for error lines.
    pub path: PathBuf,
    /// The file's length.
    pub bytes: u64,
    file: Arc<File>,
}

impl InputFile {
    /// Opens a file for reading.
    pub fn open(path: &Path) -> Result<Arc<Self>, FileError> {
        let file = File::open(path).map_err(FileError::io(path))?;
        Self::of(path, file)
    }

    /// A file that is open already.
    pub fn of(path: &Path, file: File) -> Result<Arc<Self>, FileError> {
        let about = file.metadata().map_err(FileError::io(path))?;
        if about.is_dir() {
            let source = io::Error::from(io::ErrorKind::IsADirectory);
            return Err(FileError::io(path)(source));
        }
        let source = Self {
            path: path.to_owned(),
            bytes: about.len(),
            file: Arc::new(file),
        };
        if source.is_lfs_pointer()? {
            let why = "it is a Git LFS pointer, not the file itself: run `git lfs pull`";
            return Err(FileError::unsuitable(path, why));
        }
        Ok(Arc::new(source))
    }

    /// Whether the file is a Git LFS pointer, which stands in for a file that was not fetched.
    fn is_lfs_pointer(&self) -> Result<bool, FileError> {
        if self.bytes > LFS_POINTER_BYTES_MAX {
            return Ok(false);
        }
        let mut text = vec![0; self.bytes as usize];
        self.read(&mut text, 0)?;
        let has_oid = text.windows(5).any(|word| word == b"\noid ");
        Ok(text.starts_with(b"version ") && has_oid)
    }

    /// Fills `out` from `offset` on.
    pub fn read(&self, out: &mut [u8], offset: u64) -> Result<(), FileError> {
        let read = self.file.read_exact_at(out, offset);
        read.map_err(FileError::io(&self.path))
    }

    /// Reads `N` bytes at `offset`.
    pub fn read_array<const N: usize>(&self, offset: u64) -> Result<[u8; N], FileError> {
        let mut out = [0; N];
        self.read(&mut out, offset)?;
        Ok(out)
    }

    /// Calls `each` with all bytes of a range, in order.
    pub fn for_each_piece(
        &self,
        offset: u64,
        bytes: u64,
        mut each: impl FnMut(&[u8]) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        let mut piece = vec![0; PIECE_BYTES];
        let mut done = 0;
        while done < bytes {
            let count = (bytes - done).min(PIECE_BYTES as u64) as usize;
            self.read(&mut piece[..count], offset + done)?;
            each(&piece[..count])?;
            done += count as u64;
        }
        Ok(())
    }

    /// The underlying file.
    #[cfg(feature = "parquet")]
    pub fn file(&self) -> Arc<File> {
        Arc::clone(&self.file)
    }
}

/// An array of a file.
#[derive(Debug, Clone)]
pub(crate) struct Array {
    /// The array's name.
    pub name: String,
    /// The element type.
    pub element: Element,
    /// The element type as the format names it.
    pub written: String,
    /// Lengths of the axes.
    pub shape: Vec<u64>,
    /// Whether the array is in Fortran order, in which the first index varies fastest.
    pub fortran: bool,
    /// Whether the elements are big-endian in the file.
    pub swap: bool,
    /// The file that holds the elements.
    pub source: Arc<InputFile>,
    /// The offset of the first element in that file.
    pub offset: u64,
}

impl Array {
    /// A file that holds nothing but `rows` little-endian keys of 64 bits.
    pub fn of_keys(name: &str, source: Arc<InputFile>, rows: u64, signed: bool) -> Self {
        Self {
            name: name.into(),
            element: Element::Integer { bytes: 8, signed },
            written: if signed { "i64" } else { "u64" }.into(),
            shape: vec![rows],
            fortran: false,
            swap: false,
            source,
            offset: 0,
        }
    }

    /// Describes the shape for error messages, as in `a 2-D array (3 x 4)`.
    pub fn axes(&self) -> String {
        let lengths: Vec<String> = self.shape.iter().map(u64::to_string).collect();
        format!("a {}-D array ({})", lengths.len(), lengths.join(" x "))
    }

    /// Fails if the keys' memory, `bytes`, exceeds the limit for a file of this size. A compressed
    /// npz file may unpack to a thousand times its size.
    pub fn check_key_memory(&self, bytes: u64) -> Result<(), FileError> {
        if bytes <= CLAIM_FREE_BYTES {
            return Ok(());
        }
        let path = &self.source.path;
        let file_bytes = path.metadata().map_err(FileError::io(path))?.len();
        let budget = CLAIM_FREE_BYTES.saturating_add(file_bytes.saturating_mul(CLAIM_RATIO_MAX));
        if bytes <= budget {
            return Ok(());
        }
        let why = format!(
            "the keys in '{}' take more than {budget} B, the limit for a file of {file_bytes} B: \
             save it without compression",
            self.name
        );
        Err(FileError::unsuitable(path, why))
    }

    /// Reads the keys.
    ///
    /// # Errors
    /// [`FileError::Unsuitable`] if the array does not hold 1-D integers or valid strings.
    pub fn read_keys(&self) -> Result<Spool, FileError> {
        if let (&[count], Element::Text { bytes, wide }) = (&self.shape[..], self.element) {
            return self.read_strings(count, bytes.into(), wide);
        }
        let path = &self.source.path;
        let (&[count], Some((bytes, signed))) = (&self.shape[..], self.element.integer()) else {
            let axes = self.axes();
            let written = &self.written;
            let why = format!(
                "keys are 1-D integers or strings, '{}' is {axes} of {written}",
                self.name
            );
            return Err(FileError::unsuitable(path, why));
        };
        self.check_key_memory(count.saturating_mul(8))?;
        let mut keys = Spool::new(KeyType::U64);
        self.source
            .for_each_piece(self.offset, count * u64::from(bytes), |piece| {
                let mut words = piece.chunks_exact(bytes as usize);
                words.try_for_each(|word| keys.push(widen(word, signed, self.swap)))
            })?;
        Ok(keys)
    }

    fn read_strings(&self, count: u64, bytes: u64, wide: bool) -> Result<Spool, FileError> {
        let name = &self.name;
        if bytes > crate::limits::LINE_BYTES_MAX {
            let why = format!("'{name}' has strings of {bytes} B, longer than any id");
            return Err(FileError::unsuitable(&self.source.path, why));
        }
        let mut ids = Spool::new(KeyType::String);
        let mut piece = Vec::new();
        let at_once = (PIECE_BYTES as u64 / bytes).max(1);
        let letter = |word: &[u8; 4]| char::from_u32(widen(word, false, self.swap) as u32);
        let mut memory_bytes = count.saturating_mul(STRING_KEY_BYTES);
        for first in (0..count).step_by(at_once as usize) {
            self.check_key_memory(memory_bytes)?;
            piece.resize((at_once.min(count - first) * bytes) as usize, 0);
            self.source.read(&mut piece, self.offset + first * bytes)?;
            for padded in piece.chunks_exact(bytes as usize) {
                let id: Option<String> = if wide {
                    padded.as_chunks().0.iter().map(letter).collect()
                } else {
                    String::from_utf8(padded.to_vec()).ok()
                };
                let Some(id) = id else {
                    let why = format!(
                        "string {} of '{name}' is not Unicode: name other keys by --keys, or say \
                         --no-keys",
                        ids.count()
                    );
                    return Err(FileError::unsuitable(&self.source.path, why));
                };
                let id = id.trim_end_matches('\0');
                memory_bytes += id.len() as u64;
                ids.push(id)?;
            }
        }
        Ok(ids)
    }
}

/// The size of an array of this shape, in the unit of `element`. `None` if that overflows.
pub(crate) fn size_of_array(element: u64, shape: &[u64]) -> Option<u64> {
    shape.iter().copied().try_fold(element, u64::checked_mul)
}

/// Converts an integer of up to 8 bytes to a `u64`. A negative integer becomes its two's
/// complement.
pub(crate) fn widen(word: &[u8], signed: bool, swap: bool) -> u64 {
    let mut bytes = [0; 8];
    bytes[..word.len()].copy_from_slice(word);
    if swap {
        bytes[..word.len()].reverse();
    }
    let number = u64::from_le_bytes(bytes);
    let unused = 64 - 8 * word.len() as u32;
    if signed {
        (number.cast_signed() << unused >> unused).cast_unsigned()
    } else {
        number
    }
}

/// The part of every row that is stored together in a file: one column group, or the whole row.
#[derive(Debug, Clone)]
pub(crate) struct Part {
    source: Arc<InputFile>,
    offset: u64,
    /// Elements per row.
    width: usize,
    /// Bytes of an element.
    element: usize,
    fortran: bool,
    swap: bool,
}

impl Part {
    /// The rows of a 2-D array of `width` elements a row, `element` bytes each.
    pub fn of(array: &Array, width: u32, element: u32) -> Self {
        Self {
            source: Arc::clone(&array.source),
            offset: array.offset,
            width: width as usize,
            element: element as usize,
            fortran: array.fortran,
            swap: array.swap,
        }
    }

    /// Whole rows of `row_bytes`, one after the other.
    pub fn whole_rows(source: &Arc<InputFile>, row_bytes: usize) -> Self {
        Self {
            source: Arc::clone(source),
            offset: 0,
            width: row_bytes,
            element: 1,
            fortran: false,
            swap: false,
        }
    }

    /// Bytes of this part in a row.
    pub const fn row_bytes(&self) -> usize {
        self.width * self.element
    }

    /// Reads this part of the rows from `first` on, and writes it at byte `at` of each row of
    /// `out`. `rows` is the file's row count, and `stride` is the size of a row of `out`.
    pub fn read(
        &self,
        rows: u64,
        first: u64,
        at: usize,
        stride: usize,
        out: &mut [u8],
    ) -> Result<(), FileError> {
        let bytes = self.row_bytes();
        if bytes == stride && !self.fortran {
            self.source.read(out, self.offset + first * bytes as u64)?;
            self.swap_elements(out);
            return Ok(());
        }
        // The number of contiguous runs in the file, and the bytes that each run holds of a row.
        let (runs, piece) = if self.fortran {
            (self.width, self.element)
        } else {
            (1, bytes)
        };
        let mut run_bytes = vec![0; out.len() / stride * piece];
        for run in 0..runs {
            let row = run as u64 * rows + first;
            self.source
                .read(&mut run_bytes, self.offset + row * piece as u64)?;
            self.swap_elements(&mut run_bytes);
            let starts = (at + run * piece..).step_by(stride);
            for (start, piece_bytes) in starts.zip(run_bytes.chunks_exact(piece)) {
                out[start..start + piece].copy_from_slice(piece_bytes);
            }
        }
        Ok(())
    }

    /// Reads whole rows that consist of these parts.
    pub fn read_all(
        parts: &[Self],
        rows: u64,
        first: u64,
        out: &mut [u8],
    ) -> Result<(), FileError> {
        let stride = parts.iter().map(Self::row_bytes).sum();
        let mut at = 0;
        for part in parts {
            part.read(rows, first, at, stride, out)?;
            at += part.row_bytes();
        }
        Ok(())
    }

    fn swap_elements(&self, bytes: &mut [u8]) {
        if self.swap {
            for element in bytes.chunks_exact_mut(self.element) {
                element.reverse();
            }
        }
    }
}

/// The arrays' names, for error lines.
pub(crate) fn names<'a>(arrays: impl ExactSizeIterator<Item = &'a Array>) -> String {
    listed(arrays.map(|array| array.name.as_str()))
}
