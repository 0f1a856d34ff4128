//! Pulls. A call is a list of tables with their keys, of which one table is the simplest case.
//!
//! * [`call`]: makes the first attempt for a call's tables, with one request for each node. It has
//!   the async driver. The blocking one, on the caller's thread, is `blocking::pull`.
//! * [`stages`]: the state machine of a table that needs more: attaching, the cache, READs and
//!   retries. [`frames`] has its answers and hedges, and [`waits`] does what it has to wait for.
//! * [`in_place`]: reads rows of nodes on this host directly from memory.
//! * [`one_sided`]: rows of other hosts, by RDMA READ. [`to_device`]: the same into a GPU.
//! * [`plan`]: the other keys of all tables without duplicates, by shard and node, cut into frames.
//! * [`scatter`]: from an answer into the caller's buffer. [`sums`]: rows that the nodes add up.
//! * [`ranges`]: cuts a large pull for several threads.
//! * [`widen`]: rows as f32. [`reused`]: the buffers that a thread keeps between calls.
//! * [`trouble`]: counts the tables' pulls, and explains a call that was slow or has failed.
//!
//! A pull of a sealed table uses one generation for all its frames and attempts. If that generation
//! is gone, or the map names another, the whole pull starts over (I-8). A pull contacts the
//! catalogue only after a node's refusal shows that the map is stale (I-9).

pub(crate) mod call;
mod frames;
pub(crate) mod in_place;
mod one_sided;
pub(crate) mod plan;
mod ranges;
pub(crate) mod reused;
mod scatter;
mod stages;
mod sums;
mod to_device;
mod trouble;
mod waits;
pub(crate) mod widen;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use mneme_proto::frame::{Missing, Status};
use mneme_proto::limits::ERROR_KEYS_NAMED_MAX;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashSet;

use crate::cluster::ClusterLinks;
use crate::counts::{ReadCounts, TableCounts};
use crate::error::{ClientError, NodeFault, UnavailableKeys};
use crate::lateness::Latencies;
use crate::maps::CachedMap;
use crate::options::Out;
use crate::paths::remote::RemoteTable;
use crate::paths::rows::{MappedTable, MappedTables};
use crate::router::{NO_NODE, Router};
use crate::row_cache::TableCache;
use plan::FrameOptions;
use scatter::{Failed, unavailable};

/// Pulls rows of one table.
#[derive(Debug)]
pub(crate) struct Puller {
    pub(crate) cluster: Arc<ClusterLinks>,
    pub(crate) map: Arc<CachedMap>,
    /// The table's shards that are mapped into this process.
    pub(crate) mapped: Arc<MappedTable>,
    /// The table's shards that are read by RDMA READ.
    pub(crate) remote: RemoteTable,
    pub(crate) counts: Arc<TableCounts>,
    /// The reads in place that were only a part of their pull.
    pub(crate) read_in_place: ReadCounts,
    pub(crate) read_by_rdma: ReadCounts,
    row_cache: TableCache,
    /// The size of a key and its row, when the table was opened.
    key_bytes: u64,
    latencies: Latencies,
    /// Whether a pull has waited for shards to be mapped.
    has_awaited_attach: AtomicBool,
}

/// One table's part of a call.
pub(crate) struct PullArgs<'a> {
    pub(crate) puller: &'a Puller,
    pub(crate) keys: &'a [u64],
    /// Its `row_bytes` is set once the pull has a map.
    pub(crate) out: Out<'a>,
    pub(crate) options: FrameOptions,
    /// The time until the deadline.
    pub(crate) within: Duration,
    /// Whether unavailable keys are reported instead of failing the pull.
    pub(crate) is_partial: bool,
    /// Whether it is one of the [`ranges`] of a pull, which is counted as a whole.
    pub(crate) is_range: bool,
    /// Whether the row cache is neither read nor given memory for the table.
    pub(crate) skips_cache: bool,
    /// Whether it is part of a [`call::Call`], which counts it.
    pub(crate) has_call: bool,
    /// Whether all mappable shards are mapped, and none of them has any of the keys.
    pub(crate) is_elsewhere: bool,
    /// The map with which some rows were read in place, and the positions that remain.
    pub(crate) read: Option<Box<(Arc<Router>, Vec<u32>)>>,
}

/// How a table's pull has ended. Only a partial pull succeeds with keys that were not served.
pub(crate) type Outcome = Result<Vec<UnavailableKeys>, ClientError>;

/// Why a table's pull has failed.
#[derive(Debug)]
pub(crate) enum Failure {
    Error(Box<ClientError>),
    /// No key was served in time. The error is built lazily, because in an overload few are read.
    Late,
    /// The call was not sent, because this node is overloaded.
    Refused(Arc<str>),
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Error(error.into())
    }
}

impl Failure {
    pub(crate) fn is_interrupt(&self) -> bool {
        matches!(self, Self::Error(error) if error.is_interrupt())
    }

    #[cold]
    pub(crate) fn into_error(self, of: &PullArgs<'_>) -> ClientError {
        match self {
            Self::Error(error) => return *error,
            Self::Refused(node) => return ClientError::Overloaded { node },
            Self::Late => {}
        }
        let router = of.puller.map.router();
        let routes = of.options.routes(&router);
        let mut by_node = BTreeMap::<u32, Vec<u32>>::new();
        for (key, position) in of.keys.iter().zip(0..) {
            let node = (routes.shard(*key)).map_or(NO_NODE, |own| routes.node_of(own));
            by_node.entry(node).or_default().push(position);
        }
        let late = |(node, positions)| Failed {
            node,
            positions,
            why: LATE,
        };
        unavailable(&router, by_node.into_iter().map(late).collect())
    }
}

const LATE: NodeFault = NodeFault::Deadline("the answer");

impl PullArgs<'_> {
    /// Whether the row cache may have its rows. A sealed table refuses `init` even if it has them.
    #[inline]
    fn may_use_cache(&self) -> bool {
        self.puller.cluster.row_caches.is_on()
            && !self.skips_cache
            && self.options.missing != Missing::Init
    }

    /// Moves the arguments out, and leaves empty buffers behind.
    fn take(&mut self) -> Self {
        let out = Out {
            rows: std::mem::take(&mut self.out.rows),
            statuses: std::mem::take(&mut self.out.statuses),
            row_bytes: self.out.row_bytes,
        };
        let read = self.read.take();
        Self { out, read, ..*self }
    }
}

impl Puller {
    pub(crate) fn new(map: &Arc<CachedMap>, all: &Arc<MappedTables>) -> Self {
        Self {
            cluster: map.cluster.clone(),
            map: map.clone(),
            mapped: MappedTable::new(all, map.cluster.config.devices.clone()),
            remote: RemoteTable::default(),
            counts: map.cluster.counts_of(&map.router().spec),
            read_in_place: ReadCounts::default(),
            read_by_rdma: ReadCounts::default(),
            row_cache: TableCache::new(&map.cluster.row_caches),
            key_bytes: (size_of::<u64>() + map.router().default_row.len()) as u64,
            latencies: Latencies::default(),
            has_awaited_attach: false.into(),
        }
    }

    /// The size by which the time of a pull of so many `keys` is estimated.
    #[inline]
    pub(crate) const fn bytes_of(&self, keys: usize) -> u64 {
        (keys as u64).wrapping_mul(self.key_bytes)
    }

    /// Whether no row can come from mapped memory, the row cache or READs.
    pub(crate) fn needs_frames(&self, router: &Arc<Router>, options: FrameOptions) -> bool {
        !(router.is_near && options.may_be_in_place()
            || self.cluster.row_caches.is_on() && self.row_cache.is_for(router)
            || router.offers_rdma && self.remote_shards(router, options).is_some())
    }
}

/// With `Missing::Error`, fails if any key has no row. The error lists up to ten distinct keys.
///
/// # Errors
/// [`Refusal::MissingKeys`], if that is what `missing` asks for.
#[inline]
fn check_missing(keys: &[u64], statuses: &[Status], missing: Missing) -> Result<(), ClientError> {
    if missing == Missing::Error && statuses.contains(&Status::Missing) {
        Err(missing_keys(keys, statuses))
    } else {
        Ok(())
    }
}

#[cold]
fn missing_keys(keys: &[u64], statuses: &[Status]) -> ClientError {
    let mut seen = FxHashSet::default();
    let mut named = Vec::new();
    for (&key, &status) in keys.iter().zip(statuses) {
        if status == Status::Missing && seen.insert(key) {
            named.push(key);
        }
    }
    let total = named.len() as u64;
    named.truncate(ERROR_KEYS_NAMED_MAX);
    Refusal::MissingKeys { keys: named, total }.into()
}
