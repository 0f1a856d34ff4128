//! Checks that each of a table's nodes has memory for its rows, before the first row is sent. Free
//! memory in the cluster is not enough, because each key belongs to one particular node.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, TableReport};
use mneme_files::{FileError, Spool};
use mneme_memory::plan::{
    disk_bytes, disk_index_bytes, index_bytes, mutable_bytes_on, sealed_bytes_on,
};
use mneme_proto::capacity::MemoryNeed;
use mneme_proto::control::{ClusterStatus, SealedReplica, SealedVersion};
use mneme_proto::ids::NodeId;
use mneme_proto::map::{NodeEntry, TableMap, TableState};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Durability, TableSpec, TierChoice};
use mneme_proto::string_ids::KeyType;

use super::free_memory::{await_heartbeats, check_needs, shortage};
use super::quota::{mean_id_bytes, missing, quota_cost, with_ids, within_limits};
use super::sizes::{page_bytes, takes_shards};
use crate::progress::{OnProgress, Progress, report};
use crate::text::{bytes, of};
use crate::{AdminError, Refused, Views};

const REMEDY: &str = "give it a larger pool, or add nodes and import into a new table";
const SEALED_REMEDY: &str = "give it a larger pool, or add nodes and import into a new table, or \
                             serve the table with --tier disk";
const DISK_REMEDY: &str = "free some of its disk, or add nodes and rebalance";

/// The rows that are to replace those of a table.
#[derive(Clone)]
pub(crate) struct Incoming {
    pub(crate) rows: u64,
    /// The number of rows in each shard. Unused for a dense table.
    pub(crate) counts: Vec<u64>,
    /// The memory that the string id of a row takes on average.
    pub(crate) id_bytes: u64,
}

impl Incoming {
    /// Counts how many of `keys` fall into each shard, if the table is hashed.
    pub(crate) fn of(spec: &TableSpec, rows: u64, keys: Option<&Spool>) -> Result<Self, FileError> {
        let mut counts = vec![0; spec.shards as usize];
        if let Some(mut keys) = keys.map(Spool::reader) {
            while let Some(entry) = keys.advance()? {
                counts[shard_of_key(entry.key, spec.shards) as usize] += 1;
            }
        }
        Ok(Self {
            rows,
            counts,
            id_bytes: mean_id_bytes(keys),
        })
    }
}

/// The net memory that new rows need: their size, less what their table frees for them.
#[derive(Clone, Default)]
pub(crate) struct Growth {
    on_nodes: BTreeMap<NodeId, u64>,
    /// The bytes of copies whose nodes the catalogue has yet to choose.
    unplaced: u64,
    /// The nodes on which the catalogue may place the `unplaced` bytes.
    takers: Vec<NodeId>,
}

impl Growth {
    fn add(&mut self, node: NodeId, bytes: u64) {
        *self.on_nodes.entry(node).or_default() += bytes;
    }

    fn subtract(&mut self, node: NodeId, bytes: u64) {
        let wanted = self.on_nodes.entry(node);
        wanted.and_modify(|wanted| *wanted = wanted.saturating_sub(bytes));
    }

    /// What is needed once `version` has been freed.
    pub(crate) fn free(&mut self, version: &SealedVersion) {
        for replica in &version.replicas {
            self.subtract(replica.node, replica.region.bytes);
        }
    }

    /// Adds what another table needs.
    pub(crate) fn and(mut self, other: &Self) -> Self {
        for (node, bytes) in &other.on_nodes {
            self.add(*node, *bytes);
        }
        self
    }

    pub(crate) fn needs(&self) -> Vec<MemoryNeed> {
        let need = |nodes, bytes| MemoryNeed { nodes, bytes };
        let each = self.on_nodes.iter();
        let mut needs = Vec::from_iter(each.map(|(node, bytes)| need(vec![*node], *bytes)));
        if self.unplaced > 0 {
            let own = self.takers.iter().filter_map(|n| self.on_nodes.get(n));
            needs.push(need(self.takers.clone(), self.unplaced + own.sum::<u64>()));
        }
        needs
    }

    fn check(&self, client: &Client, spec: &TableSpec, remedy: &str) -> Result<(), AdminError> {
        check_needs(client, spec, &self.needs(), "", "the rows", remedy)
    }
}

/// Checks that each node of a mutable table has enough free memory for its share of `keys`.
///
/// # Errors
/// [`AdminError::Refused`], which names the node, the bytes that it needs and the bytes that it
/// has free.
pub fn for_keys(client: &Client, table: &Table, keys: &[u64]) -> Result<(), AdminError> {
    let distinct = BTreeSet::from_iter(keys.iter().copied());
    for_spooled_keys(client, table, &Spool::of(KeyType::U64, distinct)?)
}

/// As [`for_keys`], for keys that are distinct.
pub(crate) fn for_spooled_keys(
    client: &Client,
    table: &Table,
    keys: &Spool,
) -> Result<(), AdminError> {
    let spec = table.spec();
    let report = table.describe()?;
    if let Some(node) = report.dead.first() {
        let why = format!(
            "node '{node}' is dead: start it, or empty the table with `mneme table reset {}`",
            spec.full_name()
        );
        return Err(Refusal::unavailable(why).into());
    }
    if spec.dense_layout().is_some() {
        return Ok(());
    }
    report.check_counted()?;
    let map = table.map();
    let wanted = |keys: &Spool| {
        let new = Incoming::of(&spec, keys.count(), Some(keys))?.counts;
        let mut wanted = Growth::default();
        for shard in &report.shards {
            let rows = shard.region.rows + new[shard.shard.0 as usize];
            for node in nodes_of(&map, shard.shard.0) {
                let page = page_bytes([node], spec.tier);
                let bytes =
                    mutable_bytes_on(page, rows, spec.row_bytes(), spec.state_bytes(), true);
                let mut more = bytes.saturating_sub(shard.region.bytes);
                // While an index grows, the old and the new one exist together.
                if more > 0 && index_bytes(rows) > index_bytes(shard.region.rows) {
                    more += index_bytes(rows * 2 / 3);
                }
                wanted.add(node.node, more);
            }
        }
        Ok::<_, AdminError>(wanted)
    };
    if shortage(client, &spec, &wanted(keys)?.needs())?.is_none() {
        return Ok(());
    }
    wanted(&missing(table, keys)?)?.check(client, &spec, REMEDY)
}

/// Checks that each node has memory for its part of a new version. `keys` are those of a hashed
/// table. With `replace_previous` it releases the previous version, after checking that the
/// published version is available and that the new one fits the memory, the table's limit and the
/// quota.
///
/// # Errors
/// [`AdminError::Refused`], which names the node, the bytes that it needs, the bytes that it has
/// free, and the remedy.
pub fn for_version<'k>(
    client: &Client,
    table: &Table,
    rows: u64,
    keys: impl Iterator<Item = &'k u64>,
    replace_previous: bool,
) -> Result<(), AdminError> {
    let counts = match table.spec().dense_layout() {
        Some(_) => Vec::new(),
        None => table.rows_per_shard(keys)?,
    };
    let incoming = Incoming {
        rows,
        counts,
        id_bytes: 0,
    };
    let go_on = &mut |_| ControlFlow::Continue(());
    ensure_version_fits(client, table, &incoming, replace_previous, go_on)
}

/// Like [`for_version`], for rows that are already counted. `progress` may stop the release.
pub(crate) fn ensure_version_fits(
    client: &Client,
    table: &Table,
    incoming: &Incoming,
    replace_previous: bool,
    progress: OnProgress<'_>,
) -> Result<(), AdminError> {
    if let (_, Some(wanted)) = plan_version(client, table, incoming, replace_previous, &[])? {
        report(
            progress,
            Progress::new(0, incoming.rows),
            AdminError::Interrupted,
        )?;
        table.release_previous()?;
        // A node releases memory only after its readers are gone, so this check may fail too early.
        // The nodes check again when the load begins.
        let _ = wanted.check(client, &table.spec(), REMEDY);
    }
    Ok(())
}

/// Checks that a version fits the memory and the quota once the `staged` versions are released, and
/// with `replace_previous` the previous one too. Changes nothing.
pub(crate) fn check_version_room(
    client: &Client,
    table: &Table,
    incoming: &Incoming,
    replace_previous: bool,
    staged: &[SealedVersion],
) -> Result<(), AdminError> {
    if !replace_previous || table.versions()?.previous.is_none() {
        check_version_quota(client, &table.map(), incoming, staged)?;
    }
    plan_version(client, table, incoming, replace_previous, staged).map(drop)
}

/// Runs the checks of [`for_version`] as if the `staged` versions were released, and changes
/// nothing. Returns the table's net memory growth and, if the previous version must be released
/// first, the free memory needed after that.
pub(crate) fn plan_version(
    client: &Client,
    table: &Table,
    incoming: &Incoming,
    replace_previous: bool,
    staged: &[SealedVersion],
) -> Result<(Growth, Option<Growth>), AdminError> {
    let mut previous = table.versions()?.previous;
    let on_disk = table.map().options.on_disk;
    let mut remedy = if on_disk { REMEDY } else { SEALED_REMEDY };
    if let Some(previous) = previous.as_mut().filter(|_| replace_previous) {
        if is_viewed(client, table, previous)? {
            // While a view is open, releasing the version frees neither memory nor quota.
            previous.replicas.clear();
            remedy = "close the views of the previous version, which keep its memory";
        }
        check_release(client, table, incoming)?;
        let released = staged.iter().chain([&*previous]);
        check_version_quota(client, &table.map(), incoming, released)?;
    }
    let map = table.map();
    let mut wanted = Growth::default();
    let mut files = Growth::default();
    let spec = &map.spec;
    let dense = spec.dense_layout().map(|all| all.with_rows(incoming.rows));
    for shard in 0..spec.shards {
        let rows = dense.map_or_else(
            || incoming.counts[shard as usize],
            |d| d.rows_of_shard(shard),
        );
        let ids = rows * incoming.id_bytes;
        let bytes = |page| {
            if on_disk {
                disk_index_bytes(rows, dense.is_none()) + ids
            } else {
                sealed_bytes_on(page, rows, spec.row_bytes(), dense.is_none()) + ids
            }
        };
        let file_bytes = disk_bytes(rows, spec.row_bytes(), dense.is_none()) + ids;
        for node in nodes_of(&map, shard) {
            files.add(node.node, file_bytes);
            wanted.add(node.node, bytes(page_bytes([node], spec.tier)));
        }
        if nodes_of(&map, shard).all(|node| node.dead) {
            wanted.unplaced += bytes(1);
        }
    }
    if wanted.unplaced > 0 {
        let status = client.status()?;
        let takers = takers(client, &status, spec)?;
        check_copies_left(&map, takers.len().min(1), 1)?;
        wanted.takers = takers.iter().map(|node| node.node).collect();
    }
    let index_of = |replica: &SealedReplica| disk_index_bytes(replica.region.rows, dense.is_none());
    let memory_of = |replica: &SealedReplica| {
        let node = map.nodes.iter().find(|node| node.node == replica.node);
        if node.is_some_and(|node| node.has_on_disk(&replica.region)) {
            index_of(replica)
        } else {
            replica.region.bytes
        }
    };
    for replica in staged.iter().flat_map(|version| &version.replicas) {
        files.subtract(replica.node, replica.region.bytes);
        wanted.subtract(replica.node, memory_of(replica));
    }
    if on_disk {
        if let Some(released) = previous.as_ref().filter(|_| replace_previous) {
            files.free(released);
        }
        let disk_spec = TableSpec {
            tier: TierChoice::Disk,
            ..spec.clone()
        };
        files.check(client, &disk_spec, DISK_REMEDY)?;
    }
    let Some(previous) = previous else {
        return wanted.check(client, spec, remedy).map(|()| (wanted, None));
    };
    let mut beyond_previous = wanted.clone();
    for replica in previous.replicas {
        let held = memory_of(&replica);
        beyond_previous.subtract(replica.node, held);
        if map.options.previous_on_disk {
            // The node moves the previous version to disk before the load, which frees its memory.
            wanted.subtract(replica.node, held.saturating_sub(index_of(&replica)));
        }
    }
    beyond_previous.check(client, spec, remedy)?;
    if !replace_previous {
        let remedy = format!(
            "--replace-previous releases the version that is kept for a rollback first, as `mneme \
             table release {} --previous` does",
            spec.full_name()
        );
        return wanted.check(client, spec, &remedy).map(|()| (wanted, None));
    }
    Ok((beyond_previous, Some(wanted)))
}

fn is_viewed(client: &Client, table: &Table, version: &SealedVersion) -> Result<bool, ClientError> {
    if !Views::are_possible(table) {
        return Ok(false);
    }
    let holders = Views::OfTable(table.id()).holders(client, false)?;
    Ok(holders.iter().any(|h| h.generation == version.generation))
}

/// Makes the nodes scrub a table on disk, so that its bad blocks are repaired or reported to the
/// catalogue.
pub(crate) fn scrub_if_on_disk(client: &Client, table: &Table) -> Result<(), ClientError> {
    if !table.map().options.on_disk {
        return Ok(());
    }
    match table.scrub(None) {
        // A publisher without the grant `admin` relies on the blocks that are known to be bad.
        Err(ClientError::Refused(Refusal::NotPermitted { .. })) => Ok(()),
        scrubbed => scrubbed.and_then(|_| await_heartbeats(client)),
    }
}

/// Whether a shard of the published version is known to have no copy that can be read in full.
pub(crate) fn has_bad_blocks(client: &Client, table: &Table) -> Result<bool, ClientError> {
    let health = client.health()?;
    let notes = health.of_table(table.id());
    Ok(notes.is_some_and(|notes| notes.damaged_shards > 0))
}

/// Checks the preconditions, other than memory and quota, for releasing the previous version.
fn check_release(client: &Client, table: &Table, incoming: &Incoming) -> Result<(), AdminError> {
    await_heartbeats(client)?;
    let report = table.describe()?;
    let map = table.map();
    let name = report.spec.full_name();
    if !(report.lost.is_empty() && report.out_of_service.is_empty())
        || has_bad_blocks(client, table)?
    {
        let remedy = format!(
            "the previous version is the only complete one: leave --replace-previous out, or run \
             `mneme table rollback {name}` first"
        );
        let shown = client.name_in_errors(&map.spec);
        return Err(Refusal::table_state(shown, "without its published version", remedy).into());
    }
    check_disks(&map, &client.status()?)?;
    within_limits(client, &map.spec, incoming.rows, None)
}

/// Checks that a new version fits the quota once the `released` ones are gone.
fn check_version_quota<'v>(
    client: &Client,
    map: &TableMap,
    incoming: &Incoming,
    released: impl IntoIterator<Item = &'v SealedVersion>,
) -> Result<(), AdminError> {
    let rows = with_ids(&map.spec, incoming.rows, incoming.id_bytes, true);
    let cost = quota_cost(map, true);
    let freed = released
        .into_iter()
        .map(|own| cost.rows_of_version(&map.spec, own));
    let more = freed.fold(rows, u64::saturating_sub);
    let name = map.spec.full_name();
    match client.check_quota(&name, more.saturating_mul(cost.row_bytes)) {
        // The catalogue's message would advise releasing a version that this check already counts
        // as released.
        Err(ClientError::Refused(
            refusal @ Refusal::OverQuota {
                asked, used, limit, ..
            },
        )) if more < rows => {
            let (tenant, needed) = (&map.spec.tenant, used.saturating_add(asked));
            let line = format!(
                "tenant '{tenant}' is at its quota of {}, and a new version of '{name}' needs {} \
                 even without the versions that it would delete: free room in another table, or \
                 have an admin run `mneme tenant set {tenant} --max-bytes {needed}`",
                bytes(limit),
                bytes(needed)
            );
            Err(Refused::new(line, refusal).into())
        }
        checked => Ok(checked?),
    }
}

/// Checks that the rows fit the table after a reset, and returns the additional memory needed. A
/// reset keeps the copies on live nodes, and refills the replica sets as far as it can.
pub(crate) fn for_replacement(
    client: &Client,
    table: &Table,
    incoming: &Incoming,
) -> Result<Growth, AdminError> {
    let report = table.describe()?;
    let status = client.status()?;
    let map = table.map();
    let spec = &map.spec;
    if map.options.on_disk {
        let name = spec.full_name();
        return Err(AdminError::Options(format!(
            "table '{name}' is on disk, which is for sealed rows: give --seal, or run `mneme table \
             set {name} --tier auto`"
        )));
    }
    let takers = takers(client, &status, &map.spec)?;
    let dense = spec.dense_layout();
    let mut wanted = Growth::default();
    if spec.durability == Durability::Disk {
        check_disks(&map, &status)?;
    }
    wanted.takers = takers.iter().map(|node| node.node).collect();
    let held = held_bytes(&map, &report, &status);
    let mut freed = Vec::new();
    for (shard, set) in (0..).zip(&map.shards) {
        let rows = dense.map_or_else(
            || incoming.counts[shard as usize],
            |d| d.rows_of_shard(shard),
        );
        let bytes = |page| {
            // While an index grows, the old and the new one exist together.
            let growing = dense.map_or_else(|| index_bytes(rows * 2 / 3), |_| 0);
            let row = spec.row_bytes();
            let state = spec.state_bytes();
            growing
                + rows * incoming.id_bytes
                + mutable_bytes_on(page, rows, row, state, dense.is_none())
        };
        let mut nodes = Vec::from_iter(nodes_of(&map, shard).filter(|node| !node.dead));
        let is_spare = |taker: &&NodeEntry| nodes.iter().all(|node| node.node != taker.node);
        let spare = Vec::from_iter(takers.iter().copied().filter(is_spare));
        let added = spare.len().min(map.options.copies() as usize - nodes.len());
        check_copies_left(&map, nodes.len() + added, map.options.min_copies())?;
        if added == spare.len() {
            nodes.extend(spare);
        } else {
            wanted.unplaced += added as u64 * bytes(1);
        }
        let has_copy = |node| {
            let mut live = map.live_copies(set);
            live.any(|copy| map.nodes[copy.node as usize].node == node)
        };
        for node in nodes {
            let held = held.get(&shard).filter(|_| has_copy(node.node));
            // A mutable dense shard has its memory already.
            if held.is_none() || dense.is_none() || map.generation.0 != 0 {
                wanted.add(node.node, bytes(page_bytes([node], spec.tier)));
                freed.extend(held.map(|bytes| (node.node, *bytes)));
            }
        }
    }
    for (node, bytes) in freed {
        wanted.subtract(node, bytes);
    }
    wanted.check(client, spec, REMEDY).map(|()| wanted)
}

/// Returns the bytes that one copy of each shard holds, by shard number. Nodes report no sizes for
/// a lost table, so each of its shards is estimated as the mean of the surviving shards.
fn held_bytes(map: &TableMap, report: &TableReport, status: &ClusterStatus) -> BTreeMap<u32, u64> {
    if map.state != TableState::Lost {
        let shards = report.shards.iter();
        return shards.map(|s| (s.shard.0, s.region.bytes)).collect();
    }
    let listed = status.tables.iter().find(|table| table.table == map.table);
    let left = (map.shards.len() - report.lost.len()).max(1) as u64;
    let each = listed.map_or(0, |table| table.bytes) / left;
    (0..map.spec.shards).map(|shard| (shard, each)).collect()
}

/// The nodes on which the catalogue would place new copies of a table.
fn takers<'a>(
    client: &Client,
    status: &'a ClusterStatus,
    spec: &TableSpec,
) -> Result<Vec<&'a NodeEntry>, ClientError> {
    let draining = client.maintenance_status()?.draining;
    let fit = status.nodes.iter().filter(|n| takes_shards(n, spec.tier));
    let fit = fit.map(|node| &node.entry);
    Ok(fit.filter(|node| !draining.contains(&node.name)).collect())
}

/// Checks that `nodes` available nodes are enough for the `least` copies that a shard needs.
fn check_copies_left(map: &TableMap, nodes: usize, least: u32) -> Result<(), Refusal> {
    if nodes == 0 {
        return Err(Refusal::NoNodes);
    } else if nodes >= least as usize {
        return Ok(());
    }
    let why = format!(
        "the emptied table would refuse pushes: it needs {least} copies, and {} can take shards; \
         start more, or run `mneme table set {} --min-replicas N`",
        of(nodes as u64, "node"),
        map.spec.full_name(),
    );
    Err(Refusal::unavailable(why))
}

/// Refuses a table that has a copy on a live node whose disk takes no writes.
fn check_disks(map: &TableMap, status: &ClusterStatus) -> Result<(), Refusal> {
    let Some(node) = status.nodes.iter().find(|node| {
        let has_copy = map.nodes.iter().any(|own| own.node == node.entry.node);
        node.alive && has_copy && node.disk.as_ref().is_some_and(|disk| disk.unwritable)
    }) else {
        return Ok(());
    };
    let why = format!(
        "node '{}' could not store the new rows of '{}': see its disk in `mneme node list`",
        node.entry.name,
        map.spec.full_name()
    );
    Err(Refusal::unavailable(why))
}

/// The nodes that have a copy of a shard.
fn nodes_of(map: &TableMap, shard: u32) -> impl Iterator<Item = &NodeEntry> {
    let copies = map.shards[shard as usize].replicas.iter();
    let copies = copies.take(map.options.copies() as usize);
    copies.map(|copy| &map.nodes[copy.node as usize])
}
