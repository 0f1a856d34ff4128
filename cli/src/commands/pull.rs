//! `mneme pull`.

use std::path::PathBuf;

use anyhow::bail;
use clap::Args;
use mneme_admin::{Export, keyed};
use mneme_cli_core::values::{RowValues, StateValues};
use mneme_client::{Keys, PullOptions, TablePull, blocking};
use mneme_proto::frame::Status;
use mneme_proto::map::TableState;
use mneme_proto::schema::{Dtype, RowSchema, TableSpec};
use serde::{Serialize, Serializer};

use super::progress::with_progress;
use super::staleness::StalenessArgs;
use super::{MissingPolicy, Session, keys};
use crate::output::columns;

/// Read rows.
#[derive(Debug, Args)]
pub struct PullArgs {
    /// The table.
    name: String,
    /// Keys (row ids of a dense table), joined by commas; a repeated key is answered each time.
    #[arg(
        long,
        value_name = "K,K...",
        allow_hyphen_values = true,
        required_unless_present = "keys_file"
    )]
    keys: Option<String>,
    /// A file of keys instead: text with one on each line, an npy array, or a column of ids.
    #[arg(long, value_name = "FILE", conflicts_with = "keys")]
    keys_file: Option<PathBuf>,
    /// Write keys and rows to a file, in request order: .npz, .safetensors, .npy or .parquet.
    #[arg(long, value_name = "FILE", conflicts_with = "bits")]
    out: Option<PathBuf>,
    /// What to do with keys that have no row.
    #[arg(long, value_enum, default_value = "default")]
    missing: MissingPolicy,
    /// Show the optimizer's state of every row.
    #[arg(long)]
    state: bool,
    /// Show values as their bits in hex.
    #[arg(long)]
    bits: bool,
    /// Give the codes, scale and bias of a quantized row instead of its values.
    #[arg(long)]
    raw: bool,
    /// Give the sum of each bag of keys, which the nodes add up. A bag has the keys from its offset
    /// to the next.
    #[arg(
        long,
        value_name = "0,N...",
        value_delimiter = ',',
        conflicts_with_all = ["out", "state", "raw"]
    )]
    offsets: Vec<usize>,
    #[command(flatten)]
    staleness: StalenessArgs,
}

#[derive(Serialize)]
struct Pulled<'a> {
    table: &'a str,
    rows: Vec<PulledRow<'a>>,
}

#[derive(Serialize)]
struct PulledRow<'a> {
    key: String,
    status: &'static str,
    values: RowValues<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<State<'a>>,
}

/// The parts of a row's state by name.
struct State<'a>(Vec<StateValues<'a>>);

impl Serialize for State<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|values| (values.part.name, values)))
    }
}

/// Runs the command.
///
/// # Errors
/// The keys are invalid, `--state` is given for a sealed table, the pull fails, or the output file
/// cannot be written.
pub fn run(args: &PullArgs, session: &Session) -> anyhow::Result<()> {
    let client = blocking::Client::connect_with_settings(args.staleness.client_settings(session)?)?;
    let table = client.table(&args.name)?;
    let options = PullOptions {
        missing: args.missing.into(),
        with_state: args.state,
        ..PullOptions::default()
    };
    if args.state && table.state() == TableState::Sealed {
        bail!(
            "table '{}' is sealed: it keeps no optimizer state; pull without --state",
            args.name
        );
    }
    let spec = table.spec();
    let keys = match &args.keys_file {
        Some(path) => keys::of_file(path, spec.key_type)?,
        None => keys::of_argument(args.keys.as_deref(), spec.key_type)?,
    };
    if !args.offsets.is_empty() {
        let schema = RowSchema::single(Dtype::F32, spec.schema.dim());
        let mut sums = vec![0.0; args.offsets.len() * schema.dim() as usize];
        let keys = (keys.strings.as_deref()).map_or(Keys::Numbers(&keys.numbers), Keys::Strings);
        let pull = TablePull::sums(&table, keys, &args.offsets, &mut sums).options(options);
        client.pull_many(vec![pull]).remove(0)?;
        client.close();
        return print_sums(&schema, &sums, args, session);
    }
    if let Some(file) = &args.out {
        let export = Export::new(file).raw(args.raw).deadline(session.deadline);
        let written = with_progress(session, |show| {
            export.run_keys(&table, &keys, options, show)
        })?;
        client.close();
        return session.print(&written, || written.text());
    }
    let stride = table.pulled_row_bytes(&options);
    let mut rows = vec![0; keys.numbers.len() * stride];
    let statuses = keyed::pull(&table, &keys, &mut rows, &options)?;
    client.close();
    let (spec, rows, stride) = match spec.schema.quantization() {
        Some(_) if !args.raw => {
            let decoded = spec.decoded();
            let stride = decoded.row_bytes() as usize;
            (decoded.into(), spec.decode_rows(&rows).into_owned(), stride)
        }
        _ => (spec, rows, stride),
    };
    let answered = statuses
        .into_iter()
        .enumerate()
        .zip(rows.chunks_exact(stride));
    // JSON keeps its unsigned keys.
    let is_signed = table.map().options.signed_keys && !session.json;
    let key = |at: usize| {
        if is_signed {
            keys.numbers[at].cast_signed().to_string()
        } else {
            keys.text(at)
        }
    };
    let pulled = Pulled {
        table: &args.name,
        rows: answered
            .map(|((at, status), bytes)| pulled_row(&spec, key(at), status, bytes, args))
            .collect(),
    };
    session.print(&pulled, || text(&pulled))
}

fn print_sums(
    schema: &RowSchema,
    sums: &[f32],
    args: &PullArgs,
    session: &Session,
) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Sums<'a> {
        table: &'a str,
        sums: Vec<RowValues<'a>>,
    }

    let (table, bits) = (&args.name, args.bits);
    let bytes = Vec::from_iter(sums.iter().flat_map(|sum| sum.to_le_bytes()));
    let rows = bytes.chunks_exact(schema.row_bytes() as usize);
    let sums = Vec::from_iter(rows.map(|bytes| RowValues {
        schema,
        bytes,
        bits,
    }));
    let found = Sums { table, sums };
    let cells = |(bag, sum): (usize, &RowValues<'_>)| vec![bag.to_string(), sum.text()];
    let rows = || found.sums.iter().enumerate().map(cells);
    session.print(&found, || columns(&["bag", "sum"], rows()))
}

fn pulled_row<'a>(
    spec: &'a TableSpec,
    key: String,
    status: Status,
    bytes: &'a [u8],
    args: &PullArgs,
) -> PulledRow<'a> {
    let (row, state) = bytes.split_at(spec.row_bytes() as usize);
    // A sealed table has no state.
    let mut rest = state;
    let parts = spec.state_parts().into_iter().map_while(|part| {
        let (bytes, after) = rest.split_at_checked(part.elements as usize * 4)?;
        rest = after;
        Some(StateValues {
            part,
            bytes,
            bits: args.bits,
        })
    });
    PulledRow {
        key,
        status: status.word(),
        values: RowValues {
            schema: &spec.schema,
            bytes: row,
            bits: args.bits,
        },
        state: args.state.then(|| State(parts.collect())),
    }
}

fn text(pulled: &Pulled<'_>) -> String {
    let mut header = vec!["key", "status", "values"];
    let states = pulled.rows.iter().find_map(|row| row.state.as_ref());
    header.extend(states.iter().flat_map(|s| s.0.iter().map(|v| v.part.name)));
    let rows = pulled.rows.iter().map(|row| {
        let mut cells = vec![row.key.clone(), row.status.into(), row.values.text()];
        let states = row.state.iter().flat_map(|s| &s.0);
        cells.extend(states.map(StateValues::text));
        cells
    });
    columns(&header, rows)
}

#[cfg(test)]
mod tests {
    use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableKind};

    use super::*;

    /// The JSON output of a pull, with every field.
    #[test]
    fn the_json_of_a_pull_has_every_field() {
        let spec = TableSpec {
            shards: 1,
            optimizer: Optimizer::from_options("adagrad", &[]).expect("legal"),
            tenant: "default".into(),
            ..TableSpec::new("t", TableKind::Hashed, RowSchema::single(Dtype::F32, 2))
        };
        let bytes: Vec<u8> = [0.1f32, f32::NAN, 1.0, 2.0]
            .iter()
            .flat_map(|v| v.to_le_bytes())
            .collect();
        let mut args = PullArgs {
            name: "t".into(),
            keys: None,
            keys_file: None,
            out: None,
            missing: MissingPolicy::Default,
            state: true,
            bits: false,
            raw: false,
            offsets: Vec::new(),
            staleness: StalenessArgs::default(),
        };
        let json = |args: &PullArgs| {
            let row = pulled_row(&spec, u64::MAX.to_string(), Status::Found, &bytes, args);
            let pulled = Pulled {
                table: "t",
                rows: vec![row],
            };
            (serde_json::to_string(&pulled).expect("JSON"), text(&pulled))
        };
        let (document, table) = json(&args);
        assert_eq!(
            document,
            concat!(
                r#"{"table":"t","rows":[{"key":"18446744073709551615","status":"found","#,
                r#""values":[0.1,"NaN"],"state":{"acc":[1.0,2.0]}}]}"#
            )
        );
        assert!(
            table.ends_with("18446744073709551615  found   0.1 NaN  1 2"),
            "{table}"
        );
        args.state = false;
        args.bits = true;
        let (document, _) = json(&args);
        assert!(
            document.ends_with(r#""values":["0x3dcccccd","0x7fc00000"]}]}"#),
            "{document}"
        );
    }
}
