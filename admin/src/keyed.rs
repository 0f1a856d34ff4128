//! Pulls and pushes for keys of either type, as files hold them.

use mneme_client::blocking::Table;
use mneme_client::{ClientError, PullOptions, PushMode, PushOptions, PushReport, Status, Values};
use mneme_files::RowKeys;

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
    options: &PushOptions,
) -> Result<PushReport, ClientError> {
    match &keys.strings {
        Some(ids) => table.push_strings(mode, ids, values, options),
        None => table.push(mode, &keys.numbers, values, options),
    }
}
