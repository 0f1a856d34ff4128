//! `mneme where`: where a row is and what every path to it costs.

use clap::Args;
use mneme_admin::reports::Whereabouts;
use mneme_client::KeyType;

use super::{Session, parse_key};
use crate::failure::Usage;

/// Show where a key's row is, and what each path to it costs.
#[derive(Debug, Args)]
pub struct WhereArgs {
    /// The table.
    name: String,
    /// The key (row id of a dense table).
    #[arg(allow_negative_numbers = true)]
    key: String,
}

/// Runs the command.
///
/// # Errors
/// The key is invalid, the table does not exist, or the cluster is unreachable.
pub fn run(args: &WhereArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    let path = client.config().path;
    let found = match table.spec().key_type {
        KeyType::U64 => Whereabouts::of(&table, parse_key(&args.key).map_err(Usage)?, path)?,
        KeyType::String => Whereabouts::of_string(&table, &args.key, path)?,
    };
    client.close();
    session.print(&found, || found.text())
}
