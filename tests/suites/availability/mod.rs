//! The service keeps running where it can: without a node, with a full node, and with members that
//! move.

mod capacity;
mod dead_nodes;
mod large;
mod paused_nodes;
mod resources;
mod restarts;

use mneme_tests::files::{write_filled_npy, write_npy};
use mneme_tests::fleet::Fleet;

/// The rest of `table create NAME`.
const HASHED: &str = "--kind hashed --dtype f32 --dim 1";

/// Writes `NAME.npy`, whose every element is `value`, and its keys from 0 on as `keys.npy`.
fn write_rows(fleet: &Fleet, name: &str, rows: usize, dim: usize, value: f32) {
    write_filled_npy(&fleet.path(&format!("{name}.npy")), &[rows, dim], value);
    let keys: Vec<u8> = (0..rows as u64).flat_map(u64::to_le_bytes).collect();
    write_npy(&fleet.path("keys.npy"), "<u8", &[rows], &keys);
}

/// Checks that the first hundred rows begin with `value`.
fn assert_rows(fleet: &Fleet, table: &str, value: f32) {
    let keys: Vec<_> = (0..100).map(|key| key.to_string()).collect();
    let keys = keys.join(",");
    let pulled = fleet.ok(&format!("pull {table} --keys {keys} --missing error"));
    let rows = pulled["rows"].as_array().expect("rows");
    assert!(
        !rows.is_empty() && rows.iter().all(|row| row["values"][0] == value),
        "{pulled}"
    );
}
