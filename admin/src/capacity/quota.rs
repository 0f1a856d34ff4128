//! Checks new rows against a table's limits and its tenant's quota, before the first row is sent.

use mneme_client::blocking::{Client, Table};
use mneme_client::{PullOptions, TableKind, TableState, TableSummary};
use mneme_files::Spool;
use mneme_memory::StringIds;
use mneme_proto::frame::Status;
use mneme_proto::map::TableMap;
use mneme_proto::quota::QuotaCost;
use mneme_proto::schema::TableSpec;
use mneme_proto::string_ids::KeyType;

use crate::AdminError;
use crate::bulk::batch_ranges;

/// Checks that `rows` rows stay within a hashed table's limit. Without `added`, their keys, they
/// replace all existing rows. Otherwise keys that have no row yet add to the existing ones, unless
/// the table evicts rows.
///
/// # Errors
/// [`AdminError::Refused`] with the rows that the table holds and may hold.
pub(crate) fn within_limits(
    client: &Client,
    spec: &TableSpec,
    rows: u64,
    added: Option<&Spool>,
) -> Result<(), AdminError> {
    let Some(max) = spec.rows_max() else {
        return Ok(());
    };
    let mut there = 0;
    let mut new = rows;
    if let Some(keys) = added {
        let table = client.table(&spec.full_name())?;
        if table.map().options.retention.evict.is_none() {
            let report = table.describe()?;
            report.check_counted()?;
            there = report.rows;
        }
        if there > 0 && there.saturating_add(new) > max.rows {
            new = missing(&table, keys)?.count();
        }
    }
    if there.saturating_add(new) <= max.rows {
        return Ok(());
    }
    let name = client.name_in_errors(spec);
    Err(max.refusal(&name, new, there, max.rows).into())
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
pub(crate) fn mean_id_bytes(keys: Option<&Spool>) -> u64 {
    let ids = keys.filter(|keys| keys.key_type() == KeyType::String);
    ids.map_or(0, |ids| mean_id_cost(ids.id_bytes(), ids.count()))
}

/// The mean memory of `count` string ids whose lengths add up to `bytes`.
pub(crate) fn mean_id_cost(bytes: u64, count: u64) -> u64 {
    (bytes + count * StringIds::cost("")).div_ceil(count.max(1))
}

/// Checks that the keys which are new to a mutable hashed table fit its tenant's quota.
///
/// # Errors
/// [`Refusal::OverQuota`](mneme_client::Refusal::OverQuota).
pub(crate) fn keys_within_quota(
    client: &Client,
    table: &Table,
    keys: &Spool,
) -> Result<(), AdminError> {
    let map = table.map();
    let id_bytes = mean_id_bytes(Some(keys));
    let check = |rows: u64| match with_ids(&map.spec, rows, id_bytes, false) {
        0 => Ok(()),
        rows => {
            let bytes = rows.saturating_mul(quota_cost(&map, false).row_bytes);
            client.check_quota(&map.spec.full_name(), bytes)
        }
    };
    Ok(match check(keys.count()) {
        Err(error) if error.over_quota().is_some() => check(missing(table, keys)?.count()),
        checked => checked,
    }?)
}

/// Those of the distinct `keys` that have no row in the table.
pub(crate) fn missing(table: &Table, keys: &Spool) -> Result<Spool, AdminError> {
    let options = PullOptions::default();
    let row_bytes = table.pulled_row_bytes(&options);
    let mut out = Vec::new();
    let mut missing = Spool::new(KeyType::U64);
    let mut reader = keys.reader();
    for range in batch_ranges(keys.count() as usize, row_bytes) {
        let keys = &reader.take(range.len())?.0.numbers;
        if table.check_restored().is_err() {
            // The table refuses pulls. An import asks only after it has created or emptied it.
            keys.iter().try_for_each(|key| missing.push(*key))?;
            continue;
        }
        out.resize(keys.len() * row_bytes, 0);
        let statuses = table.without_staleness().pull(keys, &mut out, &options)?;
        for (key, status) in keys.iter().zip(statuses) {
            if status != Status::Found {
                missing.push(*key)?;
            }
        }
    }
    Ok(missing)
}
