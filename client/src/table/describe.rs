//! Describes a table with the row and byte counts that its nodes report.

use mneme_proto::ids::{NodeId, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::{Descriptor, TableState, Tier};
use mneme_proto::retention::RetentionReport;
use mneme_proto::schema::{Durability, TableSpec};

use super::Table;
use super::missing::MissingShard;
use crate::error::ClientError;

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
    /// Every shard with its node and region, in order of shards. Of a replicated shard it has the
    /// primary, or the sealed copy that this client reads; [`Table::map`] has all copies.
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
    /// What the shards in `shards` have admitted and removed.
    pub retention: RetentionReport,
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
}

impl Table {
    /// The table with its rows and bytes, as its nodes count them now.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`], or the refusal of a node.
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn describe(&self) -> Result<TableReport, ClientError> {
        let cached = self.cached();
        let deadline = self.cluster().deadline(None);
        cached.refresh(&cached.router(), deadline).await?;
        let (router, inspected) = match cached.router() {
            router if router.check_served().is_err() => (router, Vec::new()),
            _ => self.inspect_all(deadline).await?,
        };
        let map = router.map();
        let found = inspected.iter().filter_map(|(.., found)| found.as_ref());
        let retention = found.map(|found| found.retention).sum();
        let (mut shards, mut dead) = (Vec::new(), Vec::new());
        let (mut out_of_service, mut is_on_disk) = (
            Vec::new(),
            map.spec.durability == Durability::Disk || map.generation.0 != 0,
        );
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
            shards.extend(found.served.into_iter().map(|(shard, region)| ShardReport {
                shard,
                node: route.id,
                node_name: route.name.to_string(),
                tier: media.get(usize::from(region.medium)).map(|m| m.tier),
                region,
            }));
        }
        shards.sort_by_key(|report| report.shard);
        out_of_service.sort_by_key(|missing: &MissingShard| missing.shard);
        let lost = (0..).zip(&map.shards);
        let lost = lost.filter(|(_, shard)| shard.replicas.iter().all(|replica| replica.lost));
        let lost = lost.map(|(shard, _)| ShardIndex(shard)).collect();
        Ok(TableReport {
            spec: map.spec,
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
        })
    }
}
