//! Caches: values of any size, put once by name and evicted by least recent use. A value is stored
//! in *pieces*, the fixed-size rows of a dense table.
//!
//! * [`protocol`]: what is sent for the values of one node. `buffers` cuts values into pieces.
//! * `peer`: carries that to a node. `open`: creates caches and checks their layouts.
//! * `failures`: why calls have missed.
//!
//! Each node's part of a call runs on its own, so a silent node costs only its own values.

mod buffers;
mod failures;
mod open;
mod peer;
pub mod protocol;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use mneme_host::sync::lock;
use mneme_net::CatalogueError;
use mneme_proto::cache::{CacheGeometry, CacheRequest, CacheResponse, CacheUsage, ShardAt};
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::map::Tier;
use mneme_proto::refusal::Refusal;
use ring::digest::{SHA256, digest};

use crate::error::{ClientError, NodeFault};
use crate::limits::{CACHE_MAPS_MAX, CONNECT_TIMEOUT};
use crate::options::{PathChoice, Transport};
use crate::paths::frames::links::NodeLink;
use crate::router::{NodeRoute, Router};
use crate::table::Table;
use failures::LastFailures;
use peer::{NodePeer, Regions};
use protocol::{Fault, Find, Forget, Get, Operation, Peer, Put, Task, Touch};

pub use open::CacheOptions;

/// A handle to a cache. Clones are cheap.
///
/// A get returns all bytes of one finished put of its name, or a miss (I-14). A node that does not
/// answer within the deadline means misses for its names, which [`Cache::failures`] counts. The
/// `deadline` of a call is the client's default if it is `None`.
///
/// A permanent failure is an error of every call. A revoked or expired certificate gives
/// [`ClientError::Unavailable`] or [`ClientError::Catalogue`].
///
/// The names of one call count as used together, the first most recently. So a prompt whose blocks
/// are named in order loses its last blocks first.
///
/// ```no_run
/// # async fn example(client: mneme_client::Client) -> Result<(), mneme_client::ClientError> {
/// let cache = client.cache("kv", Some(r#"{"model": "m"}"#)).await?;
/// cache.put(&["block-1"], &[&[b"keys", b"values"]], None).await?;
/// let mut buffer = [0; 10];
/// let lengths = cache.get(&["block-1"], &mut [&mut [&mut buffer]], None).await?;
/// assert_eq!(lengths, [Some(10)]);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Cache {
    table: Table,
    geometry: CacheGeometry,
    shared: Arc<CacheShared>,
}

#[derive(Debug)]
struct CacheShared {
    layout: String,
    regions: Mutex<Arc<Regions>>,
    failures: AtomicU64,
    last_failures: LastFailures,
    /// Whether a map is being fetched in the background.
    is_refreshing: AtomicBool,
    /// Whether the catalogue has permanently refused the last request for the map.
    is_denied: AtomicBool,
}

/// Where a value is, and what a get of it costs this client.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ValueLocation {
    /// The value's bytes.
    pub length: u64,
    /// The name of its node.
    pub node: String,
    /// The kind of memory, if the node has reported it.
    pub tier: Option<Tier>,
    /// Whether it is only on the node's disk. A get then first waits until the node has read it,
    /// which `predicted_us` does not include.
    pub is_on_disk: bool,
    /// The path that its pieces would take.
    pub path: Transport,
    /// The predicted time of a get over a connected path, µs.
    pub predicted_us: f64,
}

/// A cache's usage, as reported by its nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheReport {
    /// The sums over the nodes that have answered.
    pub usage: CacheUsage,
    /// The names of the nodes that did not answer.
    pub unreached: Vec<String>,
}

#[mneme_macros::blocking]
impl Cache {
    fn new(table: Table, geometry: CacheGeometry, layout: String) -> Self {
        let shared = Arc::new(CacheShared {
            layout,
            regions: Arc::new(Regions::of(table.cached().router())).into(),
            failures: AtomicU64::new(0),
            last_failures: LastFailures::default(),
            is_refreshing: AtomicBool::new(false),
            is_denied: AtomicBool::new(false),
        });
        Self {
            table,
            geometry,
            shared,
        }
    }

    /// The table of the cache's pieces.
    #[must_use]
    #[blocking(skip)]
    pub const fn table(&self) -> &Table {
        &self.table
    }

    /// The cache's layout, a JSON object.
    #[must_use]
    pub fn layout(&self) -> &str {
        &self.shared.layout
    }

    /// The cache's sizes, among them the length of its largest value.
    #[must_use]
    pub const fn geometry(&self) -> CacheGeometry {
        self.geometry
    }

    /// The number of names for which this handle and its clones got no answer from a node.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.shared.failures.load(Ordering::Relaxed)
    }

    /// The last message of each kind of failure that this handle and its clones have returned as a
    /// miss, or as false from a put. The kinds are `deadline`, `unreachable`, `dead`, `throttled`,
    /// `unavailable`, `stale_map`, `not_stored` and `too_long`; later releases may add some.
    #[must_use]
    pub fn last_failures(&self) -> BTreeMap<&'static str, String> {
        self.shared.last_failures.all().clone()
    }

    /// Stores a value under each name. A value is the concatenation of its buffers.
    ///
    /// Returns true if the value was stored, if the name has a value already, which then stays, or
    /// if another put of it is under way. Returns false if the node had no room beside other puts,
    /// or did not answer.
    ///
    /// # Errors
    /// [`Refusal::Shape`] and [`Refusal::Limit`] for a value that is too large, both before
    /// anything is sent; [`Refusal::NotPermitted`], [`Refusal::UnknownTable`].
    #[blocking(busy_poll)]
    pub async fn put(
        &self,
        names: &[impl AsRef<[u8]>],
        values: &[&[&[u8]]],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        let put = |value| Put::new(mneme_host::random(), value);
        let puts = Vec::from_iter(values.iter().copied().map(put));
        let longest = puts.iter().map(Put::length).max();
        let limit = self.geometry.value_bytes_max();
        if let Some(asked) = longest.filter(|longest| *longest > limit) {
            let name = &self.table.spec().full_name();
            let what = format!("bytes of one value of cache '{name}', an eighth of a shard");
            return Err(Refusal::too_large(what, asked, limit).into());
        }
        let mut tasks = self.tasks(names, puts)?;
        // The first value of a repeated name must win, although names are sent in reverse order.
        let mut firsts = BTreeMap::new();
        for (index, task) in tasks.iter_mut().enumerate() {
            let first = *firsts.entry(task.digest).or_insert(index);
            if first != index {
                task.work = put(values[first]);
            }
        }
        Ok(are_some(&self.run(tasks, deadline).await?))
    }

    /// Reads the value of each name into the concatenation of its buffers, and returns its length.
    /// `None` means that the name has no value, or that the buffers are too small for it. Their
    /// contents are then unspecified. Nothing touches them after the call has ended.
    ///
    /// # Errors
    /// [`Refusal::Shape`], [`Refusal::NotPermitted`], [`Refusal::UnknownTable`].
    #[blocking(busy_poll)]
    pub async fn get(
        &self,
        names: &[impl AsRef<[u8]>],
        into: &mut [&mut [&mut [u8]]],
        deadline: Option<Duration>,
    ) -> Result<Vec<Option<u64>>, ClientError> {
        let gets = Vec::from_iter(into.iter_mut().map(|buffers| Get(buffers)));
        self.run(self.tasks(names, gets)?, deadline).await
    }

    /// Whether each name has a value. The values found are marked as recently used.
    ///
    /// # Errors
    /// [`Refusal::NotPermitted`], [`Refusal::UnknownTable`].
    #[blocking(busy_poll)]
    pub async fn exists(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        let tasks = self.tasks(names, Vec::from_iter(names.iter().map(|_| Find(None))))?;
        Ok(are_some(&self.run(tasks, deadline).await?))
    }

    /// Like [`Cache::exists`], but counts no hits or misses. After a put of further blocks of a
    /// prompt, touch all its blocks, so that the earlier ones outlast the new ones.
    ///
    /// # Errors
    /// As [`Cache::exists`].
    #[blocking(busy_poll)]
    pub async fn touch(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        let tasks = self.tasks(names, Vec::from_iter(names.iter().map(|_| Touch)))?;
        Ok(are_some(&self.run(tasks, deadline).await?))
    }

    /// Returns each value's location and fetch cost, and marks the value as recently used.
    ///
    /// # Errors
    /// As [`Cache::exists`].
    #[blocking(busy_poll)]
    pub async fn locate(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<Option<ValueLocation>>, ClientError> {
        let mut on_disk = vec![false; names.len()];
        let tasks = self.tasks(names, on_disk.iter_mut().map(Some).map(Find).collect())?;
        let shards = Vec::from_iter(tasks.iter().map(|task| task.at.shard));
        let lengths = self.run(tasks, deadline).await?;
        let regions = self.regions();
        let mut paths = BTreeMap::new();
        let mut found = Vec::new();
        for ((shard, length), is_on_disk) in shards.into_iter().zip(lengths).zip(on_disk) {
            let Some((length, route)) = length.zip(regions.router.node(shard.0)) else {
                found.push(None);
                continue;
            };
            let link = self.table.cluster().nodes.to(route);
            let path = match paths.get(&route.id) {
                Some(path) => *path,
                None => self.path_to(&link, shard).await?,
            };
            paths.insert(route.id, path);
            let predicted_ns = predict_ns(&link, path, self.geometry.pieces_of(length), length);
            found.push(Some(ValueLocation {
                length,
                node: route.name.to_string(),
                tier: regions.get(shard).map(|(_, tier)| tier),
                is_on_disk,
                path,
                predicted_us: predicted_ns as f64 / 1000.0,
            }));
        }
        Ok(found)
    }

    /// Deletes the value of each name, and returns whether there was one. Its bytes stay in the
    /// node's memory until other values overwrite them.
    ///
    /// # Errors
    /// As [`Cache::exists`].
    #[blocking(busy_poll)]
    pub async fn delete(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        let tasks = self.tasks(names, Vec::from_iter(names.iter().map(|_| Forget)))?;
        Ok(are_some(&self.run(tasks, deadline).await?))
    }

    /// Asks the nodes for the cache's current usage and its counters.
    ///
    /// # Errors
    /// As [`Cache::exists`]; [`ClientError::Catalogue`].
    pub async fn describe(&self) -> Result<CacheReport, ClientError> {
        let deadline = self.table.cluster().deadline(None);
        self.table.cached().fetch(deadline).await?;
        self.report(deadline).await
    }

    /// Sums the cache's usage over the nodes in the cached map, and lists unreachable nodes.
    async fn report(&self, deadline: Instant) -> Result<CacheReport, ClientError> {
        let regions = self.regions();
        let mut asking = Vec::new();
        let nodes = regions.router.shards_by_node();
        for (route, shards) in &nodes {
            let peer = self.peer(&regions, route, deadline);
            let shards = Vec::from_iter(shards.iter().map(|shard| at(&regions.router, *shard)));
            asking.push(async move {
                let peer = peer.ok_or(Fault::Silent)?;
                peer.ask(CacheRequest::Usage(shards)).await
            });
        }
        let answers = join_all(asking).await;
        let mut report = CacheReport::default();
        for ((route, _), answer) in nodes.iter().zip(answers) {
            match answer {
                Ok(CacheResponse::Usage(usage)) => report.usage += usage,
                Err(Fault::Refused(refusal)) => return Err(refusal.into()),
                _ => report.unreached.push(route.name.to_string()),
            }
        }
        Ok(report)
    }

    /// The path that a get from this node would take.
    async fn path_to(&self, link: &NodeLink, shard: ShardIndex) -> Result<Transport, ClientError> {
        let choice = self.table.cluster().config.path;
        // One row may not be worth mapping, but the pieces of a value are.
        if matches!(choice, PathChoice::Auto | PathChoice::Local) && link.local.offer().is_some() {
            return Ok(Transport::Local);
        }
        let row = self.table.where_key(self.geometry.row_of(shard, 0)).await?;
        let chosen = row.paths.iter().find(|path| path.chosen);
        Ok(chosen.map_or(Transport::Quic, |path| path.transport))
    }

    /// The regions of the current map.
    fn regions(&self) -> Arc<Regions> {
        let map = self.table.cached();
        let mut known = lock(&self.shared.regions);
        if !map.is_current(&known.router) {
            *known = Arc::new(Regions::of(map.router()));
        }
        known.clone()
    }

    /// Returns a handle for requests to a node. For a dead node, records a failure instead.
    fn peer<'a>(
        &'a self,
        regions: &'a Regions,
        route: &Arc<NodeRoute>,
        deadline: Instant,
    ) -> Option<NodePeer<'a>> {
        let failures = &self.shared.last_failures;
        if route.dead {
            failures.note_node(&route.name, &NodeFault::Dead);
            return None;
        }
        Some(NodePeer {
            failures,
            table: &self.table,
            geometry: self.geometry,
            regions,
            link: self.table.cluster().nodes.to(route),
            deadline,
        })
    }

    fn tasks<T>(
        &self,
        names: &[impl AsRef<[u8]>],
        works: Vec<T>,
    ) -> Result<Vec<Task<T>>, ClientError> {
        if names.len() != works.len() {
            let found = format!("{} values", works.len());
            let wanted = format!("one for each of {} names", names.len());
            return Err(ClientError::shape("the call", found, wanted));
        }
        let mut tasks = Vec::with_capacity(names.len());
        for (name, work) in names.iter().zip(works) {
            let digest = digest(&SHA256, name.as_ref());
            let digest = digest.as_ref().try_into().expect("SHA-256 has 32 bytes");
            let shard = self.geometry.shard_of(&digest);
            let epoch = Epoch::default();
            tasks.push(Task {
                digest,
                at: ShardAt { shard, epoch },
                work,
                outcome: Err(Fault::Stale),
            });
        }
        Ok(tasks)
    }

    /// Runs tasks at their nodes, and retries with a newer map the tasks whose map was stale.
    async fn run<T: Operation>(
        &self,
        mut tasks: Vec<Task<T>>,
        deadline: Option<Duration>,
    ) -> Result<Vec<Option<u64>>, ClientError> {
        let deadline = self.table.cluster().deadline(deadline);
        if self.shared.is_denied.load(Ordering::Relaxed) {
            self.refresh(&self.regions().router, deadline).await?;
        }
        for maps in 1..=CACHE_MAPS_MAX {
            let regions = self.regions();
            self.run_stale(&regions, &mut tasks, deadline).await;
            if tasks.iter().any(|task| task.outcome == Err(Fault::Silent)) {
                self.refresh_soon(&regions.router);
            }
            let may_retry = maps < CACHE_MAPS_MAX && tasks.iter().any(wants_map);
            if !may_retry || !self.refresh(&regions.router, deadline).await? {
                break;
            }
        }
        let outcome = |task: Task<T>| task.outcome.or_else(|fault| self.miss(fault));
        tasks.into_iter().map(outcome).collect()
    }

    /// Fetches a newer map than `seen`, and returns whether the catalogue has answered.
    ///
    /// # Errors
    /// The cache was dropped, or the grant or the certificate is no longer valid.
    async fn refresh(&self, seen: &Arc<Router>, deadline: Instant) -> Result<bool, ClientError> {
        let answered = match self.table.cached().refresh(seen, deadline).await {
            Err(ClientError::Refused(refusal)) if !refusal.is_transient() => Err(refusal.into()),
            Err(error @ ClientError::Catalogue(CatalogueError::Rejected(_))) => Err(error),
            fresh => Ok(fresh.is_ok()),
        };
        let is_denied = answered.is_err();
        self.shared.is_denied.store(is_denied, Ordering::Relaxed);
        answered
    }

    /// Refreshes the map in the background (I-9). If the catalogue denies access, the next call
    /// asks it again and fails. Otherwise an unresponsive node would hide the denial behind misses.
    fn refresh_soon(&self, seen: &Arc<Router>) {
        if self.shared.is_refreshing.swap(true, Ordering::Relaxed) {
            return;
        }
        let cache = self.clone();
        let seen = Arc::clone(seen);
        self.table.cluster().runtime.spawn(async move {
            let deadline = cache.table.cluster().deadline(Some(CONNECT_TIMEOUT));
            drop(cache.refresh(&seen, deadline).await);
            cache.shared.is_refreshing.store(false, Ordering::Relaxed);
        });
    }

    /// Records a fault as a miss, or returns it as the call's error.
    fn miss(&self, fault: Fault) -> Result<Option<u64>, ClientError> {
        if matches!(fault, Fault::Stale | Fault::Silent) {
            self.shared.failures.fetch_add(1, Ordering::Relaxed);
        }
        let (kind, message) = match fault {
            Fault::Refused(refusal) => return Err(refusal.into()),
            Fault::Rejected(why) => return Err(ClientError::Unavailable(why)),
            // The cause was recorded in `last_failures` when the request failed.
            Fault::Silent => return Ok(None),
            Fault::Stale => (
                "stale_map",
                "a shard has moved, and its new place is not known yet",
            ),
            Fault::NotStored => (
                "not_stored",
                "a shard was full of concurrent puts, is not ready, or ended a put early",
            ),
            Fault::TooLong => ("too_long", "a value is longer than its buffers"),
        };
        self.shared.last_failures.note(kind, message);
        Ok(None)
    }

    /// Runs the tasks that are new or need a newer map, routed by the map in `regions`.
    async fn run_stale<T: Operation>(
        &self,
        regions: &Regions,
        tasks: &mut [Task<T>],
        deadline: Instant,
    ) {
        let router = &regions.router;
        let mut by_node = BTreeMap::<u32, Vec<_>>::new();
        for task in tasks {
            if wants_map(task) {
                task.at = at(router, task.at.shard);
                task.outcome = Err(Fault::Silent);
                let node = router.node_of(task.at.shard.0);
                by_node.entry(node).or_default().push(task);
            }
        }
        let mut running = Vec::new();
        for (node, tasks) in by_node {
            let route = router.nodes.get(node as usize);
            if let Some(peer) = route.and_then(|route| self.peer(regions, route, deadline)) {
                running.push(async move { protocol::run(&peer, tasks).await });
            }
        }
        join_all(running).await;
    }
}

fn at(router: &Router, shard: ShardIndex) -> ShardAt {
    let epoch = Epoch(router.epoch(shard.0));
    ShardAt { shard, epoch }
}

/// Whether a task should run under a newer map. A rejection may come from another process that has
/// taken over the node's address.
const fn wants_map<T>(task: &Task<T>) -> bool {
    matches!(task.outcome, Err(Fault::Stale | Fault::Rejected(_)))
}

fn are_some(outcomes: &[Option<u64>]) -> Vec<bool> {
    outcomes.iter().map(Option::is_some).collect()
}

/// Predicts the time of a get (`Locate`, the pull and `Confirm`) from this client's measurements.
fn predict_ns(link: &NodeLink, path: Transport, pieces: u64, bytes: u64) -> u64 {
    let (cost, observed) = match (path, link.local.load_cost()) {
        (Transport::Local, Some(cost)) => (cost, &link.local.rows),
        (Transport::Rdma, _) => (&link.rdma.reads.cost, &link.rdma.reads.observed),
        (Transport::Tcp | Transport::TcpClear, _) => (&link.tcp.cost, &link.tcp.observed),
        _ => (&link.route.cost, &link.quic.observed),
    };
    let [by_socket, by_quic] = link.estimate_frames(0, 0);
    let request = if path == Transport::Local && link.local.offer().is_some() {
        by_socket
    } else {
        by_quic
    };
    observed.expect_ns(cost, pieces, bytes) + 2 * request.call_ns
}
