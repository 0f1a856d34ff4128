//! `mneme engram import`: a model's Engram rows into a sealed table.

use std::num::NonZeroU32;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::Args;
use indicatif::ProgressBar;
use mneme_admin::capacity::{self, check_cluster};
use mneme_admin::import::{Imported, elements, find};
use mneme_client::blocking::{Loader, Table};
use mneme_client::{LoadAt, LoadRows};
use mneme_proto::control::TableSummary;
use mneme_proto::engram::EngramSpec;
use mneme_proto::schema::{Dtype, Plane, RowSchema, TableKind, TableSpec, TierChoice};

use super::Session;
use super::numbers::NumbersArgs;
use crate::commands::copies::CopyArgs;
use crate::commands::import::progress;
use crate::files::{self, Column, KeysFrom, RowFile, Wanted, read_ahead};
use crate::output::of;

/// Load the Engram rows of a model into a table and publish them whole.
///
/// A table that is there (`engram create`, or an earlier import) gets a new version; else it is
/// made, with the numbers of --metadata or of the parameters. FILE is read as `mneme import` reads
/// it: .safetensors, a .safetensors.index.json, a folder, .npz or .npy. Codes and scales in two
/// tensors become one row each, the codes first. Everything is checked before the first row is
/// stored.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The table.
    name: String,
    /// The file or folder.
    file: PathBuf,
    /// The tensor with the rows (or their codes); one for each layer, or one for all [default:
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
    /// Refuse a name that is there.
    #[arg(long)]
    create: bool,
    /// Leave the new version to wait for `table publish`.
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
    /// The memory that the rows of the new table lie in [default: auto, which is any].
    #[arg(long, value_name = "dram|cxl|auto", requires = "create")]
    tier: Option<TierChoice>,
    #[command(flatten)]
    copies: CopyArgs,
}

/// Runs the command.
///
/// # Errors
/// The Engram parameters or the file are invalid, or the cluster has too little memory; nothing is
/// stored in these cases. A call to the cluster can also fail.
pub fn run(args: &ImportArgs, session: &Session) -> anyhow::Result<()> {
    let given = args.numbers.spec()?;
    if given.is_some() && args.raw_index {
        bail!("--raw-index is for rows without multipliers, primes and offsets: there are some");
    }
    if args.copies.are_given() && !args.create {
        bail!("--replicas and --min-replicas need --create");
    }
    let copies = args.copies.copies()?;
    let client = session.client()?;
    let existing = find(&client, &args.name)?;
    let numbers = args.agreed(existing.as_ref(), given)?;
    let mut layers = args.open(numbers.as_ref())?;
    let rows = layers.iter().map(RowFile::rows).sum();
    let row_bytes = layers[0].row_bytes() as u64;
    let spec = match &existing {
        Some(found) => args.fits(&found.spec, layers[0].columns(), rows)?,
        None => TableSpec {
            tenant: client.config().tenant.clone(),
            shards: args.shards.map_or(0, NonZeroU32::get),
            tier: args.tier.unwrap_or_default(),
            engram: numbers.map(Box::new),
            ..TableSpec::new(
                args.name.clone(),
                TableKind::Dense { rows },
                schema(layers[0].columns(), args.one_plane),
            )
        }
        .with_name_split(),
    };
    spec.validate()
        .with_context(|| args.file.display().to_string())?;
    let table = match &existing {
        Some(_) => client.table(&args.name)?,
        None => {
            check_cluster(
                &client,
                &args.file.display(),
                (spec.clone(), copies),
                rows,
                true,
                0,
            )?;
            client.create_table_with(spec, args.copies.options().to_load(true))?
        }
    };
    if args.replace_previous && existing.is_some() {
        // No rollback is given up for a file that cannot be read.
        for layer in &mut layers {
            read_ahead(layer, |_, _| anyhow::Ok(()))?;
        }
    }
    let stored = capacity::for_version(&client, &table, rows, [].iter(), args.replace_previous)
        .with_context(|| args.file.display().to_string())
        .and_then(|()| args.store(session, &mut layers, &table, rows));
    if stored.is_err() && existing.is_none() {
        // Best effort: the import's error is the one to report.
        let _ = client.drop_table(&args.name);
    }
    let state = if args.no_publish { "waiting" } else { "sealed" };
    let mut imported = Imported::new(&args.name, rows, rows * row_bytes, state, stored?);
    imported.name_for(&client);
    client.close();
    session.output.print(&imported, || imported.text())?;
    Ok(())
}

impl ImportArgs {
    /// The Engram parameters to use: the existing table's or the given ones, which must agree.
    fn agreed(
        &self,
        existing: Option<&TableSummary>,
        given: Option<EngramSpec>,
    ) -> anyhow::Result<Option<EngramSpec>> {
        let name = existing.map_or_else(|| self.name.clone(), |found| found.spec.full_name());
        if existing.is_some() && self.create {
            bail!("table '{name}' exists already: leave --create out, or drop it");
        }
        match (existing.map(|found| found.spec.engram.as_deref()), given) {
            (Some(Some(own)), Some(given)) if *own != given => bail!(
                "table '{name}' has other multipliers, primes or offsets than were given: see \
                 `mneme table describe {name}`"
            ),
            (Some(Some(own)), _) => Ok(Some(own.clone())),
            (Some(None), Some(_)) => bail!(
                "table '{name}' has no multipliers, primes and offsets and can get none: import \
                 under another name"
            ),
            (None, Some(given)) => Ok(Some(given)),
            (Some(None) | None, None) if self.raw_index => Ok(None),
            (Some(None) | None, None) => bail!(
                "{}: multipliers, primes and offsets are missing: give --metadata FILE or the \
                 model's parameters (--vocab and so on), or --raw-index for rows that are read by \
                 row ids alone",
                self.file.display()
            ),
        }
    }

    /// Opens each tensor, in layer order, and checks its row count against the Engram parameters.
    fn open(&self, numbers: Option<&EngramSpec>) -> anyhow::Result<Vec<RowFile>> {
        if !self.scale.is_empty() && self.scale.len() != self.tensor.len() {
            let (scales, tensors) = (self.scale.len(), self.tensor.len());
            bail!("--scale names {scales} tensors, --tensor {tensors}");
        }
        let usual = [("weight", Dtype::F8e4m3), ("scale", Dtype::U8)].map(|(name, dtype)| Plane {
            name: name.into(),
            dtype,
            width: 0, // by name only
        });
        let mut files = Vec::new();
        for at in 0..self.tensor.len().max(1) {
            let tensor = self.tensor.get(at).map(String::as_str);
            let wanted = Wanted {
                tensor,
                beside: self.scale.get(at).map(String::as_str),
                planes: tensor.is_none().then_some(&usual[..]),
                dtype: None,
                keys: KeysFrom::Position,
                ..Wanted::default()
            };
            files.push(files::open(&self.file, &wanted)?);
        }
        let shape = |file: &RowFile| elements(&schema(file.columns(), false));
        if let Some(other) = files.iter().find(|file| shape(file) != shape(&files[0])) {
            let (file, first) = (self.file.display(), shape(&files[0]));
            bail!(
                "{file} has rows of {first} and of {} for one table",
                shape(other)
            );
        }
        let Some(numbers) = numbers else {
            return Ok(files);
        };
        let wanted: Vec<(String, u64)> = match files.len() {
            1 => vec![("the table".into(), numbers.rows())],
            _ => {
                let layers = numbers.layers.iter();
                layers
                    .map(|l| (format!("layer {}", l.layer), l.rows))
                    .collect()
            }
        };
        if wanted.len() != files.len() {
            bail!(
                "--tensor names {} tensors for {} layers",
                files.len(),
                wanted.len()
            );
        }
        for (file, (what, rows)) in files.iter().zip(wanted) {
            if file.rows() != rows {
                let (path, found) = (self.file.display(), of(file.rows(), "row"));
                bail!("{path} has {found} for {what}, whose primes sum to {rows}");
            }
        }
        Ok(files)
    }

    /// Checks that the file's row count and row layout match the existing table.
    fn fits(&self, spec: &TableSpec, columns: &[Column], rows: u64) -> anyhow::Result<TableSpec> {
        let (file, name) = (self.file.display(), &self.name);
        if spec.kind != (TableKind::Dense { rows }) {
            let found = of(rows, "row");
            bail!("{file} has {found}, table '{name}' is not dense with as many");
        }
        let own = elements(&spec.schema);
        let found = [false, true].map(|one_plane| elements(&schema(columns, one_plane)));
        if !found.contains(&own) {
            bail!("{file} has rows of {}, table '{name}' of {own}", found[0]);
        }
        Ok(spec.clone())
    }

    /// Sends all rows and returns their generation.
    fn store(
        &self,
        session: &Session,
        layers: &mut [RowFile],
        table: &Table,
        rows: u64,
    ) -> anyhow::Result<u64> {
        let progress = progress(session, rows);
        let mut loader = table.load(LoadRows::Dense, session.step_deadline())?;
        let generation = match put_all(layers, &mut loader, &progress) {
            Ok(()) if self.no_publish => loader.stage()?,
            Ok(()) => loader.publish()?,
            Err(error) => {
                loader.abandon();
                return Err(error);
            }
        };
        progress.finish_and_clear();
        Ok(generation.0)
    }
}

/// Sends the rows of all layers in order.
fn put_all(
    layers: &mut [RowFile],
    loader: &mut Loader,
    progress: &ProgressBar,
) -> anyhow::Result<()> {
    let mut before = 0;
    for layer in layers {
        let stride = layer.row_bytes();
        read_ahead(layer, |first, rows| {
            let (first, count) = (before + first, (rows.len() / stride) as u64);
            loader.put_bytes(LoadAt::Row(first), rows.into())?;
            progress.set_position(first + count);
            anyhow::Ok(())
        })?;
        before += layer.rows();
    }
    loader.finish()?;
    Ok(())
}

/// The row schema for these columns: one named plane per column, or a single plane of bytes.
fn schema(columns: &[Column], one_plane: bool) -> RowSchema {
    let plane = |(column, name): (&Column, &str)| Plane {
        name: name.into(),
        dtype: column.dtype,
        width: column.width,
    };
    let planes: Vec<Plane> = match columns {
        [only] => vec![plane((only, "values"))],
        several => several.iter().zip(["weight", "scale"]).map(plane).collect(),
    };
    let two = RowSchema { planes };
    match one_plane {
        true => RowSchema::single(Dtype::U8, two.row_bytes()),
        false => two,
    }
}
