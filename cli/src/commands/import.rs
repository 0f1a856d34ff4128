//! `mneme import`: its arguments, its progress bar and its handling of signals.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use clap::Args;
use mneme_admin::{AdminError, Import, OnDuplicate, RowKeys};
use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal};
use mneme_proto::quantization::Quantization;
use mneme_proto::schema::{Dtype, KeyType, TierChoice};

use super::Session;
use super::copies::CopyArgs;
use super::progress::interruptible_by;
use crate::interrupt::Interrupt;

/// Import the rows of a file, or of Redis, into a table.
///
/// FILE is .safetensors, .npy, .npz, .parquet, .csv, .tsv, word vectors (.txt, .vec, .bin), a
/// .safetensors.index.json, or a manifest .json of raw rows; or a folder that holds parquet files,
/// model.safetensors, its index, a manifest.json, or HugeCTR's `key` and `emb_vector`. It is
/// checked as a whole before the first row is stored; one that is refused changes nothing. Rows are
/// moved bit for bit unless --cast or --quantize is given. A table of several planes takes one
/// tensor (or column) for each, by its name.
///
/// The keys are the column that is named like ids (`id`, `key`, `*_id`, `sku`, `uuid`); in a dense
/// table they are row ids. The values are one vector column, else the numbered columns of one stem,
/// else all numeric columns. The output says what was taken and what was left out. A table records
/// the names of such columns, and takes them by name from then on.
#[derive(Debug, Args)]
pub struct ImportCommand {
    #[command(flatten)]
    args: ImportArgs,
    /// The columns of the values, in order; 'emb_*' stands for all that start with emb_.
    #[arg(
        long,
        value_name = "COL,..",
        value_delimiter = ',',
        conflicts_with = "tensor"
    )]
    values: Vec<String>,
    /// Refuse a version, or a file for --replace, with fewer rows [default: half of the table's].
    #[arg(long, value_name = "N")]
    min_rows: Option<u64>,
    /// Accept a version, or a file for --replace, that is empty, has too few rows, or brings NaN or
    /// infinity. --replace then also runs if the nodes cannot keep the old rows.
    #[arg(long)]
    force: bool,
    /// Publish only if the table has this version at that moment; 0 stands for none.
    #[arg(long, value_name = "N", requires = "seal")]
    if_version: Option<u64>,
    /// Make the version from the published one: these rows replace those of their keys, or are
    /// added. It is refused if the table gets another version meanwhile.
    #[arg(long, requires = "seal")]
    merge: bool,
    /// A file of keys that the merge deletes: text with one on each line, an npy array, or `keys`
    /// of an export.
    #[arg(
        long,
        value_name = "FILE",
        requires = "merge",
        conflicts_with = "create"
    )]
    delete_keys: Option<PathBuf>,
    /// Store each value in 8 or 4 bits, with a scale and a bias for each row, and print the error.
    /// It needs --seal. All versions of a table have the same quantization.
    #[arg(long, value_name = "int8|int4")]
    quantize: Option<Quantization>,
    /// Leave out rows with a null or an unreadable cell, and count them.
    #[arg(long)]
    skip_bad_rows: bool,
    /// Replace all rows of the mutable table. The nodes keep the old ones on disk until the import
    /// is complete, so a failure or `table rollback` brings them back.
    #[arg(long)]
    replace: bool,
    /// Store nothing; print what would be taken, and the first rows.
    #[arg(long)]
    dry_run: bool,
    /// Apply a delta of `export --since`: in place to a mutable table, as a new version to a sealed
    /// one. The table must hold the rows of the delta's earlier snapshot.
    #[arg(long)]
    delta: bool,
    /// The keys to import from a redis:// or rediss:// URL, such as 'item:*'. Each value is one
    /// row. A password may be given in REDISCLI_AUTH.
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// What is cut off each Redis key to give the row's key [default: what --match has before its
    /// first wildcard].
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Store each Redis value with a length prefix, and record that the table is padded. A table
    /// that is padded already needs no option.
    #[arg(long)]
    padded: bool,
    #[command(flatten)]
    copies: CopyArgs,
}

/// The options of `mneme import` that programs fill in. [`Import`] has all of them.
#[derive(Debug, Clone, Args)]
pub struct ImportArgs {
    /// The table.
    pub name: String,
    /// A file, folder or s3:// URL with a 2-D array, whose rows become the table's rows. Or a
    /// redis:// URL, with --match.
    pub file: PathBuf,
    /// The tensor or column that holds the rows, where there are several, or a prefix of its name.
    #[arg(long, value_name = "T")]
    pub tensor: Option<String>,
    /// The rows' keys: a column of FILE, a .npy file, or text with one on each line. Negative keys
    /// are taken as their two's complement. In a table's first rows they mark its keys as signed.
    #[arg(long, value_name = "FILE|COLUMN")]
    pub keys: Option<PathBuf>,
    /// Take no column for keys: the position of a row, from 0, is its id.
    #[arg(long, conflicts_with = "keys")]
    pub no_keys: bool,
    /// Read untyped bytes, or integers of the same size, as this dtype. npy has no type for bf16
    /// (<V2, <i2) and fp8 (<V1, |u1) [default for untyped bytes: the table's].
    #[arg(long, value_name = "D")]
    pub dtype: Option<Dtype>,
    /// Convert the values to this dtype, rounding to nearest even. An overflow is an error.
    #[arg(long, value_name = "D")]
    pub cast: Option<Dtype>,
    /// What the keys of a new table are, u64 or string [default: as in the file].
    #[arg(long, value_name = "TYPE")]
    pub key_type: Option<KeyType>,
    /// Set the optimizer state and the initializer's seed too, from a file of `export --state`.
    #[arg(long)]
    pub state: bool,
    /// Make the table: dense, or hashed where there are keys.
    #[arg(long)]
    pub create: bool,
    /// Load a sealed generation and publish it whole; else the rows are assigned.
    #[arg(long)]
    pub seal: bool,
    /// Stage the sealed generation for `table publish`, instead of publishing it.
    #[arg(long, requires = "seal")]
    pub no_publish: bool,
    /// Release the version that is kept for a rollback first: the table then takes the memory of
    /// two versions, not of three.
    #[arg(long, requires = "seal")]
    pub replace_previous: bool,
    /// Shards of the new table, a power of two; they are spread over all nodes [default: by the
    /// file's size, so that a small one is on one node].
    #[arg(long, value_name = "S", requires = "create")]
    pub shards: Option<NonZeroU32>,
    /// The tier that holds the rows of the new table [default: auto, which takes any memory].
    /// disk serves sealed rows from their files. It needs --seal.
    #[arg(long, value_name = "dram|cxl|disk|auto")]
    pub tier: Option<TierChoice>,
    /// What to do when a key appears twice.
    #[arg(long, value_enum, value_name = "HOW", default_value = "refuse")]
    pub on_duplicate: OnDuplicate,
}

impl ImportArgs {
    /// A new sealed table of one tensor.
    #[must_use]
    pub fn sealed(name: &str, file: &Path, tensor: &str) -> Self {
        Self {
            name: name.into(),
            file: file.to_owned(),
            tensor: Some(tensor.into()),
            keys: None,
            no_keys: true,
            dtype: None,
            cast: None,
            key_type: None,
            tier: None,
            state: false,
            create: true,
            seal: true,
            no_publish: false,
            replace_previous: false,
            shards: None,
            on_duplicate: OnDuplicate::Refuse,
        }
    }
}

impl From<&ImportArgs> for Import {
    /// Converts the arguments, which library callers fill in without clap's checks. An option is
    /// ignored if an option that it needs is missing, and a key file overrides `no_keys`.
    fn from(args: &ImportArgs) -> Self {
        let keys = args
            .keys
            .clone()
            .filter(|keys| !args.no_keys || keys.is_file());
        Self::new(&args.name, &args.file)
            .tensor(args.tensor.clone())
            .no_keys(args.no_keys && keys.is_none())
            .keys(keys)
            .dtype(args.dtype)
            .cast(args.cast)
            .key_type(args.key_type)
            .state(args.state)
            .create(args.create)
            .seal(args.seal)
            .no_publish(args.no_publish && args.seal)
            .replace_previous(args.replace_previous && args.seal)
            .shards(args.shards.filter(|_| args.create))
            .tier(args.tier)
            .on_duplicate(args.on_duplicate)
    }
}

/// Runs the command.
///
/// # Errors
/// [`mneme_admin::AdminError`], or the cluster cannot be reached.
pub fn run(command: &ImportCommand, session: &Session) -> anyhow::Result<()> {
    let interrupt = Interrupt::default();
    let mut settings = session.client_settings()?;
    settings.config.shared_interrupt = Some(interrupt.of_waiting_call());
    let client = Client::connect_with_settings(settings)?;
    let mut deleted = RowKeys::default();
    if let Some(path) = &command.delete_keys {
        let key_type = client.table(&command.args.name)?.spec().key_type;
        if matches!(mneme_files::delta::note_of(path), Ok(Some(_))) {
            anyhow::bail!(
                "{} is a delta, not a list of keys: import it with --delta",
                path.display()
            );
        }
        deleted = mneme_cli_core::key_files::to_remove(path, key_type)?;
    }
    let import = Import::from(&command.args)
        .merge(command.merge)
        .delete_keys(deleted)
        .if_version(command.if_version)
        .values(&command.values)
        .quantize(command.quantize)
        .min_rows(super::version::min_rows(command.min_rows))
        .force(command.force)
        .skip_bad_rows(command.skip_bad_rows)
        .replace(command.replace)
        .replicas(command.copies.replicas)
        .min_replicas(command.copies.min_replicas)
        .nodes(command.copies.nodes)
        .dry_run(command.dry_run)
        .delta(command.delta)
        .matching(command.pattern.clone())
        .prefix(command.prefix.clone())
        .padded(command.padded)
        .deadline(session.deadline);
    let checked = import.check(&client)?;
    // Until here a signal ends the process at once, because there is nothing to undo.
    let imported = interruptible_by(&interrupt, session, |show| {
        checked.store(show).map_err(|error| match error {
            AdminError::Interrupted => {
                interrupted(&client, command).unwrap_or_else(|| error.into())
            }
            other => anyhow::Error::from(other),
        })
    })?;
    client.close();
    session.print_report(&imported, || imported.text())
}

/// The error of an interrupted import, if the table's state tells what has become of its rows.
fn interrupted(client: &Client, command: &ImportCommand) -> Option<anyhow::Error> {
    let args = &command.args;
    let map = match client.table(&args.name) {
        Err(ClientError::Refused(Refusal::UnknownTable { .. })) => {
            return Some(anyhow!("the import was interrupted, and has left no table"));
        }
        found => found.ok()?.map(),
    };
    let name = map.spec.full_name();
    let outcome = if args.seal || map.generation.0 != 0 {
        "serves the same rows as before, because no version was published"
    } else if map.options.kept.is_some() {
        &format!(
            "is incomplete and refuses pulls: `mneme table rollback {name}` brings its rows back"
        )
    } else if map.options.restoring {
        "is incomplete and refuses pulls: import again with --replace"
    } else if command.replace || command.dry_run {
        "keeps its rows"
    } else {
        "may have some of the file's rows: import again for the others"
    };
    Some(anyhow!(
        "the import was interrupted, and table '{name}' {outcome}"
    ))
}
