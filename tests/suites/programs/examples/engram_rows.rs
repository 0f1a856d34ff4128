//! Serves Engram rows. For every new token of a text it prefetches the rows of its n-grams in two
//! layers, and waits for them when they are needed.
//!
//! ```text
//! MNEME_CONFIG=data/client.toml cargo run --release -p mneme-client --example engram_rows
//! ```

use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Table};
use mneme_client::{
    ClientError, ClientSettings, Dtype, EngramGeometry, LoadAt, LoadRows, Refusal, RowSchema,
    TableKind, TableSpec, TableState, Tokens, Vocabulary,
};

/// 256 codes and 8 scales.
const ROW_BYTES: usize = 264;
const VOCAB: i64 = 99_092;
const TOKENS: usize = 2000;

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run() -> Result<(), ClientError> {
    let client = Client::connect_with_settings(ClientSettings::from_env()?)?;
    let engram = open(&client)?.engram(Vocabulary::Plain)?;
    let mut text = vec![5, 9, 2];
    let mut rows = Vec::new();
    let mut took_us = Vec::with_capacity(TOKENS);
    for _ in 0..TOKENS {
        // A model would generate the next token here. This example makes one up.
        text.push((text[text.len() - 1] * 31 + 7) % VOCAB);
        let step = [Tokens::last(&text, 1)];
        let begun = Instant::now();
        let ticket = engram.prefetch(&step, None)?;
        // Here the model computes the layers before the first that needs rows.
        rows.resize(ticket.shape().bytes(), 0);
        ticket.wait_into(&mut rows, Some(Duration::from_secs(1)))?;
        took_us.push(begun.elapsed().as_secs_f64() * 1e6);

        let ids = engram.row_ids(&step, None)?;
        for (id, row) in ids.iter().zip(rows.as_chunks::<ROW_BYTES>().0) {
            assert_eq!(row[..8], id.to_le_bytes(), "the row that was asked for");
        }
    }
    took_us.sort_by(f64::total_cmp);
    let at = |share: f64| took_us[(TOKENS as f64 * share) as usize];
    let per_token = rows.len() / ROW_BYTES;
    let p50 = at(0.5);
    let p99 = at(0.99);
    println!("{per_token} rows a token: p50 {p50:.0} us, p99 {p99:.0} us");
    client.close();
    Ok(())
}

/// The table of an earlier run, or a new one that is loaded and published.
fn open(client: &Client) -> Result<Table, ClientError> {
    // As the model was configured; `mneme engram create` takes the same parameters.
    let numbers = EngramGeometry::new(VOCAB as u64, 8, vec![2000; 3], vec![1, 14], 2);
    let numbers = numbers.spec().map_err(Refusal::from)?;
    let rows = numbers.rows();
    let spec = TableSpec {
        engram: Some(Box::new(numbers)),
        ..TableSpec::new(
            "example-engram",
            TableKind::Dense { rows },
            RowSchema::single(Dtype::U8, ROW_BYTES as u32),
        )
    };
    let table = match client.create_table_to_load(spec) {
        Err(ClientError::Refused(Refusal::TableExists { table })) => client.table(&table)?,
        other => other?,
    };
    if table.state() == TableState::Sealed {
        return Ok(table);
    }
    let mut loader = table.load(LoadRows::Dense, Some(Duration::from_secs(30)))?;
    for first in (0..rows).step_by(10_000) {
        let piece: Vec<u8> = (first..rows.min(first + 10_000)).flat_map(row).collect();
        loader.put(LoadAt::Row(first), &piece)?;
    }
    loader.publish()?;
    Ok(table)
}

/// A row that begins with its id.
fn row(id: u64) -> [u8; ROW_BYTES] {
    let mut row = [id as u8; ROW_BYTES];
    row[..8].copy_from_slice(&id.to_le_bytes());
    row
}
