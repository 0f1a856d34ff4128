//! `mneme table compact`.

use clap::Args;
use mneme_admin::Awaited;
use mneme_proto::table_options::TableOptions;

use crate::commands::{Session, moves};

/// Give back the memory of deleted rows, while pulls and pushes go on.
///
/// Each node copies the table's shards into new regions, one at a time, so it needs free memory for
/// the rows of one shard.
#[derive(Debug, Args)]
pub struct CompactArgs {
    /// The table.
    name: String,
    /// Wait until all shards are compacted.
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// End a compaction, or the move of `grant --hard`.
    #[arg(long)]
    cancel: bool,
}

pub(super) fn run(args: &CompactArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let name = &args.name;
    let relocate = (TableOptions::RELOCATE.into(), (!args.cancel).to_string());
    client.set_table(name, &[relocate])?;
    if args.wait {
        moves::wait(&client, Awaited::Relocation(name.clone()), session)?;
    }
    let status = client.maintenance_status()?;
    client.close();
    let name = session.listed(name)?;
    let line = match (args.cancel, args.wait) {
        (true, _) => format!("table '{name}' is not compacted further"),
        (false, true) => format!("table '{name}' compacted"),
        (false, false) => format!("table '{name}' is being compacted: see `mneme status`"),
    };
    moves::print(session, &line, status)
}
