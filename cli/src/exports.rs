//! `mneme export` for programs: the same file, without a command line.

use std::path::Path;
use std::time::Duration;

use mneme_client::blocking::Table;

pub use crate::commands::export::Exported;

use crate::commands::{Session, export};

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
    export::export(table, file, with_state, &Session::of_program(deadline))
}
