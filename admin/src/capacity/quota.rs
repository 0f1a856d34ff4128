//! Checks that new rows stay within a table's limits, before the first row is sent.

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, PullOptions};
use mneme_files::limits::FILE_CHUNK_BYTES;
use mneme_proto::frame::Status;
use mneme_proto::schema::TableSpec;

use crate::ImportError;

/// Checks that `rows` rows with these keys stay within a hashed table's limit. With `replaces` they
/// replace all existing rows. Otherwise keys that have no row yet add to the existing ones.
///
/// # Errors
/// [`ImportError::Refused`] with the rows that the table holds and may hold.
pub(crate) fn within_limits(
    client: &Client,
    spec: &TableSpec,
    keys: &[u64],
    rows: u64,
    replaces: bool,
) -> Result<(), ImportError> {
    let Some(max) = spec.rows_max() else {
        return Ok(());
    };
    let (mut there, mut new) = (0, rows);
    if !replaces {
        let table = client.table(&spec.name)?;
        there = table.describe()?.rows;
        if there > 0 && there.saturating_add(new) > max.rows {
            new = missing(&table, keys)?.len() as u64;
        }
    }
    if there.saturating_add(new) <= max.rows {
        return Ok(());
    }
    Err(max.refusal(&spec.name, new, there, max.rows).into())
}

/// The keys that have no row in the table, without duplicates.
pub(crate) fn missing(table: &Table, keys: &[u64]) -> Result<Vec<u64>, ClientError> {
    let mut keys = keys.to_vec();
    keys.sort_unstable();
    keys.dedup();
    let options = PullOptions::default();
    let row_bytes = table.pulled_row_bytes(&options);
    let piece_keys = (FILE_CHUNK_BYTES / row_bytes).clamp(1, keys.len().max(1));
    let mut out = vec![0; piece_keys * row_bytes];
    let mut missing = Vec::new();
    for keys in keys.chunks(piece_keys) {
        let statuses = table.pull(keys, &mut out[..keys.len() * row_bytes], &options)?;
        let absent = keys
            .iter()
            .zip(statuses)
            .filter(|(_, status)| *status != Status::Found);
        missing.extend(absent.map(|(key, _)| *key));
    }
    Ok(missing)
}
