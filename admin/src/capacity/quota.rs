//! Checks new rows against a table's limits and its tenant's quota, before the first row is sent.

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, PullOptions, TableKind, TableState, TableSummary};
use mneme_files::RowKeys;
use mneme_files::limits::FILE_CHUNK_BYTES;
use mneme_memory::StringIds;
use mneme_proto::frame::Status;
use mneme_proto::map::TableMap;
use mneme_proto::quota::QuotaCost;
use mneme_proto::schema::TableSpec;
use mneme_proto::string_ids::KeyType;

use crate::ImportError;

/// Checks that `rows` rows with these keys stay within a hashed table's limit. With `replaces` they
/// replace all existing rows. Otherwise keys that have no row yet add to the existing ones, unless
/// the table evicts rows.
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
    let mut there = 0;
    let mut new = rows;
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
    Err(max
        .refusal(&client.name_in_errors(spec), new, there, max.rows)
        .into())
}

/// Returns the formula by which the table's mutable or sealed rows count towards a quota.
pub(crate) fn quota_cost(map: &TableMap, is_sealed: bool) -> QuotaCost {
    QuotaCost::of(&map.spec, &map.options, is_sealed, &map.nodes)
}

/// Returns how many more quota bytes the table uses if `rows` mutable rows replace its contents.
/// `rows` must include the charge for string ids (see `with_ids`). The table's current ids are
/// estimated at their minimum size, and its deleted rows are not counted.
pub(crate) fn replacement_bytes(table: &Table, listed: &TableSummary, rows: u64) -> u64 {
    let map = table.map();
    let is_sealed = listed.generation.0 != 0;
    let there = match map.spec.kind {
        TableKind::Dense { rows } => rows,
        // The catalogue's count is a few seconds old, so it is only the fallback.
        TableKind::Hashed => match table.describe() {
            Ok(report) if report.uncounted.is_empty() => report.rows,
            _ => listed.rows,
        },
    };
    let has_ids = map.spec.key_type == KeyType::String && !is_sealed;
    let id_bytes = u64::from(has_ids) * there * StringIds::cost("");
    let there = there + id_bytes / map.spec.quota_row_bytes(false);
    let now = match listed.state {
        TableState::Loading => 0,
        _ => quota_cost(&map, is_sealed).bytes(there),
    };
    quota_cost(&map, false).bytes(rows).saturating_sub(now)
}

/// Returns `rows` plus the extra rows that a quota charges for string ids of `id_bytes` each.
pub(crate) fn with_ids(spec: &TableSpec, rows: u64, id_bytes: u64, is_sealed: bool) -> u64 {
    rows.saturating_add(spec.quota_rows_for_ids(rows.saturating_mul(id_bytes), is_sealed))
}

/// The memory that one of these string ids takes on average.
pub(crate) fn mean_id_bytes(ids: Option<&[String]>) -> u64 {
    let ids = ids.unwrap_or_default();
    let all: u64 = ids.iter().map(|id| StringIds::cost(id)).sum();
    all.div_ceil(ids.len().max(1) as u64)
}

/// Checks that the keys which are new to a mutable hashed table fit its tenant's quota.
///
/// # Errors
/// [`Refusal::OverQuota`](mneme_client::Refusal::OverQuota).
pub(crate) fn keys_within_quota(
    client: &Client,
    table: &Table,
    keys: &RowKeys,
) -> Result<(), ClientError> {
    let map = table.map();
    let id_bytes = mean_id_bytes(keys.strings.as_deref());
    let check = |rows: usize| match with_ids(&map.spec, rows as u64, id_bytes, false) {
        0 => Ok(()),
        rows => {
            let bytes = rows.saturating_mul(quota_cost(&map, false).row_bytes);
            client.check_quota(&map.spec.full_name(), bytes)
        }
    };
    match check(keys.numbers.len()) {
        Err(error) if error.over_quota().is_some() => check(missing(table, &keys.numbers)?.len()),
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
        let statuses =
            table
                .without_staleness()
                .pull(keys, &mut out[..keys.len() * row_bytes], &options)?;
        let absent = keys
            .iter()
            .zip(statuses)
            .filter(|(_, status)| *status != Status::Found);
        missing.extend(absent.map(|(key, _)| *key));
    }
    Ok(missing)
}
