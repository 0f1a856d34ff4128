//! Describes a table with the row and byte counts that its nodes report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_proto::ids::{NodeId, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::{Descriptor, TableMap, TableState, Tier};
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::{RetentionReport, rows_to_evict};
use mneme_proto::schema::{Durability, TableSpec};

use super::Table;
use super::missing::{AWAITS_COPY, MissingShard};
use crate::error::ClientError;
use crate::limits::{TAKE_OVER_POLL_INTERVAL, TAKE_OVER_WAIT};

/// A table with the row and byte counts that its nodes currently report.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct TableReport {
    /// The table's spec. Settings that its creator left out hold the defaults that the table uses.
    pub spec: TableSpec,
    /// The table's id.
    pub table: TableId,
    /// The table's state.
    pub state: TableState,
    /// The published generation. It is 0 while the table is mutable.
    pub generation: TableGeneration,
    /// The generation that a rollback returns to, or 0 if there is none.
    pub previous: TableGeneration,
    /// The number of rows in `shards`.
    pub rows: u64,
    /// The bytes that `shards` take, including headers and indexes.
    pub bytes: u64,
    /// Every shard with its node and region, in order. A replicated shard is represented by its
    /// primary, or by the sealed replica that this client reads. [`Table::map`] lists all replicas.
    pub shards: Vec<ShardReport>,
    /// The names of dead nodes. Their shards are missing from `shards`.
    pub dead: Vec<String>,
    /// The shards whose rows are lost. A single lost shard makes the whole table lost.
    pub lost: Vec<ShardIndex>,
    /// Shards that a live node has on disk and does not serve. They are not among `shards`.
    pub out_of_service: Vec<MissingShard>,
    /// Whether all rows in `shards` are on disk. After a change to durability `disk` it is false
    /// until the nodes have written them.
    pub is_on_disk: bool,
    /// The admission and removal counts of the shards in `shards`.
    pub retention: RetentionReport,
    /// The names of the nodes whose shards are missing from `shards`, and so from `rows`.
    pub uncounted: Vec<String>,
}

impl TableReport {
    /// Checks that `rows` and `shards` cover all nodes. Call it before acting on these counts.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`], which names the nodes.
    pub fn check_counted(&self) -> Result<(), Refusal> {
        if self.uncounted.is_empty() {
            return Ok(());
        }
        let table = self.spec.full_name();
        let nodes = self.uncounted.join(", ");
        let why = format!(
            "the rows of table '{table}' on {nodes} cannot be counted: see `mneme table describe \
             {table}`"
        );
        Err(Refusal::unavailable(why))
    }

    /// Returns how many rows the table would evict under a limit of `rows_max`. Each node enforces
    /// a share of the limit in proportion to its number of shards.
    #[must_use]
    pub fn rows_to_evict(&self, rows_max: u64) -> u64 {
        let mut nodes = BTreeMap::<_, (u64, u128)>::new();
        for shard in &self.shards {
            let (rows, shards) = nodes.entry(shard.node).or_default();
            *rows += shard.region.rows;
            *shards += 1;
        }
        let on_node = |(rows, shards): (u64, u128)| {
            let part = u128::from(rows_max) * shards / self.shards.len() as u128;
            rows_to_evict(rows, (part as u64).max(1))
        };
        nodes.into_values().map(on_node).sum()
    }

    /// Fills `uncounted`. Returns whether a missing shard is only on its way to another node.
    fn find_uncounted(&mut self, map: &TableMap) -> bool {
        if !matches!(self.state, TableState::Mutable | TableState::Sealed) {
            return false;
        }
        let mut names = BTreeSet::new();
        let mut is_moving = false;
        for (index, shard) in (0..).map(ShardIndex).zip(&map.shards) {
            if self
                .shards
                .binary_search_by_key(&index, |s| s.shard)
                .is_ok()
            {
                continue;
            }
            // The first copy is the primary, or was it until the fail-over that is under way.
            let first = shard.replicas.first();
            let Some(first) = first.and_then(|copy| map.nodes.get(copy.node as usize)) else {
                continue;
            };
            let outage = self
                .out_of_service
                .binary_search_by_key(&index, |s| s.shard);
            let name = match outage.map(|at| &mut self.out_of_service[at]) {
                Ok(outage) if outage.why == AWAITS_COPY => {
                    is_moving = true;
                    outage.node.clone_from(&first.name);
                    &first.name
                }
                Ok(outage) => &outage.node,
                Err(_) => {
                    is_moving |= map.live_copies(shard).next().is_some();
                    &first.name
                }
            };
            names.insert(name.clone());
        }
        self.uncounted = names.into_iter().collect();
        is_moving
    }
}

/// The region of `shard` on `node` in the map's version. Right after a publish or a rollback, the
/// node still reports one of the version before. The map then gives sealed regions, but no others.
fn region_of_version(
    map: &TableMap,
    shard: ShardIndex,
    node: NodeId,
    reported: Descriptor,
) -> Option<Descriptor> {
    if map.generation.0 == 0 {
        return (reported.digest == 0).then_some(reported);
    }
    let mut copies = map.shards.get(shard.0 as usize)?.replicas.iter();
    let own = copies.find(|copy| map.nodes[copy.node as usize].node == node);
    let listed = own.and_then(|copy| copy.region.clone());
    let other_version = listed.filter(|listed| listed.digest != reported.digest);
    Some(other_version.unwrap_or(reported))
}

/// A shard with its node, region and memory tier.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ShardReport {
    /// The shard's index.
    pub shard: ShardIndex,
    /// The node that serves the shard.
    pub node: NodeId,
    /// The node's name.
    pub node_name: String,
    /// The region that holds the shard's rows.
    pub region: Descriptor,
    /// The memory tier of the region, if the map lists that pool of the node.
    pub tier: Option<Tier>,
    /// Whether it is served from disk. It then has no memory tier, and its bytes are its file's.
    pub is_on_disk: bool,
}

#[mneme_macros::blocking]
impl Table {
    /// Asks the nodes for the table's current row and byte counts. It waits briefly for a running
    /// fail-over. [`TableReport::uncounted`] names the nodes whose counts are missing.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`], or the refusal of a node.
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn describe(&self) -> Result<TableReport, ClientError> {
        let deadline = self.cluster().deadline(None);
        let mut until = None;
        loop {
            let (mut report, map) = self.describe_now(deadline).await?;
            let now = clock::now();
            // Reserve half of the remaining time for the last try.
            let wait = TAKE_OVER_WAIT.min(deadline.saturating_duration_since(now) / 2);
            let until = *until.get_or_insert(now + wait);
            if !report.find_uncounted(&map) || now + TAKE_OVER_POLL_INTERVAL >= until {
                return Ok(report);
            }
            tokio::time::sleep(TAKE_OVER_POLL_INTERVAL).await;
        }
    }

    /// Asks each node once. Returns the report without `uncounted`, and the map that was used.
    async fn describe_now(
        &self,
        deadline: Instant,
    ) -> Result<(TableReport, TableMap), ClientError> {
        let cached = self.cached();
        cached.refresh(&cached.router(), deadline).await?;
        let (router, inspected) = match cached.router() {
            router if router.check_served().is_err() => (router, Vec::new()),
            _ => self.inspect_all(deadline).await?,
        };
        let map = router.map();
        let found = inspected.iter().filter_map(|(.., found)| found.as_ref());
        let retention = found.map(|found| found.retention).sum();
        let mut shards = Vec::new();
        let mut dead = Vec::new();
        let mut out_of_service = Vec::new();
        let mut is_on_disk = map.spec.durability == Durability::Disk || map.generation.0 != 0;
        for (route, _, found) in inspected {
            let Some(found) = found else {
                dead.push(route.name.to_string());
                continue;
            };
            is_on_disk &= found.is_on_disk;
            let outages = found.out_of_service.into_iter();
            out_of_service.extend(outages.map(|outage| MissingShard::of(&route, outage)));
            let entry = map.nodes.iter().find(|entry| entry.node == route.id);
            let media = entry.map_or(&[][..], |entry| entry.media.as_slice());
            let served = found.served.into_iter();
            shards.extend(served.filter_map(|(shard, region)| {
                let region = region_of_version(&map, shard, route.id, region)?;
                let medium = media.get(usize::from(region.medium));
                Some(ShardReport {
                    shard,
                    node: route.id,
                    node_name: route.name.to_string(),
                    tier: medium.filter(|m| !m.is_disk()).map(|m| m.tier),
                    is_on_disk: entry.is_some_and(|entry| entry.has_on_disk(&region)),
                    region,
                })
            }));
        }
        shards.shared_sort_by_key(|report| report.shard);
        // During a move, the source and the target may both report the shard.
        shards.dedup_by_key(|report| report.shard);
        out_of_service.shared_sort_by_key(|missing: &MissingShard| missing.shard);
        let lost = (0..).zip(&map.shards);
        let lost = lost.filter(|(_, shard)| shard.replicas.iter().all(|replica| replica.lost));
        let lost = lost.map(|(shard, _)| ShardIndex(shard)).collect();
        let report = TableReport {
            spec: map.spec.clone(),
            table: map.table,
            state: map.state,
            generation: map.generation,
            previous: map.previous,
            rows: shards.iter().map(|s| s.region.rows).sum(),
            bytes: shards.iter().map(|s| s.region.bytes).sum(),
            shards,
            dead,
            lost,
            out_of_service,
            is_on_disk,
            retention,
            uncounted: Vec::new(),
        };
        Ok((report, map))
    }
}
