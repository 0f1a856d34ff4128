//! Where a row is, and which paths lead to it at what cost.

use std::sync::Arc;

use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::NodeId;
use mneme_proto::layout::Layout;
use mneme_proto::map::{Descriptor, Medium, PathCost, PathKind, RegionState};
use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::options::{PathChoice, PathReport, Transport, WhereReport};
use crate::paths::cost::{Observed, SOCKET_COST};
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::rdma_path::RdmaNode;
use crate::router::Router;

const UNREGISTERED: &str = "the node cannot register the rows: see its log";

#[mneme_macros::blocking]
impl Table {
    /// The node that serves a key's row, according to the cached map. It sends no request.
    ///
    /// # Errors
    /// [`Refusal::RowOutOfRange`]; [`Refusal::Unavailable`] while its shard has no node.
    #[blocking(skip)]
    pub fn node_of(&self, key: u64) -> Result<NodeId, ClientError> {
        let router = self.cached().router();
        let shard = router.shard(key).map_err(Refusal::from)?;
        Ok(router.primary(shard)?.id)
    }

    /// Where a key's row is, and what every path to it costs.
    ///
    /// # Errors
    /// [`Refusal::RowOutOfRange`]; [`Refusal::Unavailable`] while its shard has no node.
    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    pub async fn where_key(&self, key: u64) -> Result<WhereReport, ClientError> {
        let cached = self.cached();
        let deadline = self.cluster().deadline(None);
        let router = cached.served(cached.router(), deadline).await?;
        let shard = router.shard(key).map_err(Refusal::from)?;
        let route = router.primary(shard)?;
        let map = router.map();
        let mut replicas = map.shards[shard as usize].replicas.iter();
        let replica = replicas.find(|replica| replica.node == router.node_of(shard));
        let region = replica.and_then(|replica| replica.region.as_ref());
        let medium = |region: &Descriptor| {
            let node = &map.nodes[replica?.node as usize];
            node.media.get(usize::from(region.medium))
        };
        let medium = region.and_then(medium);
        let is_on_disk = medium.is_some_and(Medium::is_disk);
        let request = NodeRequest::TimeDisk {
            table: router.table,
            shard: shard.into(),
        };
        let mut times_us = [None; 2];
        // The row is located even if its node does not answer.
        if is_on_disk
            && let Ok(NodeResponse::DiskTimes {
                read_ns,
                cached_read_ns,
            }) = cached.ask_node(route, &request, deadline).await
        {
            times_us = [read_ns, cached_read_ns].map(|ns| Some(ns as f64 / 1000.0));
        }
        Ok(WhereReport {
            table: router.spec.name.clone(),
            key,
            shard,
            node: route.name.to_string(),
            region: region.map(|r| r.region.0),
            generation: region.map(|r| r.generation.0),
            offset: region
                .filter(|_| !is_on_disk)
                .and_then(|r| offset_of(&router, r, key)),
            tier: medium.filter(|_| !is_on_disk).map(|medium| medium.tier),
            is_on_disk,
            disk_read_us: times_us[0],
            cached_read_us: times_us[1],
            paths: self.paths(&router, shard, medium, &self.cluster().nodes.to(route)),
        })
    }

    /// The paths to a row of `shard`, and which one a pull of it would take now.
    fn paths(
        &self,
        router: &Arc<Router>,
        shard: u32,
        medium: Option<&Medium>,
        node: &NodeLink,
    ) -> Vec<PathReport> {
        let bytes = u64::from(router.spec.row_bytes());
        let mapped = self.shared.puller.mapped.of(router);
        let reads = mapped.is_some_and(|mapped| mapped.has(shard) && mapped.is_open());
        let forced = self.cluster().config.path;
        let attached = self.shared.puller.remote.attached(router, shard);
        let windows = attached
            .as_ref()
            .and_then(|attached| attached.rails[0].get(&shard));
        let is_readable = windows.is_some_and(|shard| !shard.windows.is_empty());
        let is_refused = attached.is_some_and(|attached| attached.fault.is_some());
        let rdma = match by_rdma(node, forced, is_readable, bytes) {
            _ if is_refused && forced == PathChoice::Rdma => Err(UNREGISTERED),
            Ok(_) if is_refused => Ok("by frame: the node cannot register the rows"),
            Err(_) if is_refused => Err(UNREGISTERED),
            rdma => rdma,
        };
        let tcp = node.tcp_verdict(forced, bytes);
        // If the configuration forces a path that is unusable, a pull fails, so none is chosen.
        let fails = match forced {
            PathChoice::Rdma => is_refused || !node.rdma.has_worked(),
            PathChoice::Tcp => tcp.is_err() && !node.tcp.has_worked(),
            _ => false,
        };
        let tcp_or = |why_quic| tcp.unwrap_or((Transport::Quic, why_quic));
        let rdma_or_quic = rdma.map_or(tcp_or("connected already"), |why| (Transport::Rdma, why));
        let (chosen, why) = match (forced, node.local.offer()) {
            (PathChoice::Quic, _) => (Transport::Quic, "the configuration says so"),
            (PathChoice::Local, _) => (Transport::Local, "the configuration says so"),
            (PathChoice::Auto, None) if reads => (Transport::Local, "its pool is mapped here"),
            (PathChoice::Rdma, _) => rdma_or_quic,
            (PathChoice::Auto, _) if !reads && node.may_take_rdma(forced) => rdma_or_quic,
            (PathChoice::Tcp, _) => tcp_or("tcp failed a moment ago"),
            (PathChoice::Auto, None) if node.route.tcp.is_some() => tcp_or("connected already"),
            (PathChoice::Auto, None) => (Transport::Quic, "the only one from here"),
            (PathChoice::Auto, Some(_)) if reads => (Transport::Local, "its memory is mapped here"),
            (PathChoice::Auto, Some(_)) if tcp.is_ok() => tcp_or("connected already"),
            (PathChoice::Auto, Some(_)) => by_frames(node, bytes),
        };
        let us = |ns: u64| ns as f64 / 1000.0;
        let route = router.node(shard);
        let shares = route.is_some_and(|route| !route.shared.is_empty());
        let paths = costs(node, medium, shares, is_readable, bytes);
        let report = |(path, predicted_ns, seen_ns): (Transport, u64, Option<u64>)| PathReport {
            path: path.kind(),
            transport: path,
            predicted_us: us(predicted_ns),
            observed_us: seen_ns.map(us),
            chosen: path == chosen && !fails,
            why: match (path, forced) {
                _ if path == chosen && !fails => why,
                (Transport::Rdma, _) => rdma.err().unwrap_or("dearer"),
                _ if path == node.tcp.transport() => tcp.err().unwrap_or("dearer"),
                (_, PathChoice::Tcp) => "the configuration asks for tcp",
                (_, PathChoice::Rdma) => "the configuration asks for rdma",
                (Transport::Local, _) => "not worth its set-up yet",
                _ => "dearer",
            },
        };
        paths.into_iter().map(report).collect()
    }
}

/// The paths to a node, with the predicted and observed nanoseconds of a pull of one row.
fn costs(
    node: &NodeLink,
    medium: Option<&Medium>,
    shares: bool,
    is_readable: bool,
    bytes: u64,
) -> Vec<(Transport, u64, Option<u64>)> {
    // The prediction is that of the row's own pool, because a node's pools were probed separately.
    let path = |path, observed: &Observed, cost: &PathCost, of_pool: Option<PathKind>| {
        let offered = of_pool.and_then(|kind| medium?.path(kind));
        let predicted_ns = offered.map_or(cost, |own| &own.cost).predict_ns(1, bytes);
        (path, predicted_ns, observed.estimate_ns(cost, 1, bytes))
    };
    let NodeLink { local, tcp, .. } = node;
    let mut paths = Vec::new();
    if let Some(cost) = local.load_cost()
        && (shares || local.offer().is_some())
    {
        paths.push(if medium.is_some_and(Medium::is_disk) {
            path(Transport::Local, &local.frames, &SOCKET_COST, None)
        } else {
            path(Transport::Local, &local.rows, cost, Some(PathKind::Local))
        });
    }
    if node.route.rdma.is_some() {
        let RdmaNode { reads, frames, .. } = &node.rdma;
        paths.push(if is_readable {
            path(Transport::Rdma, &reads.observed, &reads.cost, None)
        } else {
            path(Transport::Rdma, &frames.observed, &frames.cost, None)
        });
    }
    let cost = &node.route.cost;
    let of_pool = Some(PathKind::Quic);
    paths.push(path(Transport::Quic, &node.quic.observed, cost, of_pool));
    if node.route.tcp.is_some() {
        paths.push(path(tcp.transport(), &tcp.observed, &tcp.cost, None));
    }
    paths
}

/// How a row would come over RDMA, or why it would not.
fn by_rdma(
    node: &NodeLink,
    path: PathChoice,
    is_readable: bool,
    bytes: u64,
) -> Result<&'static str, &'static str> {
    let RdmaNode { reads, frames, .. } = &node.rdma;
    let is_required = path == PathChoice::Rdma;
    let is_best = node.best_for_frames(1, bytes) == Some(Transport::Rdma);
    let by_frame = frames.verdict(is_required || is_best).map(|()| "by frame");
    match path {
        PathChoice::Local | PathChoice::Quic | PathChoice::Tcp => {
            Err("the configuration forbids it")
        }
        _ if node.quic.adapter().is_absent() => Err("this client has no device"),
        _ if !node.may_take_rdma(path) => Err("dearer"),
        _ if !is_readable && reads.set_up.has_failed() => {
            by_frame.or(reads.verdict(false).map(|()| "by READ"))
        }
        _ if !is_readable => by_frame,
        _ => reads
            .verdict(is_required || node.prefers_reads(bytes))
            .map(|()| "by READ")
            .or_else(|why| by_frame.or(Err(why))),
    }
}

/// The path of a row that is not mapped here.
fn by_frames(node: &NodeLink, bytes: u64) -> (Transport, &'static str) {
    match node.best_for_frames(1, bytes) {
        Some(Transport::Local) => (Transport::Local, "by the node's socket"),
        _ if node.local.breaker.has_failed() => (Transport::Quic, "local failed a moment ago"),
        _ => (Transport::Quic, "connected already"),
    }
}

/// The offset of the row's first element in its region. It can be computed only for dense tables.
fn offset_of(router: &Router, region: &Descriptor, key: u64) -> Option<u64> {
    let (_, local) = router.dense()?.locate(key)?;
    let layout = Layout::of(&router.spec, region.state == RegionState::Sealed);
    let plane = layout.planes.first()?;
    Some(plane.offset + local * u64::from(layout.stride))
}
