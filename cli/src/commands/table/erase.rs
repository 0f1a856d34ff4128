//! `mneme table erase`: remove rows from tables and all their versions.

use std::path::PathBuf;

use anyhow::bail;
use clap::Args;
use mneme_admin::{Erase, RowKeys};
use mneme_cli_core::key_files;

use crate::commands::progress::interruptible;
use crate::commands::{Session, keys};
use crate::failure::Usage;

/// Erase rows from tables and all their versions, even protected ones. It needs the grant admin.
///
/// A published or previous version that has one of the rows is replaced by a copy without them. A
/// staged one is deleted, and running loads are ended. The command fails if anything in the cluster
/// may still hold the rows, even a copy that you did not name, and names it. It can be repeated.
#[derive(Debug, Args)]
pub struct EraseArgs {
    /// The tables, each before those that are published from it. BUNDLE:TABLE stands for that table
    /// in all versions of a bundle.
    #[arg(required = true, value_name = "TABLE")]
    tables: Vec<String>,
    /// The keys or string ids, separated by commas.
    #[arg(
        long,
        value_name = "K,..",
        allow_hyphen_values = true,
        required_unless_present = "keys_file"
    )]
    keys: Option<String>,
    /// A file of keys instead: text with one on each line, an npy array, or a column of ids.
    #[arg(long, value_name = "FILE", conflicts_with = "keys")]
    keys_file: Option<PathBuf>,
    /// Hash the string ids to get the keys, as torch's `attach` does.
    #[arg(long)]
    hash_ids: bool,
    /// Delete all the mutable rows that a sealed version replaced, if they have one of the keys.
    #[arg(long)]
    release_mutable: bool,
    /// Delete a previous version instead of rewriting it, and also if its room is needed. The table
    /// then loses its rollback.
    #[arg(long)]
    release_previous: bool,
    /// Only warn of the rows in tables that are not named, such as copies and sources, and of those
    /// under the other form of an id.
    #[arg(long)]
    only_named: bool,
    /// Change nothing, and say what would be erased.
    #[arg(long)]
    dry_run: bool,
}

/// Runs `table erase`.
pub(super) fn run(args: &EraseArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let erase = Erase::new(&args.tables)
        .hash_ids(args.hash_ids)
        .release_mutable(args.release_mutable)
        .release_previous(args.release_previous)
        .only_named(args.only_named)
        .dry_run(args.dry_run)
        .deadline(session.deadline);
    let key_type = erase.key_type(&client)?;
    let with_hint = |error: anyhow::Error| match error.downcast() {
        Ok(Usage(why)) => Usage(format!("{why}; for hashed string ids, give --hash-ids")).into(),
        Err(error) => error,
    };
    let erase = erase.keys(match &args.keys_file {
        Some(path) if args.hash_ids => key_files::to_remove(path, key_type)?,
        Some(path) => key_files::as_written(path, key_type)?,
        None => {
            let text = args.keys.as_deref().unwrap_or_default();
            let keys = keys::of_argument(Some(text), key_type).map_err(with_hint)?;
            if keys.strings.is_some() || keys.numbers.is_empty() {
                keys
            } else {
                // The erasure also looks for the hashes of the keys as they were written.
                RowKeys::of_strings(text.split(',').map(|key| key.trim().into()).collect())
            }
        }
    });
    let erased = interruptible(session, |show| erase.run_with(&client, show))?;
    client.close();
    session.print(&erased, || erased.text())?;
    match erased.remaining.first() {
        Some(first) if !args.dry_run => {
            bail!("the rows may not be gone yet; erase them again after this: {first}")
        }
        _ => Ok(()),
    }
}
