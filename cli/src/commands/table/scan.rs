//! `mneme table scan`: shows a table's first rows.

use anyhow::bail;
use clap::Args;
use mneme_admin::missing::{missing_line, missing_shards};
use mneme_admin::text::shards_text;
use mneme_cli_core::values::RowValues;
use serde::Serialize;

use crate::commands::Session;
use crate::output::columns;

/// Show the first rows that a table holds, in order of shards.
#[derive(Debug, Args)]
pub struct ScanArgs {
    /// The table.
    name: String,
    /// How many rows to show.
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: u32,
    /// If shards are lost, out of service or on dead nodes, show rows of the others.
    #[arg(long)]
    partial: bool,
}

#[derive(Serialize)]
struct Scanned<'a> {
    table: &'a str,
    rows: Vec<ScannedRow<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_shards: Vec<u32>,
}

#[derive(Serialize)]
struct ScannedRow<'a> {
    key: String,
    values: RowValues<'a>,
}

/// Runs the command.
///
/// # Errors
/// The table does not exist or is not served, or a node does not answer.
pub fn run(args: &ScanArgs, session: &Session) -> anyhow::Result<()> {
    let (client, table) = session.table(&args.name)?;
    let mut scan = if args.partial {
        table.scan_partial(session.deadline)?
    } else {
        match missing_line(&table.spec(), &missing_shards(&table, false)?) {
            Some(line) => bail!(line),
            None => table.scan(session.deadline)?,
        }
    };
    let mut left = args.limit;
    let mut pieces = Vec::new();
    while left > 0 {
        let Some(piece) = scan.next(left)? else { break };
        left = left.saturating_sub(piece.keys.len() as u32);
        pieces.push(piece);
    }
    client.close();
    let stored = table.spec();
    let spec = stored.decoded();
    if stored.schema.quantization().is_some() {
        for piece in &mut pieces {
            piece.rows = stored.decode_rows(&piece.rows).into_owned();
            piece.stride_bytes = spec.row_bytes() as usize;
        }
    }
    // JSON keeps its unsigned keys.
    let is_signed = table.map().options.signed_keys && !session.json;
    let rows = pieces.iter().flat_map(|piece| {
        let rows = piece.rows.chunks_exact(piece.stride_bytes);
        rows.enumerate().map(|(at, bytes)| ScannedRow {
            key: match piece.ids.get(at) {
                Some(id) => id.clone(),
                None if is_signed => piece.keys[at].cast_signed().to_string(),
                None => piece.keys[at].to_string(),
            },
            values: RowValues {
                schema: &spec.schema,
                bytes: &bytes[..spec.row_bytes() as usize],
                bits: false,
            },
        })
    });
    let scanned = Scanned {
        table: &args.name,
        rows: rows.take(args.limit as usize).collect(),
        missing_shards: scan.missing().iter().map(|m| m.shard.0).collect(),
    };
    session.print(&scanned, || {
        let rows = scanned.rows.iter();
        let cells = rows.map(|row| [row.key.clone(), row.values.text()]);
        let mut text = columns(&["key", "values"], cells);
        if !scanned.missing_shards.is_empty() {
            let missing = shards_text(&scanned.missing_shards);
            text += &format!("\n\nmissing shards: {missing} (by number)");
        }
        text
    })
}
