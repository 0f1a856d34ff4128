//! Reads an npz file as a table. Its 1-D arrays are the columns, and they are chosen by the same
//! rule as in other formats.

use std::path::Path;

use mneme_proto::numeric::widen;
use mneme_proto::schema::Dtype;
use mneme_proto::string_ids::KeyType;

use super::array::{self, Array, Part};
use super::bad_rows::BadRows;
use super::cells::float_key;
use super::columns::{self, Field, Kind, names};
use super::element::Element;
use super::limits::FILE_CHUNK_BYTES;
use super::options::PlaneColumn;
use super::rows::{Body, Decoder, Keys, Selection, VALUES, width_of};
use super::{Column, FileError, Form, KeysFrom, ReadOptions, RowFile, state};
use crate::Spool;

/// An array as a column of a table of `rows` rows.
pub(crate) fn field(array: &Array, rows: u64) -> Field {
    let kind = match (&array.shape[..], array.element) {
        (shape, _) if shape.first() != Some(&rows) => Kind::Unrelated,
        ([_], element) if element.integer().is_some() => Kind::Integer,
        ([_], Element::Row(_)) => Kind::Float,
        ([_], Element::Double) => Kind::Double,
        ([_], Element::Text { .. }) => Kind::Text,
        ([_], _) if array.written != "|b1" => Kind::Other,
        ([_], _) | (_, Element::Text { .. }) => Kind::Unrelated,
        ([_, _], element) if element.is_value(None) => Kind::Vector,
        ([_, _], _) => Kind::List,
        _ => Kind::Nested,
    };
    Field::new(&array.name, kind)
}

/// Appends advice to the error message `why` if it names a pickled array.
pub(crate) fn explain(why: String, arrays: &[&Array]) -> String {
    let is_named = |array: &&Array| {
        array.written.starts_with("|O") && why.contains(&format!("'{}'", array.name))
    };
    if arrays.iter().any(is_named) {
        why + "; pickled arrays are never read, so save ids with astype(str)"
    } else {
        why
    }
}

/// Opens an npz file whose values are not a single 2-D array. Returns `None` if the file is to be
/// read by the rule for tensors instead.
pub(crate) fn open(
    path: &Path,
    arrays: &[Array],
    options: &ReadOptions<'_>,
) -> Result<Option<RowFile>, FileError> {
    let unsuitable = |why: String| FileError::unsuitable(path, why);
    let is_tensor = |array: &&Array| {
        array.shape.len() == 2
            && array.element.is_value(options.dtype)
            && !state::is_state(&array.name)
    };
    let is_asked = |array: &&Array| {
        let values = options.values.iter().map(String::as_str);
        let mut names = values.chain(options.tensor);
        names.any(|name| array.name.starts_with(name.trim_end_matches('*')))
    };
    let asked = arrays.iter().find(is_asked);
    let lengths: Vec<usize> = arrays
        .iter()
        .filter_map(|array| Some(*array.shape.first()? as usize))
        .take(64)
        .collect();
    let rows = asked
        .or_else(|| arrays.iter().find(is_tensor))
        .and_then(|array| array.shape.first().copied());
    let rows = rows.or_else(|| Some(super::cells::usual_length(&lengths)? as u64));
    let Some(rows) = rows.filter(|_| {
        arrays.len() > 1
            && options.state.is_empty()
            && options.beside.is_none()
            && options.planes.is_none()
    }) else {
        return Ok(None);
    };
    let fields: Vec<Field> = arrays.iter().map(|array| field(array, rows)).collect();
    let is_tensor_file = match asked {
        Some(array) => array.shape.len() > 1 && options.values.len() < 2,
        None => {
            options.tensor.is_some()
                || arrays.iter().any(|array| is_tensor(&array)) && !fields.iter().any(is_suspect)
        }
    };
    if is_tensor_file {
        return Ok(None);
    }
    let all: Vec<&Array> = arrays.iter().collect();
    let choice = columns::choose(&fields, &options.request())
        .map_err(|why| unsuitable(explain(why, &all)))?;
    let chosen: Vec<&Array> = choice.values.iter().map(|at| &arrays[*at]).collect();
    let (column, body) = plane(path, &chosen, rows, options)?;
    let mut selection = Selection::of(&fields, &choice);
    let keys = keys(choice.key.map(|at| &arrays[at]), options, &mut selection)?;
    Ok(Some(RowFile {
        path: path.to_owned(),
        rows,
        columns: vec![column],
        keys,
        selection,
        body,
    }))
}

/// Whether an array is named like the vectors but cannot be read as rows.
fn is_suspect(field: &Field) -> bool {
    let is_unreadable = matches!(
        field.kind,
        Kind::Text | Kind::Other | Kind::List | Kind::Nested
    );
    is_unreadable && names::is_vector(&field.name)
}

/// Joins the arrays into one plane (columns of one dtype). Returns its layout and its row source.
fn plane(
    path: &Path,
    arrays: &[&Array],
    rows: u64,
    options: &ReadOptions<'_>,
) -> Result<(Column, Body), FileError> {
    let unsuitable =
        |why: String| FileError::unsuitable(path, why + "; --values names the arrays of the rows");
    let members = arrays.iter().map(|array| PlaneColumn {
        name: &array.name,
        element: array.element,
        written: &array.written,
        is_list: array.shape.len() > 1,
    });
    let (dtype, form) = options
        .plane_of_all(&members.collect::<Vec<_>>())
        .map_err(unsuitable)?;
    let mut parts = Vec::new();
    let mut width = 0;
    for array in arrays {
        let own = match array.shape[..] {
            [length] if length == rows => 1,
            [length, own] if length == rows => width_of(path, &array.name, own)?,
            _ => {
                return Err(unsuitable(format!(
                    "'{}' is {}, not one number or list for each of {rows} rows",
                    array.name,
                    array.axes()
                )));
            }
        };
        parts.push(Part::of(array, own, bytes_of(array.element)));
        width += u64::from(own);
    }
    let column = Column::new(VALUES, dtype, width_of(path, "it", width)?, form);
    if form != Form::Double {
        return Ok((column, Body::Positioned(parts)));
    }
    let elements = arrays.iter().map(|array| array.element).collect();
    let doubles = Doubles {
        parts,
        elements,
        rows,
    };
    Ok((column, Body::Encoded(Box::new(doubles))))
}

const fn bytes_of(element: Element) -> u32 {
    match element {
        Element::Row(dtype) => dtype.bytes(),
        Element::Integer { bytes, .. } | Element::Untyped(bytes) | Element::Text { bytes, .. } => {
            bytes
        }
        Element::Double | Element::Other => 8,
    }
}

/// A number of an array as f64.
fn number(element: Element, bytes: &[u8]) -> f64 {
    match element {
        Element::Row(dtype) => {
            let mut value = [0.0];
            widen(dtype, bytes, &mut value);
            value[0].into()
        }
        Element::Integer { signed: true, .. } => {
            array::widen(bytes, true, false).cast_signed() as f64
        }
        Element::Integer { .. } => array::widen(bytes, false, false) as f64,
        _ => f64::from_bits(array::widen(bytes, false, false)),
    }
}

/// Rows of arrays of several types, each number as f64.
#[derive(Debug)]
struct Doubles {
    parts: Vec<Part>,
    elements: Vec<Element>,
    rows: u64,
}

impl Decoder for Doubles {
    fn read(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError> {
        let counts = self.parts.iter().zip(&self.elements);
        let row: Vec<Element> = counts
            .flat_map(|(part, element)| {
                std::iter::repeat_n(*element, part.row_bytes() / bytes_of(*element) as usize)
            })
            .collect();
        let stride: usize = self.parts.iter().map(Part::row_bytes).sum();
        let mut read = vec![0; out.len() / (8 * row.len()) * stride];
        Part::read_all(&self.parts, self.rows, first, &mut read)?;
        let mut rest = &read[..];
        for (element, into) in row.iter().cycle().zip(out.as_chunks_mut().0) {
            let bytes;
            (bytes, rest) = rest.split_at(bytes_of(*element) as usize);
            *into = number(*element, bytes).to_le_bytes();
        }
        Ok(())
    }
}

/// Returns `array` as the row keys. Float keys are read right away and must be whole numbers.
pub(crate) fn keys(
    array: Option<&Array>,
    options: &ReadOptions<'_>,
    selection: &mut Selection,
) -> Result<Keys, FileError> {
    let Some(array) = array.filter(|_| options.keys != KeysFrom::Position) else {
        return Ok(Keys::default());
    };
    selection.signed_keys = array.element.integer().is_none_or(|(_, signed)| signed);
    let mantissa_bits = match array.element {
        Element::Double => f64::MANTISSA_DIGITS,
        Element::Row(Dtype::F32) => f32::MANTISSA_DIGITS,
        _ => return Ok(Keys::sole(array.clone())),
    };
    let rows = array.shape[0];
    let bytes = bytes_of(array.element);
    let name = &array.name;
    let refuse = |why: String| {
        let why = format!("{why}; for other keys, name a column by --keys, or say --no-keys");
        FileError::unsuitable(&array.source.path, why)
    };
    let part = [Part::of(array, 1, bytes)];
    let mut keys = Spool::new(KeyType::U64);
    let mut bad = BadRows::new(options);
    array.check_key_memory(rows.saturating_mul(8))?;
    let piece_rows = FILE_CHUNK_BYTES / 8;
    for first in (0..rows).step_by(piece_rows) {
        let mut piece = vec![0; (rows - first).min(piece_rows as u64) as usize * bytes as usize];
        Part::read_all(&part, rows, first, &mut piece)?;
        for (value, row) in piece.chunks_exact(bytes as usize).zip(first..) {
            let value = number(array.element, value);
            let key = float_key(value, mantissa_bits);
            if value.is_nan() {
                bad.note(row, format!("column '{name}' has no key in row {row}"))
                    .map_err(refuse)?;
            } else if key.is_none() {
                return Err(refuse(format!(
                    "column '{name}' has {value}, and keys are integers that were not rounded"
                )));
            }
            keys.push(key.unwrap_or(0).cast_unsigned())?;
        }
    }
    bad.report(selection);
    Ok(Keys::read(keys, name))
}
