//! `mneme engram export`: a table's rows into a model's checkpoint.

use std::path::PathBuf;

use clap::Args;
use mneme_admin::EngramExport;

use super::Session;
use crate::commands::progress::with_progress;

/// Write a table's rows into a Qwen4 checkpoint, which then loads without mneme.
///
/// The rows keep their dtype, and are padded and split as config.json says. Rows that a checkpoint
/// has already are never replaced.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The table.
    name: String,
    /// The folder of a model that was saved without its n-gram rows; with --model, a new folder.
    folder: PathBuf,
    /// Copy the dense weights, the configuration and the tokenizer from this checkpoint.
    #[arg(long, value_name = "FOLDER")]
    model: Option<PathBuf>,
}

/// Runs the command.
///
/// # Errors
/// [`mneme_admin::ExportError`], or the table cannot be opened.
pub fn run(args: &ExportArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    let export = EngramExport::new(&args.folder)
        .model(args.model.clone())
        .deadline(session.deadline);
    let exported = with_progress(session, |show| export.run_with(&table, show))?;
    client.close();
    session.print(&exported, || exported.text())
}
