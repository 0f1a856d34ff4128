//! `mneme push`.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use clap::{Args, ValueEnum};
use mneme_cli_core::values::parse_rows;
use mneme_client::{ClientError, Fate, PartFate, PushFailure, PushOptions, PushSettings, Values};
use mneme_proto::frame::PushMode;
use mneme_proto::limits::ERROR_KEYS_NAMED_MAX;
use mneme_proto::schema::{Dtype, RowSchema, TableSpec};
use serde::Serialize;

use super::Session;
use crate::output::{of, warn};
use mneme_files::{self as files, Format, KeysFrom, RowKeys, Wanted};

/// Change rows.
#[derive(Debug, Args)]
pub struct PushArgs {
    /// The table.
    name: String,
    /// How the values change the rows.
    #[arg(long, value_enum)]
    mode: Mode,
    /// Keys (row ids of a dense table), joined by commas; repeats are merged into one step.
    #[arg(
        long,
        value_name = "K,K...",
        allow_hyphen_values = true,
        required_unless_present = "file"
    )]
    keys: Option<String>,
    /// One list of values per key, as JSON; not for delete.
    #[arg(long, value_name = "[[..],[..]]")]
    values: Option<String>,
    /// A file with keys and values instead, for example an npz of `keys` and `values`. delete uses
    /// its keys only. It is sent as one push.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["keys", "values"])]
    file: Option<PathBuf>,
    /// The step number, from 1, for gradients of a table whose optimizer has step=caller.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    step: Option<u64>,
    /// The learning rate of this gradient, in place of the table's.
    #[arg(long, value_name = "V", allow_negative_numbers = true)]
    lr: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// One step of the table's optimizer per key.
    Gradient,
    /// Add to the row.
    Add,
    /// Replace the row.
    Assign,
    /// Remove the row and its state.
    Delete,
}

impl From<Mode> for PushMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Gradient => Self::Gradient,
            Mode::Add => Self::Add,
            Mode::Assign => Self::Assign,
            Mode::Delete => Self::Delete,
        }
    }
}

#[derive(Serialize)]
struct Pushed<'a> {
    table: &'a str,
    mode: &'static str,
    rows: u64,
    ignored: u64,
    parts: u32,
}

/// What became of a push that was not applied as a whole.
#[derive(Serialize)]
struct Failed<'a> {
    table: &'a str,
    mode: &'static str,
    parts: Vec<FailedPart>,
    /// The keys that are known not to be applied, as strings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_applied: Vec<String>,
    /// The keys that may or may not be applied.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    in_doubt: Vec<String>,
}

impl Failed<'_> {
    /// Names the first keys that were not applied or are in doubt, and says what to do about them.
    fn advice(&self) -> String {
        let groups = [
            (&self.not_applied, "not applied", "push only these again"),
            (
                &self.in_doubt,
                "in doubt",
                "pull these before you push them again",
            ),
        ];
        let mut advice = String::new();
        for (keys, what, remedy) in groups.iter().filter(|(keys, ..)| !keys.is_empty()) {
            let (first, rest) = keys.split_at(keys.len().min(ERROR_KEYS_NAMED_MAX));
            let more = if rest.is_empty() { "" } else { ",..." };
            let count = of(keys.len() as u64, "key");
            advice += &format!("{count} {what} ({}{more}): {remedy}; ", first.join(","));
        }
        advice + "--json lists the keys"
    }
}

#[derive(Serialize)]
struct FailedPart {
    shard: u32,
    keys: u32,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    rows: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<String>,
}

/// Runs the command.
///
/// # Errors
/// Bad keys or values, a refusal, or nodes that did not answer by the deadline. If some parts were
/// applied or are in doubt, `--json` prints every part and the keys that remain.
pub fn run(args: &PushArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    let spec = table.spec();
    spec.check_not_quantized().map_err(ClientError::from)?;
    let batch = PushInput::of(args, &spec, &table.map().options.columns)?;
    let values = match (args.mode, batch.dtype) {
        (Mode::Delete, _) => Values::None,
        (_, Some(dtype)) => Values::Of(dtype, &batch.values),
        (_, None) => Values::Rows(&batch.values),
    };
    let mode = PushMode::from(args.mode);
    let mut options = PushOptions {
        step: args.step.unwrap_or(0),
        ..PushOptions::default()
    };
    if args.file.is_some() {
        // A file may be of any size but is sent as one push, so it gets the longer deadline.
        options.deadline = session.step_deadline();
    }
    let settings = PushSettings::from(options).with_lr(args.lr);
    let pushed = mneme_admin::keyed::push(&table, mode, &batch.keys, values, settings);
    client.close();
    let report = match pushed {
        Ok(report) => report,
        Err(error) => {
            let (ClientError::PartlyRefused(failure) | ClientError::InDoubt(failure)) = &error
            else {
                return Err(error.into());
            };
            let failed = failed(failure, mode);
            if session.json {
                session.print(&failed, String::new)?;
            }
            bail!("{error}; {}", failed.advice());
        }
    };
    let pushed = Pushed {
        table: &args.name,
        mode: mode.word(),
        rows: report.rows,
        ignored: report.ignored,
        parts: report.parts,
    };
    session.print(&pushed, || {
        let ignored = match report.ignored {
            0 => String::new(),
            n => format!(", {n} ignored (the padding key)"),
        };
        format!(
            "{} changed in {}{ignored}",
            of(report.rows, "row"),
            of(report.parts.into(), "part")
        )
    })
}

/// The keys and values of a push.
struct PushInput {
    keys: RowKeys,
    values: Vec<u8>,
    /// The values' dtype. `None` if they are already encoded as the table expects.
    dtype: Option<Dtype>,
}

impl PushInput {
    fn of(args: &PushArgs, spec: &TableSpec, columns: &[String]) -> anyhow::Result<Self> {
        if let Some(path) = &args.file {
            return Self::of_file(path, args.mode, spec, columns);
        }
        let keys = super::keys::of_argument(args.keys.as_deref(), spec.key_type)?;
        Ok(Self {
            values: payload(args, keys.numbers.len(), spec)?,
            keys,
            dtype: None,
        })
    }

    fn of_file(
        path: &Path,
        mode: Mode,
        spec: &TableSpec,
        columns: &[String],
    ) -> anyhow::Result<Self> {
        if mode == Mode::Delete {
            return Ok(Self {
                keys: super::keys::to_delete(path, spec.key_type)?,
                values: Vec::new(),
                dtype: None,
            });
        }
        let planes = &spec.schema.planes;
        let wanted = Wanted {
            keys: match Format::of(path) {
                Ok(Format::Delimited) => KeysFrom::Name,
                _ => KeysFrom::Export,
            },
            key_type: Some(spec.key_type),
            cast_doubles: true,
            planes: (mode == Mode::Assign && planes.len() > 1).then_some(planes),
            dtype: match mode {
                Mode::Assign => planes.first().map(|plane| plane.dtype),
                _ => None,
            },
            ..Wanted::default()
        };
        let mut options = files::ReadOptions::from(wanted);
        options.columns = columns;
        let mut file = files::open_with(path, &options)?;
        warn(&file.selection().warnings);
        let Some(keys) = file.take_keys()? else {
            bail!("{} has no `keys`", path.display());
        };
        let keys = keys.into_type(spec.key_type);
        let keys = keys.map_err(|why| anyhow!("{}: {why}", path.display()))?;
        let rows = usize::try_from(file.rows())
            .context("the file has more rows than this machine can address")?;
        if keys.numbers.len() != rows {
            let keys = of(keys.numbers.len() as u64, "key");
            let rows = of(rows as u64, "row");
            bail!("{}: {keys} for {rows}", path.display());
        }
        let dtype = match file.columns() {
            [only] => Some(only.dtype),
            _ => None,
        };
        let mut values = vec![0; rows * file.row_bytes()];
        file.read(0, &mut values)?;
        Ok(Self {
            keys,
            values,
            dtype,
        })
    }
}

/// Encodes `--values`: in the table's dtypes for assign, and as f32 for gradient and add.
fn payload(args: &PushArgs, keys: usize, spec: &TableSpec) -> anyhow::Result<Vec<u8>> {
    let Some(json) = &args.values else {
        if args.mode == Mode::Delete || keys == 0 {
            return Ok(Vec::new());
        }
        bail!("--values is missing: give one list of values per key, as '[[..],[..]]'");
    };
    if args.mode == Mode::Delete {
        bail!("--values cannot be used with --mode delete: leave it out");
    }
    let floats = RowSchema::single(Dtype::F32, spec.schema.dim());
    let schema = match args.mode {
        Mode::Assign => &spec.schema,
        _ => &floats,
    };
    let rows = parse_rows(json, schema).map_err(|why| anyhow!("--values: {why}"))?;
    if rows.len() != keys {
        let (rows, keys) = (of(rows.len() as u64, "row"), of(keys as u64, "key"));
        bail!("--values has {rows} for {keys}: give one row for each key");
    }
    Ok(rows.concat())
}

fn failed(failure: &PushFailure, mode: PushMode) -> Failed<'_> {
    let part = |part: &PartFate| FailedPart {
        shard: part.shard,
        keys: part.keys,
        outcome: part.fate.word(),
        rows: match part.fate {
            Fate::Applied { rows } => Some(rows),
            _ => None,
        },
        why: part.fate.why(),
    };
    let named = |ids: Vec<String>, keys: Vec<u64>| {
        if ids.is_empty() {
            keys.iter().map(u64::to_string).collect()
        } else {
            ids
        }
    };
    Failed {
        not_applied: named(failure.ids_not_applied(), failure.keys_not_applied()),
        in_doubt: named(failure.ids_in_doubt(), failure.keys_in_doubt()),
        table: mneme_proto::tenant::split_name(&failure.table, "").1,
        mode: mode.word(),
        parts: failure.parts.iter().map(part).collect(),
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::refusal::Refusal;

    use super::*;

    #[test]
    fn a_failed_push_reports_each_part() {
        let refused = Fate::Refused(Refusal::NonFinite {
            what: "the row".into(),
            key: 7,
        });
        let parts = vec![
            PartFate::new(0, 2, Fate::Applied { rows: 2 }),
            PartFate::new(3, 1, refused),
        ];
        let failure = PushFailure::new("t".into(), parts);
        let json = serde_json::to_value(failed(&failure, PushMode::Gradient)).expect("JSON");
        let want = serde_json::json!({
            "table": "t",
            "mode": "gradient",
            "parts": [
                {"shard": 0, "keys": 2, "outcome": "applied", "rows": 2},
                {"shard": 3, "keys": 1, "outcome": "refused",
                 "why": "the row of key 7 is not finite: nothing of this part was applied"},
            ],
        });
        assert_eq!(json, want);
    }
}
