//! The router: a table's map made ready for the hot path. Key to shard to node, in a few
//! arithmetic steps and one load.
//!
//! The router does no I/O, holds no links and is immutable. [`copies`] chooses the copy that each
//! shard is routed to.

mod copies;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mneme_net::tcp::TcpMode;
use mneme_proto::cache;
use mneme_proto::codec::CodecError;
use mneme_proto::dense::DenseLayout;
use mneme_proto::ids::{
    ClusterId, Incarnation, NodeId, PoolId, Revision, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::limits::SHARDS_MAX;
use mneme_proto::map::{
    Coherence, LOADING_REMEDY, Medium, NodeEntry, PathCost, PathKind, ReplicaEntry, ShardEntry,
    TableMap, TableState,
};
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

pub(crate) use copies::{Avoided, Preference};

/// Why bytes are not a usable map.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MapError {
    /// The bytes are not an archived map.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// An archive whose contents contradict each other.
    #[error("a map that contradicts itself: {0}")]
    Content(String),
}

/// A node's address, state and paths, as the map gives them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeRoute {
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) name: Arc<str>,
    pub(crate) address: Arc<str>,
    /// Whether the catalogue has declared the node dead.
    pub(crate) dead: bool,
    /// Cost of the `quic` path, as its regions' descriptors say.
    pub(crate) cost: PathCost,
    /// The `local` path, if the node's regions offer it.
    pub(crate) local: Option<LocalOffer>,
    /// The cost of READs, if the node offers RDMA.
    pub(crate) rdma: Option<PathCost>,
    /// What the node allows over TCP and the cost of that, if it offers TCP.
    pub(crate) tcp: Option<(TcpMode, PathCost)>,
    /// The node's pools in which other hosts may map regions of this table.
    pub(crate) shared: Vec<PoolOffer>,
}

impl NodeRoute {
    /// Whether both routes lead to the same process of the same node.
    #[inline]
    pub(crate) fn is_process_of(&self, other: &Self) -> bool {
        (self.id, self.incarnation) == (other.id, other.incarnation)
    }

    /// The route to a node, with the paths that one of its pools offers.
    pub(crate) fn of(node: &NodeEntry, pool: Option<&Medium>, shared: Vec<PoolOffer>) -> Self {
        let path = |kind| pool.and_then(|pool| pool.path(kind));
        Self {
            id: node.node,
            incarnation: node.incarnation,
            name: node.name.as_str().into(),
            address: node.address.as_str().into(),
            dead: node.dead,
            shared,
            cost: path(PathKind::Quic).map_or(COST_UNKNOWN, |path| path.cost),
            rdma: path(PathKind::Rdma).map(|path| path.cost),
            tcp: pool.and_then(TcpMode::offered),
            local: path(PathKind::Local).map(|path| LocalOffer {
                host: path.locator.as_str().into(),
                cost: path.cost,
            }),
        }
    }
}

/// A node's pool that can be mapped by hosts that have its device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PoolOffer {
    pub(crate) pool: PoolId,
    /// Whether the caches of other hosts are coherent with the node's stores.
    pub(crate) coherent: bool,
    pub(crate) cost: PathCost,
    /// The size of the table's regions in this pool.
    pub(crate) bytes: u64,
}

/// A node's offer to let clients on its host map its memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalOffer {
    /// The host's boot id.
    pub(crate) host: Arc<str>,
    /// The cost of mapping the rows and of reading them.
    pub(crate) cost: PathCost,
}

/// Where a shard is.
#[derive(Debug)]
struct ShardRoute {
    /// Index into `nodes`, or [`NO_NODE`].
    node: u32,
    epoch: u64,
    /// Whether another copy could take over from that node.
    has_spare: bool,
    /// The other live nodes that may answer its reads, the best first.
    others: Box<[u32]>,
}

/// The node index of a shard that has no primary at present.
pub(crate) const NO_NODE: u32 = u32::MAX;

/// The cost assumed for a node that reports none: a call of a few tens of µs.
const COST_UNKNOWN: PathCost = PathCost {
    fixed_ns: 60_000,
    row_ns: 150,
    kib_ns: 800,
    setup_us: 3_000,
    origin: mneme_proto::map::CostOrigin::Configured,
};

/// A map, validated once, in the form that pulls and pushes use.
#[derive(Debug)]
pub(crate) struct Router {
    /// The archived map as it was received, which is smaller than its decoded form.
    pub(crate) archive: Arc<[u8]>,
    pub(crate) cluster: ClusterId,
    pub(crate) table: TableId,
    pub(crate) revision: Revision,
    pub(crate) state: TableState,
    pub(crate) generation: TableGeneration,
    previous: TableGeneration,
    pub(crate) spec: Arc<TableSpec>,
    /// The table's name in errors. The cached map adds the tenant where that is needed.
    pub(crate) name: String,
    /// Whether a restore has begun and not ended.
    pub(crate) is_restoring: bool,
    /// The number of the table's last reset, or 0.
    pub(crate) reset_at: u64,
    /// The revision of the table's last change of version, or 0.
    pub(crate) switched_at: u64,
    /// Whether rows are padded: each holds a length and a value of that length.
    pub(crate) is_padded: bool,
    /// Whether any rows are served from disk, or are about to be. Pulls then go by frames.
    pub(crate) is_on_disk: bool,
    /// Whether the table is served from memory, is no cache, and all routes lead to live nodes.
    pub(crate) is_plain: bool,
    /// The row that is returned for absent keys.
    pub(crate) default_row: Vec<u8>,
    dense: Option<DenseLayout>,
    /// `63 - log2(shards)`. The hash is first shifted by one bit, to avoid a shift by 64.
    hash_shift: u32,
    shards: Vec<ShardRoute>,
    /// Shard indices ordered by node, so that the shards of one node are adjacent.
    by_rank: Vec<u32>,
    /// The inverse of `by_rank`.
    rank: Vec<u32>,
    pub(crate) nodes: Vec<Arc<NodeRoute>>,
    /// Whether any node is on this host or has a shared pool. The cached map sets it.
    pub(crate) is_near: bool,
    /// Whether that holds for all nodes.
    pub(crate) is_all_near: bool,
    /// Whether any node offers RDMA.
    pub(crate) offers_rdma: bool,
    /// Whether a shard may have several copies.
    pub(crate) is_replicated: bool,
    /// Whether the table stores the values of a cache.
    pub(crate) is_cache: bool,
    /// Until when pulls accept this version although it was withdrawn; 0 if they never have.
    pub(crate) tolerated_until_ns: Arc<AtomicU64>,
    /// The sum of the shards' epochs, which changes with every fail-over.
    pub(crate) epochs: u64,
    /// Whether these routes lead only to primaries.
    needs_primaries: bool,
    /// The routes of pulls with `max_staleness`, if the table is mutable and has such a handle.
    pub(crate) any_copy: Option<Box<Router>>,
}

impl Router {
    /// Validates an archived [`TableMap`] and builds the router of it.
    pub(crate) fn new(archive: &[u8]) -> Result<Self, MapError> {
        let map = TableMap::from_bytes(archive)?;
        check(&map)?;
        Ok(Self::of(map, archive.into(), &Preference::default(), false))
    }

    /// Whether shards are read from any of their copies, so that a [`Preference`] matters.
    pub(crate) fn reads_any_copy(&self) -> bool {
        self.is_replicated && !self.needs_primaries
    }

    /// The routes that follow a [`Preference`], if any do.
    pub(crate) fn preferred(&self) -> Option<&Self> {
        Some(self.any_copy.as_deref().unwrap_or(self)).filter(|routes| routes.reads_any_copy())
    }

    /// The router of the same map with another choice among its copies.
    pub(crate) fn preferring(&self, preference: &Preference) -> Self {
        let routes = |is_stale| Self::of(self.map(), self.archive.clone(), preference, is_stale);
        let has_both = preference.has_staleness && self.needs_primaries;
        Self {
            any_copy: has_both.then(|| routes(true).into()),
            ..routes(false)
        }
    }

    fn of(map: TableMap, archive: Arc<[u8]>, preference: &Preference, is_stale: bool) -> Self {
        let needs_primaries = map.generation.0 == 0 && !is_stale;
        let shards = copies::routes(&map, preference, !needs_primaries);
        let nodes = nodes_of(&map);
        let mut replicas = map.shards.iter().flat_map(|shard| &shard.replicas);
        let is_on_disk = map.options.on_disk
            || replicas.any(|copy| {
                let node = &map.nodes[copy.node as usize];
                !node.dead && copy.region.as_ref().is_some_and(|r| node.has_on_disk(r))
            });
        let is_live = |own: &ShardRoute| nodes.get(own.node as usize).is_some_and(|own| !own.dead);
        let is_plain = matches!(map.state, TableState::Mutable | TableState::Sealed)
            && !(map.options.restoring || is_on_disk || map.options.cache_layout.is_some())
            && shards.iter().all(is_live);
        let spec = map.spec;
        let mut by_rank: Vec<u32> = (0..shards.len() as u32).collect();
        by_rank.sort_by_key(|&s| shards[s as usize].node);
        let mut rank = vec![0; shards.len()];
        for (at, &shard) in by_rank.iter().enumerate() {
            rank[shard as usize] = at as u32;
        }
        Self {
            cluster: map.cluster,
            table: map.table,
            revision: map.revision,
            state: map.state,
            generation: map.generation,
            previous: map.previous,
            dense: spec.dense_layout(),
            default_row: spec.default_row(),
            hash_shift: 63 - spec.shards.trailing_zeros(),
            name: spec.name.clone(),
            spec: Arc::new(spec),
            is_restoring: map.options.restoring,
            reset_at: map.options.reset_at,
            switched_at: map.options.switched_at,
            is_padded: map.options.padded,
            is_on_disk,
            is_plain,
            is_replicated: map.options.is_replicated(),
            is_cache: map.options.cache_layout.is_some(),
            tolerated_until_ns: Arc::default(),
            epochs: shards
                .iter()
                .fold(0, |sum, shard| shard.epoch.wrapping_add(sum)),
            shards,
            by_rank,
            rank,
            is_near: false,
            is_all_near: false,
            offers_rdma: nodes.iter().any(|node| node.rdma.is_some()),
            nodes,
            archive,
            needs_primaries,
            any_copy: None,
        }
    }

    /// Whether both routers stem from the same answer of the catalogue.
    pub(crate) fn has_map_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.archive, &other.archive)
    }

    /// Decodes the full map.
    pub(crate) fn map(&self) -> TableMap {
        TableMap::from_bytes(&self.archive).expect("it was validated when the router was built")
    }

    /// Whether the map's nodes can scan `version`: the published one, or the sealed one before it.
    pub(crate) fn can_scan(&self, version: TableGeneration) -> bool {
        version == self.generation
            || version == self.previous && version.0 != 0 && self.generation.0 != 0
    }

    /// Shards of the table.
    pub(crate) fn shards(&self) -> u32 {
        self.shards.len() as u32
    }

    /// The shard of a key whose `mix64` is known. A dense row out of range has none.
    #[inline]
    pub(crate) fn shard_of(&self, key: u64, mixed: u64) -> Result<u32, OutOfRange> {
        match &self.dense {
            None => Ok(((mixed >> 1) >> self.hash_shift) as u32),
            Some(layout) => match layout.locate(key) {
                Some((shard, _)) => Ok(shard),
                None => Err(OutOfRange {
                    row: key,
                    rows: layout.rows(),
                }),
            },
        }
    }

    /// Like `shard_of`, computing `mix64` itself.
    #[inline]
    pub(crate) fn shard(&self, key: u64) -> Result<u32, OutOfRange> {
        self.shard_of(key, mix64(key))
    }

    /// The shard of a key, and the key or row by which that shard knows it.
    #[inline]
    pub(crate) fn place(&self, key: u64) -> Option<(u32, u64)> {
        match &self.dense {
            None => Some((self.shard(key).ok()?, key)),
            Some(layout) => layout.locate(key),
        }
    }

    /// The layout of a dense table.
    pub(crate) fn dense(&self) -> Option<&DenseLayout> {
        self.dense.as_ref()
    }

    /// The position of a shard in `by_rank`, the order by node.
    #[inline]
    pub(crate) fn rank(&self, shard: u32) -> u32 {
        self.rank[shard as usize]
    }

    /// The shard at a position of `by_rank`.
    #[inline]
    pub(crate) fn shard_at(&self, rank: u32) -> u32 {
        self.by_rank[rank as usize]
    }

    /// Index in `nodes` of the shard's primary or of the chosen sealed copy, or [`NO_NODE`].
    #[inline]
    pub(crate) fn node_of(&self, shard: u32) -> u32 {
        self.shards[shard as usize].node
    }

    /// The shard's primary.
    pub(crate) fn node(&self, shard: u32) -> Option<&Arc<NodeRoute>> {
        self.nodes.get(self.node_of(shard) as usize)
    }

    /// The shard's primary, or an error if it has none.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] while the shard has none.
    pub(crate) fn primary(&self, shard: u32) -> Result<&Arc<NodeRoute>, Refusal> {
        self.node(shard)
            .ok_or_else(|| Refusal::unavailable(format!("shard {shard} has no primary at present")))
    }

    /// Whether asking a node is pointless. A node that was declared dead has no lease to serve as a
    /// primary, but still answers other reads if it is running.
    #[inline]
    pub(crate) fn is_dead(&self, node: &NodeRoute) -> bool {
        node.dead && self.needs_primaries
    }

    /// The shard's epoch (I-3).
    #[inline]
    pub(crate) fn epoch(&self, shard: u32) -> u64 {
        self.shards[shard as usize].epoch
    }

    /// Whether another copy of the shard could take over from the one that it is routed to.
    pub(crate) fn has_spare(&self, shard: u32) -> bool {
        self.shards[shard as usize].has_spare
    }

    /// The nodes that are asked in turn if the one that the shard is routed to fails or is late.
    pub(crate) fn others(&self, shard: u32) -> &[u32] {
        &self.shards[shard as usize].others
    }

    /// Whether any shard that is routed to this node has a spare copy.
    pub(crate) fn has_spare_for(&self, node: u32) -> bool {
        self.is_replicated && self.shards.iter().any(|s| s.node == node && s.has_spare)
    }

    /// Whether the shard is routed to the node process of `route`, which is not known to be dead.
    pub(crate) fn routes_to(&self, shard: u32, route: &NodeRoute) -> bool {
        self.node(shard)
            .is_some_and(|now| now.is_process_of(route) && !self.is_dead(now))
    }

    /// Whether a request about `shard` should no longer wait for the node process of `route`.
    /// Nothing replaces a dead node that has the only copy, so its answer is worth waiting for.
    pub(crate) fn has_left(&self, shard: u32, route: &NodeRoute) -> bool {
        if !self.is_replicated {
            self.node(shard)
                .is_some_and(|now| !now.is_process_of(route))
        } else if self.reads_any_copy() && self.lists_alive(route) {
            false
        } else {
            // Sealed shards are also rerouted when another copy recovers.
            !self.routes_to(shard, route)
        }
    }

    /// Whether the map lists the node process of `route` as alive.
    pub(crate) fn lists_alive(&self, route: &NodeRoute) -> bool {
        let is_alive = |now: &Arc<NodeRoute>| now.is_process_of(route) && !now.dead;
        self.nodes.iter().any(is_alive)
    }

    /// Groups shards by the nodes that hold a replica for which `is_wanted` is true. A shard with
    /// no such replica goes under its first replica's node, so that a request there reveals the
    /// fault.
    pub(crate) fn copies_by_node(
        &self,
        is_wanted: impl Fn(&NodeRoute, &ReplicaEntry) -> bool,
    ) -> Vec<(Arc<NodeRoute>, Vec<ShardIndex>)> {
        let mut all: Vec<_> = self.nodes.iter().map(|n| (n.clone(), vec![])).collect();
        for (shard, index) in self.map().shards.iter().zip(0..) {
            let wanted = |copy: &&ReplicaEntry| is_wanted(&self.nodes[copy.node as usize], copy);
            let mut copies: Vec<_> = shard.replicas.iter().filter(wanted).collect();
            if !self.is_replicated {
                // A second entry only replaces a dead node during a load, so prefer the first.
                copies.truncate(1);
            }
            if copies.is_empty() {
                copies.extend(shard.replicas.first());
            }
            for copy in copies {
                all[copy.node as usize].1.push(ShardIndex(index));
            }
        }
        all.retain(|(_, shards)| !shards.is_empty());
        all
    }

    /// [`Router::copies_by_node`] of the copies that are not lost and whose nodes are not dead.
    pub(crate) fn live_copies(&self) -> Vec<(Arc<NodeRoute>, Vec<ShardIndex>)> {
        self.copies_by_node(|node, copy| !node.dead && !copy.lost)
    }

    /// The nodes that a shard of the table is routed to.
    pub(crate) fn routes(&self) -> Vec<Arc<NodeRoute>> {
        let shards = self.shards_by_node();
        shards.into_iter().map(|(route, _)| route).collect()
    }

    /// Shards by their primary: `(node, shards)` for every node that has one.
    pub(crate) fn shards_by_node(&self) -> Vec<(Arc<NodeRoute>, Vec<ShardIndex>)> {
        let mut all: Vec<_> = self.nodes.iter().map(|n| (n.clone(), vec![])).collect();
        for shard in 0..self.shards() {
            if let Some((_, shards)) = all.get_mut(self.node_of(shard) as usize) {
                shards.push(ShardIndex(shard));
            }
        }
        all.retain(|(_, shards)| !shards.is_empty());
        all
    }

    /// Refuses a table whose restore has not ended.
    pub(crate) fn check_restored(&self) -> Result<(), Refusal> {
        if self.is_restoring {
            Err(Refusal::half_restored(&self.spec).of_table(&self.name))
        } else {
            Ok(())
        }
    }

    /// Refuses pushes to a cache, or a sealed or lost table. Transient states are accepted.
    pub(crate) fn check_pushable(&self) -> Result<(), Refusal> {
        match self.state {
            _ if self.is_cache => Err(cache::not_for_caches("a push", &self.spec.full_name())),
            TableState::Lost => self.check_served(),
            TableState::Sealed => Err(Refusal::table_state(
                &self.name,
                self.state.word(),
                "a sealed table never changes; `mneme import --seal` publishes a new version",
            )),
            TableState::Creating | TableState::Loading | TableState::Mutable => Ok(()),
        }
    }

    /// Fails if the table is lost, being created or loading. A sealed table passes, so writers must
    /// check for that state themselves.
    pub(crate) fn check_served(&self) -> Result<(), Refusal> {
        let refuse = |remedy| Err(Refusal::table_state(&self.name, self.state.word(), remedy));
        match self.state {
            TableState::Lost => Err(Refusal::TableLost {
                table: self.name.clone(),
            }),
            TableState::Creating => refuse("wait until its nodes have made its shards"),
            TableState::Loading => refuse(LOADING_REMEDY),
            TableState::Mutable | TableState::Sealed => Ok(()),
        }
    }
}

/// A dense row id that the table does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OutOfRange {
    pub(crate) row: u64,
    pub(crate) rows: u64,
}

impl From<OutOfRange> for Refusal {
    fn from(OutOfRange { row, rows }: OutOfRange) -> Self {
        Self::RowOutOfRange { row, rows }
    }
}

/// Checks that a decoded map is consistent. Decoding has checked only its structure.
fn check(map: &TableMap) -> Result<(), MapError> {
    let wrong = |why: String| Err(MapError::Content(why));
    let spec = &map.spec;
    spec.validate()
        .map_err(|e| MapError::Content(e.to_string()))?;
    if spec.shards == 0 || spec.shards > SHARDS_MAX || map.shards.len() != spec.shards as usize {
        let listed = map.shards.len();
        return wrong(format!("{listed} shards listed, {} expected", spec.shards));
    }
    for (index, shard) in map.shards.iter().enumerate() {
        let mut nodes = shard.replicas.iter().map(|replica| replica.node as usize);
        if let Some(node) = nodes.find(|node| *node >= map.nodes.len()) {
            return wrong(format!("shard {index} names the unlisted node {node}"));
        }
    }
    Ok(())
}

/// The pool in which each node keeps this table: that of its first region, else its first pool.
fn pools_of(map: &TableMap) -> Vec<Option<&Medium>> {
    let mut pools = vec![None; map.nodes.len()];
    for replica in map.shards.iter().flat_map(|shard| &shard.replicas) {
        let pool = &mut pools[replica.node as usize];
        if let (None, Some(region)) = (&pool, &replica.region) {
            *pool = Some(region.medium);
        }
    }
    let nodes = map.nodes.iter().zip(pools);
    nodes
        .map(|(node, pool)| node.media.get(usize::from(pool.unwrap_or(0))))
        .collect()
}

/// For each node, the shared pools that hold this table and whose coherence lets other hosts read
/// it.
fn shared_pools_of(map: &TableMap) -> Vec<Vec<PoolOffer>> {
    let mut offers = vec![Vec::<PoolOffer>::new(); map.nodes.len()];
    let readable = |shard: &ShardEntry| match map.state {
        TableState::Sealed => shard.replicas.len(),
        _ => usize::from(shard.primary().is_some()),
    };
    for replica in map.shards.iter().flat_map(|s| &s.replicas[..readable(s)]) {
        let node = &map.nodes[replica.node as usize];
        let own = &mut offers[replica.node as usize];
        if let Some(region) = &replica.region
            && let Some(medium) = node.media.get(usize::from(region.medium))
            && medium
                .coherence
                .reaches_hosts(map.state == TableState::Sealed)
            && let Some((pool, cost)) = medium.paths.iter().find_map(|p| Some((p.pool()?, p.cost)))
        {
            let coherent = medium.coherence == Coherence::MultiHost;
            let bytes = region.bytes;
            match own.iter_mut().find(|offer| offer.pool == pool) {
                Some(offer) => offer.bytes = offer.bytes.saturating_add(bytes),
                None => own.push(PoolOffer {
                    pool,
                    coherent,
                    cost,
                    bytes,
                }),
            }
        }
    }
    offers
}

fn nodes_of(map: &TableMap) -> Vec<Arc<NodeRoute>> {
    let nodes = map.nodes.iter().zip(pools_of(map));
    let route = |((node, pool), shared)| Arc::new(NodeRoute::of(node, pool, shared));
    nodes.zip(shared_pools_of(map)).map(route).collect()
}

#[cfg(test)]
mod tests;
