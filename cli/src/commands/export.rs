//! `mneme export`.

use std::path::PathBuf;

use clap::Args;
use mneme_admin::Export;
use mneme_admin::snapshots::{DeltaExport, SnapshotRef};
use mneme_proto::schema::Dtype;

use super::Session;
use super::progress::with_progress;

/// Write a table's rows to a file: .safetensors, .npy, .npz or .parquet.
///
/// The file holds a tensor (or column) for every plane, named as it is, and `keys` where the table
/// is hashed. For a hashed table FILE.npy holds the rows, their planes one after the other, and
/// FILE.keys.npy the keys. A .safetensors or .parquet file also describes the table, for `import
/// --create`. The output says what another format does not keep.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The table.
    name: String,
    /// The file, or its s3:// URL; an existing one is replaced once the new one is complete.
    file: PathBuf,
    /// Write the optimizer state too, as `state_acc`, `state_m` and so on; not to .npy.
    #[arg(long)]
    state: bool,
    /// If shards are lost, out of service or on dead nodes, write the rows of the others, with
    /// their keys.
    #[arg(long)]
    partial: bool,
    /// Write the codes, scales and biases of a quantized table instead of its values as f32.
    #[arg(long)]
    raw: bool,
    /// Round the values to this dtype, such as f32 for a reader that has no f16 or bf16.
    #[arg(long, value_name = "DTYPE", conflicts_with_all = ["since", "state", "raw"])]
    cast: Option<Dtype>,
    /// Leave out the rows that were pushed to fewer than N times. The table must have
    /// --admit-after, --ttl or --evict.
    #[arg(long, value_name = "N", conflicts_with = "since")]
    min_count: Option<u32>,
    /// Write a delta for `import --delta`: the rows that differ between this snapshot (PLACE@NAME)
    /// and that of --until. The table itself is not read.
    #[arg(
        long,
        value_name = "SNAPSHOT",
        requires = "until",
        conflicts_with = "partial"
    )]
    since: Option<SnapshotRef>,
    /// The later snapshot of a delta: PLACE@NAME, or PLACE for the newest.
    #[arg(long, value_name = "SNAPSHOT", requires = "since")]
    until: Option<SnapshotRef>,
}

/// Runs the command.
///
/// # Errors
/// [`mneme_admin::ExportError`], or the table cannot be opened.
pub fn run(args: &ExportArgs, session: &Session) -> anyhow::Result<()> {
    if let (Some(since), Some(until)) = (args.since.clone(), args.until.clone()) {
        let export = DeltaExport::new(&args.name, &args.file, since, until).state(args.state);
        let client = export.needs_client().then(|| session.client());
        let exported = export.run(client.transpose()?.as_ref())?;
        return session.print(&exported, || exported.text());
    }
    let (client, table) = session.table(&args.name)?;
    let export = Export::new(&args.file)
        .state(args.state)
        .partial(args.partial)
        .raw(args.raw)
        .cast(args.cast)
        .min_count(args.min_count.unwrap_or(0))
        .deadline(session.deadline);
    let exported = with_progress(session, |show| export.run_with(&table, show))?;
    client.close();
    session.print(&exported, || exported.text())
}
