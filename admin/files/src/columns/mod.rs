//! The one rule that chooses keys and values among named columns. CSV, TSV, parquet, npz and data
//! frames all describe their columns as [`Field`]s and call [`choose`]. It reads no file.
//!
//! A wrong guess would import wrong rows unnoticed. Ambiguous columns are therefore an error, whose
//! message names the option that resolves the ambiguity.

mod keys;
pub(crate) mod names;
mod order;
#[cfg(test)]
mod tests;
mod values;

use mneme_proto::schema::{KeyType, Plane};

pub use keys::{KeysFrom, column_of_keys};

/// What the cells of a column hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// An integer, or a decimal without a fraction.
    Integer,
    /// A float of at most 32 bits.
    Float,
    /// An f64, a decimal with a fraction, or a fraction in text.
    Double,
    /// Text that is no list of numbers.
    Text,
    /// Bytes without a type.
    Binary,
    /// A list of values that rows are made of.
    Vector,
    /// A list of numbers that may be something else, such as tags, token ids or coordinates.
    List,
    /// Lists of numbers inside other lists or structs.
    Nested,
    /// Nothing but nulls.
    Empty,
    /// Never keys or values, whatever the column is called: booleans, lists of text.
    Unrelated,
    /// Anything else, such as a date, a struct or a Python object.
    Other,
}

impl Kind {
    const fn is_number(self) -> bool {
        matches!(self, Self::Integer | Self::Float | Self::Double)
    }
}

/// Where a column comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// An ordinary column.
    Named,
    /// A column without a header. Its name was made up.
    Unnamed,
    /// The index of a pandas frame.
    Index,
    /// A folder name of the form `NAME=VALUE`.
    Partition,
}

/// A column of a file or a data frame.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Field {
    /// The column's name.
    pub name: String,
    /// What its cells hold.
    pub kind: Kind,
    /// Where it comes from.
    pub origin: Origin,
    /// Whether its cells are known to count the rows, from 0 or 1.
    pub counts_rows: bool,
}

impl Field {
    /// An ordinary column.
    #[must_use]
    pub fn new(name: impl Into<String>, kind: Kind) -> Self {
        Self {
            name: name.into(),
            kind,
            origin: Origin::Named,
            counts_rows: false,
        }
    }
}

/// What the user and the table say about the columns.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Request<'a> {
    /// Where the keys are looked for.
    pub keys: KeysFrom<'a>,
    /// The table's key type, if it is known.
    pub key_type: Option<KeyType>,
    /// The value columns, in order. `emb_*` stands for all that start with `emb_`.
    pub values: &'a [String],
    /// The value column, or a prefix of several.
    pub tensor: Option<&'a str>,
    /// The table's planes, if it has several. Columns of their names are its values.
    pub planes: &'a [Plane],
    /// The elements in a row of the table, if it exists.
    pub dim: Option<u32>,
    /// The names that the table has for these elements. Columns of these names are its values.
    pub columns: &'a [String],
    /// Whether keys may be found by their position among the columns, as in CSV.
    pub keys_by_position: bool,
}

/// The chosen columns, as indexes into the fields.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Choice {
    /// The column of the keys.
    pub key: Option<usize>,
    /// The columns of the values, in the order of a row.
    pub values: Vec<usize>,
    /// Whether each value column is a plane of its own. Otherwise they form one plane.
    pub as_planes: bool,
    /// The name of each element of a row, if the names alone do not give their order.
    pub element_names: Vec<String>,
    /// The names of all other columns.
    pub left_out: Vec<String>,
    /// The left-out columns that are named like ids.
    pub other_ids: Vec<String>,
    /// What the user should check.
    pub warnings: Vec<String>,
}

/// Chooses the key column and the value columns.
///
/// # Errors
/// The columns are ambiguous or unsuitable. The text gives the reason and the remedy, and is meant
/// to follow the file's name.
pub fn choose(fields: &[Field], request: &Request<'_>) -> Result<Choice, String> {
    let mut seen = std::collections::HashSet::new();
    if let Some(twice) = fields.iter().find(|field| !seen.insert(&field.name)) {
        return Err(format!("column '{}' occurs twice: rename one", twice.name));
    }
    let named = values::named(fields, request)?;
    let mut choice = Choice::default();
    let mut taken = vec![false; fields.len()];
    named.iter().flatten().for_each(|at| taken[*at] = true);
    choice.key = keys::find(fields, &taken, request)?;
    choice.values = match named {
        Some(named) => order::of_named(fields, named, request, &mut choice.warnings),
        None => {
            let mut warnings = Vec::new();
            let found = values::find(fields, choice.key, request, &mut warnings);
            match order::of_table(fields, choice.key, found.as_deref().ok(), request.columns) {
                Some(known) => known,
                None => {
                    let found = found?;
                    warnings.extend(order::warning(fields, &found, request.columns));
                    choice.warnings = warnings;
                    found
                }
            }
        }
    };
    let planes = request.planes.len();
    let is_vector = |at: &usize| !fields[*at].kind.is_number();
    let chosen_names = choice.values.iter().map(|at| &fields[*at].name);
    let by_name = chosen_names.eq(request.planes.iter().map(|plane| &plane.name));
    choice.as_planes =
        by_name || choice.values.len() == planes && choice.values.iter().any(is_vector);
    if !choice.as_planes {
        choice.element_names = order::element_names(fields, &choice.values);
    }
    Ok(choice.with_rest(fields, request))
}

/// Chooses only the key column, for callers that need no value columns from `fields`.
///
/// # Errors
/// As [`choose`].
pub fn choose_key(fields: &[Field], request: &Request<'_>) -> Result<Choice, String> {
    let key = keys::find(fields, &vec![false; fields.len()], request)?;
    Ok(Choice {
        key,
        ..Choice::default()
    }
    .with_rest(fields, request))
}

/// Chooses the column of a file of which only the keys are read: `keys`, or else as an import does.
pub(crate) fn only_key(
    fields: &[Field],
    keys_by_position: bool,
    doubt: &mut Option<crate::Doubt>,
) -> Result<Option<usize>, String> {
    if let Some(exported) = choose_key(fields, &Request::default())?.key {
        return Ok(Some(exported));
    }
    let request = Request {
        keys: KeysFrom::Name,
        keys_by_position,
        ..Request::default()
    };
    let unclear = "it does not show which column holds the keys: name that one `keys`";
    let choice = choose_key(fields, &request).map_err(|_| unclear)?;
    let is_guess = |own: &&Field| {
        let is_rival = |other: &Field| {
            matches!(other.kind, Kind::Integer | Kind::Text)
                && other != *own
                && names::is_rival(&own.name, &other.name)
        };
        !keys::is_named_like_ids(own) || !choice.other_ids.is_empty() || fields.iter().any(is_rival)
    };
    let guessed = choice.key.map(|at| &fields[at]).filter(is_guess);
    *doubt = guessed.map(|field| crate::Doubt::Column(field.name.clone()));
    Ok(choice.key)
}

impl Choice {
    /// Lists the columns that were not chosen, and warns if one of them may hold the keys.
    fn with_rest(mut self, fields: &[Field], request: &Request<'_>) -> Self {
        let mut taken = vec![false; fields.len()];
        for at in self.values.iter().chain(&self.key) {
            taken[*at] = true;
        }
        let is_blank = |field: &Field| field.origin == Origin::Unnamed && field.kind == Kind::Empty;
        let untaken = fields.iter().zip(taken).filter(|(_, taken)| !taken);
        let rest = Vec::from_iter(untaken.map(|(field, _)| field).filter(|f| !is_blank(f)));
        self.left_out = rest.iter().map(|field| field.name.clone()).collect();
        if request.keys == KeysFrom::Name {
            let key = self.key.map(|at| &fields[at]);
            let ids = rest.iter().filter(|field| keys::is_named_like_ids(field));
            self.other_ids = ids.map(|field| field.name.clone()).collect();
            self.warnings.extend(keys::warning(key, &rest));
        }
        self
    }
}

/// The names of some columns, for a message.
fn names_of(fields: &[Field], some: &[usize]) -> String {
    crate::listed(some.iter().map(|at| fields[*at].name.as_str()))
}
