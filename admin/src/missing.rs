//! The check that comes before all rows of a table are read: whether shards of it are missing.

use std::collections::BTreeSet;

use mneme_client::blocking::Table;
use mneme_client::{ClientError, MissingShard};
use mneme_proto::schema::TableSpec;

use crate::text::{listed, shards_text};

/// Returns the shards of a table that cannot be read. Without `partial`, an unreachable node gives
/// an empty list instead of an error: the caller's read will wait for that node anyway, and cannot
/// finish without its rows.
///
/// # Errors
/// As [`Table::missing_shards`].
pub fn missing_shards(table: &Table, partial: bool) -> Result<Vec<MissingShard>, ClientError> {
    match table.missing_shards() {
        Err(ClientError::Unavailable(_)) if !partial => Ok(Vec::new()),
        missing => missing,
    }
}

/// The error message that refuses a read of all rows, or `None` if `missing` is empty.
#[must_use]
pub fn missing_line(spec: &TableSpec, missing: &[MissingShard]) -> Option<String> {
    let why = &missing.first()?.why;
    let shards: Vec<_> = missing.iter().map(|missing| missing.shard.0).collect();
    let nodes: BTreeSet<_> = missing.iter().map(|m| format!("'{}'", m.node)).collect();
    Some(format!(
        "table '{}': {} of {} shards are missing ({} on {}), and --partial gives the rows of the \
         others: {why}",
        spec.full_name(),
        shards.len(),
        spec.shards,
        shards_text(&shards),
        listed(nodes),
    ))
}
