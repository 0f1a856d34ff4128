//! `mneme engram create`.

use anyhow::bail;
use clap::Args;
use mneme_admin::capacity::check_cluster;
use mneme_admin::reports::engram_lines;
use mneme_proto::engram::{EngramLayer, EngramSpec};
use mneme_proto::schema::{Dtype, Plane, TableKind, TableSpec, TierChoice};
use serde::Serialize;

use super::Session;
use super::numbers::NumbersArgs;
use crate::commands::copies::CopyArgs;
use crate::commands::table::create::{parse_plane, row_schema};
use crate::output::{bytes, count, fields};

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
    /// Element type of a row: f32, f16, bf16, f8e4m3, f8e5m2, i8 or u8.
    #[arg(long, value_name = "DTYPE", requires = "dim")]
    dtype: Option<Dtype>,
    /// Elements of a row.
    #[arg(long, value_name = "D", requires = "dtype")]
    dim: Option<u32>,
    /// A column group of its own, instead of --dtype and --dim; several are concatenated.
    #[arg(long, value_name = "NAME:DTYPE:WIDTH", value_parser = parse_plane,
          conflicts_with_all = ["dtype", "dim"])]
    plane: Vec<Plane>,
    /// Shards, a power of two [default: 16 for every node, rounded up].
    #[arg(long, value_name = "S")]
    shards: Option<u32>,
    /// The memory that the rows lie in. auto: any.
    /// disk serves sealed rows from their files.
    #[arg(long, value_name = "dram|cxl|disk|auto", default_value_t)]
    tier: TierChoice,
    #[command(flatten)]
    copies: CopyArgs,
    /// Make nothing; print the numbers.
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
            "of which model? give --vocab, --heads, --sizes, --layers and --pad, or --metadata FILE"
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
        ..TableSpec::new(
            args.name.clone(),
            TableKind::Dense { rows },
            row_schema(args.dtype.zip(args.dim), &args.plane)?,
        )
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
        let mut head = vec![
            ("name", self.table.to_owned()),
            (
                "rows",
                format!("{} of {} B, {size}", count(self.rows), self.row_bytes),
            ),
        ];
        head.extend(engram_lines(self.numbers));
        let layers = self.numbers.layers.iter().map(layer_text);
        format!(
            "{}\n\n{}",
            fields(head),
            layers.collect::<Vec<_>>().join("\n\n")
        )
    }
}

fn layer_text(layer: &EngramLayer) -> String {
    let joined = |numbers: &[u64]| {
        let words: Vec<String> = numbers.iter().map(u64::to_string).collect();
        words.join(" ")
    };
    let multipliers: Vec<String> = layer.multipliers.iter().map(i64::to_string).collect();
    let primes: Vec<String> = layer.primes.iter().map(|p| joined(p)).collect();
    fields([
        ("layer", layer.layer.to_string()),
        ("multipliers", multipliers.join(" ")),
        ("primes", primes.join(" | ")),
        ("offsets", joined(&layer.offsets)),
    ])
}
