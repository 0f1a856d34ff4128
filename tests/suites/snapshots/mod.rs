//! Snapshots, repositories and deltas, on clusters of processes.
//!
//! * [`points`]: what a snapshot holds while clients push, and training after a restore.
//! * [`restores`]: every kind of table, on other nodes and shards, and over existing tables.
//! * [`repositories`]: their grants, and nodes that cannot reach them.
//! * [`all`]: snapshots of all tables, their pruning, and their ages.
//! * [`deltas`]: incremental snapshots, and changes that are shipped to another table.
//! * [`faults`]: damaged files, and processes that die or pause.
//! * [`moves`]: snapshots and restores while shards get new regions, nodes and copies.
//! * [`removals`]: warnings about loaded rows that a table removes again.
//! * [`overlaps`]: other commands during a restore, and other callers in the same place.

mod all;
mod deltas;
mod faults;
mod moves;
mod overlaps;
mod points;
mod removals;
mod repositories;
mod restores;

use std::collections::BTreeMap;

use mneme_client::blocking::Client;
use mneme_client::{PushMode, PushOptions, Values};
use mneme_tests::fleet::Fleet;

/// The bytes of each row with its optimizer state, by key and string id.
type Contents = BTreeMap<(u64, String), Vec<u8>>;

fn contents(client: &Client, name: &str) -> Contents {
    let (table, mut all) = (client.table(name).unwrap(), Contents::new());
    for piece in table.scan(None).unwrap().with_state(true) {
        let piece = piece.unwrap();
        for (at, record) in piece.rows.chunks(piece.stride_bytes).enumerate() {
            let id = piece.ids.get(at).cloned().unwrap_or_default();
            all.insert((piece.keys[at], id), record.to_vec());
        }
    }
    all
}

/// The rows without their optimizer state.
fn rows_only(mut all: Contents, row_bytes: usize) -> Contents {
    all.values_mut()
        .for_each(|record| record.truncate(row_bytes));
    all
}

/// Starts nodes with pools of these sizes, and adds the repository `shared`.
fn cluster(pools_mib: &[u64]) -> Fleet {
    let fleet = Fleet::start(pools_mib);
    std::fs::create_dir(fleet.path("shared")).unwrap();
    fleet.ok(&format!(
        "repository add shared {}",
        fleet.path("shared").display()
    ));
    fleet
}

/// Pushes a gradient that depends on the key and on `round`, or for round 0 deletes the rows. A
/// table of string ids gets an id for each key.
fn train(client: &Client, name: &str, keys: impl Iterator<Item = u64>, round: u64) {
    let (table, keys) = (client.table(name).unwrap(), Vec::from_iter(keys));
    let dim = u64::from(table.spec().schema.dim());
    let gradient = |key: &u64| {
        let key = *key;
        (0..dim).map(move |lane| ((key * 31 + lane * 7 + round) % 97) as f32 / 50.0 - 0.97)
    };
    let gradients = Vec::from_iter(keys.iter().flat_map(gradient));
    let (mode, values) = match round {
        0 => (PushMode::Delete, Values::None),
        _ => (PushMode::Gradient, Values::F32(&gradients)),
    };
    let options = PushOptions {
        step: if table.spec().optimizer.wants_step() {
            round
        } else {
            0
        },
        // A debug build on a busy machine needs over the default for tens of megabytes.
        deadline: Some(mneme_tests::limits::SOON),
        ..PushOptions::default()
    };
    let ids = Vec::from_iter(keys.iter().map(|key| format!("id-{key}")));
    match table.spec().key_type {
        mneme_client::KeyType::String => table.push_strings(mode, &ids, values, &options),
        mneme_client::KeyType::U64 => table.push(mode, &keys, values, &options),
    }
    .unwrap();
}

/// Options of `table create` for a table with integer keys, one with string ids, and a dense one
/// whose rows fill several blocks.
const KINDS: [(&str, &str); 3] = [
    ("ints", "--kind hashed --dtype f32 --dim 5 --optimizer adam"),
    (
        "words",
        "--kind hashed --key-type string --dtype bf16 --dim 3 --master f32 --optimizer adagrad",
    ),
    (
        "dense",
        "--kind dense --rows 1500 --dtype f32 --dim 1024 --optimizer rowwise_adagrad",
    ),
];

/// Creates the tables of [`KINDS`] with four shards, and trains keys 0 to 999.
fn create_kinds(fleet: &Fleet, client: &Client) {
    for (name, options) in KINDS {
        fleet.ok(&format!("table create {name} {options} --shards 4"));
        train(client, name, 0..1000, 1);
    }
}
