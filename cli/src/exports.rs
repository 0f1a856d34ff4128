//! `mneme export` as a library function. New programs use [`mneme_admin::Export`].

use std::path::Path;
use std::time::Duration;

pub use mneme_admin::Exported;
use mneme_admin::{Export, ExportError};
use mneme_client::blocking::Table;

/// Writes a table's rows to a file. `deadline` applies to each step. [`crate::imports::line`]
/// formats an error as the command does.
///
/// # Errors
/// [`crate::files::FileError`], `ClientError`, or another export error. The file is then unchanged.
pub fn export_file(
    table: &Table,
    file: &Path,
    with_state: bool,
    deadline: Option<Duration>,
) -> anyhow::Result<Exported> {
    let export = Export::new(file).state(with_state).deadline(deadline);
    // Unwrap the inner error, because callers downcast to its type.
    export.run(table).map_err(|error| match error {
        ExportError::File(cause) => cause.into(),
        ExportError::Client(cause) => cause.into(),
        other => other.into(),
    })
}
