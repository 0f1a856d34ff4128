//! `mneme engram import`: a model's Engram rows into a table.

use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::Args;
use mneme_admin::EngramImport;
use mneme_proto::schema::{Optimizer, TierChoice};

use super::Session;
use super::numbers::NumbersArgs;
use crate::commands::copies::CopyArgs;
use crate::commands::parse_assignment;
use crate::commands::progress::interruptible;
use crate::commands::version::VersionArgs;

/// Load the Engram rows of a model into a table and publish them whole.
///
/// The folder of a Qwen4 or DeepSeek-V4.1 model needs no options. An existing table (of `engram
/// create` or an earlier import) gets a new version. Otherwise it is created, with the parameters
/// from config.json, --metadata or the options. FILE is read as `mneme import` reads it:
/// .safetensors, a .safetensors.index.json, a folder, .npz or .npy. Codes and scales in two tensors
/// become one row each, the codes first. Everything is checked before the first row is stored.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The table.
    name: String,
    /// The file or folder.
    file: PathBuf,
    /// The tensor with the rows (or their codes); one for each layer, or one for all. `a.weight`
    /// also stands for the shards `a.shard_N.weight` [default: the model's n-gram rows,
    /// `weight`, or the only 2-D one].
    #[arg(
        long,
        visible_alias = "weight",
        value_name = "T,..",
        value_delimiter = ','
    )]
    tensor: Vec<String>,
    /// The tensor with the rows' scales; one for each of --tensor [default: `scale`, where the rows
    /// are in `weight`].
    #[arg(long, value_name = "T,..", value_delimiter = ',', requires = "tensor")]
    scale: Vec<String>,
    /// Make a table of one plane of bytes, codes and scales interleaved; else they are two planes,
    /// `weight` and `scale`.
    #[arg(long)]
    one_plane: bool,
    #[command(flatten)]
    numbers: NumbersArgs,
    /// Take rows without multipliers, primes and offsets: they are read by row ids, not by tokens.
    #[arg(long)]
    raw_index: bool,
    /// Fail if the table exists.
    #[arg(long)]
    create: bool,
    /// Make a new, mutable table that trains the rows with this optimizer, as in `table create`.
    /// Rows that are narrower than f32 get a master copy.
    #[arg(long, value_name = "NAME")]
    optimizer: Option<String>,
    /// Options of the optimizer, as in `table create`.
    #[arg(long, value_name = "K=V", num_args = 1.., value_parser = parse_assignment,
          requires = "optimizer")]
    opt: Vec<(String, String)>,
    /// Stage the new version for `table publish`, instead of publishing it.
    #[arg(long)]
    no_publish: bool,
    /// Release the version that is kept for a rollback first: the table then takes the memory of
    /// two versions, not of three.
    #[arg(long)]
    replace_previous: bool,
    /// Shards of the new table, a power of two; they are spread over all nodes [default: by its
    /// size].
    #[arg(long, value_name = "S", requires = "create")]
    shards: Option<NonZeroU32>,
    /// The tier that holds the rows of the new table [default: auto, which takes any memory].
    /// disk serves sealed rows from their files.
    #[arg(long, value_name = "dram|cxl|disk|auto", requires = "create")]
    tier: Option<TierChoice>,
    #[command(flatten)]
    copies: CopyArgs,
    #[command(flatten)]
    version: VersionArgs,
}

/// Runs the command.
///
/// # Errors
/// The Engram parameters or the file are invalid, or the cluster has too little memory; nothing is
/// stored in these cases. A call to the cluster can also fail.
pub fn run(args: &ImportArgs, session: &Session) -> anyhow::Result<()> {
    let optimizer = |word| Optimizer::from_options(word, &args.opt);
    let import = EngramImport::new(&args.name, &args.file)
        .tensors(args.tensor.clone())
        .scales(args.scale.clone())
        .one_plane(args.one_plane)
        .numbers(args.numbers.spec()?)
        .raw_index(args.raw_index)
        .create(args.create)
        .optimizer(args.optimizer.as_deref().map(optimizer).transpose()?)
        .cast(args.version.cast)
        .quantize(args.version.quantize)
        .min_rows(crate::commands::version::min_rows(args.version.min_rows))
        .force(args.version.force)
        .if_version(args.version.if_version)
        .no_publish(args.no_publish)
        .replace_previous(args.replace_previous)
        .shards(args.shards)
        .tier(args.tier)
        .replicas(args.copies.replicas)
        .min_replicas(args.copies.min_replicas)
        .nodes(args.copies.nodes)
        .deadline(session.deadline);
    let imported = session
        .with_client(|client| interruptible(session, |show| import.run_with(client, show)))?;
    session.print_report(&imported, || imported.text())
}
