//! Files of named arrays (safetensors, npy, npz): which arrays make up the rows and their keys.

use std::path::Path;

use mneme_proto::schema::Dtype;

use super::array::{Array, Part, names};
use super::array_columns::{self, field};
use super::columns::{self, Field, KeysFrom, Kind, names as column_names};
use super::element::{Element, has_npy_type};
use super::rows::{Body, Selection, VALUES, width_of};
use super::{Column, FileError, ReadOptions, RowFile, listed, state};

impl RowFile {
    /// The rows of a file of named arrays. `is_table` says that 1-D arrays are columns of the rows.
    pub(crate) fn of_arrays(
        path: &Path,
        arrays: &[Array],
        wanted: &ReadOptions<'_>,
        is_table: bool,
    ) -> Result<Self, FileError> {
        let unsuitable = |why: String| FileError::unsuitable(path, why);
        let chosen = choose(arrays, wanted).map_err(unsuitable)?;
        let rows = chosen[0].shape.first().copied().unwrap_or(0);
        let is_chosen = |array: &&Array| chosen.iter().any(|own| own.name == array.name);
        let others: Vec<&Array> = arrays.iter().filter(|array| !is_chosen(array)).collect();
        let mut parts = Vec::new();
        let mut columns = Vec::new();
        for &array in &chosen {
            let what = format!("array '{}'", array.name);
            // The dtype of the table, or of its plane, gives the type of untyped bytes.
            let planes = wanted.planes.unwrap_or_default();
            let plane = planes.iter().find(|plane| plane.name == array.name);
            let untyped = matches!(array.element, Element::Untyped(_));
            let of_table = plane.map(|plane| plane.dtype).or(wanted.text_dtype);
            let fits = |dtype: &Dtype| {
                array.element == Element::Untyped(dtype.bytes()) && !has_npy_type(*dtype)
            };
            let asked = of_table.filter(|own| untyped && (plane.is_some() || fits(own)));
            let asked = wanted.dtype.or(asked);
            let plane = wanted.plane_of(array.element, &array.written, asked);
            let (dtype, form) =
                plane.map_err(|why| unsuitable(format!("{what}: its elements {why}")))?;
            let &[its_rows, width] = &array.shape[..] else {
                let why = format!("rows are a 2-D array, {what} is {}", array.axes());
                return Err(unsuitable(why));
            };
            if its_rows != rows {
                let why = format!("{what} has {its_rows} rows, the plane before it {rows}");
                return Err(unsuitable(why));
            }
            let width = width_of(path, &what, width)?;
            let column = Column::new(&array.name, dtype, width, form);
            parts.push(Part::of(array, width, column.element_bytes()));
            columns.push(column);
        }
        parts.extend(state_parts(arrays, rows, wanted.state).map_err(unsuitable)?);
        columns.extend_from_slice(wanted.state);
        let beside = keys_beside(&others, rows, wanted, is_table);
        let (key, mut selection) = beside.map_err(unsuitable)?;
        let is_named = |array: &&&Array| arrays.len() > 1 || array.name != VALUES;
        let named = chosen.iter().filter(is_named);
        selection.value_columns = named.map(|array| array.name.clone()).collect();
        selection
            .left_out
            .retain(|name| columns.iter().all(|column| column.name != *name));
        selection.files = files_of(chosen.iter().chain(&key).copied());
        let keys = array_columns::keys(key, wanted, &mut selection)?;
        Ok(Self {
            path: path.to_owned(),
            rows,
            columns,
            keys,
            selection,
            body: Body::Positioned(parts),
        })
    }
}

/// The files that hold these arrays, sorted and each once.
fn files_of<'a>(arrays: impl Iterator<Item = &'a Array>) -> Vec<std::path::PathBuf> {
    let paths = arrays.map(|array| array.source.path.clone());
    Vec::from_iter(std::collections::BTreeSet::from_iter(paths))
}

/// Locates the array of each `wanted` optimizer state column, and checks its type and shape.
fn state_parts(arrays: &[Array], rows: u64, wanted: &[Column]) -> Result<Vec<Part>, String> {
    let names: Vec<&str> = arrays.iter().map(|array| array.name.as_str()).collect();
    let part = |(at, column): (usize, &Column)| {
        let array = &arrays[at];
        let fits =
            array.element.is_state_of(column.form) && array.shape == [rows, column.width.into()];
        fits.then(|| Part::of(array, column.width, 4))
            .ok_or_else(|| state::misfit(column))
    };
    let found = state::find(&names, wanted)?;
    found.into_iter().zip(wanted).map(part).collect()
}

/// Returns the array of this name, or else the only 2-D array whose name starts with it. Matches of
/// whole name components take precedence, so that `layers.1` does not select `layers.10`.
fn named<'a>(arrays: &'a [Array], name: &str) -> Result<&'a Array, String> {
    if let Some(array) = arrays.iter().find(|array| array.name == name) {
        return Ok(array);
    }
    let starting = |prefix: &str| -> Vec<&Array> {
        let matrices = arrays.iter().filter(|array| array.shape.len() == 2);
        matrices.filter(|a| a.name.starts_with(prefix)).collect()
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

/// Chooses the key array among `others`, the arrays that hold no row values. With `is_table` (npz)
/// they count as table columns. In a checkpoint, only integer and string tensors may be keys.
fn keys_beside<'a>(
    others: &[&'a Array],
    rows: u64,
    options: &ReadOptions<'_>,
    is_table: bool,
) -> Result<(Option<&'a Array>, Selection), String> {
    let is_listed = |array: &&Array| {
        is_table || array.shape == [rows] || options.keys == KeysFrom::Column(&array.name)
    };
    let listed: Vec<&Array> = others.iter().copied().filter(is_listed).collect();
    let field = |array: &&Array| {
        let mut field = field(array, rows);
        if options.keys == KeysFrom::Column(&field.name) {
            field.kind = Kind::Integer;
        } else if !is_table && matches!(field.kind, Kind::Float | Kind::Other) {
            field.kind = Kind::Unrelated;
        }
        field
    };
    let fields: Vec<Field> = listed.iter().map(field).collect();
    let choice = columns::choose_key(&fields, &options.request())
        .map_err(|why| array_columns::explain(why, others))?;
    let array = match (choice.key, options.keys) {
        (Some(at), _) => Some(listed[at]),
        (None, KeysFrom::Position) => None,
        // Look for keys of the wrong shape: ignoring them would import the rows as a dense table.
        (None, _) => others
            .iter()
            .copied()
            .find(|array| is_misfit(array, rows, others)),
    };
    if let Some(array) = array.filter(|array| array.shape != [rows]) {
        let name = &array.name;
        let axes = array.axes();
        return Err(format!(
            "keys are one integer for each of its {rows} rows, '{name}' is {axes}: save it in \
             that shape, name others by --keys, or say --no-keys"
        ));
    }
    Ok((array, Selection::of(&fields, &choice)))
}

/// Whether `array` is named like keys but has the wrong shape: an extra axis, or a length that
/// matches no other tensor. An ambiguous name, such as a checkpoint's `position_ids`, counts only
/// if the shape is `[rows, 1]`.
fn is_misfit(array: &Array, rows: u64, others: &[&Array]) -> bool {
    let (Element::Integer { .. } | Element::Text { .. }) = array.element else {
        return false;
    };
    match array.shape[..] {
        [count, 1] => count == rows && column_names::may_hold_keys(&array.name),
        _ if !column_names::is_clear(&array.name) => false,
        [count] => !others
            .iter()
            .any(|other| other.shape.len() > 1 && other.shape[0] == count),
        [1, count] => count == rows,
        _ => false,
    }
}

/// The arrays that make up a row.
fn choose<'a>(arrays: &'a [Array], wanted: &ReadOptions<'_>) -> Result<Vec<&'a Array>, String> {
    let find = |name: &str| arrays.iter().find(|array| array.name == name);
    if let Some(name) = wanted.tensor {
        let asked = [Some(name), wanted.beside].into_iter().flatten();
        return asked.map(|name| named(arrays, name)).collect();
    }
    if !wanted.values.is_empty() {
        let asked = wanted.values.iter().map(|name| name.trim_end_matches('*'));
        return asked.map(|name| named(arrays, name)).collect();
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
            // Take a sole array whatever it holds, so that the error says what is wrong with it.
            let alone = two_d().chain(arrays).next();
            let alone = alone.filter(|_| arrays.len() == 1 || two_d().count() == 1);
            Ok(vec![alone.ok_or("it holds no 2-D tensor")?])
        }
        _ => {
            let n = candidates.len();
            let names = names(candidates.into_iter());
            Err(format!(
                "it holds {n} 2-D tensors, choose one by --tensor: {names}"
            ))
        }
    }
}
