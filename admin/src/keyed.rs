//! Pulls and pushes for keys of either type, as files hold them.

use std::time::Duration;

use mneme_client::blocking::Table;
use mneme_client::{ClientError, PullOptions, PushMode, PushReport, PushSettings, Status, Values};
use mneme_files::{RowKeys, is_padded, padded_warning};

use crate::bulk;

/// Pulls the rows of integer keys or string ids into `out`.
///
/// # Errors
/// As [`Table::pull`].
pub fn pull(
    table: &Table,
    keys: &RowKeys,
    out: &mut [u8],
    options: &PullOptions,
) -> Result<Vec<Status>, ClientError> {
    match &keys.strings {
        Some(ids) => table.pull_strings(ids, out, options),
        None => table.pull(&keys.numbers, out, options),
    }
}

/// Pushes to the rows of integer keys or string ids.
///
/// # Errors
/// As [`Table::push`].
pub fn push(
    table: &Table,
    mode: PushMode,
    keys: &RowKeys,
    values: Values<'_>,
    settings: impl Into<PushSettings>,
) -> Result<PushReport, ClientError> {
    push_with(table, mode, keys, values, &settings.into())
}

/// How many of the keys a pull finds.
pub(crate) fn served_rows(
    table: &Table,
    keys: &RowKeys,
    deadline: Option<Duration>,
) -> Result<u64, ClientError> {
    let options = bulk::pull_options(false, deadline);
    let stride = table.spec().row_bytes() as usize;
    let mut found = 0;
    for batch in bulk::batch_ranges(keys.numbers.len(), stride) {
        let mut rows = vec![0; batch.len() * stride];
        let keys = keys.select(batch);
        let statuses = pull(&table.without_staleness(), &keys, &mut rows, &options)?;
        found += statuses.iter().filter(|own| **own == Status::Found).count() as u64;
    }
    Ok(found)
}

/// Why a list whose [likely meant ids](RowKeys::likely_meant) have rows is refused.
pub(crate) const MISREAD: &str = "has rows for these ids without their blanks, quotes or further \
                                  fields: list one bare id on each line";

/// Warns of string ids that have blanks or quotes around them.
pub(crate) fn padded_ids_warning(keys: &RowKeys) -> Option<String> {
    let padded = keys.strings.iter().flatten().filter(|id| is_padded(id));
    padded_warning(padded.count() as u64)
}

/// Not generic, so that the push is compiled here and not in a caller that is not optimized.
fn push_with(
    table: &Table,
    mode: PushMode,
    keys: &RowKeys,
    values: Values<'_>,
    settings: &PushSettings,
) -> Result<PushReport, ClientError> {
    match &keys.strings {
        Some(ids) => table.push_strings_with_settings(mode, ids, values, settings),
        None => table.push_with_settings(mode, &keys.numbers, values, settings),
    }
}
