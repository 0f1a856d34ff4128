//! Checks whether nodes have enough free memory. The status hides the memory of other tables from a
//! tenant (I-13), so a check that passes on its figures is confirmed with the catalogue.

use std::thread;
use std::time::{Duration, Instant};

use mneme_client::ClientError;
use mneme_client::blocking::Client;
use mneme_proto::capacity::{MemoryNeed, free_bytes, unmet};
use mneme_proto::control::NodeStatus;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableSpec, TierChoice};

use crate::limits::{
    HEARTBEATS_ASKED_EVERY, MEMORY_ASKED_EVERY, MEMORY_DRAINED_WITHIN, MEMORY_FREED_WITHIN,
};
use crate::text::bytes;
use crate::{AdminError, Refused};

/// Memory that is needed and is not free.
pub(super) struct Shortage {
    /// What is needed, such as "memory on node 'n1'".
    what: String,
    asked: u64,
    /// The holder of the free memory, in words, and its free bytes. `None` if they are hidden.
    free: Option<(&'static str, u64)>,
}

impl Shortage {
    /// The error that says that `rows` do not fit. Its message begins with `prefix`.
    fn refusal(&self, tier: TierChoice, prefix: &str, rows: &str, remedy: &str) -> Refused {
        let asked = self.asked;
        let kind = match tier {
            TierChoice::Disk => "disk space",
            _ => "memory",
        };
        let place = self.what.trim_start_matches("memory");
        let free = match self.free {
            Some((who, free)) => {
                let asked = bytes(asked);
                let short = bytes(free);
                format!("{who} {free} B free ({asked} asked, {short} free)")
            }
            None => format!("and other tables leave less ({} asked)", bytes(asked)),
        };
        let line = format!(
            "{prefix}the {kind} that {rows} would take{place} is {asked} B, {free}: {remedy}"
        );
        let refusal = Refusal::too_large(kind, asked, self.free.map_or(0, |(_, free)| free));
        Refused::new(line, refusal)
    }
}

/// The first of `needs` for which the live nodes lack free memory, or disk space if the table's
/// tier is `disk`.
pub(super) fn shortage(
    client: &Client,
    spec: &TableSpec,
    needs: &[MemoryNeed],
) -> Result<Option<Shortage>, ClientError> {
    let mut nodes = client.status()?.nodes;
    nodes.retain(|node| node.alive);
    let free = |node: &NodeStatus| {
        let bytes = match spec.tier {
            // Tenants see 0 free bytes. Treat that as unlimited, and let the catalogue check.
            TierChoice::Disk => {
                let shown = node.disk.as_ref().map(|disk| disk.free_bytes);
                shown.filter(|free| *free > 0).unwrap_or(u64::MAX)
            }
            tier => free_bytes(&node.pools, tier)?,
        };
        Some((node.entry.node, bytes))
    };
    if let Some((need, free)) = unmet(needs, &nodes.iter().filter_map(free).collect()) {
        let (what, who) = match nodes.iter().find(|node| need.nodes == [node.entry.node]) {
            Some(node) => (format!("memory on node '{}'", node.entry.name), "it has"),
            None => ("memory".into(), "the cluster has"),
        };
        let asked = need.bytes;
        let free = Some((who, free));
        return Ok(Some(Shortage { what, asked, free }));
    }
    match client.check_memory(spec, needs) {
        Err(ClientError::Refused(Refusal::Limit { what, asked, .. })) => {
            let free = None;
            Ok(Some(Shortage { what, asked, free }))
        }
        // A caller who may not ask may not write either, so its next step reports the error.
        Ok(()) | Err(ClientError::Refused(Refusal::NotPermitted { .. })) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Fails if the nodes lack memory for `needs`. It waits briefly first, because memory that was just
/// released shows up only with a later heartbeat. The error's line begins with `prefix`, says what
/// `rows` would take, and ends with `remedy`.
pub(crate) fn check_needs(
    client: &Client,
    spec: &TableSpec,
    needs: &[MemoryNeed],
    prefix: &str,
    rows: &str,
    remedy: &str,
) -> Result<(), AdminError> {
    wait_for_memory(MEMORY_FREED_WITHIN, || {
        match shortage(client, spec, needs)? {
            Some(shortage) => Err(shortage.refusal(spec.tier, prefix, rows, remedy).into()),
            None => Ok(()),
        }
    })
}

/// Runs the memory check `check`. If the table was just emptied, it retries for a while, because a
/// node frees the old shards only after their readers have released them.
pub(crate) fn retry_if_emptied<T>(
    is_emptied: bool,
    mut check: impl FnMut() -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    if is_emptied {
        wait_for_memory(MEMORY_DRAINED_WITHIN, check)
    } else {
        check()
    }
}

/// Repeats `check` while it is refused for a lack of memory, for up to `timeout`.
fn wait_for_memory<T>(
    timeout: Duration,
    mut check: impl FnMut() -> Result<T, AdminError>,
) -> Result<T, AdminError> {
    let deadline = Instant::now() + timeout;
    loop {
        let checked = check();
        let refusal = checked.as_ref().err().and_then(AdminError::refusal);
        if !matches!(refusal, Some(Refusal::Limit { .. })) || Instant::now() >= deadline {
            return checked;
        }
        thread::sleep(MEMORY_ASKED_EVERY);
    }
}

/// Waits briefly for a new heartbeat from each live node, so that existing rows are not deleted on
/// the basis of stale figures for free memory.
pub(crate) fn await_heartbeats(client: &Client) -> Result<(), ClientError> {
    let begun = Instant::now();
    while begun.elapsed() < MEMORY_FREED_WITHIN {
        thread::sleep(HEARTBEATS_ASKED_EVERY);
        let waited = begun.elapsed();
        let is_old = |node: &NodeStatus| Duration::from_millis(node.silent_ms) >= waited;
        let nodes = client.status()?.nodes;
        if !nodes.iter().any(|node| node.alive && is_old(node)) {
            break;
        }
    }
    Ok(())
}
