//! Reading parquet files: checked as a whole once, then decoded again in order.

use std::path::{Path, PathBuf};

use mneme_proto::schema::Dtype;
use parquet::column::reader::get_typed_column_reader;
use parquet::data_type::ByteArrayType;
use parquet::file::metadata::ParquetMetaData;
use parquet::file::reader::{FileReader, SerializedFileReader};

use super::guard::guarded;
use super::leaf::{Chosen, Encoding, Fault, Leaf, LeafReader, values};
use super::pandas::Index;
use super::schema::{self, KeysAt, Layout, layout};
use super::{PLANES, PlaneNote, damaged};
use crate::array::Source;
use crate::element::Element;
use crate::limits::PARQUET_PIECE_BYTES;
use crate::rows::{Body, Decoder, Keys, Place, RowFile, VALUES, Wanted, width_of};
use crate::{Column, FileError, Form, RowKeys, state};

/// Decodes the rows of a file in order.
struct Cursor {
    path: PathBuf,
    file: SerializedFileReader<std::fs::File>,
    leaves: Vec<Chosen>,
    row_bytes: usize,
    /// The next row.
    next: u64,
    /// The row group that is decoded, its readers, and the rows left in it.
    group: usize,
    readers: Vec<LeafReader>,
    left: u64,
}

impl std::fmt::Debug for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cursor")
            .field("path", &self.path)
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

/// Opens a file and decodes all of it once.
///
/// # Errors
/// [`FileError`] when it is damaged or holds something else than rows.
pub(crate) fn open(path: &Path, wanted: &Wanted<'_>) -> Result<RowFile, FileError> {
    guarded(path, || open_unguarded(path, wanted))
}

/// Reads the keys of a file, if it has a column of them, whatever the others hold.
///
/// # Errors
/// [`FileError`] when it is damaged.
pub(crate) fn keys(path: &Path) -> Result<Option<RowKeys>, FileError> {
    guarded(path, || {
        let (file, rows) = reader(path)?;
        let schema = file.metadata().file_metadata().schema_descr();
        match schema::keys(path, schema)? {
            Some(leaf) => Cursor::new(path, file, vec![], 0).check(rows, Some(keyed(leaf, 0))),
            None => Ok(None),
        }
    })
}

/// Whether a file has any row.
pub(crate) fn has_rows(path: &Path) -> Result<bool, FileError> {
    guarded(path, || Ok(reader(path)?.1 > 0))
}

/// A file's reader, and how many rows it has.
fn reader(path: &Path) -> Result<(SerializedFileReader<std::fs::File>, u64), FileError> {
    let source = Source::open(path)?;
    let handle = source.file().try_clone().map_err(FileError::io(path))?;
    let file = SerializedFileReader::new(handle).map_err(damaged(path))?;
    let rows = rows_of(path, file.metadata())?;
    Ok((file, rows))
}

/// The keys' column, read behind `at` bytes of a row.
fn keyed(leaf: Leaf, at: usize) -> Chosen {
    let integer = leaf.element.integer();
    Chosen {
        leaf,
        encoding: integer.map_or(Encoding::Long, Encoding::of_keys),
        values: 1,
        at,
        dtype: Dtype::U8, // keys are no elements of a row
    }
}

fn open_unguarded(path: &Path, wanted: &Wanted<'_>) -> Result<RowFile, FileError> {
    let (file, rows) = reader(path)?;
    let (notes, index) = (notes(file.metadata()), Index::of(file.metadata(), rows));
    let schema = file.metadata().file_metadata().schema_descr();
    let Layout {
        keys,
        left_out,
        leaves,
        elements,
        state,
    } = layout(path, schema, &notes, index.as_ref(), wanted)?;
    let mut chosen = Vec::new();
    let mut at = 0;
    for leaf in leaves {
        let one = choose(path, &file, leaf, &notes, wanted, at)?;
        at += one.row_bytes();
        chosen.push(one);
    }
    let mut columns = match elements {
        true => vec![Column {
            form: form_of(&chosen[0]),
            name: VALUES.into(),
            dtype: chosen[0].dtype,
            width: width_of(path, "it", chosen.len() as u64)?,
        }],
        false => columns(path, &chosen)?,
    };
    for (leaf, column) in state.into_iter().zip(wanted.state) {
        let encoding = leaf
            .encoding
            .filter(|_| leaf.element.is_state_of(column.form));
        let encoding =
            encoding.ok_or_else(|| FileError::unsuitable(path, state::misfit(column)))?;
        chosen.push(Chosen {
            leaf,
            encoding,
            values: column.width as usize,
            at,
            dtype: column.dtype,
        });
        at += column.bytes();
        columns.push(column.clone());
    }
    let mut cursor = Cursor::new(path, file, chosen, at);
    let index = index.filter(|_| matches!(keys, KeysAt::Range));
    let leaf = keys.leaf();
    let column = leaf.as_ref().map(|leaf| leaf.name.clone());
    let column = column.or_else(|| Some(index.as_ref()?.name().into()));
    // A range is made after the rows were decoded: their number is then no mere claim (I-12).
    let keys = cursor.check(rows, leaf.map(|leaf| keyed(leaf, at)))?;
    let keys = keys.or_else(|| Some(index?.range()?.keys().into()));
    Ok(RowFile {
        path: path.to_owned(),
        rows,
        columns,
        keys: Keys {
            place: keys.map_or(Place::None, Place::Read),
            column,
            left_out,
        },
        body: Body::Encoded(Box::new(cursor)),
    })
}

/// The rows of all groups, which the file's own count must equal.
fn rows_of(path: &Path, metadata: &ParquetMetaData) -> Result<u64, FileError> {
    let counts = metadata.row_groups().iter().map(|group| group.num_rows());
    let sum = counts.map(u64::try_from).try_fold(0u64, |sum, rows| {
        rows.ok().and_then(|rows| sum.checked_add(rows))
    });
    let told = u64::try_from(metadata.file_metadata().num_rows()).ok();
    sum.filter(|sum| told == Some(*sum)).ok_or_else(|| {
        let why = "its row groups do not have the rows that it says";
        FileError::malformed(path, "parquet", why)
    })
}

/// What an export of this program notes of its planes.
fn notes(metadata: &ParquetMetaData) -> Vec<PlaneNote> {
    let all = metadata.file_metadata().key_value_metadata();
    let mut all = all.into_iter().flatten();
    let note = all.find(|pair| pair.key == PLANES);
    let text = note.and_then(|pair| pair.value.as_deref());
    // A note that says nothing sensible is nobody's: the types of the columns count.
    text.and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

/// The dtype of a leaf and how many values a row has of it.
fn choose(
    path: &Path,
    file: &SerializedFileReader<std::fs::File>,
    leaf: Leaf,
    notes: &[PlaneNote],
    wanted: &Wanted<'_>,
    at: usize,
) -> Result<Chosen, FileError> {
    let unsuitable =
        |why: String| FileError::unsuitable(path, format!("column '{}' {why}", leaf.name));
    let elements = |why: String| unsuitable(format!("has elements that {why}"));
    let written = &leaf.written;
    let none = || Element::Other.row_dtype(written, None);
    let encoding = leaf
        .encoding
        .ok_or_else(|| none().err().unwrap_or_default());
    let encoding = encoding.map_err(elements)?;
    if leaf.max_rep > 1 {
        return Err(unsuitable(
            "has lists of lists; rows are one list each".into(),
        ));
    }
    let dtype = match (leaf.element, encoding, wanted.dtype) {
        // Binary values are whole rows: any dtype may be in them.
        (Element::Untyped(_), Encoding::Fixed(bytes), Some(asked)) => {
            let whole = bytes.is_multiple_of(asked.bytes() as usize);
            whole
                .then_some(asked)
                .ok_or_else(|| unsuitable(format!("is {written}, no whole number of {asked}")))?
        }
        (Element::Untyped(_), _, None) => {
            let why = format!("is {written}, bytes without a type: say which by --dtype");
            return Err(unsuitable(why));
        }
        (element, _, asked) => {
            wanted
                .plane_of(element, written, asked)
                .map_err(elements)?
                .0
        }
    };
    let note = notes.iter().find(|note| note.name == leaf.name);
    let values = match leaf.max_rep {
        0 => 1,
        _ => match first_length(file, &leaf).map_err(damaged(path))? {
            Some(length) => length,
            None => note
                .map(|note| note.dim as usize)
                .ok_or_else(|| unsuitable("has no row that would tell how long rows are".into()))?,
        },
    };
    width_of(path, &format!("column '{}'", leaf.name), values as u64)?;
    Ok(Chosen {
        encoding,
        values,
        at,
        dtype,
        leaf,
    })
}

/// How long the first list of a column is; `None` without rows.
fn first_length(
    file: &SerializedFileReader<std::fs::File>,
    leaf: &Leaf,
) -> parquet::errors::Result<Option<usize>> {
    use parquet::column::reader::ColumnReader;
    let mut groups = file.metadata().row_groups().iter();
    let Some(group) = groups.position(|group| group.num_rows() > 0) else {
        return Ok(None);
    };
    let column = file.get_row_group(group)?.get_column_reader(leaf.index)?;
    let (mut defs, mut reps) = (Vec::new(), Vec::new());
    let (d, r) = (Some(&mut defs), Some(&mut reps));
    // The crate's readers differ by type only.
    let (_, values, _) = match column {
        ColumnReader::FloatColumnReader(mut c) => c.read_records(1, d, r, &mut Vec::new())?,
        ColumnReader::DoubleColumnReader(mut c) => c.read_records(1, d, r, &mut Vec::new())?,
        ColumnReader::Int32ColumnReader(mut c) => c.read_records(1, d, r, &mut Vec::new())?,
        ColumnReader::Int64ColumnReader(mut c) => c.read_records(1, d, r, &mut Vec::new())?,
        ColumnReader::FixedLenByteArrayColumnReader(mut c) => {
            c.read_records(1, d, r, &mut Vec::new())?
        }
        _ => (0, 0, 0),
    };
    Ok(Some(values))
}

fn fault(path: &Path, of: &Chosen, fault: Fault) -> FileError {
    let name = &of.leaf.name;
    match fault {
        Fault::Damaged(why) => {
            FileError::malformed(path, "parquet", format!("column '{name}' {why}"))
        }
        Fault::Unsuitable(why) if of.encoding.is_key() => {
            let why = format!("column '{name}' {why}: every row needs a key, or say --no-keys");
            FileError::unsuitable(path, why)
        }
        Fault::Unsuitable(why) => FileError::unsuitable(path, format!("column '{name}' {why}")),
    }
}

fn form_of(plane: &Chosen) -> Form {
    match plane.encoding {
        Encoding::Double => Form::Double,
        _ => Form::Plain,
    }
}

fn columns(path: &Path, chosen: &[Chosen]) -> Result<Vec<Column>, FileError> {
    let column = |one: &Chosen| {
        let elements = match form_of(one) {
            Form::Double => one.values as u64,
            _ => one.row_bytes() as u64 / u64::from(one.dtype.bytes()),
        };
        Ok(Column {
            form: form_of(one),
            name: one.leaf.name.clone(),
            dtype: one.dtype,
            width: width_of(path, &format!("column '{}'", one.leaf.name), elements)?,
        })
    };
    chosen.iter().map(column).collect()
}

impl Decoder for Cursor {
    fn read(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError> {
        let path = self.path.clone();
        guarded(&path, || self.read_unguarded(first, out))
    }
}

impl Cursor {
    fn new(
        path: &Path,
        file: SerializedFileReader<std::fs::File>,
        leaves: Vec<Chosen>,
        row_bytes: usize,
    ) -> Self {
        Self {
            path: path.to_owned(),
            file,
            leaves,
            row_bytes,
            next: 0,
            group: 0,
            readers: Vec::new(),
            left: 0,
        }
    }

    /// Decodes everything once. Returns the keys where there is a leaf of them.
    fn check(&mut self, rows: u64, keys: Option<Chosen>) -> Result<Option<RowKeys>, FileError> {
        if let Some(of) = keys.as_ref().filter(|keys| keys.leaf.element.is_text()) {
            if !self.leaves.is_empty() {
                self.check(rows, None)?;
            }
            return self.strings(of).map(RowKeys::of_strings).map(Some);
        }
        let keyed = keys.is_some();
        let (values, stride) = (self.row_bytes, self.row_bytes + if keyed { 8 } else { 0 });
        self.leaves.extend(keys);
        self.row_bytes = stride;
        let mut found = Vec::new();
        let mut piece = Vec::new();
        let piece_rows = (PARQUET_PIECE_BYTES / stride).max(1) as u64;
        let mut first = 0;
        while first < rows {
            let count = piece_rows.min(rows - first);
            piece.resize(count as usize * stride, 0);
            self.read_unguarded(first, &mut piece)?;
            if keyed {
                let keys = piece.chunks_exact(stride).map(|row| &row[values..]);
                found.extend(keys.map(|key| {
                    u64::from_le_bytes(key.try_into().expect("8 B of the row are its key's"))
                }));
            }
            first += count;
        }
        if keyed {
            self.leaves.pop();
        }
        self.row_bytes = values;
        self.rewind();
        Ok(keyed.then(|| found.into()))
    }

    /// All values of a column of strings.
    fn strings(&self, of: &Chosen) -> Result<Vec<String>, FileError> {
        let (path, mut ids) = (&self.path, Vec::new());
        for group in 0..self.file.num_row_groups() {
            let group = self.file.get_row_group(group).map_err(damaged(path))?;
            let column = group
                .get_column_reader(of.leaf.index)
                .map_err(damaged(path))?;
            let mut reader = get_typed_column_reader::<ByteArrayType>(column);
            let mut left = group.metadata().num_rows() as usize;
            while left > 0 {
                let rows = left.min(PARQUET_PIECE_BYTES / size_of::<String>());
                let read = values(&mut reader, of, ids.len() as u64, rows);
                for id in read.map_err(|why| fault(path, of, why))? {
                    ids.push(id.as_utf8().map_err(damaged(path))?.to_owned());
                }
                left -= rows;
            }
        }
        Ok(ids)
    }

    fn rewind(&mut self) {
        (self.next, self.group, self.left) = (0, 0, 0);
        self.readers.clear();
    }

    fn read_unguarded(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError> {
        if first < self.next {
            self.rewind();
        }
        if first > self.next {
            self.skip(first - self.next)?;
        }
        let mut done = 0;
        while done < out.len() {
            self.enter()?;
            let piece_rows = (PARQUET_PIECE_BYTES / self.row_bytes).max(1);
            let rows = ((out.len() - done) / self.row_bytes)
                .min(piece_rows)
                .min(usize::try_from(self.left).unwrap_or(usize::MAX));
            let piece = &mut out[done..done + rows * self.row_bytes];
            for (reader, leaf) in self.readers.iter_mut().zip(&self.leaves) {
                reader
                    .read(leaf, self.next, rows, self.row_bytes, piece)
                    .map_err(|fault| self::fault(&self.path, leaf, fault))?;
            }
            done += piece.len();
            self.next += rows as u64;
            self.left -= rows as u64;
        }
        Ok(())
    }

    fn skip(&mut self, rows: u64) -> Result<(), FileError> {
        let piece_rows = (PARQUET_PIECE_BYTES / self.row_bytes).max(1) as u64;
        let mut left = rows;
        while left > 0 {
            let count = left.min(piece_rows);
            let mut piece = vec![0; count as usize * self.row_bytes];
            self.read_unguarded(self.next, &mut piece)?;
            left -= count;
        }
        Ok(())
    }

    /// Goes to the row group that has the next row.
    fn enter(&mut self) -> Result<(), FileError> {
        while self.left == 0 {
            let group = self
                .file
                .get_row_group(self.group)
                .map_err(damaged(&self.path))?;
            self.left = group.metadata().num_rows().unsigned_abs(); // counted when opened
            self.group += 1;
            let open = |leaf: &Chosen| {
                let column = group.get_column_reader(leaf.leaf.index)?;
                Ok(LeafReader::new(leaf.encoding, column))
            };
            let readers: parquet::errors::Result<_> = self.leaves.iter().map(open).collect();
            self.readers = readers.map_err(damaged(&self.path))?;
        }
        Ok(())
    }
}
