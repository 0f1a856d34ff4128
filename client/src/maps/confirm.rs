//! Waits until the nodes of a table have applied a change of its options or grants.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use futures::future::{Either, join_all, select};
use mneme_host::clock;
use mneme_proto::control::NodeRequest;
use mneme_proto::ids::NodeId;
use mneme_proto::refusal::Refusal;

use super::CachedMap;
use crate::error::{ClientError, NodeFault, Unavailable, UnavailableKeys};
use crate::options::{ChangeReport, PathChoice};
use crate::paths::frames::exchange::control;
use crate::retry::{Backoff, Retry, fault_to_report, retry_at};
use crate::router::NodeRoute;

impl CachedMap {
    /// Waits until each node has applied all earlier changes to the table, or is declared dead. A
    /// dead node needs a newer map before it serves mutable rows again, except within a pull's
    /// `max_staleness`.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] with the nodes that did neither by `deadline`.
    pub(crate) async fn confirm(&self, deadline: Instant) -> Result<ChangeReport, ClientError> {
        let router = self.router();
        let confirm = |node| self.confirm_at(node, deadline);
        let results = join_all(router.nodes.iter().map(|node| confirm(node.id))).await;
        let mut report = ChangeReport::default();
        let mut faults = Vec::new();
        for (node, result) in router.nodes.iter().zip(results) {
            match result {
                Ok(()) => report.confirmed.push(node.name.to_string()),
                Err(NodeFault::Dead) => report.unreached.push(node.name.to_string()),
                Err(why) => {
                    let why = NodeFault::Unconfirmed(Box::new(why));
                    faults.push(UnavailableKeys::new(Some(node), Vec::new(), why));
                }
            }
        }
        if faults.is_empty() {
            return Ok(report);
        }
        let table = router.name.clone();
        Err(ClientError::Unavailable(Unavailable::new(table, faults)))
    }

    async fn confirm_at(&self, node: NodeId, deadline: Instant) -> Result<(), NodeFault> {
        // The watch of the catalogue keeps the cached map current.
        let dead = self.until(|_| self.live_route(node).is_none());
        match select(pin!(dead), pin!(self.ask_to_refresh(node, deadline))).await {
            Either::Left(_) => Err(NodeFault::Dead),
            Either::Right((result, _)) => result,
        }
    }

    async fn ask_to_refresh(&self, node: NodeId, deadline: Instant) -> Result<(), NodeFault> {
        let cluster = &self.cluster;
        let table = self.router().table;
        let request = NodeRequest::RefreshTable { table };
        let mut backoff = Backoff::default();
        let mut cause = None;
        loop {
            let route = self.live_route(node).ok_or(NodeFault::Dead)?;
            let link = cluster.nodes.to(&route);
            let try_deadline = backoff.timeout(clock::now(), deadline);
            // Use QUIC, because the client's configured path may not reach every node.
            let fault = match control(&link, PathChoice::Quic, &request, try_deadline).await {
                Ok(_) => return Ok(()),
                // A node refuses in these ways only after it has asked the catalogue.
                Err(NodeFault::Refused(
                    Refusal::NotPermitted { .. } | Refusal::UnknownTable { .. },
                )) => return Ok(()),
                Err(fault) => fault,
            };
            let retries = backoff.failed(Retry::of(&fault)) && !cluster.is_closed();
            let fault = fault_to_report(cause, fault);
            let now = clock::now();
            let pause = backoff.pause(cluster.budget.spend(now), mneme_host::random());
            let at = retry_at(now, pause, deadline);
            if retries {
                tokio::time::sleep_until(at.into()).await;
            }
            if !retries || at >= deadline {
                return Err(fault);
            }
            cause = Some(fault);
        }
    }

    /// The current route to a node, unless it is dead or holds no part of the table any more.
    fn live_route(&self, node: NodeId) -> Option<Arc<NodeRoute>> {
        let router = self.router();
        let route = router.nodes.iter().find(|route| route.id == node);
        route.filter(|route| !route.dead).cloned()
    }
}
