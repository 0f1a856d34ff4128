//! The deadline of administrative work whose time grows with the data. A deadline that the caller
//! has chosen is fixed. The default one moves on for as long as the nodes make progress.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::stream::{FuturesUnordered, StreamExt};
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_proto::control::{NodeRequest, NodeResponse};
use tokio::time::{sleep, sleep_until};

use super::CachedMap;
use crate::cluster::ClusterLinks;
use crate::error::{ClientError, NodeFault};
use crate::limits::{
    DEADLINE_DEFAULT, LONG_STEP_DEADLINE, LONG_WORK_MAX, PROGRESS_LOGGED_EVERY,
    PROGRESS_POLL_INTERVAL, PROGRESS_STALL,
};
use crate::paths::frames::exchange::control;
use crate::router::NodeRoute;

pub(crate) struct Patience<'a> {
    cluster: &'a ClusterLinks,
    until: Mutex<Instant>,
    pub(crate) is_default: bool,
}

impl<'a> Patience<'a> {
    /// Begins now, with `deadline` and `extra` time for the size of the work.
    pub(crate) fn new(
        cluster: &'a ClusterLinks,
        deadline: Option<Duration>,
        extra: Duration,
    ) -> Self {
        Self {
            cluster,
            until: Mutex::new(cluster.deadline(deadline) + extra),
            is_default: match deadline {
                Some(deadline) => deadline == LONG_STEP_DEADLINE,
                None => cluster.config.deadline == DEADLINE_DEFAULT,
            },
        }
    }

    /// The current deadline.
    pub(crate) fn until(&self) -> Instant {
        *lock(&self.until)
    }

    /// Runs `work`, which waits for `nodes` until the deadline that it is passed.
    pub(crate) async fn run<F: Future>(
        &self,
        nodes: &[Arc<NodeRoute>],
        work: impl FnOnce(Instant) -> F,
    ) -> Result<F::Output, NodeFault> {
        if !self.is_default {
            return Ok(work(self.until()).await);
        }

        let stalled = async {
            while clock::now() < self.until() {
                sleep_until(self.until().into()).await;
            }
        };
        tokio::select! {
            biased;
            done = self.watching(nodes, work(clock::now() + LONG_WORK_MAX)) => Ok(done),
            () = stalled => Err(NodeFault::Deadline("the answer")),
        }
    }

    /// Runs `work`, which checks [`Patience::until`] itself, and extends that while nodes progress.
    pub(crate) async fn watching<F: Future>(&self, nodes: &[Arc<NodeRoute>], work: F) -> F::Output {
        let mut watches = FuturesUnordered::from_iter(nodes.iter().map(|node| self.watch(node)));
        tokio::select! {
            biased;
            done = work => done,
            Some(never) = watches.next(), if self.is_default => match never {},
        }
    }

    /// Moves the deadline whenever a node has made progress.
    async fn watch(&self, node: &Arc<NodeRoute>) -> ! {
        let link = self.cluster.nodes.to(node);
        let began = clock::now();
        let mut logged = began;
        let mut last = None;
        loop {
            sleep(PROGRESS_POLL_INTERVAL).await;
            let path = self.cluster.config.path;
            let deadline = self.cluster.deadline(None);
            let asked = control(&link, path, &NodeRequest::Progress(()), deadline);
            if let Ok(NodeResponse::Progress(steps)) = asked.await
                && last.replace(steps).is_some_and(|last| last != steps)
            {
                let mut until = lock(&self.until);
                *until = (*until).max(clock::now() + PROGRESS_STALL);
                if clock::since(logged) >= PROGRESS_LOGGED_EVERY {
                    logged = clock::now();
                    let name = &node.name;
                    let seconds = clock::since(began).as_secs();
                    tracing::info!(target: "mneme::progress", seconds, "node '{name}' is at work");
                }
            }
        }
    }
}

impl CachedMap {
    /// Like [`CachedMap::ask_node`], or with retries if the request `is_idempotent`.
    pub(crate) async fn ask_node_patiently(
        &self,
        route: &Arc<NodeRoute>,
        request: &NodeRequest,
        is_idempotent: bool,
        patience: &Patience<'_>,
    ) -> Result<NodeResponse, ClientError> {
        let ask = |until| {
            Box::pin(async move {
                if is_idempotent {
                    self.ask_node_with_retries(route, request, until).await
                } else {
                    self.ask_node(route, request, until).await
                }
            })
        };
        let answer = patience.run(std::slice::from_ref(route), ask).await;
        answer.map_err(|fault| self.node_error(route, fault))?
    }
}
