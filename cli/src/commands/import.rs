//! `mneme import`: a file of rows into a table.
//!
//! Everything that can be wrong with the file is found before the first row is sent; what then
//! fails leaves a sealed load unpublished and a table that was made for it dropped.

pub mod room;
mod source;

use std::fmt::Display;
use std::io::IsTerminal;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use anyhow::Context;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use mneme_client::blocking::{Client, Loader, Table};
use mneme_client::{ClientError, CreateOptions, Level, LoadAt, LoadRows, PushOptions, Values};
use mneme_proto::control::TableSummary;
use mneme_proto::frame::PushMode;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, KeyType, RowSchema, TableKind, TableSpec, TierChoice};
use serde::Serialize;

use super::Session;
use super::table::plan::{check_tier, free_bytes, table_bytes};
use super::table::within;
use crate::files::{OnDuplicate, RowKeys, listed};
use crate::interrupt::Interrupt;
use crate::limits::{MEMORY_ASKED_EVERY, MEMORY_FREED_WITHIN};
use crate::output::{bytes, of};
use source::Source;

/// Bring the rows of a file into a table.
///
/// FILE is .safetensors, .npy, .npz, .parquet, .csv, .tsv, word vectors (.txt, .vec, .bin), a
/// .safetensors.index.json, or a manifest .json of raw rows; or a folder that holds parquet files,
/// model.safetensors, its index, a manifest.json, or HugeCTR's `key` and `emb_vector`. It is
/// checked as a whole before the first row is stored; one that is refused changes nothing. Rows are
/// moved bit for bit unless --cast is given. A table of several planes takes one tensor (or column)
/// for each, by its name.
///
/// The rows' keys are the file's column of integers or strings that is called `id`, `ids`, `key` or
/// `keys`, else one whose name ends in `_id` or `_ids`; in a dense table they are row ids. The
/// output names it, and other columns of numbers, which are left out.
#[derive(Debug, Clone, Args)]
pub struct ImportArgs {
    /// The table.
    pub name: String,
    /// The file or folder: a 2-D array, a row of it a row of the table.
    pub file: PathBuf,
    /// The tensor or column that holds the rows, where there are several, or a prefix of its name.
    #[arg(long, value_name = "T")]
    pub tensor: Option<String>,
    /// The rows' keys: a column of FILE, a .npy file, or text with one on each line. Negative ones
    /// are taken as their two's complement: -1 is key 18446744073709551615.
    #[arg(long, value_name = "FILE|COLUMN")]
    pub keys: Option<PathBuf>,
    /// Take no column for keys: the position of a row, from 0, is its id.
    #[arg(long, conflicts_with = "keys")]
    pub no_keys: bool,
    /// What bytes without a type are, or integers of as many bytes: npy has no type for bf16 (<V2,
    /// <i2) and fp8 (<V1, |u1).
    #[arg(long, value_name = "D")]
    pub dtype: Option<Dtype>,
    /// Convert the values to this dtype, to nearest even; one that overflows it is refused.
    #[arg(long, value_name = "D")]
    pub cast: Option<Dtype>,
    /// What the keys of a new table are, u64 or string [default: as in the file].
    #[arg(long, value_name = "TYPE")]
    pub key_type: Option<KeyType>,
    /// Set the optimizer state too, from a file of `export --state`.
    #[arg(long)]
    pub state: bool,
    /// Make the table: dense, or hashed where there are keys.
    #[arg(long)]
    pub create: bool,
    /// Load a sealed generation and publish it whole; else the rows are assigned.
    #[arg(long)]
    pub seal: bool,
    /// Leave the sealed generation to wait for `table publish`.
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
    /// The memory that the rows of the new table lie in [default: auto, which is any].
    #[arg(long, value_name = "dram|cxl|auto", requires = "create")]
    pub tier: Option<TierChoice>,
    /// What to do when a key stands twice.
    #[arg(long, value_enum, value_name = "HOW", default_value = "refuse")]
    pub on_duplicate: OnDuplicate,
}

/// What was imported.
#[derive(Debug, Serialize)]
pub struct Imported {
    pub(super) table: String,
    pub(super) rows: u64,
    pub(super) bytes: u64,
    pub(super) state: &'static str,
    pub(super) generation: u64,
    /// The column of the file that the keys were taken from.
    pub(super) key_column: Option<String>,
    /// Its other columns of numbers.
    pub(super) left_out: Vec<String>,
}

/// A refusal in the words of a command that found its reason before anybody was asked.
#[derive(Debug, thiserror::Error)]
#[error("{line}")]
pub struct Told {
    line: String,
    /// What the cluster would have said.
    pub refusal: Refusal,
}

impl Told {
    fn new(line: String, refusal: Refusal) -> Self {
        Self { line, refusal }
    }
}

/// What rows are made of, for comparisons and error lines: `256 x f8e4m3 + 8 x u8`. Neighbours of
/// one dtype count as one: an npy file knows no planes.
#[must_use]
pub fn elements(of: &RowSchema) -> String {
    let mut merged: Vec<(&'static str, u64)> = Vec::new();
    for plane in &of.planes {
        match merged.last_mut() {
            Some((word, width)) if *word == plane.dtype.word() => *width += u64::from(plane.width),
            _ => merged.push((plane.dtype.word(), u64::from(plane.width))),
        }
    }
    let words = merged.into_iter();
    let words = words.map(|(word, width)| format!("{width} x {word}"));
    words.collect::<Vec<_>>().join(" + ")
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

impl Imported {
    /// What was imported, for people.
    #[must_use]
    pub fn text(&self) -> String {
        let (rows, size) = (of(self.rows, "row"), bytes(self.bytes));
        let how = match self.generation {
            0 => self.state.to_owned(),
            generation => format!("{} as generation {generation}", self.state),
        };
        format!(
            "table '{}': {rows}, {size}, {how}{}",
            self.table,
            self.keys_text()
        )
    }

    /// Which columns were taken for keys and which were not, where the file had any.
    fn keys_text(&self) -> String {
        let quoted: Vec<String> = self
            .left_out
            .iter()
            .map(|name| format!("'{name}'"))
            .collect();
        let others = listed(quoted.iter().map(String::as_str));
        match (&self.key_column, others.is_empty()) {
            (None, true) => String::new(),
            (None, false) => {
                format!("; row ids are positions (--keys NAME takes a column), left out: {others}")
            }
            (Some(column), true) => format!("; keys from '{column}'"),
            (Some(column), false) => format!("; keys from '{column}', left out: {others}"),
        }
    }
}

/// Runs the command.
///
/// # Errors
/// One line; nothing is stored when the file, its keys or the room are at fault.
pub fn run(args: &ImportArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    let imported = import(args, session, &client, Interrupt::watch)?;
    client.close();
    session.output.print(&imported, || imported.text())?;
    Ok(())
}

/// Imports through this client. `watch` is called when there is something to take back.
///
/// # Errors
/// One line; nothing is stored when the file, its keys or the room are at fault.
pub fn import(
    args: &ImportArgs,
    session: &Session,
    client: &Client,
    watch: fn() -> anyhow::Result<Interrupt>,
) -> anyhow::Result<Imported> {
    let existing = existing(args, client)?;
    let mut source = Source::open(args, existing.as_ref().map(|table| &table.spec))?;
    source.interrupt = watch()?;
    let table = target(args, client, existing.as_ref(), &source)?;
    let fits = fits_nodes(args, client, &source, &table);
    let fits = fits.with_context(|| args.file.display().to_string());
    let done = fits.and_then(|()| store(args, session, &mut source, &table));
    if done.is_err() && args.create {
        // Best effort: the error that is reported is the one that counts.
        let _ = client.drop_table(&args.name);
    }
    Ok(Imported {
        table: args.name.clone(),
        rows: source.rows(),
        bytes: source.rows() * source.file.row_bytes() as u64,
        state: match (args.seal, args.no_publish) {
            (true, true) => "waiting",
            (true, false) => "sealed",
            (false, _) => "mutable",
        },
        generation: done?,
        key_column: source.file.key_column().map(str::to_owned),
        left_out: source.left_out(),
    })
}

/// The table that the rows go to, made where it has to be; before that it is known that they fit.
fn target(
    args: &ImportArgs,
    client: &Client,
    existing: Option<&TableSummary>,
    source: &Source,
) -> anyhow::Result<Table> {
    let (file, rows) = (args.file.display(), source.rows());
    let Some(found) = existing else {
        let spec = new_spec(args, client, source);
        spec.validate().with_context(|| file.to_string())?;
        has_room(client, &file, spec.clone(), rows, args.seal, 0)?;
        let options = CreateOptions::default().expected_rows(Some(rows));
        return Ok(client.create_table_with(spec, options.to_load(args.seal))?);
    };
    if let Some(keys) = &source.keys {
        within::check(client, &found.spec, &keys.numbers, rows, args.seal)
            .with_context(|| file.to_string())?;
    }
    // What is lost is gone; assigning rows needs a table that takes pushes.
    let gone = matches!(found.state, TableState::Lost | TableState::Loading);
    if !gone || args.seal {
        return Ok(client.table(&args.name)?);
    }
    has_room(client, &file, found.spec.clone(), rows, false, found.bytes)?;
    Ok(client.reset_table(&args.name)?)
}

/// Checks that each of the table's nodes has room for its part of the rows.
fn fits_nodes(
    args: &ImportArgs,
    client: &Client,
    source: &Source,
    table: &Table,
) -> anyhow::Result<()> {
    let keys = source.keys.as_ref().map_or(&[][..], |keys| &keys.numbers);
    if !args.seal {
        return room::for_keys(client, table, keys);
    }
    let is_kept = |at: usize| source.keep.as_ref().is_none_or(|keep| keep[at]);
    let kept = (0..keys.len())
        .filter(|at| is_kept(*at))
        .map(|at| &keys[at]);
    room::for_version(client, table, source.rows(), kept, args.replace_previous)
}

/// The client's table of this name, if it is there.
///
/// # Errors
/// The client's.
pub fn find(client: &Client, name: &str) -> anyhow::Result<Option<TableSummary>> {
    let tenant = &client.config().tenant;
    let mut tables = client.list_tables()?.into_iter();
    Ok(tables.find(|t| t.spec.name == name && t.spec.tenant == *tenant))
}

/// The table that is there already; an error where there should be one, or none.
fn existing(args: &ImportArgs, client: &Client) -> anyhow::Result<Option<TableSummary>> {
    let found = find(client, &args.name)?;
    let name = &args.name;
    match &found {
        Some(_) if args.create => {
            let line = format!("table '{name}' exists already: leave --create out, or drop it");
            let table = name.clone();
            Err(Told::new(line, Refusal::TableExists { table }).into())
        }
        Some(table) if table.state == TableState::Sealed && !args.seal => {
            let refusal = Refusal::TableState {
                table: name.clone(),
                state: "sealed".into(),
                remedy: "--seal publishes a new version of it".into(),
            };
            Err(refusal.into())
        }
        None if !args.create => {
            let line = format!("no table '{name}': give --create, or see `mneme table list`");
            let table = name.clone();
            Err(Told::new(line, Refusal::UnknownTable { table }).into())
        }
        _ => Ok(found),
    }
}

fn new_spec(args: &ImportArgs, client: &Client, source: &Source) -> TableSpec {
    TableSpec {
        tenant: client.config().tenant.clone(),
        key_type: source.keys.as_ref().map_or(KeyType::U64, RowKeys::key_type),
        shards: args.shards.map_or(0, NonZeroU32::get),
        tier: args.tier.unwrap_or_default(),
        ..TableSpec::new(
            args.name.clone(),
            match source.keys {
                Some(_) => TableKind::Hashed,
                None => TableKind::Dense {
                    rows: source.file.rows(),
                },
            },
            source.schema(),
        )
    }
}

/// Refuses more rows than there is room for, `reused` of their bytes being the table's already. The
/// nodes check again; this check comes before anything is made.
///
/// # Errors
/// One line with the bytes that are wanted and those that are free.
pub fn has_room(
    client: &Client,
    what: &dyn Display,
    mut spec: TableSpec,
    rows: u64,
    sealed: bool,
    reused: u64,
) -> anyhow::Result<()> {
    // One shard is the least that any number of shards takes, on any pages.
    spec.shards = 1;
    if sealed && spec.kind != TableKind::Hashed {
        spec.kind = TableKind::Dense { rows };
    }
    let wanted = table_bytes(&spec, rows, sealed, 1).saturating_sub(reused);
    let until = Instant::now() + MEMORY_FREED_WITHIN;
    let cluster = client.status()?;
    check_tier(&cluster, spec.tier).map_err(Refusal::from)?;
    let mut free = free_bytes(&cluster, spec.tier);
    while wanted > free && Instant::now() < until {
        thread::sleep(MEMORY_ASKED_EVERY);
        free = free_bytes(&client.status()?, spec.tier);
    }
    if wanted > free {
        let tier = match spec.tier {
            TierChoice::Auto => String::new(),
            tier => format!(" of tier {tier}"),
        };
        let line = format!(
            "{what}: the memory that {} would take is {wanted} B, the cluster has {free} B free \
             ({} asked, {} free): add a node or larger pools{tier}",
            of(rows, "row"),
            bytes(wanted),
            bytes(free)
        );
        let refusal = Refusal::Limit {
            what: "memory".into(),
            asked: wanted,
            used: 0,
            limit: free,
        };
        return Err(Told::new(line, refusal).into());
    }
    Ok(())
}

/// Sends all rows; the generation they are in, 0 while mutable.
fn store(
    args: &ImportArgs,
    session: &Session,
    source: &mut Source,
    table: &Table,
) -> anyhow::Result<u64> {
    let progress = progress(session, source.file.rows());
    let generation = if args.seal {
        load(args, session, source, table, &progress)?
    } else {
        let options = PushOptions {
            with_state: args.state,
            deadline: session.step_deadline(),
            ..PushOptions::default()
        };
        let stride = source.file.row_bytes();
        source.stream(&progress, |first, keys, rows| {
            let ids = first..first + (rows.len() / stride) as u64;
            let keys = keys.unwrap_or_else(|| Vec::from_iter(ids).into());
            keys.push(table, PushMode::Assign, Values::Rows(&rows), &options)?;
            Ok(())
        })?;
        0
    };
    progress.finish_and_clear();
    Ok(generation)
}

fn load(
    args: &ImportArgs,
    session: &Session,
    source: &mut Source,
    table: &Table,
    progress: &ProgressBar,
) -> anyhow::Result<u64> {
    let deadline = session.step_deadline();
    let loader = match (&source.keys, &source.keep) {
        (None, _) => table.load_dense(source.rows(), deadline),
        (Some(keys), None) => table.load(LoadRows::Keys(&keys.numbers), deadline),
        (Some(keys), Some(keep)) => {
            let kept = keys.numbers.iter().zip(keep).filter(|(_, keep)| **keep);
            let counts = table.rows_per_shard(kept.map(|(key, _)| key))?;
            table.load(LoadRows::PerShard(&counts), deadline)
        }
    };
    let mut loader = loader.map_err(|error| not_begun(error, &args.name))?;
    match put_all(source, &mut loader, progress) {
        Ok(()) if args.no_publish => Ok(loader.stage()?.0),
        Ok(()) => Ok(loader.publish()?.0),
        Err(error) => {
            loader.abandon();
            Err(error)
        }
    }
}

/// Why a load was refused, if that is not plain: loading needs `write`, and `admin` where the
/// version would be the first.
fn not_begun(error: ClientError, name: &str) -> anyhow::Error {
    let ends_pushes = matches!(
        error.refusal(),
        Some(Refusal::NotPermitted {
            needs: Level::Admin,
            ..
        })
    );
    let error = anyhow::Error::new(error);
    match ends_pushes {
        true => error.context(format!(
            "the first version of table '{name}' ends its pushes"
        )),
        false => error,
    }
}

fn put_all(source: &mut Source, loader: &mut Loader, progress: &ProgressBar) -> anyhow::Result<()> {
    source.stream(progress, |first, keys, rows| {
        Ok(match keys {
            None => loader.put_bytes(LoadAt::Row(first), rows),
            Some(RowKeys {
                strings: Some(ids), ..
            }) => loader.put_strings(&ids, &rows),
            Some(keys) => loader.put_bytes(LoadAt::Keys(&keys.numbers), rows),
        }?)
    })?;
    loader.finish()?;
    Ok(())
}

/// A bar on a terminal's stderr, nothing elsewhere.
pub fn progress(session: &Session, rows: u64) -> ProgressBar {
    if session.output.json || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {human_pos}/{human_len} rows {per_sec}");
    let bar = ProgressBar::new(rows);
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
