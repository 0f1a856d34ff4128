//! Which columns of a parquet file make up its rows, and which one has their keys.

use std::path::Path;

use mneme_proto::schema::{Dtype, KeyType};
use parquet::basic::{ConvertedType, LogicalType, Type as Physical};
use parquet::schema::types::{ColumnDescriptor, SchemaDescriptor};

use super::PlaneNote;
use super::leaf::{Encoding, Leaf};
use super::pandas::{Index, UNNAMED};
use crate::element::Element;
use crate::keys::{self, Beside, KeysFrom};
use crate::rows::Wanted;
use crate::{FileError, listed, state};

/// The columns of a file's rows.
#[derive(Debug)]
pub(super) struct Layout {
    /// Where the keys are.
    pub keys: KeysAt,
    /// Other columns that might be taken for keys.
    pub left_out: Vec<String>,
    /// One leaf per plane, or one per element of a single plane.
    pub leaves: Vec<Leaf>,
    /// Whether the leaves are elements of one plane.
    pub elements: bool,
    /// One leaf for each part of the optimizer state that is wanted.
    pub state: Vec<Leaf>,
}

/// Where the keys of a file's rows are.
#[derive(Debug)]
pub(super) enum KeysAt {
    Nowhere,
    Leaf(Leaf),
    /// In pandas' index, which is a range.
    Range,
}

impl KeysAt {
    pub(super) fn leaf(self) -> Option<Leaf> {
        match self {
            Self::Leaf(leaf) => Some(leaf),
            Self::Nowhere | Self::Range => None,
        }
    }
}

/// The leaves of a file.
fn leaves(
    path: &Path,
    schema: &SchemaDescriptor,
    notes: &[PlaneNote],
) -> Result<Vec<Leaf>, FileError> {
    let roots: Vec<usize> = (0..schema.num_columns())
        .map(|index| schema.get_column_root_idx(index))
        .collect();
    let leaf = |(index, column): (usize, &parquet::schema::types::ColumnDescPtr)| {
        let name = schema.get_column_root(index).name().to_owned();
        let (encoding, element) = kind(column, notes.iter().find(|note| note.name == name));
        // A list is a group with a repeated group with its elements.
        let deepest = if column.max_rep_level() == 0 { 1 } else { 3 };
        let alone = roots.iter().filter(|root| **root == roots[index]).count() == 1;
        let plain = column.max_rep_level() < 2 && column.path().parts().len() <= deepest;
        Leaf {
            index,
            encoding,
            element,
            written: words(column),
            nested: !(alone && plain),
            max_def: column.max_def_level(),
            max_rep: column.max_rep_level(),
            name,
        }
    };
    let leaves: Vec<Leaf> = schema.columns().iter().enumerate().map(leaf).collect();
    let fields = schema.root_schema().get_fields();
    let twice = |at: &usize| fields[..*at].iter().any(|f| f.name() == fields[*at].name());
    if let Some(at) = (0..fields.len()).find(twice) {
        let why = format!("column '{}' stands twice", fields[at].name());
        return Err(FileError::unsuitable(path, why));
    }
    Ok(leaves)
}

/// What a whole number's type says of its bytes and its sign; `None` for dates, times and decimals,
/// which are kept as whole numbers.
fn integer(column: &ColumnDescriptor, bytes: u32) -> Option<(u32, bool)> {
    match (column.logical_type_ref(), column.converted_type()) {
        (Some(LogicalType::Integer(int)), _) => Some((int.bit_width as u32 / 8, int.is_signed)),
        (Some(_), _) => None,
        (None, ConvertedType::NONE) => Some((bytes, true)),
        (None, ConvertedType::INT_8) => Some((1, true)),
        (None, ConvertedType::INT_16) => Some((2, true)),
        (None, ConvertedType::INT_32) => Some((4, true)),
        (None, ConvertedType::INT_64) => Some((8, true)),
        (None, ConvertedType::UINT_8) => Some((1, false)),
        (None, ConvertedType::UINT_16) => Some((2, false)),
        (None, ConvertedType::UINT_32) => Some((4, false)),
        (None, ConvertedType::UINT_64) => Some((8, false)),
        _ => None,
    }
}

fn kind(column: &ColumnDescriptor, note: Option<&PlaneNote>) -> (Option<Encoding>, Element) {
    let whole = |physical| {
        let Some((bytes, signed)) = integer(column, physical) else {
            return (None, Element::Other);
        };
        let element = match (bytes, signed) {
            (1, true) => Element::Row(Dtype::I8),
            (1, false) => Element::Row(Dtype::U8),
            _ => Element::Integer { bytes, signed },
        };
        let narrow = Encoding::Narrow {
            bytes: bytes as usize,
            signed,
        };
        (Some(narrow).filter(|_| physical == 4), element)
    };
    match column.physical_type() {
        Physical::FLOAT => (Some(Encoding::Float), Element::Row(Dtype::F32)),
        Physical::DOUBLE => (Some(Encoding::Double), Element::Double),
        Physical::BYTE_ARRAY if column.converted_type() == ConvertedType::UTF8 => {
            (None, Element::TEXT)
        }
        Physical::INT32 => whole(4),
        Physical::INT64 => whole(8),
        Physical::FIXED_LEN_BYTE_ARRAY => {
            let bytes = usize::try_from(column.type_length()).unwrap_or(0);
            let element = match (column.logical_type_ref(), note) {
                (Some(LogicalType::Float16), _) => Element::Row(Dtype::F16),
                (None, Some(note)) => Element::Row(note.dtype),
                (None, None) => Element::Untyped(1),
                _ => Element::Other,
            };
            (Some(Encoding::Fixed(bytes)).filter(|_| bytes > 0), element)
        }
        _ => (None, Element::Other),
    }
}

/// A column's type as people read it: `INT32 (Integer ...)` or `FLOAT`.
fn words(column: &ColumnDescriptor) -> String {
    let physical = column.physical_type();
    match (column.logical_type_ref(), physical) {
        (Some(LogicalType::Integer(int)), _) => {
            let sign = if int.is_signed { "" } else { "U" };
            format!("{sign}INT{}", int.bit_width)
        }
        (Some(logical), _) => format!("{physical} ({logical:?})"),
        (None, Physical::FIXED_LEN_BYTE_ARRAY) => format!("{physical}({})", column.type_length()),
        (None, _) => physical.to_string(),
    }
}

/// Chooses the columns of the rows and of their keys.
///
/// # Errors
/// [`FileError::Unsuitable`] naming the columns there are.
pub(super) fn layout(
    path: &Path,
    schema: &SchemaDescriptor,
    notes: &[PlaneNote],
    index: Option<&Index>,
    wanted: &Wanted<'_>,
) -> Result<Layout, FileError> {
    let unsuitable = |why: String| FileError::unsuitable(path, why);
    let leaves = leaves(path, schema, notes)?;
    let (chosen, elements) = choose(&leaves, notes, wanted).map_err(unsuitable)?;
    let is_chosen = |leaf: &&Leaf| chosen.iter().any(|chosen| chosen.index == leaf.index);
    let others: Vec<&Leaf> = leaves.iter().filter(|leaf| !is_chosen(leaf)).collect();
    let (keys, left_out) = find_keys(&others, index, wanted).map_err(unsuitable)?;
    let names: Vec<&str> = leaves.iter().map(|leaf| leaf.name.as_str()).collect();
    let state = state::find(&names, wanted.state).map_err(unsuitable)?;
    Ok(Layout {
        state: state.into_iter().map(|at| leaves[at].clone()).collect(),
        keys,
        left_out,
        leaves: chosen.into_iter().cloned().collect(),
        elements,
    })
}

/// The column of keys of an export, whatever others there are.
///
/// # Errors
/// [`FileError::Unsuitable`] when the file is no table of columns.
pub(super) fn keys(path: &Path, schema: &SchemaDescriptor) -> Result<Option<Leaf>, FileError> {
    let leaves = leaves(path, schema, &[])?;
    let found = find_keys(&leaves.iter().collect::<Vec<_>>(), None, &Wanted::default());
    found
        .map(|(keys, _)| keys.leaf())
        .map_err(|why| FileError::unsuitable(path, why))
}

/// The column of the keys, and others that might be taken for it.
/// Where no name says so, they are in an index that somebody has named.
fn find_keys(
    others: &[&Leaf],
    index: Option<&Index>,
    wanted: &Wanted<'_>,
) -> Result<(KeysAt, Vec<String>), String> {
    let columns = others.iter().map(|leaf| Beside {
        name: &leaf.name,
        element: leaf.element,
        each_row: leaf.is_scalar(),
    });
    let is_apart = |index: &&Index| {
        index.range().is_some() && others.iter().all(|leaf| leaf.name != index.name())
    };
    let range = index.filter(is_apart).map(|index| Beside {
        name: index.name(),
        element: Element::I64,
        each_row: true,
    });
    let columns: Vec<_> = columns.chain(range).collect();
    let mut found = keys::find_typed(&columns, wanted.keys, wanted.key_type)?;
    let named = index.map(Index::name).filter(|name| *name != UNNAMED);
    let fits = |element: Element| {
        element.integer().is_some() || element.is_text() && wanted.key_type != Some(KeyType::U64)
    };
    let named = columns
        .iter()
        .find(|c| Some(c.name) == named && fits(c.element));
    if let (None, KeysFrom::Name, Some(index)) = (found.column, wanted.keys, named) {
        found = keys::find_typed(&columns, KeysFrom::Column(index.name), wanted.key_type)?;
    }
    if found.column == Some(others.len()) {
        return Ok((KeysAt::Range, found.left_out));
    }
    let keys = found.column.map(|at| others[at]);
    let is_key = |element: Element| element.integer().is_some() || element.is_text();
    match keys.filter(|leaf| !leaf.is_scalar() || !is_key(leaf.element)) {
        Some(Leaf { name, written, .. }) => Err(format!(
            "column '{name}' is {written}, and keys are one integer or string for each row"
        )),
        None => Ok((
            keys.cloned().map_or(KeysAt::Nowhere, KeysAt::Leaf),
            found.left_out,
        )),
    }
}

/// Whether pandas made the column of its index, which nobody has named.
fn is_pandas_index(name: &str) -> bool {
    let level = name.strip_prefix("__index_level_");
    level.is_some_and(|rest| rest.ends_with("__"))
}

/// The columns of the rows, and whether each is one element of them.
fn choose<'a>(
    leaves: &'a [Leaf],
    notes: &[PlaneNote],
    wanted: &Wanted<'_>,
) -> Result<(Vec<&'a Leaf>, bool), String> {
    let find = |name: &str| leaves.iter().find(|leaf| leaf.name == name);
    let names = |of: &[&Leaf]| listed(of.iter().map(|leaf| leaf.name.as_str()));
    if let Some(name) = wanted.tensor {
        return match find(name) {
            Some(leaf) if leaf.nested => {
                Err(format!("column '{name}' is nested; rows are one list each"))
            }
            Some(leaf) => Ok((vec![leaf], false)),
            None => {
                let names = names(&leaves.iter().collect::<Vec<_>>());
                Err(format!("it has no column '{name}'; it has {names}"))
            }
        };
    }
    let planes = wanted.planes.unwrap_or_default().iter();
    let by_name: Option<Vec<&Leaf>> = planes.map(|plane| find(&plane.name)).collect();
    if let Some(found) = by_name.filter(|found| !found.is_empty()) {
        return Ok((found, false));
    }
    let is_value = |leaf: &&Leaf| {
        let asked = wanted.dtype.filter(|_| leaf.max_rep > 0);
        !leaf.nested && leaf.element.is_value(asked) && !state::is_state(&leaf.name)
    };
    let values = leaves.iter().filter(is_value);
    // Lists, and what an export says is a plane: a value may be a whole row of bytes.
    let is_row = |leaf: &&Leaf| leaf.max_rep > 0 || notes.iter().any(|n| n.name == leaf.name);
    let (rows, others): (Vec<&Leaf>, Vec<&Leaf>) = values.partition(is_row);
    match rows[..] {
        [] => (),
        [_] => return Ok((rows, false)),
        _ => {
            let (n, names) = (rows.len(), names(&rows));
            let why = format!("it has {n} columns of rows, choose one by --tensor: {names}");
            return Err(why);
        }
    }
    let elements = elements(&others);
    match elements[..] {
        [] => Err(nothing(leaves)),
        [_] => Ok((elements, false)),
        [first, ..] => match elements.iter().find(|leaf| leaf.element != first.element) {
            None => Ok((elements, true)),
            Some(other) => Err(format!(
                "column '{}' is {} and '{}' {}: choose one of {} by --tensor",
                first.name,
                first.written,
                other.name,
                other.written,
                names(&elements)
            )),
        },
    }
}

/// The columns that are elements of rows: floats, else bytes, else binary values. Keys and pandas'
/// index are none, though they may be of such types. A vector's elements are of one type: a few
/// columns of f64 beside them are prices and the like.
fn elements<'a>(values: &[&'a Leaf]) -> Vec<&'a Leaf> {
    let is_whole = |leaf: &Leaf| leaf.element.integer().is_some();
    let is_key = |leaf: &Leaf| {
        let may_be_key = leaf.element == Element::Double || is_whole(leaf);
        is_pandas_index(&leaf.name) || may_be_key && keys::may_hold(&leaf.name)
    };
    let values = values.iter().copied().filter(|leaf| !is_key(leaf));
    let (untyped, numbers): (Vec<&Leaf>, Vec<&Leaf>) =
        values.partition(|leaf| matches!(leaf.element, Element::Untyped(_)));
    let (bytes, floats): (Vec<&Leaf>, Vec<&Leaf>) =
        numbers.into_iter().partition(|leaf| is_whole(leaf));
    let doubles = floats.iter().filter(|leaf| leaf.element == Element::Double);
    let doubles = doubles.count();
    let few = 2 * doubles < floats.len();
    let floats = floats.into_iter();
    let floats: Vec<&Leaf> = floats
        .filter(|leaf| !few || leaf.element != Element::Double)
        .collect();
    let mut kinds = [floats, bytes, untyped].into_iter();
    kinds.find(|kind| !kind.is_empty()).unwrap_or_default()
}

/// Why a file has no rows.
fn nothing(leaves: &[Leaf]) -> String {
    let columns: Vec<String> = leaves
        .iter()
        .map(|leaf| format!("{} {}", leaf.name, leaf.written))
        .collect();
    let columns = listed(columns.iter().map(String::as_str));
    format!(
        "it has no column of values that a table takes ({columns}); tables take {}",
        Dtype::WORDS
    )
}
