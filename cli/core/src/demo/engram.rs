//! The demo's second part: Engram rows of a language model, 48 of them for every token.

use std::time::{Duration, Instant};

use anyhow::bail;
use mneme_admin::text::{bytes, count};
use mneme_client::blocking::{Client, Engram};
use mneme_client::{LoadAt, LoadRows, Tokens, Vocabulary};
use mneme_proto::engram::EngramGeometry;
use mneme_proto::mix64::mix64;
use mneme_proto::schema::{Dtype, Plane, RowSchema, TableKind, TableSpec};

use super::{Line, Say, Timed};

const TABLE: &str = "engram";

/// 256 codes and 8 scales, stored together.
const ROW_BYTES: usize = 264;

/// Token ids of the text.
const VOCAB: u64 = 99_092;
const HEADS: u32 = 8;
const PAD: i64 = 2;

/// The number of rows in each `put` of the load.
const PIECE_ROWS: u64 = 20_000;

/// Tokens that are served one by one.
const TOKENS: u64 = 5000;

/// Tokens of one batch of a prefill, and how many batches.
const BATCH_TOKENS: usize = 64;
const BATCHES: u64 = 200;

/// Loads a table, and times lookups of single tokens and of batches.
pub fn show(
    client: &Client,
    deadline: Option<Duration>,
    say: Say<'_>,
) -> anyhow::Result<Vec<Line>> {
    let begin = Instant::now();
    let numbers = geometry().spec()?;
    let rows = numbers.rows();
    let table = client.create_table_to_load(TableSpec {
        tenant: client.config().tenant.clone(),
        engram: Some(Box::new(numbers)),
        ..TableSpec::new(TABLE, TableKind::Dense { rows }, schema())
    })?;
    let mut loader = table.load(LoadRows::Dense, deadline)?;
    for first in (0..rows).step_by(PIECE_ROWS as usize) {
        let ids = first..(first + PIECE_ROWS).min(rows);
        let rows: Vec<u8> = ids.flat_map(row).collect();
        loader.put(LoadAt::Row(first), &rows)?;
    }
    loader.publish()?;
    let size = bytes(rows * ROW_BYTES as u64);
    let rows = count(rows);
    let seconds = begin.elapsed().as_secs_f64();
    say(format!(
        "table '{TABLE}': {rows} rows of 264 B, {size}, sealed in {seconds:.2} s"
    ));

    let engram = table.engram(Vocabulary::Plain)?;
    let one = serve(&engram, 1, TOKENS)?;
    let batch = serve(&engram, BATCH_TOKENS, BATCHES)?;
    let per_token = engram.shape(&[Tokens::all(&[0])], None)?.rows();
    let what = format!("Engram: {per_token} rows of 264 B, a token");
    Ok(vec![
        one.line(what, per_token, ROW_BYTES),
        batch.line(
            format!("the same for {BATCH_TOKENS} tokens"),
            per_token * BATCH_TOKENS,
            ROW_BYTES,
        ),
    ])
}

/// Two layers of 8 heads for n-grams of 2, 3 and 4 tokens; a real model has larger tables.
fn geometry() -> EngramGeometry {
    EngramGeometry::new(VOCAB, HEADS, vec![4000; 3], vec![1, 14], PAD)
}

fn schema() -> RowSchema {
    let plane = |name: &str, dtype, width| Plane {
        name: name.into(),
        dtype,
        width,
    };
    RowSchema {
        planes: vec![
            plane("weight", Dtype::F8e4m3, 256),
            plane("scale", Dtype::U8, 8),
        ],
    }
}

/// The bytes of a row: a function of its id, so that any row can be checked.
fn row(id: u64) -> [u8; ROW_BYTES] {
    let mut row = [0; ROW_BYTES];
    for (at, word) in row.as_chunks_mut().0.iter_mut().enumerate() {
        *word = mix64(id * 64 + at as u64).to_le_bytes();
    }
    row
}

/// Looks up the next `tokens` tokens of a text, `calls` times. Every row is checked outside the
/// measured time.
fn serve(engram: &Engram, tokens: usize, calls: u64) -> anyhow::Result<Timed> {
    let mut text = vec![0; tokens + 3];
    let mut pulled = Vec::new();
    let mut timed = Timed::new();
    for call in 0..calls {
        text.copy_within(tokens.., 0);
        for (at, token) in text[3..].iter_mut().enumerate() {
            *token = (mix64(call * 1_000_003 + at as u64) % VOCAB) as i64;
        }
        let step = [Tokens::last(&text, tokens)];
        pulled.resize(engram.shape(&step, None)?.bytes(), 0);
        timed.call(|| engram.pull_into(&step, None, &mut pulled, None))?;
        let ids = engram.row_ids(&step, None)?;
        for (&id, got) in ids.iter().zip(pulled.as_chunks().0) {
            if *got != row(id) {
                bail!("row {id} of table '{TABLE}' is not the row that was loaded");
            }
        }
    }
    Ok(timed)
}
