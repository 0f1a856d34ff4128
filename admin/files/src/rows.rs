//! The rows of an open file: what was chosen of it, and reading them in pieces.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mneme_proto::schema::Dtype;
use mneme_proto::table_options::RowSeed;

use super::array::{Array, InputFile, Part};
use super::columns::{Choice, Field, KeysFrom};
use super::{Column, FileError, RowKeys, Wanted};
use crate::Spool;

/// The name under which an export notes the seed of its table's initializer.
pub(crate) const ROW_SEED: &str = "mneme.row_seed";

/// The note of an export whose `state_step` holds the numbers of the rows' last steps. Without it,
/// they may be counts of updates.
pub const CATCH_UP: &str = "mneme.catch_up";

/// The array that holds the keys of hashed rows, in formats whose arrays have names.
pub(crate) const KEYS: &str = "keys";

/// The array that holds the rows where their only plane has no better name.
pub(crate) const VALUES: &str = "values";

/// The rows of a file, checked as a whole and not yet read.
#[derive(Debug)]
pub struct RowFile {
    pub(crate) path: PathBuf,
    pub(crate) rows: u64,
    pub(crate) columns: Vec<Column>,
    pub(crate) keys: Keys,
    pub(crate) selection: Selection,
    pub(crate) body: Body,
}

/// What was taken from a file, and what was left out.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Selection {
    /// The columns or tensors of the values, in the order of a row. Empty if the format has no
    /// names.
    pub value_columns: Vec<String>,
    /// See [`Choice::element_names`].
    pub element_names: Vec<String>,
    /// The columns that are neither keys nor values.
    pub left_out: Vec<String>,
    /// The left-out columns that are named like ids.
    pub other_ids: Vec<String>,
    /// The files that hold the rows.
    pub files: Vec<PathBuf>,
    /// Files of a folder that are neither parquet parts nor hidden.
    pub left_out_files: Vec<PathBuf>,
    /// The positions of the bad rows that were skipped, ascending.
    pub skipped_rows: Vec<u64>,
    /// What is wrong with the first bad row that was found.
    pub first_skipped: Option<String>,
    /// Whether the file wrote its keys as signed integers.
    pub signed_keys: bool,
    /// The seed of the initializer, in an export with optimizer state.
    pub row_seed: Option<RowSeed>,
    /// Whether the file notes that its optimizer state is of the rule `step=catch_up`.
    pub catches_up: bool,
    /// What the user should check.
    pub warnings: Vec<String>,
}

impl Selection {
    pub(crate) fn of(fields: &[Field], choice: &Choice) -> Self {
        let name = |at: &usize| fields[*at].name.clone();
        Self {
            value_columns: choice.values.iter().map(name).collect(),
            element_names: choice.element_names.clone(),
            left_out: choice.left_out.clone(),
            other_ids: choice.other_ids.clone(),
            warnings: choice.warnings.clone(),
            ..Self::default()
        }
    }
}

/// The keys of a file's rows.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// Where the keys are.
    pub source: KeySource,
    /// The name of the key column.
    pub column: Option<String>,
}

/// Where the keys of rows are.
#[derive(Debug, Default)]
pub(crate) enum KeySource {
    /// The rows have no keys.
    #[default]
    None,
    /// The keys are in this array of the file.
    At(Array),
    /// The keys have already been read.
    Read(Spool),
}

impl Keys {
    /// Keys that have been read from this column.
    pub fn read(keys: Spool, column: &str) -> Self {
        Self {
            source: KeySource::Read(keys),
            column: Some(column.into()),
        }
    }

    /// The keys of a format in which only one array can hold them.
    pub fn sole(array: Array) -> Self {
        Self {
            column: Some(array.name.clone()),
            source: KeySource::At(array),
        }
    }
}

/// Where the rows are.
#[derive(Debug)]
pub(crate) enum Body {
    /// The rows are at known offsets, which allows random access.
    Positioned(Vec<Part>),
    /// The rows are in pages that are decoded one after the other.
    Encoded(Box<dyn Decoder>),
}

/// Decodes the rows of a file in order.
pub(crate) trait Decoder: Debug + Send {
    /// Reads rows from `first` on into `out`, as [`RowFile::read`] does.
    ///
    /// # Errors
    /// [`FileError::Malformed`].
    fn read(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError>;
}

impl RowFile {
    /// The rows of a file that holds nothing else, without keys.
    pub(crate) fn of_whole_rows(
        path: &Path,
        source: &Arc<InputFile>,
        rows: u64,
        columns: Vec<Column>,
    ) -> Self {
        let row_bytes = columns.iter().map(Column::bytes).sum();
        Self {
            path: path.to_owned(),
            rows,
            columns,
            keys: Keys::default(),
            selection: Selection::default(),
            body: Body::Positioned(vec![Part::whole_rows(source, row_bytes)]),
        }
    }

    /// Rows in the file.
    #[must_use]
    pub const fn rows(&self) -> u64 {
        self.rows
    }

    /// The column groups of a row, in order.
    #[must_use]
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// Bytes of one row, all columns together.
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.columns.iter().map(Column::bytes).sum()
    }

    /// Reads and returns the keys stored in the file, if any. A second call returns `None`.
    ///
    /// # Errors
    /// [`FileError::Io`].
    pub fn take_keys(&mut self) -> Result<Option<RowKeys>, FileError> {
        self.take_spooled_keys()?.map(Spool::into_keys).transpose()
    }

    /// As [`RowFile::take_keys`], without holding the keys in memory.
    #[doc(hidden)]
    pub fn take_spooled_keys(&mut self) -> Result<Option<Spool>, FileError> {
        match std::mem::take(&mut self.keys.source) {
            KeySource::None => Ok(None),
            KeySource::At(array) => array.read_keys().map(Some),
            KeySource::Read(keys) => Ok(Some(keys)),
        }
    }

    /// The column that the keys are in.
    #[must_use]
    pub fn key_column(&self) -> Option<&str> {
        self.keys.column.as_deref()
    }

    /// Columns that are neither keys nor values.
    #[must_use]
    pub fn left_out(&self) -> &[String] {
        &self.selection.left_out
    }

    /// What was taken from the file, and what was left out.
    #[must_use]
    pub const fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Reads whole rows from `first` on into `out`, little-endian and with columns concatenated.
    /// Sequential reads are efficient in every format.
    ///
    /// # Errors
    /// [`FileError::Io`], also if the file was truncated after it was opened.
    ///
    /// # Panics
    /// If `out` is not a whole number of rows of the file.
    pub fn read(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError> {
        let stride = self.row_bytes();
        assert_eq!(out.len() % stride, 0, "whole rows");
        let count = (out.len() / stride) as u64;
        assert!(first + count <= self.rows, "rows of the file");
        match &mut self.body {
            Body::Positioned(parts) => Part::read_all(parts, self.rows, first, out),
            Body::Encoded(decoder) => decoder.read(first, out),
        }
    }

    /// Checks the requested keys and dtype against a format that offers no choice of columns.
    pub(crate) fn checked(mut self, wanted: &Wanted<'_>) -> Result<Self, FileError> {
        match wanted.keys {
            KeysFrom::Position => self.keys = Keys::default(),
            KeysFrom::Column(name) if self.key_column() != Some(name) => {
                let why = format!(
                    "it has no column '{name}': for this format, give the keys in a .npy file"
                );
                return Err(FileError::unsuitable(&self.path, why));
            }
            _ => (),
        }
        let asked = wanted.dtype;
        let other = |column: &&Column| asked.is_some_and(|asked| asked != column.dtype);
        if let Some(column) = self.columns.iter().find(other) {
            let found = column.dtype.word();
            let asked = asked.map_or("", Dtype::word);
            let why = format!(
                "its rows are {found}, --dtype says {asked}: rows are moved bit for bit, never \
                 converted"
            );
            return Err(FileError::unsuitable(&self.path, why));
        }
        Ok(self)
    }
}

/// Counts the rows that a writer is given.
///
/// # Panics
/// If `rows` are not whole rows, or `keys` has not exactly one key for each row of a keyed file.
pub(crate) fn count_rows(keys: &RowKeys, is_keyed: bool, rows: &[u8], stride: usize) -> usize {
    let count = rows.len() / stride;
    assert_eq!(rows.len() % stride, 0, "whole rows");
    let wanted = if is_keyed { count } else { 0 };
    assert_eq!(keys.numbers.len(), wanted, "a key for each keyed row");
    count
}

/// Converts a row's element count to `u32`. Fails if it is 0 or too large.
pub(crate) fn width_of(path: &Path, what: &str, width: u64) -> Result<u32, FileError> {
    match u32::try_from(width) {
        Ok(width) if width > 0 => Ok(width),
        _ => {
            let why = format!("{what} has rows of {width} elements");
            Err(FileError::unsuitable(path, why))
        }
    }
}
