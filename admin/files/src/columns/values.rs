//! Chooses the value columns: one vector column, else numbered columns with a common prefix or
//! "stem" (`emb_0`, `emb_1`), else all numeric columns except keys, row counters and labels.

use std::collections::{BTreeMap, HashMap};

use mneme_proto::schema::Plane;

use super::keys::{is_named_like_ids, may_hold_keys};
use super::{Field, KeysFrom, Kind, Origin, Request, names, names_of};
use crate::{listed, state};

/// Returns the indexes of the columns that the user or the table's planes select by name, if any.
pub(super) fn named(fields: &[Field], request: &Request<'_>) -> Result<Option<Vec<usize>>, String> {
    let index: HashMap<&str, usize> = fields.iter().map(|f| f.name.as_str()).zip(0..).collect();
    let matching = |name: &str, prefix: Option<&str>| {
        if let Some(at) = index.get(name) {
            return Ok(vec![*at]);
        }
        let starts = |at: &usize| {
            let field = &fields[*at];
            let is_key = is_named_like_ids(field) || request.keys == KeysFrom::Column(&field.name);
            prefix.is_some_and(|prefix| field.name.starts_with(prefix)) && !is_key
        };
        let mut found: Vec<usize> = (0..fields.len()).filter(starts).collect();
        if found.is_empty() {
            let all = listed(fields.iter().map(|field| field.name.as_str()));
            return Err(format!("it has no column '{name}'; it has {all}"));
        }
        let stem = |at: &usize| names::numbered(&fields[*at].name).map(|(stem, _)| stem);
        if found.iter().all(|at| stem(at) == stem(&found[0])) {
            found.sort_by_key(|at| names::numbered(&fields[*at].name));
        }
        Ok(found)
    };
    if let Some(name) = request.tensor {
        return matching(name, Some(name)).map(Some);
    }
    if request.values.is_empty() {
        let column_of = |plane: &Plane| index.get(plane.name.as_str()).copied();
        let found: Option<Vec<_>> = request.planes.iter().map(column_of).collect();
        return Ok(found.filter(|found| !found.is_empty()));
    }
    let mut found = Vec::new();
    let mut seen = vec![false; fields.len()];
    for name in request.values {
        for at in matching(name, name.strip_suffix('*'))? {
            if std::mem::replace(&mut seen[at], true) {
                return Err(format!("--values names column '{}' twice", fields[at].name));
            }
            found.push(at);
        }
    }
    Ok(Some(found))
}

/// Finds the value columns when the user has not named them.
pub(super) fn find(
    fields: &[Field],
    key: Option<usize>,
    request: &Request<'_>,
    warnings: &mut Vec<String>,
) -> Result<Vec<usize>, String> {
    let has_header = fields.iter().any(|field| field.origin != Origin::Unnamed);
    let may_be = |at: &usize| {
        let field = &fields[*at];
        let is_counter = field.kind.is_number()
            && names::is_counter(&field.name)
            && (field.kind == Kind::Integer || !field.name.eq_ignore_ascii_case("index"));
        let is_data = match field.origin {
            Origin::Named => true,
            Origin::Unnamed => !has_header || !field.kind.is_number(),
            Origin::Index | Origin::Partition => false,
        };
        Some(*at) != key
            && is_data
            && !is_counter
            && !is_named_like_ids(field)
            && !state::is_state(&field.name)
    };
    let free: Vec<usize> = (0..fields.len()).filter(may_be).collect();
    if let Some(vector) = vector(fields, &free)? {
        return Ok(vec![vector]);
    }
    let (chosen, first_may_be_id) = match numbered(fields, &free, warnings)? {
        Some(chosen) => {
            let stem = names::numbered(&fields[chosen[0]].name);
            let is_generic = stem.is_some_and(|(stem, _)| names::is_generic_stem(stem));
            (chosen, is_generic)
        }
        None => (numeric(fields, &free, request.dim, warnings)?, true),
    };
    let is_integer = |at: &usize| fields[*at].kind == Kind::Integer;
    let stands_out = is_integer(&chosen[0]) && !chosen.iter().all(is_integer);
    if first_may_be_id && stands_out && key.is_none() && request.keys == KeysFrom::Name {
        return Err(may_hold_keys(&fields[chosen[0]].name));
    }
    Ok(chosen)
}

/// Finds the column that holds whole vectors; several candidates are an error. A column named like
/// a vector is chosen even if unreadable, so that the import fails instead of using a wrong column.
fn vector(fields: &[Field], free: &[usize]) -> Result<Option<usize>, String> {
    let is_vector = |at: usize| fields[at].kind == Kind::Vector;
    let has_vector_name = |at: usize| names::is_vector(&fields[at].name);
    let has_named_vector = free.iter().any(|at| is_vector(*at) && has_vector_name(*at));
    let is_named = |at: usize| !fields[at].kind.is_number() && has_vector_name(at);
    let mut found = free.to_vec();
    found.retain(|at| is_vector(*at) || !has_named_vector && is_named(*at));
    if matches!(found[..], [only] if fields[only].kind == Kind::List) {
        // Only its name sets this list apart, so the other lists are candidates too.
        let is_list = |at: &usize| {
            fields[*at].kind == Kind::List && !names::is_reference_list(&fields[*at].name)
        };
        found = free.iter().copied().filter(is_list).collect();
    }
    one_of(fields, &found)
}

fn one_of(fields: &[Field], found: &[usize]) -> Result<Option<usize>, String> {
    match found {
        [] | [_] => Ok(found.first().copied()),
        _ => Err(format!(
            "it has {} columns of rows, choose one by --values: {}",
            found.len(),
            names_of(fields, found)
        )),
    }
}

/// Groups the numbered columns by their stem, and sorts each group by number. A group has at least
/// two columns, and at least one of them is numeric.
fn groups<'a>(fields: &'a [Field], free: &[usize]) -> BTreeMap<&'a str, Vec<usize>> {
    let mut groups: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for &at in free {
        let field = &fields[at];
        if let Some((stem, _)) = names::numbered(&field.name)
            && field.origin == Origin::Named
            && !names::is_counter(&field.name)
        {
            groups.entry(stem).or_default().push(at);
        }
    }
    groups.retain(|stem, group| {
        group.sort_by_key(|at| names::numbered(&fields[*at].name));
        // In a file that had no header, `_c0` holds the words and `_c1` the first element.
        if names::is_generic_stem(stem) && fields[group[0]].kind == Kind::Text {
            group.remove(0);
        }
        group.len() > 1 && group.iter().any(|at| fields[*at].kind.is_number())
    });
    groups
}

/// Flags each column that is a numbered vector element, such as `emb_3`, and so cannot hold keys.
pub(super) fn numbered_elements(fields: &[Field], free: &[usize]) -> Vec<bool> {
    let mut elements = vec![false; fields.len()];
    let has_index = fields
        .first()
        .is_some_and(|field| field.origin == Origin::Unnamed);
    for (stem, group) in groups(fields, free) {
        let first_may_be_id = names::is_generic_stem(stem) && !has_index;
        for at in group.into_iter().skip(first_may_be_id.into()) {
            elements[at] = true;
        }
    }
    elements
}

/// Finds value columns that are numbered, such as `emb_0`, `emb_1`. A non-numeric column in the
/// series is included, so that the reader reports it as an error.
fn numbered(
    fields: &[Field],
    free: &[usize],
    warnings: &mut Vec<String>,
) -> Result<Option<Vec<usize>>, String> {
    let mut groups = groups(fields, free);
    if groups.keys().filter(|stem| names::is_vector(stem)).count() == 1 {
        groups.retain(|stem, _| names::is_vector(stem));
    }
    if groups.len() > 1 {
        // `x1, y1, x2, y2` is one row, `title_0, title_1, image_0, image_1` are two vectors.
        let mut all: Vec<usize> = groups.values().flatten().copied().collect();
        all.sort_unstable();
        let number = |at: &usize| names::numbered(&fields[*at].name).map(|(_, number)| number);
        let mut rounds = all.chunks(groups.len());
        if rounds.all(|round| {
            round.len() == groups.len() && round.iter().all(|at| number(at) == number(&round[0]))
        }) {
            return Ok(Some(all));
        }
        let stems: Vec<String> = groups.keys().map(|stem| format!("'{stem}*'")).collect();
        let stems = listed(stems.iter().map(String::as_str));
        return Err(format!(
            "it has several sets of numbered columns, choose by --values: {stems}"
        ));
    }
    let Some(group) = groups.into_values().next() else {
        return Ok(None);
    };
    let number = |at: usize| names::numbered(&fields[at].name).map_or(0, |(_, number)| number);
    let pair =
        |pair: &[usize]| format!("'{}' and '{}'", fields[pair[0]].name, fields[pair[1]].name);
    if let Some(same) = group.windows(2).find(|at| number(at[0]) == number(at[1])) {
        return Err(format!(
            "columns {} have the same number: give their order by --values",
            pair(same)
        ));
    }
    let is_gap = |at: &&[usize]| number(at[1]) - number(at[0]) > 1;
    if let Some(gap) = group.windows(2).find(is_gap).map(pair) {
        warnings.push(format!("the numbered columns have a gap between {gap}"));
    }
    // pandas and DuckDB rename columns of one name to `emb`, `emb.1`, `emb.2`.
    if let Some((stem, 1)) = names::numbered(&fields[group[0]].name) {
        let bare = stem.trim_end_matches(['.', '_']);
        let is_bare = |at: &usize| fields[*at].name == bare && fields[*at].kind.is_number();
        if free.iter().any(is_bare) {
            warnings.push(format!(
                "column '{bare}' was left out: if it is the first element, name all by --values"
            ));
        }
    }
    Ok(Some(group))
}

/// The last resort: chooses the numeric columns, or a single other column that looks like a vector.
fn numeric(
    fields: &[Field],
    free: &[usize],
    dim: Option<u32>,
    warnings: &mut Vec<String>,
) -> Result<Vec<usize>, String> {
    let those = |is: &dyn Fn(&Field) -> bool| -> Vec<usize> {
        free.iter().copied().filter(|at| is(&fields[*at])).collect()
    };
    let named = those(&|f| {
        !f.kind.is_number()
            && !matches!(f.kind, Kind::Unrelated | Kind::Empty)
            && names::may_be_vector(&f.name)
    });
    if let Some(vector) = one_of(fields, &named)? {
        return Ok(vec![vector]);
    }
    let is_value = |field: &Field| field.kind.is_number() && !names::is_label(&field.name);
    let mut numbers = those(&is_value);
    let lists = those(&|f| {
        matches!(f.kind, Kind::List | Kind::Nested) && !names::is_reference_list(&f.name)
    });
    if numbers.is_empty() {
        let last_resorts = [
            lists,
            those(&|f| f.kind == Kind::List),
            those(&|f| f.kind == Kind::Binary),
        ];
        let found = last_resorts.into_iter().find(|found| !found.is_empty());
        return one_of(fields, &found.unwrap_or_default())?
            .map(|at| vec![at])
            .ok_or_else(|| {
                let all = listed(fields.iter().map(|field| field.name.as_str()));
                format!("it has no column of values among {all}: name them by --values")
            });
    }
    // A single numeric column is more likely a price beside the vector than a row of one element.
    let is_lone = numbers.len() == 1 && dim != Some(1);
    if is_lone && matches!(lists[..], [only] if fields[only].kind == Kind::List) {
        return Ok(lists);
    }
    let bytes = those(&|f| f.kind == Kind::Binary && is_lone);
    if let Some(list) = lists.first().or(bytes.first()) {
        return Err(format!(
            "its rows may be column '{}' or the numbers in {}: say which by --values",
            fields[*list].name,
            names_of(fields, &numbers)
        ));
    }
    // If only the float columns match the table's dim, drop the others, such as years and prices.
    let fits = |found: &Vec<usize>| Some(found.len()) == dim.map(|dim| dim as usize);
    let floats = those(&|f| is_value(f) && f.kind != Kind::Integer);
    let narrow = those(&|f| is_value(f) && f.kind == Kind::Float);
    if !fits(&numbers)
        && let Some(found) = [floats, narrow].into_iter().find(fits)
    {
        numbers = found;
    }
    let empty = those(&|f| f.kind == Kind::Empty && !names::is_label(&f.name));
    warnings.extend(check_empty(fields, &empty, numbers.len(), dim)?);
    warnings.extend(warn_of_mixed_types(fields, &numbers));
    Ok(numbers)
}

fn warn_of_mixed_types(fields: &[Field], numbers: &[usize]) -> Option<String> {
    let first = &fields[numbers[0]];
    let is_mixed = numbers.iter().any(|at| fields[*at].kind != first.kind);
    (is_mixed && first.origin == Origin::Named).then(|| {
        format!(
            "the rows are all numeric columns, of several types ({}): --values chooses among them",
            names_of(fields, numbers)
        )
    })
}

/// Checks the `empty` columns, which may be vector elements whose data was lost. Fails if the
/// `found` value columns are fewer than the table's `dim`. Without `dim`, returns a warning.
fn check_empty(
    fields: &[Field],
    empty: &[usize],
    found: usize,
    dim: Option<u32>,
) -> Result<Option<String>, String> {
    // A delimiter at the end of each line makes an empty last column.
    let is_inner = |at: &usize| fields[*at].origin == Origin::Named || *at + 1 < fields.len();
    match (empty.first(), dim) {
        (Some(at), Some(dim)) if found < dim as usize => Err(format!(
            "column '{}' is empty in every row, and the others give {found} of the table's {dim} \
             elements: fill it, or name the columns by --values",
            fields[*at].name
        )),
        (Some(at), None) if is_inner(at) => Ok(Some(format!(
            "columns that are empty in every row were left out: {}",
            names_of(fields, empty)
        ))),
        _ => Ok(None),
    }
}
