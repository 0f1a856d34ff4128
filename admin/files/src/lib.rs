//! Files of rows: every format is read and written here, in bounded pieces.
//!
//! | format | read | written |
//! |---|---|---|
//! | safetensors, one file or several with an index | `safetensors`, `sharded`, `checkpoint` | `write` |
//! | npy, npz | `npy`, `npz` in a `zip` container | `write` |
//! | parquet (cargo feature) | `parquet` | `parquet` |
//! | HugeCTR's folders | `hugectr` | |
//! | raw rows with a manifest | `raw` | |
//! | word2vec, GloVe, CSV, TSV | `text` | |
//!
//! Most formats are arrays (`array`) of elements (`element`) at known places; `tensors` chooses
//! those that make up the rows. Formats with columns share one rule for keys and values,
//! [`columns`], and one reader of vectors in text, [`cells`]. `folder` lists the parts of a folder.
//! A [`delta`] holds the rows that differ between two snapshots.
//!
//! A file is checked as a whole (header, shapes, dtypes, sizes, overlaps, holes, checksums) when it
//! is opened, before anybody has stored a row of it; after that its rows are streamed. This crate
//! knows nothing of clusters: `mneme_admin` and the command line call this crate. One chunk of rows
//! is in memory. Keys go to a `spool`, and through the `sorter` where their order or their
//! duplicates matter.

#![forbid(unsafe_code)]

#[cfg(target_endian = "big")]
compile_error!("rows are little-endian, and floats are copied into them as they lie in memory");

mod array;
mod array_columns;
mod bad_rows;
mod cast;
pub mod cells;
mod checkpoint;
mod checkpoint_writer;
pub mod columns;
pub mod delta;
mod duplicates;
mod element;
#[cfg_attr(not(feature = "parquet"), allow(dead_code))]
mod folder;
pub mod fuzz;
mod hugectr;
mod json;
pub mod limits;
mod npy;
mod npz;
mod options;
mod order;
#[cfg(feature = "parquet")]
mod parquet;
mod pending;
mod raw;
mod read_ahead;
mod row_keys;
mod rows;
mod safetensors;
mod sharded;
mod sorter;
mod spool;
mod state;
mod tensors;
mod text;
mod write;
mod zip;

use std::path::{Path, PathBuf};

use mneme_proto::schema::{Dtype, KeyType, Plane};
use mneme_proto::table_options::RowSeed;

pub use checkpoint::Checkpoint;
pub use columns::{KeysFrom, column_of_keys};
pub use duplicates::{DuplicateKeys, KeysError, OnDuplicate, keep_mask};
pub use folder::table_markers;
pub use json::read_json;
pub use options::{ReadOptions, Wanted};
pub use read_ahead::read_ahead;
pub use row_keys::{KeyColumn, RowKeys};
pub use rows::{CATCH_UP, RowFile, Selection};
pub use write::RowWriter;
#[doc(hidden)]
pub use {
    checkpoint_writer::{CheckpointWriter, RowTensors},
    duplicates::{Dropped, find_duplicates},
    element::has_npy_type,
    row_keys::{is_padded, padded_warning},
    sorter::{Order, Sorter},
    spool::{Entry, Spool, SpoolReader},
};

#[cfg(feature = "parquet")]
use self::parquet::keys_of as parquet_keys;
use array::InputFile;

/// Why a file cannot be read or written. The message is one line: the file, the fault, the remedy.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An I/O error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// Not a file of its format, or a damaged one.
    #[error("{} is not a valid {format} file: {why}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The format that it was taken for.
        format: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// The file is valid, but does not hold rows that a table accepts.
    #[error("{}: {why}", path.display())]
    Unsuitable {
        /// The file.
        path: PathBuf,
        /// What was found, what is wanted.
        why: String,
    },
}

impl FileError {
    fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self + '_ {
        move |source| Self::Io {
            path: path.to_owned(),
            source,
        }
    }

    fn malformed(path: &Path, format: &'static str, why: impl Into<String>) -> Self {
        Self::Malformed {
            path: path.to_owned(),
            format,
            why: why.into(),
        }
    }

    fn unsuitable(path: &Path, why: impl Into<String>) -> Self {
        Self::Unsuitable {
            path: path.to_owned(),
            why: why.into(),
        }
    }
}

/// A file format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// <https://huggingface.co/docs/safetensors>
    Safetensors,
    /// Several safetensors files with an index.
    SafetensorsIndex,
    /// <https://numpy.org/doc/stable/reference/generated/numpy.lib.format.html>
    Npy,
    /// <https://numpy.org/doc/stable/reference/generated/numpy.savez.html>
    Npz,
    /// Apache Parquet.
    Parquet,
    /// A folder of HugeCTR.
    HugeCtr,
    /// A manifest beside raw rows.
    Manifest,
    /// A folder of parquet files.
    Parts,
    /// Word vectors as text.
    Words,
    /// Word vectors of word2vec's binary form.
    WordsBinary,
    /// CSV or TSV.
    Delimited,
}

/// The manifest of a folder of raw rows.
const MANIFEST: &str = "manifest.json";

/// The index of a folder of safetensors files.
const INDEX: &str = "model.safetensors.index.json";

/// The only safetensors file of a folder.
const MODEL: &str = "model.safetensors";

impl Format {
    /// The format that a file's name stands for.
    ///
    /// # Errors
    /// [`FileError::Unsuitable`] naming the formats there are.
    pub fn of(path: &Path) -> Result<Self, FileError> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let of_name = [
            (".safetensors", Self::Safetensors),
            (".safetensors.index.json", Self::SafetensorsIndex),
            (".npy", Self::Npy),
            (".npz", Self::Npz),
            (".parquet", Self::Parquet),
            (".json", Self::Manifest),
        ];
        let streamed = [
            (".txt", Self::Words),
            (".vec", Self::Words),
            (".emb", Self::Words),
            (".bin", Self::WordsBinary),
            (".csv", Self::Delimited),
            (".tsv", Self::Delimited),
        ];
        let name = name.to_ascii_lowercase();
        let unpacked = name.strip_suffix(".gz").unwrap_or(&name);
        let found = of_name.into_iter().find(|(end, _)| name.ends_with(end));
        let is_streamed = |(end, _): &(&str, Self)| unpacked.ends_with(end);
        let found = found.or_else(|| streamed.into_iter().find(is_streamed));
        found.map(|(_, format)| format).ok_or_else(|| {
            let why = "its extension is not that of a known format: use FILE.safetensors, .npy, \
                       .npz, .parquet, or to import also .csv, .tsv, .txt, .vec, .emb, .bin, a \
                       .safetensors.index.json, a manifest FILE.json or a folder";
            FileError::unsuitable(path, why)
        })
    }

    /// Detects the format of an existing file or folder, and returns it with the file to open.
    fn of_existing(path: &Path) -> Result<(Self, PathBuf), FileError> {
        let about = std::fs::metadata(path).map_err(FileError::io(path))?;
        if about.is_file() {
            // Hive's parts have no extension, and pandas suggests `.parquet.gzip`.
            return match Self::of(path) {
                Err(_) if folder::has_parquet_magic(path) => Ok((Self::Parquet, path.to_owned())),
                named => Ok((named?, path.to_owned())),
            };
        }
        if !about.is_dir() {
            let why = "it is neither a file nor a folder: reading needs random access, so save the \
                       stream to a file first";
            return Err(FileError::unsuitable(path, why));
        }
        let inside = [
            (INDEX, Self::SafetensorsIndex),
            (MODEL, Self::Safetensors),
            (MANIFEST, Self::Manifest),
        ];
        for (name, format) in inside {
            let file = path.join(name);
            if file.is_file() {
                return Ok((format, file));
            }
        }
        if path.join(hugectr::KEY_FILE).is_file() {
            return Ok((Self::HugeCtr, path.to_owned()));
        }
        Ok((Self::Parts, path.to_owned()))
    }
}

/// Returns the paths of the files that the safetensors index or manifest at `path` refers to. The
/// list is empty if `path` is invalid or of another format.
#[must_use]
pub fn named_files(path: &Path) -> Vec<PathBuf> {
    let names = match Format::of(path) {
        Ok(Format::SafetensorsIndex) => sharded::file_names(path),
        Ok(Format::Manifest) => raw::file_names(path),
        _ => None,
    };
    let mut names = names.unwrap_or_default();
    names.retain(|name| sharded::is_plain_name(name));
    names.sort();
    names.dedup();
    names.iter().map(|name| path.with_file_name(name)).collect()
}

/// The fault of a folder with two checkpoints, as transformers leaves when it saves over one.
#[doc(hidden)]
#[must_use]
pub fn unlisted_model(folder: &Path) -> Option<String> {
    let (model, index) = (folder.join(MODEL), folder.join(INDEX));
    (model.is_file() && index.is_file() && !named_files(&index).contains(&model)).then(|| {
        format!(
            "{} has two checkpoints: mneme reads {INDEX}, but transformers reads {MODEL}: move \
             the older one away",
            folder.display()
        )
    })
}

/// Refuses to guess which of a folder's two checkpoints is meant.
///
/// # Errors
/// [`FileError::Unsuitable`].
#[doc(hidden)]
pub fn check_one_model(folder: &Path) -> Result<(), FileError> {
    if unlisted_model(folder).is_none() {
        return Ok(());
    }
    let why = format!(
        "it has two checkpoints, {INDEX} and {MODEL}: name one of those files, or move the older \
         one away"
    );
    Err(FileError::unsuitable(folder, why))
}

/// The value of the key `name` in the metadata of a safetensors or parquet file.
#[doc(hidden)]
pub fn note(path: &Path, name: &str) -> Result<Option<String>, FileError> {
    match Format::of_existing(path)? {
        (Format::Safetensors, file) => safetensors::note(&file, name),
        #[cfg(feature = "parquet")]
        (Format::Parquet, file) => parquet::note(&file, name),
        #[cfg(not(feature = "parquet"))]
        (Format::Parquet, file) => Err(no_parquet(&file)),
        _ => Ok(None),
    }
}

/// Opens a file or folder, checks it as a whole, and chooses what makes up its rows.
///
/// # Errors
/// [`FileError`] when the file is damaged, or does not hold the rows that are wanted.
pub fn open(path: &Path, wanted: &Wanted<'_>) -> Result<RowFile, FileError> {
    open_with(path, &(*wanted).into())
}

/// As [`open`], with further options.
///
/// # Errors
/// [`FileError`] when the file is damaged, or does not hold the rows that are wanted.
pub fn open_with(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let (format, file) = Format::of_existing(path)?;
    check_one_model(path)?;
    let mut rows = open_as(format, path, &file, options)?;
    if !options.state.is_empty() && !rows.columns.iter().any(Column::is_state) {
        return Err(FileError::unsuitable(path, state::NONE));
    }
    if rows.selection.files.is_empty() {
        rows.selection.files.push(file);
    }
    let is_text = matches!(format, Format::Words | Format::Delimited);
    let of_text = options.dtype.or(options.text_dtype).filter(|_| is_text);
    let defers = options.defers_cast && options.cast.is_some();
    rows.converted(options.cast.or(of_text), defers)?
        .without_skipped()
}

fn open_as(
    format: Format,
    path: &Path,
    file: &Path,
    options: &ReadOptions<'_>,
) -> Result<RowFile, FileError> {
    let alone = |word: &str| {
        let option = match (options.tensor, options.values) {
            (None, []) => return Ok(()),
            (None, _) => "--values",
            (Some(_), _) => "--tensor",
        };
        let why = format!("{word} has no names to choose by: leave {option} out");
        Err(FileError::unsuitable(path, why))
    };
    let tensors = |arrays: Vec<array::Array>| RowFile::of_arrays(path, &arrays, options, false);
    let has_arrays = [Format::Safetensors, Format::SafetensorsIndex, Format::Npz];
    if options.beside.is_some() && !has_arrays.contains(&format) {
        let why = "rows from two tensors need a safetensors or npz file";
        return Err(FileError::unsuitable(path, why));
    }
    match format {
        Format::Safetensors => {
            let mut rows = tensors(safetensors::arrays(file)?)?;
            if !options.state.is_empty() {
                let seed = safetensors::note(file, rows::ROW_SEED)?;
                rows.selection.row_seed = seed.and_then(|text| text.parse().ok());
                rows.selection.catches_up = safetensors::note(file, CATCH_UP)?.is_some();
            }
            Ok(rows)
        }
        Format::SafetensorsIndex => {
            let only = options.values.first().filter(|_| options.values.len() == 1);
            let mut wanted = options.wanted;
            wanted.tensor = wanted.tensor.or(only.map(String::as_str));
            tensors(sharded::arrays(file, &wanted)?)
        }
        Format::Npz => open_npz(path, options),
        Format::Npy => alone("an npy file").and_then(|()| tensors(vec![npy_array(file)?])),
        #[cfg(feature = "parquet")]
        Format::Parquet => parquet::open(file, options),
        #[cfg(not(feature = "parquet"))]
        Format::Parquet => Err(no_parquet(file)),
        Format::Parts => open_parts(path, options),
        Format::Delimited => text::delimited::open(path, options),
        Format::Words => {
            alone("a file of word vectors")?;
            text::words::text(path, options)?.checked(&Wanted {
                dtype: None,
                ..options.wanted
            })
        }
        Format::WordsBinary => {
            alone("a file of word vectors")?;
            text::words::binary(path, options)?.checked(options)
        }
        Format::HugeCtr => {
            alone("a HugeCTR folder").and_then(|()| hugectr::open(file)?.checked(options))
        }
        Format::Manifest => alone("a manifest").and_then(|()| raw::open(file)?.checked(options)),
    }
}

fn open_npz(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let mut arrays = npz::arrays(path)?;
    let mut take = |is_wanted: fn(&array::Array) -> bool| {
        let at = arrays.iter().position(is_wanted)?;
        Some(arrays.remove(at))
    };
    let seed = take(|array| array.name == rows::ROW_SEED && array.shape == [2]);
    let seed = seed.map(|own| own.read_keys()?.into_keys()).transpose()?;
    let mark = take(|array| array.name == CATCH_UP);
    let mut rows = match array_columns::open(path, &arrays, options)? {
        Some(rows) => rows,
        None => RowFile::of_arrays(path, &arrays, options, true)?,
    };
    rows.selection.catches_up = mark.is_some();
    rows.selection.row_seed = seed.map(|words| RowSeed {
        seed: words.numbers[0],
        salt: words.numbers[1],
    });
    Ok(rows)
}

/// Reads only the keys of a file: its array or column `keys`, an npy file's only array, or the
/// lines of a text file or pipe.
///
/// # Errors
/// [`FileError`] when the file is damaged or has no keys.
pub fn keys_of(path: &Path) -> Result<RowKeys, FileError> {
    keys_and_doubt(path)?.0.into_keys()
}

/// As [`keys_of`], without holding the keys in memory. It also says if the file does not make clear
/// where they are.
#[doc(hidden)]
pub fn keys_and_doubt(path: &Path) -> Result<(Spool, Option<Doubt>), FileError> {
    if !path.is_dir() && Format::of(path).is_err() {
        return Ok((text::keys(path)?, None));
    }
    let mut doubt = None;
    let (format, file) = Format::of_existing(path)?;
    let named = |arrays: Vec<array::Array>| {
        let keys = arrays.into_iter().find(|array| array.name == rows::KEYS);
        keys.map(|keys| keys.read_keys()).transpose()
    };
    let keys = match format {
        Format::Safetensors => named(safetensors::arrays(&file)?),
        Format::SafetensorsIndex => named(sharded::arrays(&file, &Wanted::default())?),
        Format::Npz => named(npz::arrays(&file)?),
        Format::Npy => npy_array(&file)?.read_keys().map(Some),
        Format::Parquet => parquet_keys(&file, &mut doubt).map(|found| found.map(|(keys, _)| keys)),
        Format::Words => text::keys(path).map(Some),
        Format::Delimited => text::delimited::keys(path, &mut doubt),
        Format::Parts | Format::WordsBinary => open(path, &Wanted::default())?.take_spooled_keys(),
        Format::HugeCtr => hugectr::open(&file)?.take_spooled_keys(),
        Format::Manifest => raw::open(&file)?.take_spooled_keys(),
    };
    let keys = keys?.ok_or_else(|| FileError::unsuitable(path, "it has no `keys`"))?;
    Ok((keys, doubt))
}

/// What was guessed about a file of keys.
#[doc(hidden)]
#[derive(Debug)]
pub enum Doubt {
    /// The first line may be a header, or have a key.
    FirstLine,
    /// The lines above this one were skipped. The flag says whether they have a number.
    Title(u64, bool),
    /// This column was taken, although its name does not single it out.
    Column(String),
}

impl Doubt {
    /// The guess and its remedy. There is none about a header if the keys are integers.
    #[must_use]
    pub fn guess(self, key_type: KeyType) -> Option<String> {
        match self {
            Self::Column(column) => Some(format!(
                "it has no column `keys`, and '{column}' may not be the key column: rename the key \
                 column to `keys`"
            )),
            Self::Title(line, has_number) => (has_number || key_type == KeyType::String).then(|| {
                format!(
                    "the lines above line {line} may be a title or name keys: begin the file with \
                     its header"
                )
            }),
            Self::FirstLine => (key_type == KeyType::String).then(|| {
                "it has no column `keys`, and its first line may be a header or a key: add that \
                 header, or give a .txt file"
                    .into()
            }),
        }
    }
}

#[cfg(not(feature = "parquet"))]
fn parquet_keys(path: &Path, _: &mut Option<Doubt>) -> Result<Option<(Spool, bool)>, FileError> {
    Err(no_parquet(path))
}

#[cfg(not(feature = "parquet"))]
fn no_parquet(path: &Path) -> FileError {
    let why = "this mneme was built without parquet: build it with --features parquet";
    FileError::unsuitable(path, why)
}

#[cfg_attr(not(feature = "parquet"), allow(unused_variables))]
fn open_parts(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let listing = folder::list(path)?;
    if listing.parts.is_empty() {
        let why = format!(
            "the folder has none of {INDEX}, {MODEL}, {MANIFEST}, *.parquet and HugeCTR's key"
        );
        return Err(FileError::unsuitable(path, why));
    }

    #[cfg(feature = "parquet")]
    return parquet::parts::open(path, &listing, options);
    #[cfg(not(feature = "parquet"))]
    Err(no_parquet(path))
}

/// Whether a file of keys has an array or a column of signed integers.
#[must_use]
pub fn has_signed_keys(path: &Path) -> bool {
    let is_signed =
        |array: &array::Array| array.element.integer().is_some_and(|(_, signed)| signed);
    let named = |arrays: Vec<array::Array>| {
        arrays
            .iter()
            .any(|array| array.name == rows::KEYS && is_signed(array))
    };
    let found = Format::of_existing(path).and_then(|(format, file)| match format {
        Format::Npy => npy_array(&file).map(|array| is_signed(&array)),
        Format::Npz => npz::arrays(&file).map(named),
        Format::Safetensors => safetensors::arrays(&file).map(named),
        Format::Parquet => Ok(parquet_keys(&file, &mut None)?.is_some_and(|(_, signed)| signed)),
        _ => Ok(false),
    });
    found.unwrap_or(false)
}

fn npy_array(path: &Path) -> Result<array::Array, FileError> {
    let source = InputFile::open(path)?;
    npy::array(&source, 0, source.bytes)
}

/// Reads the keys of an npy file: 1-D integers, negative ones taken as their two's complement.
///
/// # Errors
/// [`FileError`] when the file is damaged or holds something else.
pub fn read_keys(path: &Path) -> Result<Vec<u64>, FileError> {
    if Format::of(path)? != Format::Npy {
        return Err(FileError::unsuitable(path, "keys must be in a .npy file"));
    }
    let keys = npy_array(path)?.read_keys()?.into_keys()?;
    keys.into_type(KeyType::U64)
        .map(|keys| keys.numbers)
        .map_err(|_| FileError::unsuitable(path, "it holds strings, and integers are wanted"))
}

/// A column group of a file's rows, or of rows to be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The tensor's or plane's name.
    pub name: String,
    /// Element type.
    pub dtype: Dtype,
    /// Elements per row.
    pub width: u32,
    /// Whether the column is a plane or optimizer state, and how it is stored.
    pub form: Form,
}

/// What the elements of a [`Column`] are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// A plane of its dtype.
    Plain,
    /// A plane of f64, which is cast before its rows are returned.
    Double,
    /// Optimizer state of f32.
    State,
    /// Optimizer state of u32.
    Count,
}

impl Column {
    fn of_plane(plane: &Plane) -> Self {
        Self::new(&plane.name, plane.dtype, plane.width, Form::Plain)
    }

    fn new(name: impl Into<String>, dtype: Dtype, width: u32, form: Form) -> Self {
        Self {
            name: name.into(),
            dtype,
            width,
            form,
        }
    }

    /// Whether it is optimizer state and no plane.
    #[must_use]
    pub const fn is_state(&self) -> bool {
        matches!(self.form, Form::State | Form::Count)
    }

    fn element_bytes(&self) -> u32 {
        if self.form == Form::Double {
            8
        } else {
            self.dtype.bytes()
        }
    }

    /// The bytes that this column takes in one row.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.element_bytes() as usize * self.width as usize
    }
}

/// Joins names for an error message, and cuts a long list short with "and N more".
#[must_use]
pub fn listed<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let rest = names.len().saturating_sub(crate::limits::NAMES_LISTED_MAX);
    let first: Vec<&str> = names.take(crate::limits::NAMES_LISTED_MAX).collect();
    match rest {
        0 => first.join(", "),
        _ => format!("{} and {rest} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests;
