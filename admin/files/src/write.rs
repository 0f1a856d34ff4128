//! Writing rows, in every format.

use std::path::{Path, PathBuf};

use mneme_proto::table_options::RowSeed;
use zerocopy::IntoBytes;

use super::pending::Pending;
use super::rows::{CATCH_UP, KEYS, ROW_SEED, VALUES, count_rows};
use super::zip::Written as Member;
use super::{Column, FileError, Form, Format, KeyColumn, RowKeys, element, npy, safetensors, zip};

impl KeyColumn {
    /// The npy header of the key array, and the size of one key in bytes.
    fn npy(self, rows: u64, is_signed: bool) -> Option<(Vec<u8>, usize)> {
        match self {
            Self::None => None,
            Self::Integers if is_signed => Some((npy::write("<i8", &[rows]), 8)),
            Self::Integers => Some((npy::write("<u8", &[rows]), 8)),
            Self::Strings(most) => Some((npy::write(&format!("<U{most}"), &[rows]), 4 * most)),
        }
    }
}

/// Encodes keys as elements of `width` bytes. Strings are padded with zeros, and are UTF-32 if
/// `wide` is set.
fn key_bytes(keys: &RowKeys, width: usize, wide: bool) -> Result<Vec<u8>, String> {
    let Some(ids) = &keys.strings else {
        return Ok(keys.numbers.as_bytes().to_vec());
    };
    let mut bytes = Vec::with_capacity(ids.len() * width);
    for (id, count) in ids.iter().zip(1..) {
        if id.ends_with('\0') {
            return Err(format!(
                "id {id:?} ends in a zero byte, which only .parquet keeps"
            ));
        }
        if wide {
            bytes.extend(id.chars().flat_map(|c| u32::from(c).to_le_bytes()));
        } else {
            bytes.extend(id.bytes());
        }
        bytes.resize(count * width, 0);
    }
    Ok(bytes)
}

/// A file of rows being written, in order.
#[derive(Debug)]
pub struct RowWriter(Writer);

#[derive(Debug)]
enum Writer {
    Positioned(Box<PositionedWriter>),
    #[cfg(feature = "parquet")]
    Parquet(Box<super::parquet::Writer>),
}

/// A writer for formats in which each row's offset is known in advance.
#[derive(Debug)]
struct PositionedWriter {
    values: Pending,
    /// The separate file for keys, which npy needs.
    key_file: Option<Pending>,
    keys: Option<Slot>,
    columns: Vec<Slot>,
    /// The last members of an npz file, which note the seed and the rule of the optimizer state.
    notes: Vec<Slot>,
    rows_written: u64,
    /// Whether the arrays are members of a zip container.
    zipped: bool,
}

/// The location of one array in the file.
#[derive(Debug)]
struct Slot {
    name: String,
    /// The offset of its first row.
    start: u64,
    row_bytes: usize,
    /// The array's size as a member of a zip container, including its npy header.
    member_bytes: u64,
    crc: crc32fast::Hasher,
}

/// The file that keys go to when `values` is an npy file: `rows.npy` has `rows.keys.npy`.
#[must_use]
pub fn keys_path(values: &Path) -> PathBuf {
    values.with_extension("keys.npy")
}

impl RowWriter {
    /// Creates a writer for `rows` rows of `columns`, with a key column of the kind `keyed`. The
    /// extension of `path` selects the format.
    ///
    /// # Errors
    /// [`FileError`] for an unknown format, columns that the format cannot hold, or an I/O error.
    pub fn create(
        path: &Path,
        columns: &[Column],
        rows: u64,
        keyed: KeyColumn,
    ) -> Result<Self, FileError> {
        Self::create_seeded(path, columns, rows, keyed, None)
    }

    /// As [`RowWriter::create`], and also stores the seed of the table's row initializer in the
    /// file. An npy file cannot hold a seed.
    ///
    /// # Errors
    /// As [`RowWriter::create`].
    pub fn create_seeded(
        path: &Path,
        columns: &[Column],
        rows: u64,
        keyed: KeyColumn,
        seed: Option<RowSeed>,
    ) -> Result<Self, FileError> {
        Self::create_noted(path, columns, rows, (keyed, false), seed, None)
    }

    /// As [`RowWriter::create_seeded`], with more notes for the metadata of a safetensors or
    /// parquet file. An npz file keeps only [`CATCH_UP`]. The flag in `keys` says whether integer
    /// keys are signed.
    #[doc(hidden)]
    pub fn create_noted(
        path: &Path,
        columns: &[Column],
        rows: u64,
        keys: (KeyColumn, bool),
        seed: Option<RowSeed>,
        more: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Result<Self, FileError> {
        let (keyed, _) = keys;
        let format = Format::of(path)?;
        let notes = seed.map(|seed| (ROW_SEED, seed.to_string()));
        let notes = &Vec::from_iter(notes.into_iter().chain(more));
        if format == Format::Npy && columns.iter().any(Column::is_state) {
            let why = "optimizer state needs FILE.safetensors, .npz or .parquet";
            return Err(FileError::unsuitable(path, why));
        }
        if keyed != KeyColumn::None
            && format != Format::Npy
            && columns.iter().any(|c| c.name == KEYS)
        {
            let why = "a plane named 'keys' would collide with the key column: export to .npy";
            return Err(FileError::unsuitable(path, why));
        }
        let is_plane = |name: &str| columns.iter().any(|c| !c.is_state() && c.name == name);
        if let Some(part) = columns.iter().find(|c| c.is_state() && is_plane(&c.name)) {
            let name = &part.name;
            let why = format!("a plane named '{name}' has the name of optimizer state");
            return Err(FileError::unsuitable(path, why));
        }
        let positioned = match format {
            Format::Safetensors => PositionedWriter::safetensors(path, columns, rows, keys, notes),
            Format::Npy => PositionedWriter::npy(path, columns, rows, keys),
            Format::Npz => PositionedWriter::npz(path, columns, rows, keys, seed, notes),
            #[cfg(feature = "parquet")]
            Format::Parquet => {
                let writer = super::parquet::Writer::create(path, columns, keys, notes)?;
                return Ok(Self(Writer::Parquet(Box::new(writer))));
            }
            #[cfg(not(feature = "parquet"))]
            Format::Parquet => Err(super::no_parquet(path)),
            _ => {
                let why = "rows are exported to FILE.safetensors, .npy, .npz or .parquet";
                Err(FileError::unsuitable(path, why))
            }
        };
        positioned.map(|positioned| Self(Writer::Positioned(Box::new(positioned))))
    }

    /// Appends whole rows, and their keys if the file has a key column.
    ///
    /// # Errors
    /// [`FileError::Io`].
    ///
    /// # Panics
    /// If keys and rows are not equally many, or not those that the file was created for.
    pub fn write(&mut self, keys: &RowKeys, rows: &[u8]) -> Result<(), FileError> {
        match &mut self.0 {
            Writer::Positioned(positioned) => positioned.write(keys, rows),
            #[cfg(feature = "parquet")]
            Writer::Parquet(writer) => writer.write(keys, rows),
        }
    }

    /// Syncs the file and any separate key file, renames them to their final paths, and returns
    /// those.
    ///
    /// # Errors
    /// [`FileError::Io`]. Existing files of these names are then unchanged.
    pub fn finish(self) -> Result<Vec<PathBuf>, FileError> {
        match self.0 {
            Writer::Positioned(positioned) => positioned.finish(),
            #[cfg(feature = "parquet")]
            Writer::Parquet(writer) => writer.finish(),
        }
    }
}

impl Slot {
    fn new(name: &str, start: u64, row_bytes: usize) -> Self {
        Self {
            name: name.to_owned(),
            start,
            row_bytes,
            member_bytes: 0,
            crc: crc32fast::Hasher::new(),
        }
    }

    /// Writes this array's part of some rows. `first` is the index of the first of these rows.
    fn write(
        &mut self,
        file: &Pending,
        first: u64,
        bytes: &[u8],
        zipped: bool,
    ) -> Result<(), FileError> {
        if zipped {
            self.crc.update(bytes);
        }
        file.write(self.start + first * self.row_bytes as u64, bytes)
    }
}

impl PositionedWriter {
    fn safetensors(
        path: &Path,
        columns: &[Column],
        rows: u64,
        (keyed, is_signed): (KeyColumn, bool),
        notes: &[(&str, String)],
    ) -> Result<Self, FileError> {
        // The keys come first, so that their 8 B elements start at a multiple of 8.
        let (name, dtype, shape, width) = match keyed {
            KeyColumn::Strings(most) => {
                let width = most.next_multiple_of(8);
                let shape = vec![rows, width as u64];
                (safetensors::STRING_IDS, "U8", shape, width)
            }
            _ if is_signed => (KEYS, "I64", vec![rows], 8),
            _ => (KEYS, "U64", vec![rows], 8),
        };
        let keyed = keyed != KeyColumn::None;
        let bytes = rows * width as u64;
        let keys = keyed.then_some(safetensors::Written {
            name,
            dtype,
            shape,
            bytes,
        });
        let planes = columns.iter().map(|column| safetensors::Written {
            name: &column.name,
            dtype: match column.form {
                Form::Count => "U32",
                _ => element::safetensors_word(column.dtype),
            },
            shape: vec![rows, u64::from(column.width)],
            bytes: rows * column.bytes() as u64,
        });
        let tensors: Vec<_> = keys.into_iter().chain(planes).collect();
        let (header, starts) = safetensors::write(&tensors, notes);
        let of_columns = &starts[usize::from(keyed)..];
        let slots = of_columns
            .iter()
            .zip(columns)
            .map(|(&start, column)| Slot::new(&column.name, start, column.bytes()));
        Ok(Self {
            columns: slots.collect(),
            keys: keyed.then(|| Slot::new(KEYS, starts[0], width)),
            ..Self::empty(Pending::create(path, &header)?)
        })
    }

    fn npy(
        path: &Path,
        columns: &[Column],
        rows: u64,
        (keyed, is_signed): (KeyColumn, bool),
    ) -> Result<Self, FileError> {
        let dtype = columns[0].dtype;
        if columns.iter().any(|c| c.dtype != dtype) {
            let why = "an npy file holds one dtype, the table's planes have several: export to \
                       .safetensors";
            return Err(FileError::unsuitable(path, why));
        }
        let width = columns.iter().map(|c| u64::from(c.width)).sum();
        let header = npy::write(element::npy_descr(dtype), &[rows, width]);
        let row_bytes = columns.iter().map(Column::bytes).sum();
        let mut positioned = Self::empty(Pending::create(path, &header)?);
        positioned.columns = vec![Slot::new(VALUES, header.len() as u64, row_bytes)];
        if let Some((header, width)) = keyed.npy(rows, is_signed) {
            positioned.key_file = Some(Pending::create(&keys_path(path), &header)?);
            positioned.keys = Some(Slot::new(KEYS, header.len() as u64, width));
        }
        Ok(positioned)
    }

    fn npz(
        path: &Path,
        columns: &[Column],
        rows: u64,
        (keyed, is_signed): (KeyColumn, bool),
        seed: Option<RowSeed>,
        notes: &[(&str, String)],
    ) -> Result<Self, FileError> {
        let mut positioned = Self::empty(Pending::create(path, &[])?);
        positioned.zipped = true;
        let mut end = 0;
        let mut slot = |name: &str, header: Vec<u8>, row_bytes: usize| {
            let member_bytes = header.len() as u64 + rows * row_bytes as u64;
            let mut slot = Slot::new(name, 0, row_bytes);
            slot.member_bytes = member_bytes;
            slot.crc.update(&header);
            let start = end + slot.member().header_bytes();
            positioned.values.write(start, &header)?;
            slot.start = start + header.len() as u64;
            end = start + member_bytes;
            Ok(slot)
        };
        if let Some((header, width)) = keyed.npy(rows, is_signed) {
            positioned.keys = Some(slot(KEYS, header, width)?);
        }
        for column in columns {
            let shape = [rows, u64::from(column.width)];
            let header = match column.form {
                Form::Count => npy::write("<u4", &shape),
                _ => npy::write(element::npy_descr(column.dtype), &shape),
            };
            positioned
                .columns
                .push(slot(&column.name, header, column.bytes())?);
        }
        if let Some(RowSeed { seed, salt }) = seed {
            let mut whole = npy::write("<u8", &[2]);
            whole.extend_from_slice([seed, salt].as_bytes());
            positioned.notes.push(slot(ROW_SEED, whole, 0)?);
        }
        if notes.iter().any(|(name, _)| *name == CATCH_UP) {
            let empty = npy::write("<u8", &[0]);
            positioned.notes.push(slot(CATCH_UP, empty, 0)?);
        }
        Ok(positioned)
    }

    fn empty(values: Pending) -> Self {
        Self {
            values,
            key_file: None,
            keys: None,
            columns: Vec::new(),
            notes: Vec::new(),
            rows_written: 0,
            zipped: false,
        }
    }

    fn write(&mut self, keys: &RowKeys, rows: &[u8]) -> Result<(), FileError> {
        let stride: usize = self.columns.iter().map(|slot| slot.row_bytes).sum();
        let count = count_rows(keys, self.keys.is_some(), rows, stride);
        let first = self.rows_written;
        if let Some(slot) = &mut self.keys {
            let is_numpy = self.zipped || self.key_file.is_some();
            let bytes = key_bytes(keys, slot.row_bytes, is_numpy)
                .map_err(|why| FileError::unsuitable(self.values.path(), why))?;
            let file = self.key_file.as_ref().unwrap_or(&self.values);
            slot.write(file, first, &bytes, self.zipped)?;
        }
        if let [slot] = &mut self.columns[..] {
            slot.write(&self.values, first, rows, self.zipped)?;
        } else {
            let mut at = 0;
            for slot in &mut self.columns {
                let column: Vec<u8> = rows
                    .chunks_exact(stride)
                    .flat_map(|row| &row[at..at + slot.row_bytes])
                    .copied()
                    .collect();
                slot.write(&self.values, first, &column, self.zipped)?;
                at += slot.row_bytes;
            }
        }
        self.rows_written += count as u64;
        Ok(())
    }

    fn finish(self) -> Result<Vec<PathBuf>, FileError> {
        if self.zipped {
            let mut members = Vec::new();
            let mut end = 0;
            for slot in self.keys.iter().chain(&self.columns).chain(&self.notes) {
                let member = slot.member();
                self.values.write(end, &member.header())?;
                end += member.header_bytes() + member.bytes;
                members.push(member);
            }
            self.values.write(end, &zip::end(&members, end))?;
        }
        match self.key_file {
            Some(keys) => Ok(self.values.finish_with(keys)?.into()),
            None => Ok(vec![self.values.finish()?]),
        }
    }
}

impl Slot {
    /// The array as a zip member. Its checksum is complete once all rows are written.
    fn member(&self) -> Member {
        Member {
            name: format!("{}.npy", self.name),
            bytes: self.member_bytes,
            crc: self.crc.clone().finalize(),
        }
    }
}
