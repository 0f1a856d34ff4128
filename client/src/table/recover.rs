//! Bringing lost and damaged shards of a mutable table back with the rows that can still be read.

use std::time::Duration;

use futures::future::join_all;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, NodeRequest, NodeResponse, TableRef,
};
use mneme_proto::ids::ShardIndex;
use mneme_proto::recovery::Salvaged;
use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::maps::nodes::unexpected;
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
        }
    }
}

impl Table {
    /// Says what [`Table::recover_accepting_loss`] would keep and lose, and changes nothing. Nodes
    /// read the files of the shards concerned for that, so give a `deadline` that allows for it.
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
        let (cached, table) = (self.cached(), self.id());
        let until = self.cluster().deadline(deadline);
        let soon = || until.min(self.cluster().deadline(None));
        let mut router = cached.refresh(&cached.router(), soon()).await?;
        if router.generation.0 != 0 {
            return Err(ClientError::Refused(Refusal::TableState {
                table: router.spec.name.clone(),
                state: "sealed".into(),
                remedy: "a version is served whole or not at all; restore its files and restart \
                         the node, or import it again"
                    .into(),
            }));
        }
        let nodes = match cached.ask(CatalogueRequest::Status, soon()).await? {
            CatalogueResponse::Status(status) => status.nodes,
            other => return Err(crate::cluster::unexpected(&other)),
        };
        let is_listed = |name: &str| nodes.iter().any(|node| node.entry.name == name);
        let mut report = on_dead_nodes(&router, is_listed);
        if apply && !report.shards.is_empty() {
            let table = TableRef::Id(table);
            cached
                .ask(CatalogueRequest::ReplaceLostShards { table }, soon())
                .await?;
            router = cached.refresh(&router, soon()).await?;
        }
        let request = NodeRequest::Salvage { table, apply };
        let mut nodes = router.shards_by_node();
        nodes.retain(|(route, _)| !route.dead);
        let answers = nodes
            .iter()
            .map(|(route, _)| cached.ask_node(route, &request, until));
        for ((route, _), answer) in nodes.iter().zip(join_all(answers).await) {
            let answer = answer?;
            let NodeResponse::Salvaged(shards) = answer else {
                return Err(unexpected(route, &answer));
            };
            report.shards.extend(
                shards
                    .into_iter()
                    .map(|shard| RecoveredShard::of(route, shard)),
            );
        }
        report.shards.sort_by_key(|shard| shard.shard);
        cached.refresh(&router, soon()).await?;
        Ok(report)
    }
}

/// Lists the lost shards of removed nodes, which start empty on live nodes. Also lists the dead
/// nodes whose shards are left alone: a node for which `is_listed` is true was not removed, and may
/// return with its rows.
fn on_dead_nodes(router: &Router, is_listed: impl Fn(&str) -> bool) -> RecoveryReport {
    let (map, mut report) = (router.map(), RecoveryReport::default());
    let is_lost = |shard: &ShardIndex| map.shards[shard.0 as usize].replicas.iter().all(|r| r.lost);
    for (route, shards) in router
        .shards_by_node()
        .iter()
        .filter(|(route, _)| route.dead)
    {
        if is_listed(&route.name) {
            report.dead.push(route.name.to_string());
            continue;
        }
        let emptied = |&shard| Salvaged {
            shard,
            why: "its node is gone".into(),
            rows: map
                .spec
                .dense_layout()
                .map_or(0, |dense| dense.rows_of_shard(shard.0)),
            has_files: false,
            entries_lost: None,
            checkpoint_damaged: false,
        };
        let lost = shards.iter().filter(|shard| is_lost(shard)).map(emptied);
        report
            .shards
            .extend(lost.map(|shard| RecoveredShard::of(route, shard)));
    }
    report
}
