//! The top-level columns of a parquet file: what each holds, and in which leaves.

use mneme_proto::schema::Dtype;

use super::PlaneNote;
use super::footer::ParquetFile;
use super::leaf::{Leaf, Scalar};
use crate::columns::{Field, Kind, names};
use crate::element::Element;

/// Where the cells of a column are.
#[derive(Debug, Clone)]
pub(super) enum Shape {
    /// The cells are in leaves that each hold one value or one list per row. A vector that is
    /// stored as a struct has one leaf per field.
    Leaves(Vec<Leaf>),
    /// The cells are in Spark ML's struct of `type`, `size`, `indices` and `values`.
    Spark(Vec<Leaf>),
    /// The cells are in a structure that holds neither keys nor one vector.
    Unreadable,
    /// The column is a range index, which pandas stores in the file's metadata.
    Range,
    /// The column's value is in the name of a folder.
    Partition(String),
}

/// Describes each top-level column. `asked` is the dtype whose bits integers may hold.
pub(super) fn columns(
    file: &ParquetFile,
    notes: &[PlaneNote],
    asked: Option<Dtype>,
) -> (Vec<Field>, Vec<Shape>) {
    let schema = file.metadata.file_metadata().schema_descr();
    let columns = schema.columns().iter().enumerate();
    let leaves = Vec::from_iter(columns.map(|(index, column)| Leaf::of(index, column)));
    let root = |leaf: &Leaf| schema.get_column_root_idx(leaf.index);
    let describe = |leaves: &[Leaf]| {
        let name = schema.get_column_root(leaves[0].index).name();
        let (kind, shape) = match leaves {
            // An export's plane of bf16 or fp8 is one binary value.
            [leaf] if leaf.path.len() == 1 && notes.iter().any(|note| note.name == name) => {
                (Kind::Vector, Shape::Leaves(leaves.to_vec()))
            }
            [leaf] if leaf.depth == 0 && leaf.path.len() == 1 => {
                (scalar_kind(leaf.scalar), Shape::Leaves(leaves.to_vec()))
            }
            [leaf] if leaf.depth == 1 && leaf.path.len() <= 3 && !is_field(leaf) => (
                list_kind(leaf.scalar, asked),
                Shape::Leaves(leaves.to_vec()),
            ),
            _ => of_struct(name, leaves, asked),
        };
        (Field::new(name, kind), shape)
    };
    leaves
        .chunk_by(|a, b| root(a) == root(b))
        .map(describe)
        .unzip()
}

/// Whether a repeated leaf is the field of a struct, as old writers nest it: `meta.scores.array`.
fn is_field(leaf: &Leaf) -> bool {
    let is_list = |name: &String| name == "bag" || name == "list";
    matches!(&leaf.path[..], [_, middle, last] if last == "array" && !is_list(middle))
}

const fn scalar_kind(scalar: Scalar) -> Kind {
    match scalar {
        Scalar::Half | Scalar::Float => Kind::Float,
        Scalar::Integer { .. } | Scalar::Decimal { scale: 0 } => Kind::Integer,
        Scalar::Double | Scalar::Decimal { .. } => Kind::Double,
        Scalar::Text | Scalar::Uuid => Kind::Text,
        Scalar::Bytes(_) => Kind::Binary,
        Scalar::Null => Kind::Empty,
        Scalar::Boolean => Kind::Unrelated,
        Scalar::Other => Kind::Other,
    }
}

fn list_kind(scalar: Scalar, asked: Option<Dtype>) -> Kind {
    match (scalar, scalar.element()) {
        (Scalar::Text | Scalar::Bytes(None), _) | (_, Element::Other) => Kind::Unrelated,
        (Scalar::Decimal { .. }, _) => Kind::List,
        (_, element) if element.is_value(asked) => Kind::Vector,
        _ => Kind::List,
    }
}

/// A struct is a vector if it is Spark's, if it wraps one list, or if its fields are elements.
fn of_struct(name: &str, leaves: &[Leaf], asked: Option<Dtype>) -> (Kind, Shape) {
    let child = |leaf: &Leaf| leaf.path.get(1).cloned().unwrap_or_default();
    let spark = [("type", 0), ("size", 0), ("indices", 1), ("values", 1)].map(|(field, depth)| {
        leaves
            .iter()
            .find(|leaf| child(leaf) == field && leaf.depth == depth && leaf.scalar.is_number())
            .cloned()
    });
    if leaves.len() == 4
        && let Some(spark) = spark.into_iter().collect()
    {
        return (Kind::Vector, Shape::Spark(spark));
    }
    let lists: Vec<&Leaf> = leaves.iter().filter(|leaf| leaf.depth > 0).collect();
    if let [list] = lists[..]
        && list.depth == 1
        && list.scalar.is_number()
        && (names::may_be_vector(name) || names::may_be_vector(&child(list)))
    {
        // The list ranks like a top-level list only if the struct itself is named like a vector.
        let kind = if names::is_vector(name) {
            list_kind(list.scalar, asked)
        } else {
            Kind::List
        };
        return (kind, Shape::Leaves(vec![list.clone()]));
    }
    if leaves.len() > 1
        && leaves
            .iter()
            .all(|leaf| leaf.depth == 0 && leaf.path.len() == 2 && leaf.scalar.is_number())
    {
        let number = |leaf: &Leaf| {
            names::numbered(&leaf.path[1]).map(|(stem, number)| (stem.to_owned(), number))
        };
        let stem = |leaf: &Leaf| number(leaf).map(|(stem, _)| stem);
        let is_numbered = leaves
            .iter()
            .all(|leaf| stem(leaf).is_some() && stem(leaf) == stem(&leaves[0]));
        let mut elements = leaves.to_vec();
        if is_numbered {
            elements.sort_by_cached_key(number);
        }
        let kind = if is_numbered { Kind::List } else { Kind::Other };
        return (kind, Shape::Leaves(elements));
    }
    let has_vectors = lists
        .iter()
        .any(|leaf| matches!(leaf.scalar, Scalar::Half | Scalar::Float | Scalar::Double));
    let kind = match (has_vectors, lists.is_empty()) {
        (true, _) => Kind::Nested,
        (false, true) => Kind::Other,
        (false, false) => Kind::Unrelated,
    };
    (kind, Shape::Unreadable)
}
