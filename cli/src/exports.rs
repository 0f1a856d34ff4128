//! `mneme export` for programs: the same file. New programs use [`mneme_admin::Export`].

use std::path::Path;
use std::time::Duration;

pub use mneme_admin::Exported;
use mneme_admin::{Export, ExportError};
use mneme_client::blocking::Table;

/// Writes a table's rows to a file; `deadline` is that of each step. [`crate::imports::line`] tells
/// an error in the words of the command.
///
/// # Errors
/// [`crate::files::FileError`], `ClientError` or a line that is neither; the file then is what it
/// was before.
pub fn export_file(
    table: &Table,
    file: &Path,
    with_state: bool,
    deadline: Option<Duration>,
) -> anyhow::Result<Exported> {
    let export = Export::new(file).state(with_state).deadline(deadline);
    // Callers downcast to the cause.
    export.run(table).map_err(|error| match error {
        ExportError::File(cause) => cause.into(),
        ExportError::Client(cause) => cause.into(),
        other => other.into(),
    })
}
