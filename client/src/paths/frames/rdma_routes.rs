//! Finds the routes to a node (pairs of a local and a remote RDMA port) that work, and remembers
//! those that do not. A *rail* is the queue pairs that are opened on one route.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use futures::future::join_all;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::rdma::{Device, Pair, Route, current_cpu, next_routes, routes};
use mneme_proto::rdma::{PortOffer, Purpose, RdmaRequest, RdmaResponse};
use rustc_hash::FxHashMap;

use super::quic::QuicNode;
use super::rdma_rail::{MakePairs, Rail, RailFault, ask, in_device, no_path, soon, unexpected};
use crate::error::NodeFault;
use crate::limits::{RDMA_FAILED_ROUTE_KEPT, RDMA_ROUTE_ROUNDS};

/// The ports of both ends that are up.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ports {
    pub(super) own: Vec<Device>,
    /// The distance of each from the client's GPUs.
    gpu_distances: Vec<u32>,
    pub(super) offers: Vec<PortOffer>,
    /// The version of the wire that the node speaks.
    pub(super) wire_version: u16,
}

/// When each route to a node has last failed, by the names of its ports.
#[derive(Debug, Default)]
pub(super) struct FailedRoutes(pub(super) Mutex<FxHashMap<(String, String), Instant>>);

pub(super) fn names(route: &Route) -> (String, String) {
    let (own, theirs) = route.names();
    (own.into(), theirs.into())
}

impl FailedRoutes {
    /// When the route last failed, if that was within `RDMA_FAILED_ROUTE_KEPT`.
    fn since(&self, route: &Route) -> Option<Instant> {
        let since = lock(&self.0).get(&names(route)).copied();
        since.filter(|since| clock::since(*since) < RDMA_FAILED_ROUTE_KEPT)
    }
}

impl Ports {
    pub(super) async fn of(to: &Arc<QuicNode>) -> Result<Self, NodeFault> {
        let adapter = to.adapter().clone();
        let own = in_device(move || adapter.usable()).await?;
        let wire_version = to.link(to.choose_endpoint(), soon()).await?.version();
        let offers = match ask(to, RdmaRequest::Ports, soon()).await? {
            RdmaResponse::Ports(offers) => offers,
            RdmaResponse::Unavailable { why, .. } => {
                return Err(no_path(format!("at the node: {why}")));
            }
            _ => return Err(unexpected()),
        };
        Ok(Self {
            gpu_distances: own.iter().map(Device::gpu_distance).collect(),
            own,
            offers,
            wire_version,
        })
    }

    pub(super) fn has_new_ranks(&self) -> bool {
        let now = self.own.iter().map(Device::gpu_distance);
        now.ne(self.gpu_distances.iter().copied())
    }

    /// All routes that may work, the best first.
    pub(super) async fn routes(&self, to: &QuicNode) -> Result<Vec<Route>, NodeFault> {
        let own = self.own.clone();
        let offers = self.offers.clone();
        let cpu = current_cpu();
        let salt = to.adapter().salt;
        in_device(move || Ok(routes(&own, &offers, cpu, salt))).await
    }

    /// Opens rails on the best routes that work; at least one. Returns none if the purpose is
    /// frames and the devices cannot receive any.
    pub(super) async fn open_rails<P: Pair>(
        &self,
        to: &Arc<QuicNode>,
        failed_routes: &FailedRoutes,
        make: MakePairs<P>,
        purpose: Purpose,
    ) -> Result<Vec<Rail<P>>, NodeFault> {
        let mut routes = self.routes(to).await?;
        let mut fault = None;
        if routes.is_empty() {
            let why = "no port of this host matches a node's port in link layer and IP version";
            return Err(no_path(format!(
                "{why}: compare `mneme doctor` on both hosts"
            )));
        }
        routes.retain(|route| purpose != Purpose::Frames || route.takes_frames());
        routes.sort_by_cached_key(|route| failed_routes.since(route));
        let several = to.adapter().rdma.may_use_several();
        for _ in 0..RDMA_ROUTE_ROUNDS {
            let round = next_routes(&mut routes, |route| {
                several && failed_routes.since(route).is_none()
            });
            let open =
                |(at, route): (usize, &Route)| Rail::open(to, make, purpose, route.clone(), at > 0);
            let opened = join_all(round.iter().enumerate().map(open)).await;
            let mut rails = Vec::new();
            for (route, opened) in round.iter().zip(opened) {
                match opened {
                    Ok(rail) => {
                        lock(&failed_routes.0).remove(&names(route));
                        rails.push(rail);
                    }
                    Err(RailFault { why, is_full }) if why.is_final() => {
                        // The next set-up begins with other routes, in case only one card is full.
                        if is_full {
                            routes.clear();
                        }
                        let node = &to.route.name;
                        let ports = route.names();
                        tracing::debug!(%node, ?ports, %why, "a route fails");
                        lock(&failed_routes.0).insert(names(route), clock::now());
                        fault = fault.or(Some(why));
                    }
                    // The node does not answer or refuses, so other routes would not help.
                    Err(RailFault { why, .. }) => {
                        routes.clear();
                        fault = Some(why);
                    }
                }
            }
            if !rails.is_empty() {
                return Ok(rails);
            }
        }
        fault.map_or(Ok(Vec::new()), Err)
    }
}
