//! The rows of a file: which of its arrays make them up, and reading them in pieces.

use std::fmt::Debug;
use std::path::{Path, PathBuf};

use mneme_proto::schema::{Dtype, KeyType, Plane};

use super::array::{Array, Part, names};
use super::element::Element;
use super::keys::{self, Beside, KeysFrom};
use super::{Column, FileError, Form, RowKeys, listed, state};

/// The array that holds the keys of hashed rows, in formats whose arrays have names.
pub(crate) const KEYS: &str = "keys";

/// The array that holds the rows where their only plane has no better name.
pub(crate) const VALUES: &str = "values";

/// What a file is read for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wanted<'a> {
    /// The array or column that holds the rows; without it a file must hold one alone, or one for
    /// each of `planes`.
    pub tensor: Option<&'a str>,
    /// A second array whose rows go behind those of `tensor`, row by row.
    pub beside: Option<&'a str>,
    /// The planes of the table that it is read for, where it has several.
    pub planes: Option<&'a [Plane]>,
    /// What untyped bytes are.
    pub dtype: Option<Dtype>,
    /// Where the keys are looked for.
    pub keys: KeysFrom<'a>,
    /// What the table's keys are, where that is known.
    pub key_type: Option<KeyType>,
    /// What the planes are converted to.
    pub cast: Option<Dtype>,
    /// Whether planes of f64 become f32 without `cast`.
    pub cast_doubles: bool,
    /// What numbers in text become without `cast` and `dtype`; else f32.
    pub text_dtype: Option<Dtype>,
    /// Optimizer state that is read behind each row.
    pub state: &'a [Column],
}

impl Wanted<'_> {
    /// What a plane of these elements is read as: see [`Element::row_dtype`].
    pub(crate) fn plane_of(
        &self,
        element: Element,
        written: &str,
        asked: Option<Dtype>,
    ) -> Result<(Dtype, Form), String> {
        match element {
            Element::Double if self.cast.is_some() || self.cast_doubles => {
                Ok((Dtype::F32, Form::Double))
            }
            _ => Ok((element.row_dtype(written, asked)?, Form::Plain)),
        }
    }
}

/// The rows of a file, checked as a whole and not yet read.
#[derive(Debug)]
pub struct RowFile {
    pub(crate) path: PathBuf,
    pub(crate) rows: u64,
    pub(crate) columns: Vec<Column>,
    pub(crate) keys: Keys,
    pub(crate) body: Body,
}

/// The keys of a file's rows.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// Where they are.
    pub place: Place,
    /// The column that they are in.
    pub column: Option<String>,
    /// Other columns that might be taken for keys.
    pub left_out: Vec<String>,
}

/// Where the keys of rows are.
#[derive(Debug, Default)]
pub(crate) enum Place {
    /// The rows have none.
    #[default]
    None,
    /// In the file.
    At(Array),
    /// Read already.
    Read(RowKeys),
}

impl Keys {
    /// Those of a format that has one place for them.
    pub fn sole(array: Array) -> Self {
        Self {
            column: Some(array.name.clone()),
            place: Place::At(array),
            left_out: Vec::new(),
        }
    }
}

/// Where the rows are.
#[derive(Debug)]
pub(crate) enum Body {
    /// At known places: any can be read.
    Placed(Vec<Part>),
    /// In pages that are decoded one after the other.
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

    /// Takes the keys that the file itself holds beside its rows, as hashed exports do.
    ///
    /// # Errors
    /// [`FileError::Io`].
    pub fn take_keys(&mut self) -> Result<Option<RowKeys>, FileError> {
        match std::mem::take(&mut self.keys.place) {
            Place::None => Ok(None),
            Place::At(array) => array.read_keys().map(Some),
            Place::Read(keys) => Ok(Some(keys)),
        }
    }

    /// The column that the keys are in.
    #[must_use]
    pub fn key_column(&self) -> Option<&str> {
        self.keys.column.as_deref()
    }

    /// Columns that have a number for each row, and are neither its key nor part of it.
    #[must_use]
    pub fn left_out(&self) -> &[String] {
        &self.keys.left_out
    }

    /// Reads rows from `first` on into `out`, whole rows, little-endian, columns concatenated.
    /// Reading in order is what every format is good at.
    ///
    /// # Errors
    /// [`FileError::Io`], also when the file was cut since it was opened.
    ///
    /// # Panics
    /// If `out` is not a whole number of rows of the file.
    pub fn read(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError> {
        let stride = self.row_bytes();
        assert_eq!(out.len() % stride, 0, "whole rows");
        let count = (out.len() / stride) as u64;
        assert!(first + count <= self.rows, "rows of the file");
        match &mut self.body {
            Body::Placed(parts) => {
                let mut at = 0;
                for part in parts {
                    part.read(self.rows, first, at, stride, out)?;
                    at += part.row_bytes();
                }
                Ok(())
            }
            Body::Encoded(decoder) => decoder.read(first, out),
        }
    }

    /// Checks what is wanted of a format whose rows and keys have one place each.
    pub(crate) fn checked(mut self, wanted: &Wanted<'_>) -> Result<Self, FileError> {
        match wanted.keys {
            KeysFrom::Position => self.keys = Keys::default(),
            KeysFrom::Column(name) if self.key_column() != Some(name) => {
                let why = format!("it has no column '{name}': keys of such files are a FILE.npy");
                return Err(FileError::unsuitable(&self.path, why));
            }
            _ => (),
        }
        let asked = wanted.dtype;
        let other = |column: &&Column| asked.is_some_and(|asked| asked != column.dtype);
        if let Some(column) = self.columns.iter().find(other) {
            let (found, asked) = (column.dtype.word(), asked.map_or("", Dtype::word));
            let why = format!(
                "its rows are {found}, --dtype says {asked}: rows are moved bit for bit, never \
                 converted"
            );
            return Err(FileError::unsuitable(&self.path, why));
        }
        Ok(self)
    }

    /// The rows of a file of named arrays.
    pub(crate) fn of_arrays(
        path: &Path,
        arrays: &[Array],
        wanted: &Wanted<'_>,
    ) -> Result<Self, FileError> {
        let chosen = choose(path, arrays, wanted)?;
        let rows = chosen[0].shape.first().copied().unwrap_or(0);
        let is_chosen = |array: &&Array| chosen.iter().any(|own| own.name == array.name);
        let others: Vec<&Array> = arrays.iter().filter(|array| !is_chosen(array)).collect();
        let (mut parts, mut columns) = (Vec::new(), Vec::new());
        for array in chosen {
            let what = format!("array '{}'", array.name);
            // A table with planes of several dtypes says itself what untyped bytes are.
            let planes = wanted.planes.unwrap_or_default();
            let plane = planes.iter().find(|plane| plane.name == array.name);
            let untyped = matches!(array.element, Element::Untyped(_));
            let asked = plane.filter(|_| untyped).map(|plane| plane.dtype);
            let asked = wanted.dtype.or(asked);
            let (dtype, form) = wanted
                .plane_of(array.element, &array.written, asked)
                .map_err(|why| {
                    FileError::unsuitable(path, format!("{what}: its elements {why}"))
                })?;
            let &[its_rows, width] = &array.shape[..] else {
                let why = format!("rows are a 2-D array, {what} is {}", array.axes());
                return Err(FileError::unsuitable(path, why));
            };
            if its_rows != rows {
                let why = format!("{what} has {its_rows} rows, the plane before it {rows}");
                return Err(FileError::unsuitable(path, why));
            }
            let width = width_of(path, &what, width)?;
            let column = Column {
                name: array.name.clone(),
                dtype,
                width,
                form,
            };
            parts.push(Part::of(array, width, column.element_bytes()));
            columns.push(column);
        }
        parts.extend(
            state_parts(arrays, rows, wanted.state)
                .map_err(|why| FileError::unsuitable(path, why))?,
        );
        columns.extend_from_slice(wanted.state);
        Ok(Self {
            path: path.to_owned(),
            rows,
            columns,
            keys: keys_beside(path, &others, rows, wanted)?,
            body: Body::Placed(parts),
        })
    }
}

/// Where the optimizer state of `rows` rows is.
fn state_parts(arrays: &[Array], rows: u64, wanted: &[Column]) -> Result<Vec<Part>, String> {
    let names: Vec<&str> = arrays.iter().map(|array| array.name.as_str()).collect();
    let part = |(at, column): (usize, &Column)| {
        let array = &arrays[at];
        let fits =
            array.element.is_state_of(column.form) && array.shape == [rows, column.width.into()];
        fits.then(|| Part::of(array, column.width, 4))
            .ok_or_else(|| state::misfit(column))
    };
    state::find(&names, wanted)?
        .into_iter()
        .zip(wanted)
        .map(part)
        .collect()
}

/// The array of this name, else the only 2-D one whose name starts with it. Whole components come
/// first: `layers.1` is not `layers.10`.
fn named<'a>(arrays: &'a [Array], name: &str) -> Result<&'a Array, String> {
    if let Some(array) = arrays.iter().find(|array| array.name == name) {
        return Ok(array);
    }
    let starting = |prefix: &str| -> Vec<&Array> {
        arrays
            .iter()
            .filter(|a| a.shape.len() == 2 && a.name.starts_with(prefix))
            .collect()
    };
    let below = Some(starting(&format!("{name}."))).filter(|found| !found.is_empty());
    match &below.unwrap_or_else(|| starting(name))[..] {
        [only] => Ok(only),
        [] => Err(format!(
            "it has no tensor '{name}'; it has {}",
            names(arrays.iter())
        )),
        several => {
            let names = listed(several.iter().map(|array| array.name.as_str()));
            Err(format!(
                "several tensors start with '{name}', choose one by --tensor: {names}"
            ))
        }
    }
}

/// The keys among the arrays that are no part of the rows.
fn keys_beside(
    path: &Path,
    others: &[&Array],
    rows: u64,
    wanted: &Wanted<'_>,
) -> Result<Keys, FileError> {
    let from = wanted.keys;
    let columns = others.iter().map(|array| Beside {
        name: &array.name,
        element: array.element,
        each_row: array.shape == [rows],
    });
    let columns: Vec<Beside<'_>> = columns.collect();
    let found = keys::find_typed(&columns, from, wanted.key_type)
        .map_err(|why| FileError::unsuitable(path, why))?;
    let array = match (found.column, from) {
        (Some(at), _) => Some(others[at]),
        (None, KeysFrom::Position) => None,
        // Without its keys, rows would pass for those of a dense table.
        (None, _) => {
            let mut misfits = others.iter().filter(|array| is_misfit(array, rows, others));
            misfits.next().copied()
        }
    };
    if let Some(array) = array.filter(|array| array.shape != [rows]) {
        let (name, axes) = (&array.name, array.axes());
        let why = format!("keys are one integer for each of its {rows} rows, '{name}' is {axes}");
        return Err(FileError::unsuitable(path, why));
    }
    Ok(Keys {
        column: array.map(|array| array.name.clone()),
        place: array.cloned().map_or(Place::None, Place::At),
        left_out: found.left_out,
    })
}

/// Whether integers that can only be keys are those of no other array: too few or too many, or in
/// an axis of their own.
fn is_misfit(array: &Array, rows: u64, others: &[&Array]) -> bool {
    if !keys::is_clear(&array.name) || !matches!(array.element, Element::Integer { .. }) {
        return false;
    }
    match array.shape[..] {
        [count] => !others
            .iter()
            .any(|other| other.shape.len() > 1 && other.shape[0] == count),
        [count, 1] | [1, count] => count == rows,
        _ => false,
    }
}

/// Checks the length of a row.
pub(crate) fn width_of(path: &Path, what: &str, width: u64) -> Result<u32, FileError> {
    match u32::try_from(width) {
        Ok(width) if width > 0 => Ok(width),
        _ => {
            let why = format!("{what} has rows of {width} elements");
            Err(FileError::unsuitable(path, why))
        }
    }
}

/// The arrays that make up a row.
fn choose<'a>(
    path: &Path,
    arrays: &'a [Array],
    wanted: &Wanted<'_>,
) -> Result<Vec<&'a Array>, FileError> {
    let find = |name: &str| arrays.iter().find(|array| array.name == name);
    if let Some(name) = wanted.tensor {
        let asked = [Some(name), wanted.beside].into_iter().flatten();
        let found =
            asked.map(|name| named(arrays, name).map_err(|why| FileError::unsuitable(path, why)));
        return found.collect();
    }
    if let Some(planes) = wanted.planes {
        let by_name: Option<Vec<&Array>> = planes.iter().map(|plane| find(&plane.name)).collect();
        if let Some(found) = by_name.filter(|found| !found.is_empty()) {
            return Ok(found);
        }
    }
    let two_d = || arrays.iter().filter(|array| array.shape.len() == 2);
    let candidates: Vec<&Array> = two_d()
        .filter(|a| a.element.is_value(wanted.dtype) && !state::is_state(&a.name))
        .collect();
    match candidates[..] {
        [_] => Ok(candidates),
        [] => {
            // What is alone is taken whatever it is: the refusal then says what is wrong with it.
            let alone = two_d().chain(arrays).next();
            let alone = alone.filter(|_| arrays.len() == 1 || two_d().count() == 1);
            let none = || FileError::unsuitable(path, "it holds no 2-D tensor");
            alone.map(|alone| vec![alone]).ok_or_else(none)
        }
        _ => {
            let (n, names) = (candidates.len(), names(candidates.into_iter()));
            let why = format!("it holds {n} 2-D tensors, choose one by --tensor: {names}");
            Err(FileError::unsuitable(path, why))
        }
    }
}
