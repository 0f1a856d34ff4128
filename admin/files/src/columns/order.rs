//! The order of columns that each hold one element of a row. A table records their names, so that a
//! later file may list them in any order.

use std::collections::{BTreeSet, HashMap};

use super::{Field, Origin, Request, names, names_of};

/// A name as a table records it. Commas separate the names there.
fn recorded(name: &str) -> String {
    name.replace(',', ";")
}

/// Whether each of these columns has a name of its own, and one number.
fn are_elements(fields: &[Field], chosen: &[usize]) -> bool {
    let is_element =
        |at: &usize| fields[*at].origin == Origin::Named && fields[*at].kind.is_number();
    chosen.len() > 1 && chosen.iter().all(is_element)
}

/// The names for a table to record. Numbered columns in the order of their numbers need none.
pub(super) fn element_names(fields: &[Field], chosen: &[usize]) -> Vec<String> {
    let numbered = |at: usize| names::numbered(&fields[at].name);
    let continues = |pair: &[usize]| {
        let both = numbered(pair[0]).zip(numbered(pair[1]));
        both.is_some_and(|(first, second)| first.0 == second.0 && first.1 < second.1)
    };
    if are_elements(fields, chosen) && !chosen.windows(2).all(continues) {
        Vec::from_iter(chosen.iter().map(|at| recorded(&fields[*at].name)))
    } else {
        Vec::new()
    }
}

/// Returns the columns with the table's names `known`, if the file has all of them and no vector
/// column was `found`. Some databases change the case of names, so a second attempt ignores case.
pub(super) fn of_table(
    fields: &[Field],
    key: Option<usize>,
    found: Option<&[usize]>,
    known: &[String],
) -> Option<Vec<usize>> {
    let is_vector = matches!(found, Some([only]) if !fields[*only].kind.is_number());
    if known.is_empty() || is_vector {
        return None;
    }
    let by = |form: fn(&str) -> String| {
        let others = (0..fields.len()).filter(|at| Some(*at) != key);
        let named = others.map(|at| (form(&recorded(&fields[at].name)), at));
        let mut index: HashMap<String, usize> = named.collect();
        let found = known.iter().map(|name| index.remove(&form(name)));
        found.collect::<Option<Vec<_>>>()
    };
    by(str::to_owned).or_else(|| by(str::to_lowercase))
}

/// Orders the columns that the user has `named`. A pattern says nothing about their order, so the
/// table decides. An explicit list keeps its order.
pub(super) fn of_named(
    fields: &[Field],
    named: Vec<usize>,
    request: &Request<'_>,
    warnings: &mut Vec<String>,
) -> Vec<usize> {
    let is_same = |known: &Vec<usize>| BTreeSet::from_iter(known) == BTreeSet::from_iter(&named);
    let known = of_table(fields, None, Some(&named), request.columns).filter(is_same);
    let is_pattern =
        request.tensor.is_some() || request.values.iter().any(|name| name.ends_with('*'));
    match known {
        Some(known) if is_pattern => return known,
        Some(known) if known == named => {}
        None if !is_pattern => {}
        _ => warnings.extend(warning(fields, &named, request.columns)),
    }
    named
}

/// Warns that columns are taken in the file's order, although the table has other names.
pub(super) fn warning(fields: &[Field], chosen: &[usize], known: &[String]) -> Option<String> {
    (!known.is_empty() && are_elements(fields, chosen)).then(|| {
        format!(
            "the columns {} are taken in this order for the table's {}: --values gives their \
             order, and `mneme table set NAME --columns` renames the table's columns",
            names_of(fields, chosen),
            crate::listed(known.iter().map(String::as_str))
        )
    })
}
