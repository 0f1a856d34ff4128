//! Pairs the ports of a client with those that a node offers, and chooses which pairs to try. No
//! I/O: whether a route works shows only when a packet is acknowledged.

use std::cmp::Reverse;
use std::hash::BuildHasher;
use std::net::Ipv6Addr;

use mneme_proto::mix64::mix64;
use mneme_proto::rdma::PortOffer;
use rustc_hash::FxBuildHasher;

use super::device::{Device, UNREACHABLE};
use super::survey::{Gid, PortFacts};
use crate::limits::RDMA_RAILS_MAX;

/// A port of this host, and a port of a node that it may reach.
#[derive(Debug, Clone)]
pub struct Route {
    /// This host's port.
    pub device: Device,
    /// The local port's description when the route was made.
    pub port: PortFacts,
    /// The node's port, and its GID that fits best.
    pub peer: (PortOffer, Ipv6Addr),
    gid: Gid,
    gpu_distance: u32,
}

impl Route {
    const fn offer(&self) -> &PortOffer {
        &self.peer.0
    }

    /// The names of both ports.
    #[must_use]
    pub fn names(&self) -> (&str, &str) {
        (self.device.name(), &self.offer().name)
    }

    /// The speed of the slower port in Gbit/s.
    #[must_use]
    pub fn gbits(&self) -> u32 {
        self.port.gbits.min(self.offer().gbits)
    }

    /// The READs that one pair can have under way.
    #[must_use]
    pub fn reads_max(&self) -> usize {
        let theirs = self.offer().reads_max;
        self.port.limits.reads_max.min(theirs).max(1).into()
    }

    /// Whether both devices can receive frames.
    #[must_use]
    pub fn takes_frames(&self) -> bool {
        self.port.limits.takes_frames() && self.offer().takes_frames
    }

    /// Whether this route ranks at least as high as `other`.
    #[must_use]
    pub fn is_as_good_as(&self, other: &Self) -> bool {
        self.grade() <= other.grade()
    }

    /// The route's rank (lower is better). Routes of equal rank are used in parallel.
    fn grade(&self) -> impl Ord + use<> {
        let is_routed = !self.gid.is_in_subnet_of(self.peer.1);
        let refuses_gpu = self.gpu_distance == UNREACHABLE;
        (
            refuses_gpu,
            self.gid.class(),
            Reverse(self.gbits()),
            is_routed,
        )
    }
}

/// The processor that the calling thread runs on.
#[must_use]
pub fn current_cpu() -> u32 {
    // SAFETY: it has no preconditions.
    unsafe { nix::libc::sched_getcpu() }.cast_unsigned()
}

/// The routes from `devices` to the ports in `offers`, the best first. Among equally good ones,
/// devices near a registered GPU come first, and then those near `cpu`. `salt` decides the rest, so
/// that clients spread over all ports.
#[must_use]
pub fn routes(devices: &[Device], offers: &[PortOffer], cpu: u32, salt: u64) -> Vec<Route> {
    let mut routes = Vec::new();
    for device in devices {
        let Ok(port) = device.port() else { continue };
        let choice = device.choice();
        let route = |gid, peer| Route {
            device: device.clone(),
            port: port.clone(),
            peer,
            gid,
            gpu_distance: device.gpu_distance(),
        };
        let toward = |offer: &PortOffer| {
            let fitting = offer.gids.iter().filter_map(|peer| {
                let peer = Ipv6Addr::from(*peer);
                let gid = choice.gid_toward(&port, peer, offer.is_infiniband)?;
                Some(route(gid, (offer.clone(), peer)))
            });
            fitting.min_by_key(Route::grade)
        };
        routes.extend(offers.iter().filter_map(toward));
    }
    let is_here = |offer: &&PortOffer| devices.iter().any(|device| device.name() == offer.name);
    let are_alike = 2 * offers.iter().filter(is_here).count() > offers.len().max(devices.len());
    let drawn = |name: &str| mix64(FxBuildHasher.hash_one(name) ^ salt);
    routes.sort_by_cached_key(|route| {
        let (own, theirs) = route.names();
        // Between hosts of one kind, ports of the same name are usually on the same switch.
        let crosses = are_alike && own != theirs;
        (
            route.grade(),
            route.gpu_distance,
            !route.port.is_near(cpu),
            drawn(own),
            crosses,
            drawn(theirs),
        )
    });
    routes
}

/// Removes and returns the routes to try next in parallel: the first, and others of equal rank that
/// `may_join` accepts. No two share a device. They are as near to a registered GPU as they can be,
/// and otherwise spread over NUMA nodes and remote ports.
pub fn next_routes(routes: &mut Vec<Route>, may_join: impl Fn(&Route) -> bool) -> Vec<Route> {
    let mut taken = Vec::from_iter(routes.drain(..routes.len().min(1)));
    while (1..RDMA_RAILS_MAX).contains(&taken.len()) {
        let any = |is_like: &dyn Fn(&Route) -> bool| taken.iter().any(is_like);
        let joiners = routes.iter().enumerate().filter(|(_, route)| {
            route.grade() == taken[0].grade()
                && !any(&|other| other.device == route.device)
                && may_join(route)
        });
        let best = joiners.min_by_key(|(_, route)| {
            (
                route.gpu_distance,
                any(&|other| other.port.near_cpus == route.port.near_cpus),
                any(&|other| other.names().1 == route.names().1),
            )
        });
        let Some((at, _)) = best else { break };
        taken.push(routes.remove(at));
    }
    taken
}
