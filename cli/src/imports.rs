//! `mneme import` as a library function. New programs use [`mneme_admin::Import`].

use std::time::Duration;

pub use mneme_admin::import::elements;
use mneme_admin::{AdminError, Import};
pub use mneme_admin::{Imported, OnDuplicate, Refused as Told};
use mneme_client::blocking::Client;

pub use crate::commands::import::ImportArgs;
pub use crate::failure::line;

/// Imports a file through this client. `deadline` applies to each step. [`line`] formats an error
/// as the command does.
///
/// # Errors
/// [`Told`], [`crate::files::FileError`], `ClientError`, or another import error. Nothing is stored
/// if the file or its keys are invalid, or if the cluster has too little memory.
pub fn import_file(
    client: &Client,
    args: &ImportArgs,
    deadline: Option<Duration>,
) -> anyhow::Result<Imported> {
    let import = Import::from(args).deadline(deadline);
    // Unwrap the inner error, because callers downcast to its type.
    import.run(client).map_err(|error| match error {
        AdminError::File(cause) => cause.into(),
        AdminError::Refused(cause) => cause.into(),
        AdminError::Keys { origin, cause } => anyhow::Error::new(cause).context(origin),
        AdminError::Client {
            context: None,
            cause,
        } => (*cause).into(),
        AdminError::Client {
            context: Some(context),
            cause,
        } => anyhow::Error::new(*cause).context(context),
        other => other.into(),
    })
}
