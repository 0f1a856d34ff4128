//! `mneme table create`.

use anyhow::bail;
use clap::{Args, ValueEnum};
use mneme_admin::capacity::{check_copies, check_tier};
use mneme_admin::reports::Description;
use mneme_memory::parse_size;
use mneme_proto::limits::DENSE_ROWS_MAX;
use mneme_proto::schema::{
    Dtype, Durability, Initializer, KeyType, Optimizer, Plane, Rounding, RowSchema, TableKind,
    TableSpec, TierChoice,
};
use mneme_proto::table_limits::TableLimits;

use super::Protection;
use super::plan::Plan;
use super::retention::RetentionArgs;
use crate::commands::copies::CopyArgs;
use crate::commands::{Session, parse_assignment, parse_key};

/// Make a table.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The table's name: letters, digits, '_', '-' and '.'.
    name: String,
    /// hashed: any u64 keys; dense: row ids from 0 to --rows.
    #[arg(long, value_enum)]
    kind: Kind,
    /// The type of a hashed table's keys: u64 or string.
    #[arg(long, value_name = "TYPE", default_value = "u64")]
    key_type: KeyType,
    /// Rows of a dense table. With --dry-run also the expected rows of a hashed one.
    #[arg(long, value_name = "N")]
    rows: Option<u64>,
    #[command(flatten)]
    row: RowArgs,
    /// The rows that a hashed table will grow to. They decide its nodes and shards, and are no
    /// limit [default: it gets up to 8 nodes].
    #[arg(long, value_name = "N", conflicts_with_all = ["rows", "shards"])]
    expected_rows: Option<u64>,
    /// Number of shards, a power of two; they are spread over all nodes [default: by its size].
    #[arg(long, value_name = "S")]
    shards: Option<u32>,
    #[command(flatten)]
    copies: CopyArgs,
    /// disk: a push is acknowledged after its fsync, and rows survive a restart. memory: pushes are
    /// faster, and rows are lost with their node's process.
    #[arg(long, value_name = "memory|disk", default_value_t)]
    durability: Durability,
    /// Whether clients may fetch rows by one-sided RDMA READ. With false the node checks the grant
    /// of every pull.
    #[arg(long, value_name = "true|false", action = clap::ArgAction::Set, default_value_t = true)]
    rdma_reads: bool,
    /// Refuse to drop, reset or seal the table until `table set --no-protect`. With --protect=drop
    /// it can still be restored, and takes new versions once it is sealed.
    #[arg(long, value_name = "LEVEL", value_enum)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    protect: Option<Protection>,
    /// Ids are signed, so exports and data frames give them as int64.
    #[arg(long)]
    signed_keys: bool,
    /// The rows, of u8, take Redis values of any length up to 4 B less than a row.
    #[arg(long)]
    padded: bool,
    /// Succeed if the table exists with these settings. Those that `table set` can change are not
    /// compared, and stay as they are.
    #[arg(long)]
    exist_ok: bool,
    /// The optimizer that applies gradients: sgd, adagrad, rowwise_adagrad, adam, adamw or ftrl.
    /// Without one, gradients are refused.
    #[arg(long, value_name = "NAME")]
    optimizer: Option<String>,
    /// Options of the optimizer. sgd: lr .01, momentum 0, weight_decay 0; adagrad: lr .01,
    /// eps 1e-10, acc0 0; rowwise_adagrad: lr .01, eps 1e-8, acc0 0, weight_decay 0,
    /// decay l2|decoupled; adam, adamw: lr .01, beta1 .9, beta2 .999, eps 1e-8, weight_decay 0,
    /// step row|caller|catch_up, eps_form standard|torch_sparse; ftrl: lr .01, l1 0, l2 0, beta 1,
    /// n0 0. sgd with momentum also takes step catch_up.
    #[arg(long, value_name = "K=V", num_args = 1.., value_parser = parse_assignment,
          requires = "optimizer")]
    opt: Vec<(String, String)>,
    /// How results are rounded to f16, bf16 or fp8 rows. By default stochastic with an optimizer
    /// and no master copy, and otherwise nearest.
    #[arg(long, value_enum, value_name = "HOW")]
    rounding: Option<RoundingWord>,
    /// Keep an f32 master copy of each row, so that small updates are not lost.
    #[arg(long, value_enum, value_name = "DTYPE")]
    master: Option<Master>,
    /// How new rows are made: zeros, constant:V, uniform:A:B or normal:MEAN:STD.
    #[arg(long, value_name = "HOW", default_value = "zeros")]
    init: Initializer,
    /// Seed of the initializer.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// The value of every element that is returned for a missing hashed key [default: 0].
    #[arg(long, value_name = "V", allow_negative_numbers = true)]
    default: Option<f32>,
    /// A key that always reads as zeros and ignores pushes.
    #[arg(long, value_name = "K", value_parser = parse_key, allow_negative_numbers = true)]
    padding_key: Option<u64>,
    /// The maximum number of rows. Pushes that would add more are refused, unless the table evicts.
    #[arg(long, value_name = "N")]
    max_rows: Option<u64>,
    /// The maximum memory, such as 500MiB. A row counts with its state and 48 B of overhead
    /// (24 B in a dense table).
    #[arg(long, value_name = "B", value_parser = parse_size)]
    max_bytes: Option<u64>,
    #[command(flatten)]
    retention: RetentionArgs,
    /// The tier that holds the rows. auto takes any memory. disk serves sealed rows from their
    /// files, so such a table has no rows until its first version.
    #[arg(long, value_name = "dram|cxl|disk|auto", default_value_t)]
    tier: TierChoice,
    /// Create nothing; print the memory that the table would need.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    Hashed,
    Dense,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RoundingWord {
    /// To nearest, ties to even.
    Nearest,
    /// Up or down at random, so that the result is unbiased.
    Stochastic,
}

impl From<RoundingWord> for Rounding {
    fn from(word: RoundingWord) -> Self {
        match word {
            RoundingWord::Nearest => Self::Nearest,
            RoundingWord::Stochastic => Self::Stochastic,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Master {
    F32,
}

// A doc comment would replace the help text of the command that has these options.
#[derive(Debug, Args)]
pub struct RowArgs {
    /// Element type of a row: f32, f16, bf16, f8e4m3, f8e5m2, i8 or u8.
    #[arg(long, value_name = "DTYPE", requires = "dim")]
    dtype: Option<Dtype>,
    /// Elements of a row.
    #[arg(long, value_name = "D", requires = "dtype")]
    dim: Option<u32>,
    /// A column group, instead of --dtype and --dim. Several are concatenated.
    #[arg(long, value_name = "NAME:DTYPE:WIDTH", value_parser = parse_plane,
          conflicts_with_all = ["dtype", "dim"])]
    plane: Vec<Plane>,
}

impl RowArgs {
    /// The rows that --dtype and --dim, or --plane describe.
    ///
    /// # Errors
    /// Neither `--dtype` with `--dim` nor `--plane` was given.
    pub fn schema(&self) -> anyhow::Result<RowSchema> {
        let planes = self.plane.clone();
        match self.dtype.zip(self.dim) {
            Some((dtype, dim)) => Ok(RowSchema::single(dtype, dim)),
            None if !planes.is_empty() => Ok(RowSchema { planes }),
            None => bail!(
                "the row format is missing: give --dtype and --dim, or --plane NAME:DTYPE:WIDTH"
            ),
        }
    }
}

/// Parses a plane given as `NAME:DTYPE:WIDTH`.
fn parse_plane(text: &str) -> Result<Plane, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let [name, dtype, width] = parts[..] else {
        return Err(format!("'{text}' is not NAME:DTYPE:WIDTH"));
    };
    Ok(Plane {
        name: name.into(),
        dtype: dtype.parse().map_err(|e| format!("{e}"))?,
        width: width
            .parse()
            .map_err(|_| format!("width '{width}' is not a number"))?,
    })
}

impl CreateArgs {
    /// The table that these arguments describe, in the client's tenant.
    fn spec(&self, tenant: &str) -> anyhow::Result<TableSpec> {
        let kind = match (self.kind, self.rows) {
            // Importing an empty file creates a table of 0 rows, but a typed 0 is a mistake.
            (Kind::Dense, Some(0)) => bail!("rows: it must be at least 1"),
            (Kind::Dense, Some(rows)) => TableKind::Dense { rows },
            (Kind::Dense, None) => {
                bail!("--rows is missing: a dense table has a fixed number of rows")
            }
            (Kind::Hashed, Some(_)) if !self.dry_run => {
                bail!("--rows is for dense tables: a hashed one grows with its keys")
            }
            (Kind::Hashed, Some(rows)) if rows > DENSE_ROWS_MAX => {
                bail!("rows: {rows} is over the limit of {DENSE_ROWS_MAX}")
            }
            (Kind::Hashed, _) => TableKind::Hashed,
        };
        let schema = self.row.schema()?;
        let optimizer = match &self.optimizer {
            Some(word) => Optimizer::from_options(word, &self.opt)?,
            None => Optimizer::None,
        };
        let spec = TableSpec {
            name: self.name.clone(),
            tenant: tenant.to_owned(),
            kind,
            schema,
            shards: self.shards.unwrap_or(0),
            optimizer,
            init: self.init,
            seed: self.seed,
            default_value: self.default.unwrap_or(0.0),
            padding_key: self.padding_key,
            rounding: self.rounding.map(Into::into).unwrap_or_default(),
            master: self.master.is_some(),
            key_type: self.key_type,
            tier: self.tier,
            rdma_reads: self.rdma_reads,
            engram: None,
            durability: self.durability,
            limits: TableLimits {
                max_rows: self.max_rows,
                max_bytes: self.max_bytes,
            },
        }
        .with_name_split();
        if self.shards == Some(0) {
            bail!("shards: 0 is not a power of two");
        }
        spec.validate()?;
        self.retention.retention()?.validate(&spec)?;
        Ok(spec)
    }
}

/// Runs the command.
///
/// # Errors
/// The options do not describe a valid table, or the catalogue is unreachable or refuses.
pub fn run(args: &CreateArgs, session: &Session) -> anyhow::Result<()> {
    let tenant = session.tenant()?;
    let spec = args.spec(&tenant)?;
    let copies = args.copies.copies()?;
    let options = args
        .copies
        .options()
        .expected_rows(args.expected_rows)
        .exist_ok(args.exist_ok)
        .rounding(args.rounding.map(Into::into))
        .retention(args.retention.retention()?)
        .padded(args.padded)
        .signed_keys(args.signed_keys)
        .protected(args.protect == Some(Protection::All))
        .protected_from_drop(args.protect == Some(Protection::Drop));
    let client = session.client()?;
    if args.dry_run {
        let cluster = client.status()?;
        check_tier(&cluster, spec.tier)?;
        check_copies(&cluster, spec.tier, copies)?;
        if args.padded {
            mneme_client::TableOptions::check_paddable(&spec)?;
        }
        let options = options.table_options()?;
        let plan = Plan::of(spec, &options, args.rows, args.expected_rows, &cluster)?;
        client.close();
        return session.print(&plan, || plan.text());
    }
    let table = client.create_table_with(spec, options)?;
    let made = Description::of(&client, &table)?;
    client.close();
    session.print(&made, || made.text())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Wrapper {
        #[command(flatten)]
        args: CreateArgs,
    }

    fn spec(words: &str) -> Result<TableSpec, String> {
        let words = ["mneme"].into_iter().chain(words.split_whitespace());
        let parsed = Wrapper::try_parse_from(words).map_err(|e| crate::failure::usage_line(&e))?;
        parsed.args.spec("default").map_err(|e| e.to_string())
    }

    #[test]
    fn arguments_make_a_spec() {
        let made = spec("t --kind hashed --dtype f32 --dim 8").expect("legal");
        assert_eq!(
            (made.kind, made.shards, made.seed),
            (TableKind::Hashed, 0, 1)
        );
        assert_eq!(
            (made.optimizer, made.init),
            (Optimizer::None, Initializer::Zeros)
        );
        let made =
            spec("t --kind dense --rows 10 --plane codes:u8:256 --plane scale:f32:2 --shards 4")
                .expect("legal");
        assert_eq!((made.row_bytes(), made.shards), (264, 4));
        let made = spec(
            "t --kind hashed --dtype f32 --dim 8 --optimizer adagrad --opt lr=0.5 eps=1e-8 \
             --opt acc0=0.1 --init uniform:-0.05:0.05 --seed 7 --default -1 --padding-key 0",
        )
        .expect("legal");
        let want = Optimizer::Adagrad {
            lr: 0.5,
            eps: 1e-8,
            acc0: 0.1,
        };
        assert_eq!(made.optimizer, want);
        assert_eq!(
            (made.seed, made.default_value, made.padding_key),
            (7, -1.0, Some(0))
        );
    }

    /// Every refusal names the option and what would be right.
    #[test]
    fn wrong_arguments_are_named() {
        let hashed = "t --kind hashed --dtype f32 --dim 8";
        for (words, says) in [
            ("t --kind dense --dtype f32 --dim 8", "--rows is missing"),
            (&format!("{hashed} --rows 5"), "--rows is for dense tables"),
            (
                &format!("{hashed} --rows {} --dry-run", u64::MAX),
                "over the limit of 281474976710656",
            ),
            ("t --kind hashed", "the row format is missing"),
            ("t --kind hashed --dim 8", "--dtype"),
            (
                "t --kind hashed --dtype f64 --dim 8",
                "'f64' is unknown; known: f32, f16, bf16",
            ),
            ("t --kind hashed --dtype f32 --dim 0", "width 0"),
            ("t --kind hashed --dtype f32 --dim 99999", "over the limit"),
            (
                "t --kind sparse --dtype f32 --dim 8",
                "invalid value 'sparse'",
            ),
            (
                "t --kind dense --rows 0 --dtype f32 --dim 8",
                "rows: it must be at least 1",
            ),
            ("a/b/c --kind hashed --dtype f32 --dim 8", "is not a name"),
            (&format!("{hashed} --shards 3"), "3 is not a power of two"),
            (&format!("{hashed} --shards 0"), "0 is not a power of two"),
            (
                &format!("{hashed} --optimizer adamax"),
                "known: none, sgd, adagrad, rowwise_adagrad, adam, adamw, ftrl",
            ),
            (
                &format!("{hashed} --optimizer sgd --opt rho=1"),
                "rho: sgd has no such option",
            ),
            (
                &format!("{hashed} --optimizer sgd --opt lr=NaN"),
                "lr: NaN is refused",
            ),
            (&format!("{hashed} --opt lr=1"), "--optimizer"),
            (
                &format!("{hashed} --optimizer sgd --opt lr"),
                "is not NAME=VALUE",
            ),
            (&format!("{hashed} --init ones"), "'ones': use zeros,"),
            (
                &format!("{hashed} --init uniform:1:-1"),
                "the lower bound 1 is not below the upper bound -1",
            ),
            (
                &format!("{hashed} --init uniform:0:NaN"),
                "the upper bound is NaN: it must be finite",
            ),
            (
                &format!("{hashed} --optimizer sgd --opt lr=1 --opt lr=2"),
                "lr: it is given twice",
            ),
            (
                "t --kind dense --rows 4 --dtype f32 --dim 1 --padding-key 4",
                "padding-key: 4 is out of range: the table has 4 rows, numbered from 0",
            ),
            (
                "t --kind hashed --dtype f16 --dim 1 --init constant:70000",
                "init: constant:70000 does not fit f16, which holds magnitudes up to 65504.0",
            ),
            (
                "t --kind hashed --dtype i8 --dim 1 --default 128",
                "default: 128 does not fit i8, which holds whole numbers from -128 to 127",
            ),
            (
                "t --kind hashed --plane a:bf16:2 --plane b:i8:1 --optimizer adam",
                "adam needs float planes, this table has a:bf16:2 b:i8:1",
            ),
            (
                &format!("{hashed} --rounding stochastic"),
                "rounding: it is for f16, bf16, f8e4m3 and f8e5m2 rows",
            ),
            (&format!("{hashed} --master f32"), "master: it is for f16"),
            (&format!("{hashed} --master f16"), "--master"),
            (&format!("{hashed} --padding-key x"), "'x' is not a key"),
            (&format!("{hashed} --plane a:f32:1"), "cannot be used with"),
            (
                &format!("{hashed} --max-rows 0"),
                "max-rows: it must be at least 1",
            ),
            (
                &format!("{hashed} --max-bytes 79"),
                "max-bytes: it must be at least 80 B",
            ),
            (&format!("{hashed} --max-bytes 1G"), "units are B, KiB, MiB"),
            (
                "t --kind dense --rows 9 --dtype f32 --dim 1 --max-rows 8",
                "max-rows: it must be at least 9",
            ),
            ("t --kind hashed --plane a:f32", "is not NAME:DTYPE:WIDTH"),
            (
                "t --kind hashed --plane a:f32:1 --plane a:u8:1",
                "'a' appears twice",
            ),
            (
                "t --kind hashed --dtype u8 --dim 8 --optimizer sgd",
                "sgd needs float planes",
            ),
            (
                "t --kind dense --rows 1 --dtype f32 --dim 1 --default 1",
                "use init",
            ),
        ] {
            let error = spec(words).expect_err(words);
            assert!(error.contains(says), "{words}: {error}");
        }
    }
}
