//! Whether the rows of a new table fit the cluster as a whole.

use std::fmt::Display;

use mneme_client::blocking::Client;
use mneme_proto::capacity::MemoryNeed;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec, TierChoice};

use super::free_memory::check_needs;
use super::sizes::{check_copies, check_tier, disk_table_bytes, table_bytes};
use crate::AdminError;
use crate::text::of;

/// Checks that the cluster has enough free memory for `copies` copies of `rows` rows. `reused` is
/// the number of bytes that the table already holds. This runs before anything is created, and the
/// nodes check again.
///
/// # Errors
/// [`AdminError::Refused`] with the bytes that are wanted and those that are free.
pub fn check_cluster(
    client: &Client,
    what: &dyn Display,
    (mut spec, copies): (TableSpec, u32),
    rows: u64,
    sealed: bool,
    reused: u64,
) -> Result<(), AdminError> {
    if spec.tier == TierChoice::Disk && !sealed {
        let why = "--tier disk is for sealed rows: give --seal, or choose another tier";
        return Err(AdminError::Options(format!("{what}: {why}")));
    }
    // Estimate with one shard, which is a lower bound for any shard count and page size.
    spec.shards = 1;
    if sealed && spec.kind != TableKind::Hashed {
        spec.kind = TableKind::Dense { rows };
    }
    let wanted = table_bytes(&spec, rows, sealed, 1).saturating_mul(copies.into());
    let need = MemoryNeed {
        nodes: Vec::new(),
        bytes: wanted.saturating_sub(reused),
    };
    let cluster = client.status()?;
    check_tier(&cluster, spec.tier).map_err(Refusal::from)?;
    check_copies(&cluster, spec.tier, copies).map_err(Refusal::from)?;
    let files = MemoryNeed {
        nodes: Vec::new(),
        bytes: disk_table_bytes(&spec, rows).saturating_mul(copies.into()),
    };
    let mut remedy: String = match spec.tier {
        TierChoice::Auto | TierChoice::Disk => "add a node or larger pools".into(),
        tier => format!("add a node or larger pools of tier {tier}"),
    };
    let mut rows = match copies {
        1 => of(rows, "row"),
        _ => format!("{copies} copies of {}", of(rows, "row")),
    };
    let prefix = format!("{what}: ");
    if spec.tier == TierChoice::Disk {
        let remedy = "add a node or disk space";
        check_needs(client, &spec, &[files], &prefix, &rows, remedy)?;
        spec.tier = TierChoice::Auto;
        rows = format!("the index of {rows}");
    } else if sealed {
        remedy += ", or give --tier disk";
    }
    check_needs(client, &spec, &[need], &prefix, &rows, &remedy)
}
