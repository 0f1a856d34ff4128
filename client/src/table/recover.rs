//! Bringing lost and damaged shards of a mutable table back with the rows that can still be read. A
//! *listed* copy is in its shard's replica set. A *removed* copy has left the set, but its node
//! keeps it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mneme_host::sort::SharedSort;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, CopyRemoval, NodeRequest, NodeResponse, TableRef,
};
use mneme_proto::ids::ShardIndex;
use mneme_proto::map::NodeEntry;
use mneme_proto::moves::{RemovedCopy, RemovedRows};
use mneme_proto::recovery::Salvaged;
use mneme_proto::refusal::Refusal;
use tokio::time::timeout_at;

use super::Table;
use crate::error::ClientError;
use crate::maps::nodes::unexpected;
use crate::maps::patience::Patience;
use crate::router::{NodeRoute, Router};

/// What a recovery keeps and loses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The shards that are brought back, in order. All others keep their rows.
    pub shards: Vec<RecoveredShard>,
    /// Dead nodes whose shards are left as they are, because the node may return with them.
    pub dead: Vec<String>,
}

/// One shard of a [`RecoveryReport`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveredShard {
    /// The shard.
    pub shard: ShardIndex,
    /// The name of the node that held the shard.
    pub node: String,
    /// Why the shard was not served.
    pub why: String,
    /// The number of rows that the shard has after the recovery.
    pub rows: u64,
    /// Whether none of the shard's rows can be read. The shard then starts as it does after a
    /// reset.
    pub is_emptied: bool,
    /// How many entries of the shard's log are known to be lost, if they can be counted. An entry
    /// is the shard's part of one push, or the opening of a session. Entries from the node's last
    /// second may be lost without being counted.
    pub entries_lost: Option<u64>,
    /// Whether a part of the shard's checkpoint is lost. The lost rows may then be of any age.
    pub checkpoint_damaged: bool,
    /// Dead nodes that may have a better copy of the shard, which the recovery gives up. If such a
    /// node is started first, the recovery takes its copy into account.
    pub dead_copies: Vec<String>,
}

impl RecoveredShard {
    fn of(route: &NodeRoute, salvaged: Salvaged) -> Self {
        Self {
            shard: salvaged.shard,
            node: route.name.to_string(),
            why: salvaged.why,
            rows: salvaged.rows,
            is_emptied: !salvaged.has_files,
            entries_lost: salvaged.entries_lost,
            checkpoint_damaged: salvaged.has_files && salvaged.checkpoint_damaged,
            dead_copies: Vec::new(),
        }
    }
}

#[mneme_macros::blocking]
impl Table {
    /// Says what [`Table::recover_accepting_loss`] would keep and lose, and changes nothing. Nodes
    /// read the files of the shards concerned for that. Without a `deadline`, the call waits while
    /// they make progress.
    ///
    /// # Errors
    /// As [`Table::recover_accepting_loss`].
    pub async fn plan_recovery(
        &self,
        deadline: Option<Duration>,
    ) -> Result<RecoveryReport, ClientError> {
        self.salvage(false, deadline).await
    }

    /// Brings the table's lost and damaged shards back with the rows that can still be read. Other
    /// shards keep their rows. What cannot be read is lost for good, even if its files turn up
    /// later. It needs the grant `admin`, and may be repeated after an error.
    ///
    /// A replicated shard is recovered only if no copy of it is intact. The copy that loses least
    /// is kept, which may be one that was removed from its replica set, and the others are dropped.
    /// That includes the [`RecoveredShard::dead_copies`], so look at the plan first.
    ///
    /// # Errors
    /// [`Refusal::TableState`] for a sealed table, and for shards that only lack memory;
    /// [`Refusal::Unavailable`] while a node is recovering the table or its disk is full;
    /// [`ClientError::Unavailable`]; [`ClientError::Catalogue`].
    pub async fn recover_accepting_loss(
        &self,
        deadline: Option<Duration>,
    ) -> Result<RecoveryReport, ClientError> {
        self.salvage(true, deadline).await
    }

    async fn salvage(
        &self,
        apply: bool,
        deadline: Option<Duration>,
    ) -> Result<RecoveryReport, ClientError> {
        let cached = self.cached();
        let table = self.id();
        let patience = &Patience::new(self.cluster(), deadline, Duration::ZERO);
        let soon = || patience.until().min(self.cluster().deadline(None));
        let mut router = cached.refresh(&cached.router(), soon()).await?;
        if router.generation.0 != 0 {
            let remedy = format!(
                "`mneme table scrub {0}` repairs its files from other copies; else restore them \
                 and restart the node, or import it again. `mneme export {0} FILE --partial` \
                 saves the rows that can be read",
                self.name()
            );
            return Err(Refusal::table_state(router.spec.full_name(), "sealed", remedy).into());
        }
        let nodes = match cached.ask(CatalogueRequest::Status, soon()).await? {
            CatalogueResponse::Status(status) => status.nodes,
            other => return Err(crate::cluster::unexpected(&other)),
        };
        let is_listed = |name: &str| nodes.iter().any(|node| node.entry.name == name);
        let removed = if router.is_replicated {
            self.list_removed(patience.until()).await?
        } else {
            Vec::new()
        };
        let dead_copies = dead_copies(&router, &removed, is_listed);
        let removed = self.read_removed(removed, patience).await?;
        let restored = self
            .use_removed_copies(&router, removed, is_listed, apply, patience)
            .await?;
        let is_restored = |shard: ShardIndex| restored.iter().any(|found| found.shard == shard);
        let mut report = on_dead_nodes(&router, is_listed);
        report.shards.retain(|emptied| !is_restored(emptied.shard));
        if apply && !report.shards.is_empty() {
            let table = TableRef::Id(table);
            cached
                .ask(CatalogueRequest::ReplaceLostShards { table }, soon())
                .await?;
            router = cached.refresh(&router, soon()).await?;
        }
        let mut nodes = candidates(&router);
        for only in nodes.iter_mut().filter_map(|(_, only)| only.as_mut()) {
            only.retain(|shard| !is_restored(*shard));
        }
        // The copies of a replicated shard are compared first, and only the best is salvaged.
        let at_once = apply && !router.is_replicated;
        let mut salvaged = self.salvage_on(&nodes, at_once, patience).await?;
        if router.is_replicated {
            salvaged = best_copies(salvaged);
            for (route, only) in &mut nodes {
                let own = salvaged.iter().filter(|shard| *shard.node == *route.name);
                *only = Some(own.map(|shard| shard.shard).collect());
            }
            if apply {
                salvaged = self.salvage_on(&nodes, true, patience).await?;
            }
        }
        report.shards.extend(salvaged);
        report.shards.extend(restored);
        report.shards.shared_sort_by_key(|shard| shard.shard);
        for shard in &mut report.shards {
            (shard.dead_copies).clone_from(&dead_copies[shard.shard.0 as usize]);
        }
        cached.refresh(&router, soon()).await?;
        Ok(report)
    }

    /// Finds the shards whose listed copies are lost or damaged, and for which a removed copy loses
    /// less. With `apply` it restores those copies, and returns when they are served.
    async fn use_removed_copies(
        &self,
        router: &Router,
        mut removed: Vec<(RecoveredShard, CopyRemoval)>,
        is_listed: impl Fn(&str) -> bool,
        apply: bool,
        patience: &Patience<'_>,
    ) -> Result<Vec<RecoveredShard>, ClientError> {
        if removed.is_empty() {
            return Ok(Vec::new());
        }
        let mut listed = self
            .salvage_on(&candidates(router), false, patience)
            .await?;
        listed.extend(on_dead_nodes(router, is_listed).shards);
        let listed = best_copies(listed);
        removed.retain(|(copy, _)| {
            let best = listed.iter().find(|best| best.shard == copy.shard);
            // Assume that a removed copy lacks a push, even if no entry is known to be missing.
            let mut copy = copy.clone();
            copy.entries_lost.get_or_insert(1);
            best.is_some_and(|best| loss(&copy) < loss(best))
        });
        let (restored, copies): (Vec<_>, Vec<_>) = removed.into_iter().unzip();
        if apply && !copies.is_empty() {
            let table = TableRef::Id(self.id());
            let cached = self.cached();
            let request = CatalogueRequest::RestoreRemovedCopies { table, copies };
            cached.ask(request, patience.until()).await?;
            let nodes = cached.fetch(patience.until()).await?.nodes.clone();
            let has_primary =
                |now: &Router, copy: &RecoveredShard| now.node(copy.shard.0).is_some();
            let served = cached.until(|now| restored.iter().all(|copy| has_primary(now, copy)));
            let why = "a node is still reading a removed copy: see `mneme status`";
            let waited = patience.run(&nodes, |until| timeout_at(until.into(), served));
            if !matches!(waited.await, Ok(Ok(()))) {
                return Err(Refusal::unavailable(why).into());
            }
        }
        Ok(restored)
    }

    /// The copies that have left their replica sets, and that their nodes still keep.
    pub(crate) async fn list_removed(
        &self,
        until: Instant,
    ) -> Result<Vec<RemovedCopy>, ClientError> {
        let request = CatalogueRequest::ListRemovedCopies {
            table: TableRef::Id(self.id()),
        };
        match self.cached().ask(request, until).await? {
            CatalogueResponse::RemovedCopies(all) => Ok(all),
            other => Err(crate::cluster::unexpected(&other)),
        }
    }

    /// For each shard, the newest of these removed copies that a live node can read.
    async fn read_removed(
        &self,
        mut all: Vec<RemovedCopy>,
        patience: &Patience<'_>,
    ) -> Result<Vec<(RecoveredShard, CopyRemoval)>, ClientError> {
        let table = self.id();
        let cached = self.cached();
        let mut found = Vec::new();
        all.retain(|copy| !copy.node.dead);
        all.shared_sort_by_key(|copy| copy.node.node);
        for copies in all.chunk_by(|a, b| a.node.node == b.node.node) {
            let route = Arc::new(NodeRoute::of(&copies[0].node, None, Vec::new()));
            let request = NodeRequest::RemovedRows { table };
            let answer = cached.ask_node_patiently(&route, &request, false, patience);
            let kept = match answer.await? {
                NodeResponse::RemovedRows(kept) => kept,
                answer => return Err(unexpected(&route, &answer)),
            };
            for RemovedRows { shard, rows, index } in kept {
                let Some(copy) = copies.iter().find(|copy| copy.shard == shard) else {
                    continue;
                };
                let salvaged = Salvaged {
                    shard,
                    why: "its listed copies are lost, and this one was removed before".into(),
                    rows,
                    has_files: true,
                    // Report a difference of zero as unknown: the catalogue's log index lags, and a
                    // copy is usually removed because it missed a push.
                    entries_lost: (copy.committed.0.checked_sub(index.0)).filter(|lost| *lost > 0),
                    checkpoint_damaged: false,
                };
                let epoch = copy.epoch;
                let node = route.id;
                let removal = CopyRemoval { shard, epoch, node };
                found.push((index, (RecoveredShard::of(&route, salvaged), removal)));
            }
        }
        found.shared_sort_by_key(|(index, (copy, _))| (copy.shard, Reverse(*index)));
        found.dedup_by_key(|(_, (copy, _))| copy.shard);
        Ok(found.into_iter().map(|(_, copy)| copy).collect())
    }

    async fn salvage_on(
        &self,
        nodes: &[Candidate],
        apply: bool,
        patience: &Patience<'_>,
    ) -> Result<Vec<RecoveredShard>, ClientError> {
        let cached = self.cached();
        let mut asking = Vec::new();
        for (route, only) in nodes.iter().filter(|(_, only)| *only != Some(Vec::new())) {
            let table = self.id();
            let only = only.clone();
            asking.push(async move {
                let request = NodeRequest::Salvage { table, apply, only };
                let answer = cached.ask_node_patiently(route, &request, false, patience);
                match answer.await? {
                    NodeResponse::Salvaged(shards) => {
                        let shards = shards.into_iter();
                        Ok(shards.map(|s| RecoveredShard::of(route, s)).collect())
                    }
                    answer => Err(unexpected(route, &answer)),
                }
            });
        }
        let shards: Result<Vec<Vec<_>>, _> = join_all(asking).await.into_iter().collect();
        Ok(shards?.concat())
    }
}

/// A live node, and the shards that it may salvage. `None` means all of its shards.
type Candidate = (Arc<NodeRoute>, Option<Vec<ShardIndex>>);

/// Lists each node's shards that may be salvaged. A replica qualifies if it is its shard's only
/// copy that is not lost, or if all are lost. Otherwise a salvage would discard another copy's
/// rows.
fn candidates(router: &Router) -> Vec<Candidate> {
    if !router.is_replicated {
        let live = router.routes().into_iter().filter(|route| !route.dead);
        return live.map(|route| (route, None)).collect();
    }
    let mut by_node = vec![Vec::new(); router.nodes.len()];
    for (shard, index) in router.map().shards.iter().zip(0..) {
        let left = shard.replicas.iter().filter(|copy| !copy.lost).count();
        for copy in &shard.replicas {
            if left == usize::from(!copy.lost) {
                by_node[copy.node as usize].push(ShardIndex(index));
            }
        }
    }
    let nodes = router
        .nodes
        .iter()
        .cloned()
        .zip(by_node.into_iter().map(Some));
    nodes.filter(|(route, _)| !route.dead).collect()
}

/// For each shard, the dead nodes that have a listed or a removed copy of it and may return.
fn dead_copies(
    router: &Router,
    removed: &[RemovedCopy],
    is_listed: impl Fn(&str) -> bool,
) -> Vec<Vec<String>> {
    let map = router.map();
    let mut copies = vec![Vec::new(); map.shards.len()];
    let mut add = |shard: usize, node: &NodeEntry| {
        if node.dead && is_listed(&node.name) {
            copies[shard].push(node.name.clone());
        }
    };
    for (index, shard) in map.shards.iter().enumerate() {
        for copy in &shard.replicas {
            add(index, &map.nodes[copy.node as usize]);
        }
    }
    for copy in removed {
        add(copy.shard.0 as usize, &copy.node);
    }
    copies
}

/// A sort key that orders each shard's copies by data loss, the smallest loss first.
fn loss(copy: &RecoveredShard) -> (ShardIndex, (bool, bool), u64, Reverse<u64>) {
    let damage = (copy.is_emptied, copy.checkpoint_damaged);
    let entries_lost = copy.entries_lost.unwrap_or(u64::MAX);
    (copy.shard, damage, entries_lost, Reverse(copy.rows))
}

/// For each shard, the copy whose salvage loses least.
fn best_copies(mut copies: Vec<RecoveredShard>) -> Vec<RecoveredShard> {
    copies.shared_sort_by_key(loss);
    copies.dedup_by_key(|copy| copy.shard);
    copies
}

/// Lists the lost shards of removed nodes, which start empty on live nodes. Also lists the dead
/// nodes whose shards are left alone: a node for which `is_listed` is true was not removed, and may
/// return with its rows.
fn on_dead_nodes(router: &Router, is_listed: impl Fn(&str) -> bool) -> RecoveryReport {
    let map = router.map();
    let mut report = RecoveryReport::default();
    for (shard, index) in map.shards.iter().zip(0..) {
        // In an unreplicated table, a second entry only replaces a dead node during a load.
        let members = if router.is_replicated { usize::MAX } else { 1 };
        let copies = shard.replicas.iter().take(members);
        let nodes = Vec::from_iter(copies.map(|copy| (copy, &router.nodes[copy.node as usize])));
        let is_lost = shard.replicas.iter().all(|copy| copy.lost);
        let mut live = nodes.iter().filter(|(_, node)| !node.dead);
        if live.any(|(copy, _)| is_lost || !copy.lost) {
            continue;
        }
        let awaited = nodes.iter().filter(|(_, n)| n.dead && is_listed(&n.name));
        let awaited: Vec<_> = awaited.map(|(_, node)| node.name.to_string()).collect();
        if let Some((_, route)) = nodes.first().filter(|_| is_lost && awaited.is_empty()) {
            let dense = map.spec.dense_layout();
            let emptied = Salvaged {
                shard: ShardIndex(index),
                why: "its node is gone".into(),
                rows: dense.map_or(0, |dense| dense.rows_of_shard(index)),
                has_files: false,
                entries_lost: None,
                checkpoint_damaged: false,
            };
            report.shards.push(RecoveredShard::of(route, emptied));
        }
        report.dead.extend(awaited);
    }
    report.dead.shared_sort();
    report.dead.dedup();
    report
}
