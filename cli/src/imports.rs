//! `mneme import` for programs: the same checks. New programs use [`mneme_admin::Import`].

use std::time::Duration;

pub use mneme_admin::import::elements;
use mneme_admin::{Import, ImportError};
pub use mneme_admin::{Imported, OnDuplicate, Refused as Told};
use mneme_client::blocking::Client;

pub use crate::commands::import::ImportArgs;
pub use crate::failure::line;

/// Imports a file through this client; `deadline` is that of each step. [`line`] tells an error in
/// the words of the command.
///
/// # Errors
/// [`Told`], [`crate::files::FileError`], `ClientError` or a line that is none of these; nothing is
/// stored when the file, its keys or the room are at fault.
pub fn import_file(
    client: &Client,
    args: &ImportArgs,
    deadline: Option<Duration>,
) -> anyhow::Result<Imported> {
    let import = Import::from(args).deadline(deadline);
    // Callers downcast to the cause.
    import.run(client).map_err(|error| match error {
        ImportError::File(cause) => cause.into(),
        ImportError::Refused(cause) => cause.into(),
        ImportError::Keys { origin, cause } => anyhow::Error::new(cause).context(origin),
        ImportError::Client {
            context: None,
            cause,
        } => (*cause).into(),
        ImportError::Client {
            context: Some(context),
            cause,
        } => anyhow::Error::new(*cause).context(context),
        other => other.into(),
    })
}
