//! A client in a process of its own, to be stopped and killed by tests: pulls rows of one table
//! without pause and checks that every element of every row has one value.
//!
//! `reader CONFIG TABLE PATH BATCH VALUE` prints `reading` once it has warmed up. It exits at the
//! first error (`ended: ...`, code 0) or at a row with another value (code 3).

use std::path::Path;
use std::process::ExitCode;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientConfig, PullOptions};

/// The rows that are pulled as a warm-up before `reading` is printed, in at most 200 pulls.
const WARM_ROWS: u64 = 100_000;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [config, table, path, batch, value] = args.as_slice() else {
        eprintln!("reader CONFIG TABLE PATH BATCH VALUE");
        return ExitCode::from(2);
    };
    let mut config = ClientConfig::load(Path::new(config)).expect("a client.toml");
    config.path = serde_json::from_str(&format!("\"{path}\"")).expect("a path");
    let client = Client::connect(config).expect("the catalogue answers");
    let table = client.table(table).expect("it is there");
    let batch = batch.parse().expect("a number of keys");
    read(&table, batch, value.parse().expect("a number"))
}

fn read(table: &Table, batch: u64, value: f32) -> ExitCode {
    let dim = table.spec().schema.dim() as usize;
    let keys: Vec<u64> = (0..batch).map(|i| i * 97).collect();
    let mut rows = vec![0.0; keys.len() * dim];
    let warm = (WARM_ROWS / batch).clamp(1, 200);
    for round in 0u64.. {
        if round == warm {
            println!("reading");
        }
        rows.fill(f32::NAN);
        if let Err(error) = table.pull_f32(&keys, &mut rows, &PullOptions::default()) {
            println!("ended: {error}");
            return ExitCode::SUCCESS;
        }
        if let Some(wrong) = rows.iter().find(|element| **element != value) {
            println!("{wrong} instead of {value} in pull {round}");
            return ExitCode::from(3);
        }
    }
    ExitCode::SUCCESS
}
