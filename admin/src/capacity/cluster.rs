//! Whether the rows of a new table fit the cluster as a whole.

use std::fmt::Display;
use std::thread;
use std::time::Instant;

use mneme_client::blocking::Client;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec, TierChoice};

use super::sizes::{check_copies, check_tier, free_bytes, table_bytes};
use crate::limits::{MEMORY_ASKED_EVERY, MEMORY_FREED_WITHIN};
use crate::text::{bytes, of};
use crate::{ImportError, Refused};

/// Checks that the cluster has enough free memory for `copies` copies of `rows` rows. `reused` is
/// the number of bytes that the table already holds. This runs before anything is created, and the
/// nodes check again.
///
/// # Errors
/// [`ImportError::Refused`] with the bytes that are wanted and those that are free.
pub fn check_cluster(
    client: &Client,
    what: &dyn Display,
    (mut spec, copies): (TableSpec, u32),
    rows: u64,
    sealed: bool,
    reused: u64,
) -> Result<(), ImportError> {
    // Estimate with one shard, which is a lower bound for any shard count and page size.
    spec.shards = 1;
    if sealed && spec.kind != TableKind::Hashed {
        spec.kind = TableKind::Dense { rows };
    }
    let wanted = table_bytes(&spec, rows, sealed, 1).saturating_mul(copies.into());
    let wanted = wanted.saturating_sub(reused);
    let until = Instant::now() + MEMORY_FREED_WITHIN;
    let cluster = client.status()?;
    check_tier(&cluster, spec.tier).map_err(Refusal::from)?;
    check_copies(&cluster, spec.tier, copies).map_err(Refusal::from)?;
    let mut free = free_bytes(&cluster, spec.tier);
    while wanted > free && Instant::now() < until {
        thread::sleep(MEMORY_ASKED_EVERY);
        free = free_bytes(&client.status()?, spec.tier);
    }
    if wanted > free {
        let tier = match spec.tier {
            TierChoice::Auto => String::new(),
            tier => format!(" of tier {tier}"),
        };
        let rows = match copies {
            1 => of(rows, "row"),
            _ => format!("{copies} copies of {}", of(rows, "row")),
        };
        let line = format!(
            "{what}: the memory that {rows} would take is {wanted} B, the cluster has {free} B \
             free ({} asked, {} free): add a node or larger pools{tier}",
            bytes(wanted),
            bytes(free)
        );
        let refusal = Refusal::Limit {
            what: "memory".into(),
            asked: wanted,
            used: 0,
            limit: free,
        };
        return Err(Refused::new(line, refusal).into());
    }
    Ok(())
}
