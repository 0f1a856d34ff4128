//! The nodes that take part in a load or a seal. Each makes its own copies of the version.
//!
//! A node that dies or restarts meanwhile is left out, as long as each of its shards has another
//! copy. Publishing the version then removes the node's copies from their replica sets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::ShardIndex;

use crate::error::{ClientError, NodeFault};
use crate::maps::CachedMap;
use crate::maps::patience::Patience;
use crate::router::NodeRoute;

/// The nodes that make a version.
#[derive(Debug)]
pub(super) struct Participants {
    map: Arc<CachedMap>,
    nodes: Vec<Participant>,
    /// For each shard, the indexes in `nodes` of its copies.
    by_shard: Vec<Vec<usize>>,
}

/// One node and its shards.
#[derive(Debug)]
pub(super) struct Participant {
    pub(super) route: Arc<NodeRoute>,
    pub(super) shards: Vec<ShardIndex>,
    /// Stays true even if the node returns, because the node has missed a part of the work.
    is_left_out: AtomicBool,
}

impl Participant {
    fn takes_part(&self) -> bool {
        !self.is_left_out.load(Ordering::SeqCst)
    }
}

impl Participants {
    pub(super) fn new(map: &Arc<CachedMap>, nodes: Vec<(Arc<NodeRoute>, Vec<ShardIndex>)>) -> Self {
        let mut by_shard = vec![Vec::new(); map.router().shards() as usize];
        for (at, (_, shards)) in nodes.iter().enumerate() {
            shards.iter().for_each(|s| by_shard[s.0 as usize].push(at));
        }
        let participant = |(route, shards)| Participant {
            route,
            shards,
            is_left_out: AtomicBool::new(false),
        };
        Self {
            map: map.clone(),
            nodes: nodes.into_iter().map(participant).collect(),
            by_shard,
        }
    }

    /// The nodes that have not been left out.
    pub(super) fn all(&self) -> impl Iterator<Item = &Participant> {
        self.nodes.iter().filter(|node| node.takes_part())
    }

    pub(super) fn routes(&self) -> Vec<Arc<NodeRoute>> {
        self.all().map(|node| node.route.clone()).collect()
    }

    /// The positions, for [`Participants::at`], of the remaining nodes with a copy of `shard`.
    pub(super) fn positions(&self, shard: u32) -> impl Iterator<Item = usize> {
        let copies = self.by_shard[shard as usize].iter().copied();
        copies.filter(|at| self.nodes[*at].takes_part())
    }

    pub(super) fn at(&self, position: usize) -> &Participant {
        &self.nodes[position]
    }

    /// Runs a request to one node. Returns `None` if the node is left out instead.
    ///
    /// # Errors
    /// Those of `request`; [`ClientError::Unavailable`] if a shard loses its last copy.
    pub(super) async fn run<T>(
        &self,
        node: &Participant,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<Option<T>, ClientError> {
        let answer = self.map.while_alive(&node.route, request).await?;
        if answer.is_none() {
            node.is_left_out.store(true, Ordering::SeqCst);
            let is_lost = |shard: &ShardIndex| self.positions(shard.0).next().is_none();
            if node.shards.iter().any(is_lost) {
                return Err(self.map.node_error(&node.route, NodeFault::Dead));
            }
        }
        Ok(answer)
    }

    /// Sends an idempotent request to one node. The list is empty if the node is left out.
    pub(super) async fn ask(
        &self,
        node: &Participant,
        request: NodeRequest,
        patience: &Patience<'_>,
    ) -> Result<Vec<(Arc<NodeRoute>, NodeResponse)>, ClientError> {
        let asked = self
            .map
            .ask_node_patiently(&node.route, &request, true, patience);
        let answer = self.run(node, asked).await?;
        Ok(Vec::from_iter(answer.map(|own| (node.route.clone(), own))))
    }

    /// Sends a request to each node, side by side, and waits for all of them.
    pub(super) async fn ask_all(
        &self,
        request: impl Fn(&Participant) -> NodeRequest,
        patience: &Patience<'_>,
    ) -> Result<Vec<(Arc<NodeRoute>, NodeResponse)>, ClientError> {
        let mut asking = Vec::new();
        for node in self.all() {
            asking.push(self.ask(node, request(node), patience));
        }
        let answers: Result<Vec<_>, _> = join_all(asking).await.into_iter().collect();
        Ok(answers?.concat())
    }
}
