//! Checks that each of a table's nodes has memory for its rows, before the first row is sent. Free
//! memory in the cluster is not enough, because each key belongs to one particular node.

use std::collections::BTreeMap;
use std::thread;
use std::time::Instant;

use mneme_client::ShardReport;
use mneme_client::blocking::{Client, Table};
use mneme_memory::plan::{index_bytes, mutable_bytes_on, sealed_bytes_on};
use mneme_proto::capacity::free_bytes;
use mneme_proto::ids::NodeId;
use mneme_proto::map::{NodeEntry, TableMap};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use super::quota::missing;
use super::sizes::{page_bytes, takes_shards};
use crate::limits::{MEMORY_ASKED_EVERY, MEMORY_FREED_WITHIN};
use crate::text::{bytes, of};
use crate::{ImportError, Refused};

/// Bytes by node.
type Bytes = BTreeMap<NodeId, u64>;

const REMEDY: &str = "give it a larger pool, or import into a new table";

/// Refuses to assign rows of these keys to a mutable table if a node has no room for its part.
///
/// # Errors
/// [`ImportError::Refused`], which names the node, the bytes that it needs and the bytes that it
/// has free.
pub fn for_keys(client: &Client, table: &Table, keys: &[u64]) -> Result<(), ImportError> {
    let spec = table.spec();
    let report = table.describe()?;
    if let Some(node) = report.dead.first() {
        let why = format!(
            "node '{node}' is dead: start it, or empty the table with `mneme table reset {}`",
            spec.name
        );
        return Err(Refusal::Unavailable { why }.into());
    }
    if spec.dense_layout().is_some() {
        return Ok(());
    }
    let map = table.map();
    let wanted = |keys: &[u64]| {
        let new = table.rows_per_shard(keys)?;
        let mut wanted = Bytes::new();
        for shard in &report.shards {
            let rows = shard.region.rows + new[shard.shard.0 as usize];
            for node in nodes_of(&map, shard.shard.0) {
                let (page, wanted) = (page_bytes([node], spec.tier), wanted.entry(node.node));
                let bytes =
                    mutable_bytes_on(page, rows, spec.row_bytes(), spec.state_bytes(), true);
                let mut more = bytes.saturating_sub(shard.region.bytes);
                // While an index grows, the old and the new one exist together.
                if more > 0 && index_bytes(rows) > index_bytes(shard.region.rows) {
                    more += index_bytes(rows * 2 / 3);
                }
                *wanted.or_default() += more;
            }
        }
        Ok::<_, ImportError>(wanted)
    };
    if lack(client, table, &wanted(keys)?, REMEDY)?.is_none() {
        return Ok(());
    }
    check(client, table, &wanted(&missing(table, keys)?)?, REMEDY)
}

/// Checks that each node has memory for its part of a new version. `keys` are those of a hashed
/// table. With `replace_previous` it releases the previous version, once that is known to free
/// enough.
///
/// # Errors
/// [`ImportError::Refused`], which names the node, the bytes that it needs, the bytes that it has
/// free, and the remedy.
pub fn for_version<'k>(
    client: &Client,
    table: &Table,
    rows: u64,
    keys: impl Iterator<Item = &'k u64>,
    replace_previous: bool,
) -> Result<(), ImportError> {
    if let Some(wanted) = plan_version(client, table, rows, keys, replace_previous)? {
        table.release_previous()?;
        // A node releases memory only after its readers are gone, so this check may fail too early.
        // The nodes check again when the load begins.
        let _ = check(client, table, &wanted, REMEDY);
    }
    Ok(())
}

/// The checks of [`for_version`], which change nothing. Returns the bytes that each node needs if
/// the previous version is to be released.
pub(crate) fn plan_version<'k>(
    client: &Client,
    table: &Table,
    rows: u64,
    keys: impl Iterator<Item = &'k u64>,
    replace_previous: bool,
) -> Result<Option<Bytes>, ImportError> {
    let counts = match table.spec().dense_layout() {
        Some(_) => Vec::new(),
        None => table.rows_per_shard(keys)?,
    };
    plan_version_of(client, table, rows, counts, replace_previous)
}

/// [`plan_version`], given the rows of each shard of a hashed table.
pub(crate) fn plan_version_of(
    client: &Client,
    table: &Table,
    rows: u64,
    counts: Vec<u64>,
    replace_previous: bool,
) -> Result<Option<Bytes>, ImportError> {
    let map = table.map();
    let dense = map.spec.dense_layout().map(|layout| layout.with_rows(rows));
    let rows = match dense {
        Some(layout) => (0..map.spec.shards)
            .map(|s| layout.rows_of_shard(s))
            .collect(),
        None => counts,
    };
    let mut wanted = Bytes::new();
    for (shard, rows) in (0..).zip(rows) {
        for node in nodes_of(&map, shard) {
            let page = page_bytes([node], map.spec.tier);
            *wanted.entry(node.node).or_default() +=
                sealed_bytes_on(page, rows, map.spec.row_bytes(), dense.is_none());
        }
    }
    let Some(previous) = table.versions()?.previous else {
        return check(client, table, &wanted, REMEDY).map(|()| None);
    };
    let mut beyond_previous = wanted.clone();
    for replica in previous.replicas {
        let bytes = beyond_previous.entry(replica.node).or_default();
        *bytes = bytes.saturating_sub(replica.region.bytes);
    }
    check(client, table, &beyond_previous, REMEDY)?;
    if !replace_previous {
        let remedy = "--replace-previous releases the version that is kept for a rollback first";
        return check(client, table, &wanted, remedy).map(|()| None);
    }
    Ok(Some(wanted))
}

/// Refuses `rows` rows with these keys if they would not fit even after the table was emptied.
pub(crate) fn for_replacement<'k>(
    client: &Client,
    table: &Table,
    rows: u64,
    keys: impl Iterator<Item = &'k u64>,
) -> Result<(), ImportError> {
    for_replacement_of(client, table, rows, table.rows_per_shard(keys)?)
}

/// [`for_replacement`], given a count for each shard. Those of a dense table are not used.
pub(crate) fn for_replacement_of(
    client: &Client,
    table: &Table,
    rows: u64,
    counts: Vec<u64>,
) -> Result<(), ImportError> {
    let (spec, report) = (table.spec(), table.describe()?);
    let map = table.map();
    let (mut fit, copies) = (client.status()?.nodes, map.options.copies());
    fit.retain(|node| takes_shards(node, spec.tier));
    check_min_copies(&spec.name, map.options.min_copies(), fit.len())?;
    // With no more nodes than copies, the reset gives every node every shard.
    let is_everywhere = copies > 1 && fit.len() <= copies as usize;
    let short = map.copies().under_replicated_shards;
    if !is_everywhere && (!report.dead.is_empty() || copies > 1 && short > 0) {
        // The reset puts shards on other nodes, so only the cluster as a whole can be checked.
        let live = |shard: &ShardReport| {
            let set = &map.shards[shard.shard.0 as usize];
            shard.region.bytes * map.live_copies(set).count() as u64
        };
        let reused = report.shards.iter().map(live).sum();
        let table = (TableSpec::clone(&spec), copies);
        return super::check_cluster(client, &"after the reset", table, rows, false, reused);
    }
    // The map lists all shards. The report lacks those that are out of service, and the reset makes
    // these anew too.
    let dense = spec.dense_layout();
    let is_hashed = dense.is_none();
    let mut wanted = Bytes::new();
    for (index, rows) in (0..).zip(counts) {
        let is_served = report.shards.iter().any(|served| served.shard.0 == index);
        let rows = dense.map_or(rows, |layout| layout.rows_of_shard(index));
        let mut nodes = Vec::from_iter(nodes_of(&map, index));
        let (set, holds) = (&map.shards[index as usize], is_served && !is_hashed);
        if is_everywhere {
            nodes = fit.iter().map(|node| &node.entry).collect();
        }
        // A dense shard that is served has its memory already.
        let has_copy = |id| {
            map.live_copies(set)
                .any(|c| map.nodes[c.node as usize].node == id)
        };
        for node in nodes
            .into_iter()
            .filter(|node| !(holds && has_copy(node.node)))
        {
            let page = page_bytes([node], spec.tier);
            // While an index grows, the old and the new one exist together.
            let growing = if is_hashed {
                index_bytes(rows * 2 / 3)
            } else {
                0
            };
            *wanted.entry(node.node).or_default() += growing
                + mutable_bytes_on(page, rows, spec.row_bytes(), spec.state_bytes(), is_hashed);
        }
    }
    for shard in report.shards.iter().filter(|_| is_hashed) {
        for node in nodes_of(&map, shard.shard.0) {
            let freed = |bytes: &mut u64| *bytes = bytes.saturating_sub(shard.region.bytes);
            wanted.entry(node.node).and_modify(freed);
        }
    }
    check(client, table, &wanted, REMEDY)
}

/// Checks that a table whose reset can use so many `nodes` has the copies that its pushes need.
fn check_min_copies(table: &str, least: u32, nodes: usize) -> Result<(), Refusal> {
    if least == 1 || nodes >= least as usize {
        return Ok(());
    }
    let why = format!(
        "the emptied table would refuse pushes: it needs {least} copies, and {} can take \
         shards; start more, or run `mneme table set {table} --min-replicas N`",
        of(nodes as u64, "node"),
    );
    Err(Refusal::Unavailable { why })
}

/// The nodes that have a copy of a shard.
fn nodes_of(map: &TableMap, shard: u32) -> impl Iterator<Item = &NodeEntry> {
    let copies = map.shards[shard as usize].replicas.iter();
    let copies = copies.take(map.options.copies() as usize);
    copies.map(|copy| &map.nodes[copy.node as usize])
}

/// Checks the nodes' free memory, and retries briefly: memory that was just released shows up only
/// with a later heartbeat.
fn check(client: &Client, table: &Table, wanted: &Bytes, remedy: &str) -> Result<(), ImportError> {
    let until = Instant::now() + MEMORY_FREED_WITHIN;
    while let Some(lack) = lack(client, table, wanted, remedy)? {
        if Instant::now() >= until {
            return Err(lack.into());
        }
        thread::sleep(MEMORY_ASKED_EVERY);
    }
    Ok(())
}

/// The refusal for the first live node that has less free memory than it needs.
fn lack(
    client: &Client,
    table: &Table,
    wanted: &Bytes,
    remedy: &str,
) -> Result<Option<Refused>, ImportError> {
    let nodes = client.status()?.nodes;
    Ok(nodes.iter().filter(|node| node.alive).find_map(|node| {
        let (name, free) = (
            &node.entry.name,
            free_bytes(&node.pools, table.spec().tier)?,
        );
        let asked = *wanted
            .get(&node.entry.node)
            .filter(|asked| **asked > free)?;
        let line = format!(
            "the memory that the rows would take on node '{name}' is {asked} B, it has {free} B \
             free ({} asked, {} free): {remedy}",
            bytes(asked),
            bytes(free)
        );
        let refusal = Refusal::Limit {
            what: "memory".into(),
            asked,
            used: 0,
            limit: free,
        };
        Some(Refused::new(line, refusal))
    }))
}
