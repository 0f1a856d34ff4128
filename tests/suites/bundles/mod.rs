//! Bundles: whole models that are published, followed, pruned and restored (I-16).

mod access;
mod backups;
mod commands;
mod readers;

use mneme_admin::NewBundleVersion;
use mneme_client::blocking::{BundleVersion, Client};
use mneme_client::{ClientError, CreateOptions, LoadAt, LoadRows, Optimizer, PullOptions};
use mneme_tests::files::f32_bytes;
use mneme_tests::limits::SOON;
use mneme_tests::rows::dense;

const ROWS: u64 = 8;

/// Creates a sealed table whose every element is `stamp`.
fn load(client: &Client, name: &str, stamp: f32, dim: u32, copies: u32) -> Result<(), ClientError> {
    let options = CreateOptions::default().to_load(true).replicas(copies);
    let table = client.create_table_with(dense(name, ROWS, dim, Optimizer::None), options)?;
    let mut loader = table.load(LoadRows::Dense, Some(SOON))?;
    let rows = vec![stamp; ROWS as usize * dim as usize];
    loader.put(LoadAt::Row(0), &f32_bytes(&rows))?;
    loader.publish().map(drop)
}

/// Commits a version of `ranker` with these tables, whose elements are its number.
fn publish(client: &Client, number: u64, tables: &[&str], label: Option<&str>) {
    let new = NewBundleVersion::new("ranker").number(number);
    let new = new.label(label.map(String::from)).begin(client).unwrap();
    for short in tables {
        let name = format!("{}.{short}", new.prefix());
        load(client, &name, number as f32, 2, 1).unwrap();
    }
    assert_eq!(new.commit().unwrap(), number);
}

/// The one value that all elements of a table have.
fn stamp(version: &BundleVersion, short: &str) -> Result<f32, ClientError> {
    let table = version.table(short)?;
    let mut rows = vec![f32::NAN; 2 * table.spec().schema.dim() as usize];
    table.pull_f32(&[0, ROWS - 1], &mut rows, &PullOptions::default())?;
    assert!(rows.iter().all(|value| *value == rows[0]), "{rows:?}");
    Ok(rows[0])
}

fn table_names(client: &Client) -> Vec<String> {
    let tables = client.list_tables().unwrap().into_iter();
    let mut names = Vec::from_iter(tables.map(|table| table.spec.name));
    names.sort();
    names
}
