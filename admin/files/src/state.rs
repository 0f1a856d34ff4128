//! Optimizer state in files. Each part of the state is a 2-D array or column named `state_PART`.
//! The name has no dot, because Spark and fastparquet would read a dot as a path separator.

use mneme_proto::schema::{Dtype, StatePart};

use super::{Column, Form, listed};

const PREFIX: &str = "state_";

/// The names of the parts of optimizer state. A checkpoint's `state_embedding` is not one.
const PARTS: [&str; 7] = ["acc", "m", "v", "step", "n", "z", "master"];

/// Whether an array of this name is optimizer state.
pub(crate) fn is_state(name: &str) -> bool {
    name.strip_prefix(PREFIX)
        .is_some_and(|part| PARTS.contains(&part))
}

impl From<&StatePart> for Column {
    fn from(part: &StatePart) -> Self {
        let name = format!("{PREFIX}{}", part.name);
        let form = if part.count { Form::Count } else { Form::State };
        Self::new(name, Dtype::F32, part.elements, form)
    }
}

/// Returns the index in `names` of each `wanted` state column. Fails if the file's set of state
/// columns differs, since it is then from another optimizer: Adam's `m` is not SGD's `m`.
pub(crate) fn find(names: &[&str], wanted: &[Column]) -> Result<Vec<usize>, String> {
    let at = |column: &Column| names.iter().position(|name| *name == column.name);
    let found: Vec<usize> = wanted.iter().filter_map(at).collect();
    let has = Vec::from_iter(names.iter().copied().filter(|name| is_state(name)));
    if wanted.is_empty() || found.len() == wanted.len() && has.len() == wanted.len() {
        return Ok(found);
    }
    if has.is_empty() {
        return Err(NONE.into());
    }
    let has = listed(has.into_iter());
    let wanted = listed(wanted.iter().map(|c| c.name.as_str()));
    Err(format!(
        "it has the optimizer state {has}, the table has {wanted}"
    ))
}

/// The error text for a file without optimizer state.
pub(crate) const NONE: &str =
    "it has no optimizer state: export with --state, or import without --state";

/// The error text for a state part whose type or width differs from the table's.
pub(crate) fn misfit(wanted: &Column) -> String {
    let element = if wanted.form == Form::Count {
        "u32"
    } else {
        "f32"
    };
    format!(
        "'{}' is not {} x {element} for each row, as in the table",
        wanted.name, wanted.width
    )
}
