//! Which column holds the keys.

use mneme_proto::schema::KeyType;

use super::names::{self, DASK_INDEX, IdName, PANDAS_INDEX};
use super::{Field, Kind, Origin, Request, choose_key, names_of};
use crate::listed;

/// Where to look for the keys of a file's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeysFrom<'a> {
    /// The keys are in the column `keys` (or `key`), as in exported files.
    #[default]
    Export,
    /// The keys are in the column whose name suggests ids.
    Name,
    /// The keys are in the column of this name.
    Column(&'a str),
    /// No column holds keys. Each row's position is its key.
    Position,
}

/// Returns the index of the key column, if any, ignoring the columns marked in `taken`.
pub(super) fn find(
    fields: &[Field],
    taken: &[bool],
    request: &Request<'_>,
) -> Result<Option<usize>, String> {
    let free: Vec<usize> = (0..fields.len()).filter(|at| !taken[*at]).collect();
    let called = |name: &str| free.iter().copied().find(|at| fields[*at].name == name);
    let found = match request.keys {
        KeysFrom::Position => return Ok(None),
        KeysFrom::Export => ["keys", "key"]
            .into_iter()
            .filter_map(called)
            .find(|at| matches!(fields[*at].kind, Kind::Integer | Kind::Text)),
        KeysFrom::Name => by_name(fields, &free, request)?,
        KeysFrom::Column(name) => Some(called(name).ok_or_else(|| {
            let names = names_of(fields, &free);
            let others = if names.is_empty() { "nothing" } else { &names };
            format!("it has no column '{name}' to take keys from; beside its rows it has {others}")
        })?),
    };
    match found {
        Some(at) if !can_be_keys(fields[at].kind) => Err(format!(
            "column '{}' does not hold one integer or string for each row, as keys do: name \
             another by --keys NAME, or say --no-keys",
            fields[at].name
        )),
        None if request.keys_by_position => by_position(fields, &free),
        found => Ok(found),
    }
}

/// Whether a column of this kind may hold keys. Readers accept floats only if they are whole, and
/// bytes only if they are text.
const fn can_be_keys(kind: Kind) -> bool {
    kind.is_number() || matches!(kind, Kind::Text | Kind::Binary)
}

pub(super) fn is_named_like_ids(field: &Field) -> bool {
    let is_fraction = matches!(field.kind, Kind::Float | Kind::Double);
    let is_single = can_be_keys(field.kind) || matches!(field.kind, Kind::Other | Kind::Empty);
    let is_named = match names::id_name(&field.name) {
        // A column of fractions named like `music_key` is a feature, not an id.
        Some(IdName::Code) if is_fraction => !field.name.to_ascii_lowercase().ends_with("key"),
        name => name.is_some(),
    };
    is_single && is_named
}

/// Whether a column is an index that the user set, as opposed to default row numbers.
fn is_set_index(field: &Field) -> bool {
    match field.kind {
        Kind::Text => field.origin == Origin::Index || field.name == PANDAS_INDEX,
        Kind::Integer => {
            field.origin == Origin::Index && field.name != PANDAS_INDEX && field.name != DASK_INDEX
        }
        _ => false,
    }
}

/// The precedence of a column as the key column; lower comes first.
fn rank(field: &Field, key_type: Option<KeyType>) -> Option<u8> {
    let name = names::id_name(&field.name).filter(|_| is_named_like_ids(field));
    let is_text = matches!(field.kind, Kind::Text | Kind::Binary);
    // Integers come before strings, unless the table has string ids.
    let of_type = 2 * u8::from(is_text != (key_type == Some(KeyType::String)));
    Some(match (name, field.kind) {
        (Some(_), _) if field.origin == Origin::Partition => 8,
        (Some(_), Kind::Other | Kind::Empty) => 9,
        (Some(IdName::Plain), Kind::Integer | Kind::Text) => of_type,
        (Some(IdName::Suffix), Kind::Integer | Kind::Text) => of_type + 1,
        _ if is_set_index(field)
            && key_type.is_none_or(|_| name.is_some() || of_type == 0 || !is_text) =>
        {
            4
        }
        (Some(IdName::Plain), _) => 5,
        (Some(_), Kind::Integer | Kind::Text) => 6,
        (Some(_), _) => 7,
        (None, Kind::Integer) if field.name == DASK_INDEX => 8,
        (None, _) => return None,
    })
}

fn by_name(
    fields: &[Field],
    free: &[usize],
    request: &Request<'_>,
) -> Result<Option<usize>, String> {
    let ranked = |at: &usize| Some((rank(&fields[*at], request.key_type)?, *at));
    let mut ranked: Vec<(u8, usize)> = free.iter().filter_map(ranked).collect();
    let names_a_row = |(_, at): &(u8, usize)| {
        let field = &fields[*at];
        field.kind != Kind::Empty && (is_set_index(field) || names::is_row_id(&field.name))
    };
    if ranked.iter().any(names_a_row) {
        ranked
            .retain(|(_, at)| is_set_index(&fields[*at]) || !names::is_group_id(&fields[*at].name));
    }
    let Some(best) = ranked.iter().map(|(rank, _)| *rank).min() else {
        let mut texts = free.iter().filter(|at| is_free_text(&fields[**at]));
        let only = texts.next().filter(|_| texts.next().is_none());
        return Ok(only
            .copied()
            .filter(|_| request.key_type == Some(KeyType::String)));
    };
    ranked.retain(|(rank, _)| *rank == best);
    let best: Vec<usize> = ranked.into_iter().map(|(_, at)| at).collect();
    let is_code = |at: usize| names::id_name(&fields[at].name) == Some(IdName::Code);
    match best[..] {
        [only] => Ok(Some(only)),
        [0, ..] if request.keys_by_position && fields[0].kind == Kind::Text && is_code(0) => {
            Ok(Some(0))
        }
        _ => Err(format!(
            "several columns may hold its keys: {}; say which by --keys NAME, or --no-keys",
            names_of(fields, &best)
        )),
    }
}

fn is_free_text(field: &Field) -> bool {
    field.kind == Kind::Text && field.origin != Origin::Partition && !names::is_vector(&field.name)
}

/// Finds the key column by the rule for CSV: a first column of integers without a name, or else the
/// first column of text.
fn by_position(fields: &[Field], free: &[usize]) -> Result<Option<usize>, String> {
    let elements = super::values::numbered_elements(fields, free);
    let may_be = |at: &usize| {
        let field = &fields[*at];
        let is_known =
            names::is_label(&field.name) || field.counts_rows && names::is_counter(&field.name);
        match field.kind {
            _ if elements[*at] => false,
            Kind::Integer => !is_known,
            kind => kind.is_number() || is_free_text(field),
        }
    };
    let candidates: Vec<usize> = free.iter().copied().filter(may_be).collect();
    let is_unnamed = |at: usize| fields[at].origin == Origin::Unnamed;
    let is_fraction = |at: usize| matches!(fields[at].kind, Kind::Float | Kind::Double);
    // An integer column after the values is a year or a count. An integer column before the values
    // may be an id.
    let is_behind = |at: usize| fields[at].kind != Kind::Text && elements[..at].contains(&true);
    let at = match candidates[..] {
        [] => return Ok(None),
        // pandas writes its row numbers first, without a name.
        [first, second, ..]
            if is_unnamed(first)
                && fields[first].kind == Kind::Integer
                && !is_unnamed(second)
                && !is_fraction(second)
                && !is_behind(second)
                && !elements[first..second].contains(&true) =>
        {
            second
        }
        [first, ..] => first,
    };
    match fields[at].kind {
        _ if is_fraction(at) || is_behind(at) => Ok(candidates
            .into_iter()
            .find(|at| fields[*at].kind == Kind::Text)),
        Kind::Integer if !is_unnamed(at) => Err(may_hold_keys(&fields[at].name)),
        _ => Ok(Some(at)),
    }
}

/// The error message for a leading integer column, which could hold either ids or values.
pub(super) fn may_hold_keys(name: &str) -> String {
    let argument = if name.contains(' ') {
        format!("'{name}'")
    } else {
        name.to_owned()
    };
    format!("column '{name}' may hold its keys: say --keys {argument}, or --no-keys")
}

/// A warning if one of the columns that were left out may be the key column.
pub(super) fn warning(key: Option<&Field>, rest: &[&Field]) -> Option<String> {
    let is_rival = |field: &&&Field| match key {
        Some(key) if names::is_clear(&key.name) => false,
        Some(_) => {
            is_named_like_ids(field)
                && field.origin != Origin::Partition
                && !names::is_group_id(&field.name)
        }
        None => {
            let is_known = field.counts_rows || field.origin == Origin::Partition;
            matches!(field.kind, Kind::Text | Kind::Integer | Kind::Binary) && !is_known
        }
    };
    let rivals = Vec::from_iter(rest.iter().filter(is_rival).map(|f| f.name.as_str()));
    let taken = key.map_or("row ids are positions".into(), |key| {
        format!("the keys are '{}'", key.name)
    });
    if rivals.contains(&PANDAS_INDEX) {
        let others = rivals.iter().copied().filter(|name| *name != PANDAS_INDEX);
        let others = match &others.collect::<Vec<_>>()[..] {
            [] => String::new(),
            names => format!(", or name one of {}", listed(names.iter().copied())),
        };
        return Some(format!(
            "{taken}; if the pandas index holds the ids, say --keys {PANDAS_INDEX}{others}"
        ));
    }
    (!rivals.is_empty()).then(|| {
        format!(
            "{taken}; if one of these columns holds the ids, name it by --keys: {}",
            listed(rivals.into_iter())
        )
    })
}

/// Chooses the key column of an in-memory table. `columns` has each column's name and numpy kind
/// letter (`i`, `u`, `f`, `U` or another). Returns the key column's index, if any, and the names of
/// the columns that are left out.
///
/// # Errors
/// Fails as [`choose_key`] does, and also if the key column holds floats.
pub fn column_of_keys(
    columns: &[(String, char)],
    from: KeysFrom<'_>,
    key_type: KeyType,
) -> Result<(Option<usize>, Vec<String>), String> {
    let field = |(name, letter): &(String, char)| {
        let kind = match letter {
            'i' | 'u' => Kind::Integer,
            'f' => Kind::Double,
            'U' => Kind::Text,
            _ => Kind::Other,
        };
        Field::new(name, kind)
    };
    let fields: Vec<Field> = columns.iter().map(field).collect();
    let request = Request {
        keys: from,
        key_type: Some(key_type),
        ..Request::default()
    };
    let choice = choose_key(&fields, &request)?;
    if let Some(Field { name, kind, .. }) = choice.key.map(|at| &fields[at])
        && *kind == Kind::Double
        && from == KeysFrom::Name
    {
        return Err(format!(
            "column '{name}' is of f64, and keys are integers: say --no-keys if it holds none"
        ));
    }
    Ok((choice.key, choice.left_out))
}
