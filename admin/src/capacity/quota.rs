//! Checks new rows against a table's limits and its tenant's quota, before the first row is sent.

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, PullOptions, TableKind, TableState, TableSummary};
use mneme_files::limits::FILE_CHUNK_BYTES;
use mneme_proto::frame::Status;
use mneme_proto::schema::TableSpec;

use crate::ImportError;

/// Checks that `rows` rows with these keys stay within a hashed table's limit. With `replaces` they
/// replace all existing rows. Otherwise keys that have no row yet add to the existing ones, unless
/// the table evicts these.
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
        let table = client.table(&spec.full_name())?;
        if table.map().options.retention.evict.is_none() {
            let report = table.describe()?;
            report.check_counted()?;
            there = report.rows;
        }
        if there > 0 && there.saturating_add(new) > max.rows {
            new = missing(&table, keys)?.len() as u64;
        }
    }
    if there.saturating_add(new) <= max.rows {
        return Ok(());
    }
    Err(max.refusal(&spec.full_name(), new, there, max.rows).into())
}

/// The bytes that `copies` copies of `rows` rows count towards a tenant's quota.
pub(crate) fn quota_bytes(spec: &TableSpec, copies: u32, rows: u64, is_sealed: bool) -> u64 {
    rows.saturating_mul(spec.quota_row_bytes(is_sealed) * u64::from(copies))
}

/// The bytes that a mutable table gains if `rows` rows replace all that it has.
pub(crate) fn replacement_bytes(table: &Table, listed: &TableSummary, rows: u64) -> u64 {
    let map = table.map();
    let there = match (map.spec.kind, listed.state) {
        (_, TableState::Loading) => 0,
        (TableKind::Dense { rows }, _) => rows,
        // The catalogue's count is a few seconds old, so it is only the fallback.
        (TableKind::Hashed, _) => match table.describe() {
            Ok(report) if report.uncounted.is_empty() => report.rows,
            _ => listed.rows,
        },
    };
    quota_bytes(
        &map.spec,
        map.options.copies(),
        rows.saturating_sub(there),
        false,
    )
}

/// Checks that the keys which are new to a mutable hashed table fit its tenant's quota.
///
/// # Errors
/// [`Refusal::OverQuota`](mneme_client::Refusal::OverQuota).
pub(crate) fn keys_within_quota(
    client: &Client,
    table: &Table,
    keys: &[u64],
) -> Result<(), ClientError> {
    let map = table.map();
    let check = |rows: usize| {
        let bytes = quota_bytes(&map.spec, map.options.copies(), rows as u64, false);
        match rows {
            0 => Ok(()),
            _ => client.check_quota(&map.spec.full_name(), bytes),
        }
    };
    match check(keys.len()) {
        Err(error) if error.over_quota().is_some() => check(missing(table, keys)?.len()),
        checked => checked,
    }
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
