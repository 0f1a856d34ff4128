//! Whether nodes have memory free. A tenant is not shown what other tables take (I-13), so the
//! catalogue confirms what the figures in the status allow.

use std::fmt::Display;
use std::thread;
use std::time::{Duration, Instant};

use mneme_client::ClientError;
use mneme_client::blocking::Client;
use mneme_proto::capacity::{MemoryNeed, free_bytes, unmet};
use mneme_proto::control::NodeStatus;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use crate::Refused;
use crate::limits::{HEARTBEATS_ASKED_EVERY, MEMORY_ASKED_EVERY, MEMORY_FREED_WITHIN};
use crate::text::bytes;

/// Memory that is needed and is not free.
pub(crate) struct Lack {
    /// What is needed, such as "memory on node 'n1'".
    what: String,
    asked: u64,
    /// Who has how much free, if the caller may know that.
    free: Option<(&'static str, u64)>,
}

impl Lack {
    /// The refusal of `rows`. `prefix` begins its line.
    pub(crate) fn refusal(&self, prefix: &str, rows: impl Display, remedy: &str) -> Refused {
        let (asked, place) = (self.asked, self.what.trim_start_matches("memory"));
        let free = match self.free {
            Some((who, free)) => {
                let (asked, short) = (bytes(asked), bytes(free));
                format!("{who} {free} B free ({asked} asked, {short} free)")
            }
            None => format!("and other tables leave less ({} asked)", bytes(asked)),
        };
        let line = format!(
            "{prefix}the memory that {rows} would take{place} is {asked} B, {free}: {remedy}"
        );
        let refusal = Refusal::Limit {
            what: "memory".into(),
            asked,
            used: 0,
            limit: self.free.map_or(0, |(_, free)| free),
        };
        Refused::new(line, refusal)
    }
}

/// The first of a table's needs that the live nodes do not meet now.
pub(super) fn lack_now(
    client: &Client,
    spec: &TableSpec,
    needs: &[MemoryNeed],
) -> Result<Option<Lack>, ClientError> {
    let mut nodes = client.status()?.nodes;
    nodes.retain(|node| node.alive);
    let free = |node: &NodeStatus| Some((node.entry.node, free_bytes(&node.pools, spec.tier)?));
    if let Some((need, free)) = unmet(needs, &nodes.iter().filter_map(free).collect()) {
        let (what, who) = match nodes.iter().find(|node| need.nodes == [node.entry.node]) {
            Some(node) => (format!("memory on node '{}'", node.entry.name), "it has"),
            None => ("memory".into(), "the cluster has"),
        };
        let (asked, free) = (need.bytes, Some((who, free)));
        return Ok(Some(Lack { what, asked, free }));
    }
    match client.check_memory(spec, needs) {
        Err(ClientError::Refused(Refusal::Limit { what, asked, .. })) => {
            let free = None;
            Ok(Some(Lack { what, asked, free }))
        }
        // A cluster of release 0.3.0 cannot be asked. A caller who may not ask may not write
        // either, and its next step says so.
        Ok(())
        | Err(ClientError::Refused(Refusal::Version { .. } | Refusal::NotPermitted { .. })) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// As [`lack_now`], but retries briefly: memory that was just released shows up only with a later
/// heartbeat.
pub(crate) fn lack(
    client: &Client,
    spec: &TableSpec,
    needs: &[MemoryNeed],
) -> Result<Option<Lack>, ClientError> {
    let until = Instant::now() + MEMORY_FREED_WITHIN;
    loop {
        match lack_now(client, spec, needs)? {
            Some(_) if Instant::now() < until => thread::sleep(MEMORY_ASKED_EVERY),
            found => return Ok(found),
        }
    }
}

/// Waits briefly for a new heartbeat of each live node, so that no rows are given up for memory
/// that was just taken.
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
