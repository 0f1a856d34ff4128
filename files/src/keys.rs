//! Which column of a file holds the keys of its rows.
//!
//! Its name says so: `id`, `ids`, `key` or `keys`, and where there is none of these a name that
//! ends in `_id` or `_ids`. Integers come before strings. What could be meant in two
//! ways is refused: rows under wrong keys look like any others.

use mneme_proto::schema::KeyType;

use super::element::Element;
use super::listed;

/// Where the keys of a file's rows are looked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeysFrom<'a> {
    /// In `keys` (or `key`), as exports have them.
    #[default]
    Export,
    /// In the column whose name says so.
    Name,
    /// In this column.
    Column(&'a str),
    /// Nowhere: the position of a row is its key.
    Position,
}

/// A column that is no part of the rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Beside<'a> {
    /// Its name.
    pub name: &'a str,
    /// What its values are.
    pub element: Element,
    /// Whether it has one value for each row.
    pub each_row: bool,
}

/// What was found.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Found {
    /// The index of the column with the keys.
    pub column: Option<usize>,
    /// Other columns that have a number for each row, or are named as keys are.
    pub left_out: Vec<String>,
}

/// How clearly a name says that a column holds keys; less is clearer.
fn rank(name: &str) -> Option<u8> {
    let name = name.to_ascii_lowercase().replace(' ', "_");
    match name.as_str() {
        "id" | "ids" | "key" | "keys" => Some(0),
        _ if name.ends_with("_id") || name.ends_with("_ids") => Some(1),
        _ => None,
    }
}

/// Whether a column of this name cannot be meant as anything but keys.
pub(crate) fn is_clear(name: &str) -> bool {
    rank(name) == Some(0)
}

/// Whether a column of this name may hold keys.
pub(crate) fn may_hold(name: &str) -> bool {
    rank(name).is_some()
}

impl Beside<'_> {
    fn has_strings(&self) -> bool {
        self.each_row && self.element.is_text()
    }

    fn has_integers(&self) -> bool {
        self.each_row && self.element.integer().is_some()
    }
}

/// Looks for the keys among the columns beside the rows. A column that the caller names is found
/// whatever it holds. `key_type` is that of the table, where it is known.
///
/// # Errors
/// What is wrong, as part of an error line about the file.
pub(crate) fn find_typed(
    columns: &[Beside<'_>],
    from: KeysFrom<'_>,
    key_type: Option<KeyType>,
) -> Result<Found, String> {
    let named = |name: &str| columns.iter().position(|column| column.name == name);
    let column = match from {
        KeysFrom::Position => None,
        KeysFrom::Export => ["keys", "key"]
            .into_iter()
            .filter_map(named)
            .find(|&at| columns[at].has_integers() || columns[at].has_strings()),
        KeysFrom::Name => by_name_and_type(columns, key_type)?,
        KeysFrom::Column(name) => Some(named(name).ok_or_else(|| {
            let names = listed(columns.iter().map(|column| column.name));
            let others = if names.is_empty() { "nothing" } else { &names };
            format!("it has no column '{name}' to take keys from; beside its rows it has {others}")
        })?),
    };
    let is_left_out = |(at, beside): &(usize, &Beside<'_>)| {
        let is_number = !matches!(
            beside.element,
            Element::Other | Element::Untyped(_) | Element::Text { .. }
        );
        let may_be_key = may_hold(beside.name) || column.is_none() && beside.has_strings();
        Some(*at) != column && beside.each_row && (is_number || may_be_key)
    };
    let left_out = columns.iter().enumerate().filter(is_left_out);
    Ok(Found {
        column,
        left_out: left_out.map(|(_, beside)| beside.name.into()).collect(),
    })
}

/// Looks for the keys among the columns of a table in memory: their names, each with numpy's letter
/// for its kind (`i`, `u`, `f`, `U` or another). Returns the index of the column with the keys, and
/// the names of those that are left out.
///
/// # Errors
/// What is wrong, as part of an error line about the columns.
pub fn column_of_keys(
    columns: &[(String, char)],
    from: KeysFrom<'_>,
    key_type: KeyType,
) -> Result<(Option<usize>, Vec<String>), String> {
    let columns = columns.iter().map(|(name, kind)| Beside {
        name,
        element: match kind {
            'i' => Element::I64,
            'u' => Element::U64,
            'f' => Element::Double,
            'U' => Element::TEXT,
            _ => Element::Other,
        },
        each_row: true,
    });
    let found = find_typed(&columns.collect::<Vec<_>>(), from, Some(key_type))?;
    Ok((found.column, found.left_out))
}

/// Strings without a name of keys count where they are pandas' index, or the only ones for a table
/// of string ids.
fn by_name_and_type(
    columns: &[Beside<'_>],
    key_type: Option<KeyType>,
) -> Result<Option<usize>, String> {
    let strings: Vec<usize> = (0..columns.len())
        .filter(|at| columns[*at].has_strings())
        .collect();
    let named = strings.iter().any(|at| may_hold(columns[*at].name));
    if named && key_type == Some(KeyType::String) {
        return by_name(columns, Beside::has_strings);
    }
    let integers = by_name(columns, Beside::has_integers)?;
    Ok(match (key_type, &strings[..]) {
        _ if integers.is_some() => integers,
        (Some(KeyType::U64), _) => None,
        _ if named => by_name(columns, Beside::has_strings)?,
        (Some(KeyType::String), [only]) => Some(*only),
        _ => strings
            .into_iter()
            .find(|at| columns[*at].name == "__index_level_0__"),
    })
}

fn by_name<'a>(
    columns: &[Beside<'a>],
    holds: fn(&Beside<'a>) -> bool,
) -> Result<Option<usize>, String> {
    let candidates = columns.iter().enumerate().filter(|(_, c)| holds(c));
    let ranked = candidates.filter_map(|(at, column)| Some((rank(column.name)?, at)));
    let ranked: Vec<(u8, usize)> = ranked.collect();
    let Some(best) = ranked.iter().map(|(rank, _)| *rank).min() else {
        // pandas keeps whole numbers as f64 as soon as one is missing.
        let is_gappy = |c: &&Beside<'_>| c.each_row && c.element == Element::Double;
        let mut gappy = columns.iter().filter(is_gappy);
        return match gappy.find(|column| may_hold(column.name)) {
            None => Ok(None),
            Some(column) => Err(format!(
                "column '{}' is of f64, and keys are integers: say --no-keys if it holds none",
                column.name
            )),
        };
    };
    let best: Vec<usize> = ranked
        .iter()
        .filter(|(rank, _)| *rank == best)
        .map(|(_, at)| *at)
        .collect();
    match best[..] {
        [only] => Ok(Some(only)),
        _ => {
            let names = listed(best.iter().map(|&at| columns[at].name));
            Err(format!(
                "several columns may hold its keys: {names}; say which by --keys NAME, or --no-keys"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::schema::Dtype;

    use super::*;

    fn find(columns: &[Beside<'_>], from: KeysFrom<'_>) -> Result<Found, String> {
        find_typed(columns, from, None)
    }

    fn column(name: &str, element: Element) -> Beside<'_> {
        Beside {
            name,
            element,
            each_row: true,
        }
    }

    fn integers<'a>(names: &[&'a str]) -> Vec<Beside<'a>> {
        names
            .iter()
            .map(|name| column(name, Element::I64))
            .collect()
    }

    /// The name that is taken, and those that are left out.
    fn taken(columns: &[Beside<'_>]) -> (Option<String>, Vec<String>) {
        let found = find(columns, KeysFrom::Name).expect("one at most");
        (
            found.column.map(|at| columns[at].name.into()),
            found.left_out,
        )
    }

    #[test]
    fn names_say_which_column_holds_the_keys() {
        for (names, wanted) in [
            (&["year", "item_id"][..], Some("item_id")),
            (&["item_id", "id"], Some("id")),
            (&["user_ids", "keys"], Some("keys")),
            (&["ITEM_ID", "width"], Some("ITEM_ID")),
            (&["valid", "kids", "idx", "monkey"], None),
            (&[], None),
        ] {
            let (found, left_out) = taken(&integers(names));
            assert_eq!(found.as_deref(), wanted, "{names:?}");
            let others = names.iter().filter(|name| Some(**name) != wanted);
            assert_eq!(left_out, others.copied().collect::<Vec<_>>(), "{names:?}");
        }
        for names in [&["user_id", "item_id"][..], &["keys", "id", "item_id"]] {
            let error = find(&integers(names), KeysFrom::Name).expect_err("two");
            assert!(
                error.contains(names[0]) && error.contains("--keys"),
                "{error}"
            );
        }
    }

    #[test]
    fn only_integers_of_each_row_are_keys() {
        let text = [
            column("id", Element::Other),
            column("price", Element::Double),
        ];
        assert_eq!(taken(&text), (None, vec!["id".into(), "price".into()]));
        let floats = [column("keys", Element::Row(Dtype::F32))];
        assert_eq!(taken(&floats).0, None);
        let mut others = integers(&["ids"]);
        others[0].each_row = false;
        assert_eq!(taken(&others), (None, vec![]));
        let gaps = [column("item_id", Element::Double)];
        let error = find(&gaps, KeysFrom::Name).expect_err("pandas' integers with gaps");
        assert!(
            error.contains("f64") && error.contains("--no-keys"),
            "{error}"
        );
        let parents = [
            column("parent_id", Element::Double),
            column("id", Element::I64),
        ];
        assert_eq!(taken(&parents).0.as_deref(), Some("id"));
    }

    #[test]
    fn callers_say_otherwise() {
        let columns = integers(&["item_id", "year", "key"]);
        let column = |from| find(&columns, from).map(|found| found.column);
        assert_eq!(column(KeysFrom::Column("year")), Ok(Some(1)));
        assert_eq!(column(KeysFrom::Position), Ok(None));
        assert_eq!(column(KeysFrom::Export), Ok(Some(2)));
        let error = column(KeysFrom::Column("sku")).expect_err("not there");
        assert!(error.ends_with("it has item_id, year, key"), "{error}");
    }
}
