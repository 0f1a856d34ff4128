//! Exposes two parts of `mneme import` for data frames: the choice of columns, and the parser for
//! vectors in text.

use mneme_client::{Dtype, Plane};
use mneme_files::cells;
use mneme_files::columns::{Field, KeysFrom, Kind, Origin, Request, choose};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::errors;
use crate::keys::key_type;

/// The kinds of columns, by their names in Python.
const KINDS: [(&str, Kind); 11] = [
    ("integer", Kind::Integer),
    ("float", Kind::Float),
    ("double", Kind::Double),
    ("text", Kind::Text),
    ("binary", Kind::Binary),
    ("vector", Kind::Vector),
    ("list", Kind::List),
    ("nested", Kind::Nested),
    ("empty", Kind::Empty),
    ("unrelated", Kind::Unrelated),
    ("other", Kind::Other),
];

/// What the caller and the table say about the columns.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct ColumnHints {
    keys: Option<String>,
    no_keys: bool,
    values: Vec<String>,
    /// `None`, and no planes, for a table that is yet to be created.
    strings: Option<bool>,
    /// The names and widths of the table's planes.
    planes: Vec<(String, u32)>,
    /// The names that the table has for the elements of a row.
    columns: Vec<String>,
}

/// The key column, the value columns, the names of the others, warnings, and the names for a table
/// to record.
type Chosen = (
    Option<usize>,
    Vec<usize>,
    Vec<String>,
    Vec<String>,
    Vec<String>,
);

/// Chooses among `columns`: names, each with its kind and whether it is the frame's index.
///
/// # Errors
/// `InvalidError` if the columns can be read in several ways, or in none.
#[pyfunction]
pub fn choose_columns(
    py: Python<'_>,
    columns: Vec<(String, String, bool)>,
    wanted: ColumnHints,
) -> PyResult<Chosen> {
    let field = |(name, word, is_index): (String, String, bool)| {
        let kind = KINDS.iter().find(|(known, _)| *known == word);
        let mut field = Field::new(name, kind.map_or(Kind::Other, |(_, kind)| *kind));
        if is_index {
            field.origin = Origin::Index;
        }
        field
    };
    let fields: Vec<Field> = columns.into_iter().map(field).collect();
    // The choice of columns ignores the planes' dtypes.
    let plane = |(name, width): (String, u32)| Plane {
        name,
        width,
        dtype: Dtype::F32,
    };
    let planes: Vec<Plane> = wanted.planes.into_iter().map(plane).collect();
    let mut request = Request::default();
    request.keys = match &wanted.keys {
        Some(name) => KeysFrom::Column(name),
        None if wanted.no_keys => KeysFrom::Position,
        None => KeysFrom::Name,
    };
    request.key_type = wanted.strings.map(key_type);
    request.values = &wanted.values;
    request.columns = &wanted.columns;
    request.planes = if planes.len() > 1 { &planes } else { &[] };
    request.dim = Some(planes.iter().map(|plane| plane.width).sum()).filter(|dim| *dim > 0);
    let invalid = |why| errors::invalid(py, format!("the data frame: {why}"));
    let choice = choose(&fields, &request).map_err(invalid)?;
    Ok((
        choice.key,
        choice.values,
        choice.left_out,
        choice.warnings,
        choice.element_names,
    ))
}

/// Infers the kind of a string column from a sample of its cells.
#[pyfunction]
pub fn kind_of_strings(sample: Vec<String>) -> &'static str {
    let found = cells::kind_of_strings(sample.iter().map(String::as_str));
    let known = KINDS.iter().find(|(_, kind)| *kind == found);
    known.map_or("text", |(word, _)| word)
}

/// The numbers of a vector that is written as text.
///
/// # Errors
/// `ValueError` with what is wrong with it.
#[pyfunction]
pub fn parse_vector(cell: &str) -> PyResult<Vec<f32>> {
    let mut numbers = Vec::new();
    cells::push_vector(cell, &mut numbers).map_err(PyValueError::new_err)?;
    Ok(numbers)
}
