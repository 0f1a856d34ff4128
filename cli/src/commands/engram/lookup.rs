//! `mneme engram lookup`: the rows of a text's tokens.

use std::path::PathBuf;

use clap::Args;
use mneme_cli_core::values::RowValues;
use mneme_client::{Tokens, Vocabulary};
use mneme_proto::map::TableState;
use mneme_proto::schema::TableSpec;
use serde::Serialize;

use super::Session;
use crate::output::columns;
use mneme_files as files;

/// Show the rows for a text's tokens.
#[derive(Debug, Args)]
pub struct LookupArgs {
    /// The table.
    name: String,
    /// The text: token ids joined by commas. Ids above the table's vocabulary are refused. A
    /// negative one is a position without a token, such as an image's: no n-gram spans it.
    #[arg(
        long,
        value_name = "ID,..",
        value_delimiter = ',',
        required = true,
        allow_hyphen_values = true
    )]
    tokens: Vec<i64>,
    /// One layer of the model [default: all that the table has].
    #[arg(long, value_name = "L")]
    layer: Option<u32>,
    /// The table's vocabulary map, for a tokenizer's own ids: a 1-D u64 or i64 .npy file.
    #[arg(long, value_name = "FILE")]
    vocabulary: Option<PathBuf>,
    /// The ids are compressed by the vocabulary map already.
    #[arg(long, conflicts_with = "vocabulary")]
    compressed: bool,
    /// Show bits as hex strings.
    #[arg(long)]
    bits: bool,
}

#[derive(Serialize)]
struct LookupReport<'a> {
    table: &'a str,
    layers: Vec<Layer<'a>>,
}

/// A layer's rows, `[token][head]`.
#[derive(Serialize)]
struct Layer<'a> {
    layer: u32,
    /// The layer's first row in the table; `row_ids` count from there.
    first_row: u64,
    /// Tokens, heads, elements of a row.
    shape: [usize; 3],
    row_ids: Vec<Vec<u64>>,
    /// None while the table has no rows yet.
    values: Option<Vec<Vec<RowValues<'a>>>>,
}

/// Runs the command.
///
/// # Errors
/// The vocabulary file cannot be read, the tokens or the layer do not fit the table, or the pull
/// fails.
pub fn run(args: &LookupArgs, session: &Session) -> anyhow::Result<()> {
    let vocabulary = match &args.vocabulary {
        Some(path) => Vocabulary::Map(files::read_keys(path)?.into()),
        None if args.compressed => Vocabulary::Compressed,
        None => Vocabulary::Plain,
    };
    let (client, table) = session.table(&args.name)?;
    let engram = table.engram(vocabulary)?;
    let text = [Tokens::all(&args.tokens)];
    let ids = engram.row_ids(&text, args.layer)?;
    let mut rows = vec![0; engram.shape(&text, args.layer)?.bytes()];
    let loaded = table.state() != TableState::Loading;
    if loaded {
        engram.pull_into(&text, args.layer, &mut rows, session.deadline)?;
    }
    client.close();
    let rows = table.spec().decode_rows(&rows).into_owned();
    let spec = table.spec().decoded();
    let found = LookupReport {
        table: &args.name,
        layers: args.layers(&spec, &ids, loaded.then_some(&rows)),
    };
    session.print(&found, || found.text())
}

impl LookupArgs {
    fn layers<'a>(
        &self,
        spec: &'a TableSpec,
        ids: &[u64],
        rows: Option<&'a Vec<u8>>,
    ) -> Vec<Layer<'a>> {
        let Some(numbers) = &spec.engram else {
            return Vec::new(); // Unreachable: only an Engram table has row ids.
        };
        let heads = numbers.heads_per_layer();
        let tokens = self.tokens.len();
        let row_bytes = spec.row_bytes() as usize;
        let value = |bytes| RowValues {
            schema: &spec.schema,
            bytes,
            bits: self.bits,
        };
        let mut layers = Vec::new();
        let mut first_row = 0;
        for own in &numbers.layers {
            if self.layer.is_none_or(|layer| layer == own.layer) {
                let from = layers.len() * tokens * heads;
                let ids = ids[from..from + tokens * heads].chunks_exact(heads);
                let values = rows.map(|rows| {
                    let rows = &rows[from * row_bytes..(from + tokens * heads) * row_bytes];
                    let token = |rows: &'a [u8]| rows.chunks_exact(row_bytes).map(value).collect();
                    rows.chunks_exact(heads * row_bytes).map(token).collect()
                });
                layers.push(Layer {
                    layer: own.layer,
                    first_row,
                    shape: [tokens, heads, spec.schema.dim() as usize],
                    row_ids: ids
                        .map(|t| t.iter().map(|id| id - first_row).collect())
                        .collect(),
                    values,
                });
            }
            first_row += own.rows;
        }
        layers
    }
}

impl LookupReport<'_> {
    /// A line for each row, by its id in the table.
    fn text(&self) -> String {
        let mut lines = Vec::new();
        for layer in &self.layers {
            for (token, ids) in layer.row_ids.iter().enumerate() {
                for (head, id) in ids.iter().enumerate() {
                    let values = layer.values.as_ref().map(|all| all[token][head].text());
                    lines.push([
                        layer.layer.to_string(),
                        token.to_string(),
                        head.to_string(),
                        (layer.first_row + id).to_string(),
                        values.unwrap_or_else(|| "not loaded yet".into()),
                    ]);
                }
            }
        }
        columns(&["layer", "token", "head", "row", "values"], lines)
    }
}
