//! `mneme engram create`.

use anyhow::bail;
use clap::Args;
use mneme_admin::capacity::check_cluster;
use mneme_admin::reports::engram_lines;
use mneme_proto::engram::{EngramLayer, EngramSpec};
use mneme_proto::schema::{TableKind, TableSpec, TierChoice};
use serde::Serialize;

use super::Session;
use super::numbers::NumbersArgs;
use crate::commands::copies::CopyArgs;
use crate::commands::table::create::RowArgs;
use crate::output::{bytes, count, fields, joined};

/// Make a table of Engram rows from its model's parameters, and print its multipliers, primes and
/// offsets.
///
/// The table takes no memory until `engram import` (or `import --seal`) loads its rows. To train
/// them, make it mutable by `table reset`, which needs a tier other than disk.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Its name: letters, digits, '_', '-' and '.'.
    name: String,
    #[command(flatten)]
    numbers: NumbersArgs,
    #[command(flatten)]
    row: RowArgs,
    /// Shards, a power of two [default: 16 for every node, rounded up].
    #[arg(long, value_name = "S")]
    shards: Option<u32>,
    /// The tier that holds the rows. auto takes any memory, and disk serves sealed rows from their
    /// files.
    #[arg(long, value_name = "dram|cxl|disk|auto", default_value_t)]
    tier: TierChoice,
    #[command(flatten)]
    copies: CopyArgs,
    /// Create nothing; print the multipliers, primes and offsets.
    #[arg(long)]
    dry_run: bool,
}

/// A table with its Engram parameters. `--metadata` accepts this JSON.
#[derive(Debug, Serialize)]
struct CreateReport<'a> {
    table: &'a str,
    rows: u64,
    row_bytes: u32,
    #[serde(flatten)]
    numbers: &'a EngramSpec,
}

/// Runs the command.
///
/// # Errors
/// The parameters are missing or invalid, the cluster has too little memory, or the catalogue
/// refuses. No table is created if the rows would not fit.
pub fn run(args: &CreateArgs, session: &Session) -> anyhow::Result<()> {
    let Some(numbers) = args.numbers.spec()? else {
        bail!(
            "the model's parameters are missing: give --vocab, --heads, --sizes, --layers and \
             --pad, or --metadata FILE"
        );
    };
    let rows = numbers.rows();
    if args.shards == Some(0) {
        bail!("shards: 0 is not a power of two");
    }
    let spec = TableSpec {
        tenant: session.tenant()?,
        shards: args.shards.unwrap_or(0),
        tier: args.tier,
        engram: Some(Box::new(numbers.clone())),
        ..TableSpec::new(&args.name, TableKind::Dense { rows }, args.row.schema()?)
    }
    .with_name_split();
    spec.validate()?;
    let copies = args.copies.copies()?;
    let made = CreateReport {
        table: &args.name,
        rows,
        row_bytes: spec.row_bytes(),
        numbers: &numbers,
    };
    if !args.dry_run {
        let client = session.client()?;
        let what = format!("table '{}'", args.name);
        check_cluster(&client, &what, (spec.clone(), copies), rows, true, 0)?;
        client.create_table_with(spec, args.copies.options().to_load(true))?;
        client.close();
    }
    session.print(&made, || made.text())
}

impl CreateReport<'_> {
    fn text(&self) -> String {
        let size = bytes(self.rows * u64::from(self.row_bytes));
        let rows = format!("{} of {} B, {size}", count(self.rows), self.row_bytes);
        let mut head = vec![("name", self.table.to_owned()), ("rows", rows)];
        head.extend(engram_lines(self.numbers));
        let layers = self.numbers.layers.iter().map(layer_text);
        format!("{}\n\n{}", fields(head), joined(layers, "\n\n"))
    }
}

fn layer_text(layer: &EngramLayer) -> String {
    let primes = layer.primes.iter().map(|primes| joined(primes, " "));
    fields([
        ("layer", layer.layer.to_string()),
        ("multipliers", joined(&layer.multipliers, " ")),
        ("primes", joined(primes, " | ")),
        ("offsets", joined(&layer.offsets, " ")),
    ])
}
