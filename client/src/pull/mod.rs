//! Pulls. A pull first reads locally mapped rows and cached ones. It then plans the remaining keys,
//! sends one frame per node (more if frame limits require it), scatters the responses and retries
//! the keys that failed.
//!
//! * [`in_place`]: reads rows of nodes on this host directly from memory.
//! * [`one_sided`]: rows of other hosts, by RDMA READ.
//! * [`direct`]: small pulls of a blocking caller over TCP, without the runtime.
//! * [`plan`]: the other keys without duplicates, by shard and node, cut into frames.
//! * [`attempt`]: sends the frames of one try.
//! * [`coalesce`]: lets small pulls share a frame.
//! * [`scatter`]: from an answer into the caller's buffer.
//! * [`widen`]: rows as f32.
//! * [`counts`]: counts the reads that no node sees.
//!
//! A pull of a sealed table uses one generation for all its frames and attempts. If that generation
//! is gone, or the map names another, the whole pull starts over (I-8). A pull contacts the
//! catalogue only after a node's refusal shows that the map is stale (I-9).

mod attempt;
mod coalesce;
mod counts;
pub(crate) mod direct;
pub(crate) mod in_place;
mod one_sided;
pub(crate) mod plan;
mod scatter;
pub(crate) mod widen;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_host::clock;
use mneme_proto::frame::{Missing, Status};
use mneme_proto::limits::ERROR_KEYS_NAMED_MAX;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashSet;
use tokio::time::timeout_at;

use crate::clock::now_ns;
use crate::cluster::ClusterLinks;
use crate::error::{ClientError, NodeFault, UnavailableKeys};
use crate::limits::{COALESCE_KEYS_MAX, COPY_SILENT_AFTER};
use crate::maps::CachedMap;
use crate::options::Out;
use crate::paths::remote::RemoteTable;
use crate::paths::remote::hints::SlotHints;
use crate::paths::rows::{MappedTable, MappedTables};
use crate::retry::{Backoff, Retry, fault_to_report, rate_pause, retry_at};
use crate::router::Router;
use crate::row_cache::{Lookup, TableCache};
use attempt::Attempt;
use coalesce::queues::PullQueues;
use counts::ReadCounts;
use in_place::can_read;
use plan::{FrameOptions, PlanPool};
use scatter::Failed;

/// Pulls rows of one table.
#[derive(Debug)]
pub(crate) struct Puller {
    pub(crate) cluster: Arc<ClusterLinks>,
    map: Arc<CachedMap>,
    /// The table's shards that are mapped into this process.
    pub(crate) mapped: Arc<MappedTable>,
    /// The table's shards that are read by RDMA READ.
    pub(crate) remote: RemoteTable,
    pub(crate) read_in_place: ReadCounts,
    pub(crate) read_by_rdma: ReadCounts,
    row_cache: TableCache,
    /// The coalescer's state for small pulls in flight.
    queues: PullQueues,
    plans: Arc<PlanPool>,
}

/// A pull's map, and the positions that remain after locally mapped rows were read with that map.
/// `None` means that no row has been read yet.
pub(crate) type PullProgress = (Arc<Router>, Option<Vec<u32>>);

/// How long a pull waits for nodes that do not answer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryLimit {
    /// The time until its deadline.
    pub(crate) within: Duration,
    /// Whether it also waits for a node that the catalogue has declared dead.
    pub(crate) waits_for_dead: bool,
}

impl RetryLimit {
    /// How long a pull with these failures is retried.
    fn retry(self, router: &Router, failed: &[Failed]) -> Retry {
        let of = |failed: &Failed| {
            let is_dead = router
                .nodes
                .get(failed.node as usize)
                .is_some_and(|n| n.dead);
            match Retry::of_copy(&failed.why, router.has_spare_for(failed.node)) {
                // A partial pull of sealed rows does not give up while they have another copy.
                retry if router.reads_any_copy() && router.has_spare_for(failed.node) => retry,
                // A fresh map may show that the node is back.
                _ if !self.waits_for_dead && failed.why == NodeFault::Dead => Retry::Briefly,
                _ if !self.waits_for_dead && is_dead => Retry::Never,
                retry => retry,
            }
        };
        // A partial pull retries while any failure is retryable, a full pull only while all are.
        let retries = failed.iter().map(of);
        let retry = if self.waits_for_dead {
            retries.min()
        } else {
            retries.max()
        };
        retry.unwrap_or(Retry::Never)
    }
}

/// What a pull keeps from one try to the next.
struct Retries {
    limit: RetryLimit,
    deadline: Instant,
    backoff: Backoff,
    /// The faults of the last try, by node.
    causes: Vec<(u32, NodeFault)>,
    /// Whether a node has refused the version of an earlier try.
    was_withdrawn: bool,
}

impl Puller {
    pub(crate) fn new(
        map: &Arc<CachedMap>,
        all: &Arc<MappedTables>,
        plans: &Arc<PlanPool>,
    ) -> Self {
        Self {
            cluster: map.cluster.clone(),
            map: map.clone(),
            mapped: MappedTable::new(all, map.cluster.config.devices.clone()),
            remote: RemoteTable::default(),
            read_in_place: ReadCounts::default(),
            read_by_rdma: ReadCounts::default(),
            row_cache: TableCache::new(&map.cluster.row_caches),
            queues: PullQueues::new(map.router()),
            plans: plans.clone(),
        }
    }

    /// Pulls `keys` into `out`, and retries within `limit`. Returns the keys that nodes did not
    /// serve.
    ///
    /// # Errors
    /// Refusals that a retry cannot resolve.
    pub(crate) async fn pull(
        &self,
        keys: &[u64],
        options: FrameOptions,
        out: &mut Out<'_>,
        (mut router, mut pending): PullProgress,
        limit: RetryLimit,
    ) -> Result<Vec<UnavailableKeys>, ClientError> {
        self.cluster.budget.earn();
        self.map.measure_distances(&router);
        let mut now = clock::now();
        let deadline = now + limit.within;
        let mut retries = Retries {
            limit,
            deadline,
            backoff: Backoff::default(),
            causes: Vec::new(),
            was_withdrawn: false,
        };
        let mut cached = None;
        let mut whole = true;
        if pending.is_none() && router.check_served().is_err() {
            router = Box::pin(self.map.served(router, deadline)).await?;
        }
        loop {
            if router.is_restoring {
                // The cached map may be stale, so refuse only if a fresh map agrees.
                router = self.map.refresh(&router, deadline).await?;
                router.check_restored()?;
                pending = None;
                whole = true;
            }
            check_shape(&router, options, out)?;
            let try_deadline = retries.backoff.timeout(now, deadline);
            if pending.is_none() && can_read(options) {
                let try_deadline = attach_deadline(&router, now, try_deadline);
                pending = Box::pin(self.read(&router, keys, options, out, try_deadline)).await?;
            }
            if whole {
                cached = self.read_cached(&router, options, keys, &mut pending, out);
            }
            let mut hints = None;
            let may_read = cached.as_ref().is_none_or(|c| !c.must_confirm);
            if let Some(shards) = self.remote_shards(&router, options).filter(|_| may_read) {
                let path = options.path;
                let read = self.read_remote(&shards, keys, &mut pending, path, out, try_deadline);
                hints = Box::pin(read).await?;
            }
            if pending.as_ref().is_some_and(Vec::is_empty) {
                return complete(cached, keys, out, false).await;
            }
            let call = self.attempt(&router, keys, options, hints.as_ref(), now, try_deadline);
            let mut failed = call.make(keys, pending.as_deref(), out).await?;
            if let Some(cached) = cached.as_mut().filter(|_| !failed.is_empty()) {
                let tried = pending.as_deref();
                let confirm = confirm_hits(call, cached, keys, tried, &mut failed, out, &retries);
                Box::pin(confirm).await?;
            }
            if failed.is_empty() {
                return complete(cached, keys, out, true).await;
            }
            let retry = Box::pin(self.prepare_retry(&router, &mut failed, &mut retries));
            let Some(fresh) = retry.await? else {
                return unavailable(&router, failed, cached, limit);
            };
            whole = fresh.generation != router.generation || failed.iter().any(is_gone);
            pending = (!whole).then(|| positions_of(failed));
            router = fresh;
            now = clock::now();
        }
    }

    /// The context of one try to pull `keys` by frames.
    #[inline]
    fn attempt<'a>(
        &'a self,
        router: &'a Arc<Router>,
        keys: &[u64],
        options: FrameOptions,
        hints: Option<&'a Arc<SlotHints>>,
        now: Instant,
        deadline: Instant,
    ) -> Attempt<'a> {
        let coalesce = self.cluster.config.coalesce_us > 0 && keys.len() <= COALESCE_KEYS_MAX;
        Attempt {
            map: &self.map,
            plans: &self.plans,
            // Cache pulls are not coalesced: a few rows fill a frame, and sharing adds a copy.
            queues: (coalesce && !router.is_cache).then_some(&self.queues),
            router,
            options,
            hints,
            now,
            deadline,
        }
    }

    /// Reads the rows that the row cache has, and leaves the other positions in `pending`.
    fn read_cached(
        &self,
        router: &Arc<Router>,
        options: FrameOptions,
        keys: &[u64],
        pending: &mut Option<Vec<u32>>,
        out: &mut Out<'_>,
    ) -> Option<Lookup> {
        // A sealed table refuses `init`, whether or not it has the rows.
        if !self.cluster.row_caches.is_on() || options.missing == Missing::Init {
            return None;
        }
        let is_current = self.map.is_current(router);
        self.row_cache
            .read(router, is_current, keys, pending, out, now_ns)
    }

    /// Records a failed try and backs off. Returns the map for the next try, or `None` if the pull
    /// gives up.
    async fn prepare_retry(
        &self,
        router: &Arc<Router>,
        failed: &mut [Failed],
        retries: &mut Retries,
    ) -> Result<Option<Arc<Router>>, Refusal> {
        if let Some(refusal) = failed.iter().find_map(permanent) {
            return Err(refusal.clone().of_table(&router.name));
        }
        if self.cluster.is_closed() {
            for failed in failed {
                failed.why = NodeFault::ClientClosed;
            }
            return Ok(None);
        }
        keep_causes(&mut retries.causes, failed);
        let retry = retries.limit.retry(router, failed);
        if !retries.backoff.failed(retry) {
            return Ok(None);
        }
        if failed.iter().any(is_gone) && !std::mem::replace(&mut retries.was_withdrawn, true) {
            return Ok(Some(
                self.map.after_withdrawal(router, retries.deadline).await,
            ));
        }
        let fresh = self
            .back_off(router, failed, retries.backoff, retries.deadline)
            .await?;
        if router.is_replicated && fresh.as_ref().is_some_and(|f| f.epochs != router.epochs) {
            retries.backoff = Backoff::after_fail_over();
        }
        Ok(fresh)
    }

    /// Waits before the next try, and returns the map for it. `None` if the deadline has passed.
    async fn back_off(
        &self,
        router: &Arc<Router>,
        failed: &[Failed],
        backoff: Backoff,
        deadline: Instant,
    ) -> Result<Option<Arc<Router>>, Refusal> {
        let now = clock::now();
        // Nodes that only throttle are healthy, so neither avoid them nor ask for a map.
        let pause = |failed: &Failed| rate_pause(failed.why.throttled()?, mneme_host::random());
        let pauses: Option<Vec<_>> = failed.iter().map(pause).collect();
        if let Some(pause) = pauses.into_iter().flatten().min() {
            let at = retry_at(now, pause, deadline);
            if at < deadline {
                tokio::time::sleep_until(at.into()).await;
            }
            return Ok((at < deadline).then(|| self.map.router()));
        }
        if let Some(fresh) = self.other_copies(router, failed) {
            return Ok((now < deadline).then_some(fresh));
        }
        let pause = backoff.pause(self.cluster.budget.spend(now), mneme_host::random());
        let at = retry_at(now, pause, deadline);
        if at < deadline {
            let faults = failed.iter().map(|f| &f.why);
            let try_deadline = backoff.timeout(now, deadline);
            self.map.after_faults(router, faults, try_deadline).await?;
        }
        let has_failed_over = |now: &Router| now.is_replicated && now.epochs != router.epochs;
        let _ = timeout_at(at.into(), self.map.until(has_failed_over)).await;
        Ok((clock::now() < deadline).then(|| self.map.router()))
    }

    /// Routes reads of a replicated sealed table away from the nodes in `failed`. Returns the new
    /// router for an immediate retry if any of their shards now goes to a healthy replica.
    fn other_copies(&self, router: &Router, failed: &[Failed]) -> Option<Arc<Router>> {
        if !router.reads_any_copy() {
            return None;
        }
        for failed in failed.iter().filter(|f| f.why.throttled().is_none()) {
            self.map
                .avoid(router.nodes.get(failed.node as usize)?, &failed.why);
        }
        let fresh = self.map.router();
        let has_moved = |failed: &Failed| {
            let route = &router.nodes[failed.node as usize];
            let mut own = (0..router.shards()).filter(|s| router.node_of(*s) == failed.node);
            own.any(|shard| router.has_spare(shard) && !fresh.routes_to(shard, route))
        };
        failed.iter().any(has_moved).then_some(fresh)
    }
}

/// Returns the deadline for setting up direct reads of a node's memory. It is shortened for a
/// replicated sealed table, so that an unresponsive node leaves time to try another replica.
fn attach_deadline(router: &Router, now: Instant, deadline: Instant) -> Instant {
    match router.reads_any_copy() {
        true => deadline.min(now + COPY_SILENT_AFTER),
        false => deadline,
    }
}

/// Ends a pull that has all its rows, and caches them. `by_node` says whether a node answered it.
async fn complete(
    cached: Option<Lookup>,
    keys: &[u64],
    out: &Out<'_>,
    by_node: bool,
) -> Result<Vec<UnavailableKeys>, ClientError> {
    if let Some(cached) = cached {
        cached.complete(keys, out, by_node);
        // Yield now and then, so that a task whose pulls always hit does not starve others.
        tokio::task::coop::consume_budget().await;
    }
    Ok(Vec::new())
}

/// Revalidates the row cache hits of a pull in which some keys failed. If a node answered any key,
/// the cache's lease is renewed. Otherwise a partial pull requests the expired hits from the nodes,
/// and adds the keys that fail there to `failed`.
async fn confirm_hits(
    call: Attempt<'_>,
    cached: &mut Lookup,
    keys: &[u64],
    pending: Option<&[u32]>,
    failed: &mut Vec<Failed>,
    out: &mut Out<'_>,
    retries: &Retries,
) -> Result<(), Refusal> {
    let count = |failed: &[Failed]| failed.iter().map(|f| f.positions.len()).sum::<usize>();
    if count(failed) < pending.map_or(keys.len(), <[u32]>::len) {
        cached.confirm();
    }
    // A pull that needs all rows cannot use its hits until a node has answered the other keys.
    if retries.limit.waits_for_dead {
        return Ok(());
    }
    let hits = cached.take_expired_hits();
    if hits.is_empty() {
        return Ok(());
    }
    let now = clock::now();
    let deadline = Backoff::default().timeout(now, retries.deadline);
    let again = Attempt {
        now,
        deadline,
        ..call
    };
    let also_failed = again.make(keys, Some(&hits), out).await?;
    if count(&also_failed) < hits.len() {
        cached.confirm();
    }
    failed.extend(also_failed);
    Ok(())
}

/// Lists the keys that a pull could not deliver, including expired row cache hits. If the pull
/// needs all rows and every failure was a rate limit, returns the rate limit's error instead.
fn unavailable(
    router: &Router,
    mut failed: Vec<Failed>,
    cached: Option<Lookup>,
    limit: RetryLimit,
) -> Result<Vec<UnavailableKeys>, ClientError> {
    if limit.waits_for_dead
        && failed.iter().all(|failed| failed.why.throttled().is_some())
        && let Some(refusal) = failed.iter().find_map(|failed| failed.why.throttled())
    {
        return Err(refusal.clone().into());
    }
    if let Some((mut cached, first)) = cached.zip(failed.first_mut()) {
        first.positions.extend(cached.take_expired_hits());
    }
    Ok(failed.into_iter().map(|f| named(router, f)).collect())
}

/// Replaces each timeout in `failed` by a more specific fault from the previous try at that node,
/// if `causes` has one. Then stores this try's faults in `causes`.
fn keep_causes(causes: &mut Vec<(u32, NodeFault)>, failed: &mut [Failed]) {
    for failed in &mut *failed {
        let cause = causes.iter().find(|(node, _)| *node == failed.node);
        failed.why = fault_to_report(cause.map(|(_, why)| why.clone()), failed.why.clone());
    }
    *causes = failed.iter().map(|f| (f.node, f.why.clone())).collect();
}

/// Checks the buffer's row size, which came from an older map. A table that was sealed since then
/// has no optimizer state, so its rows are shorter.
fn check_shape(router: &Router, options: FrameOptions, out: &Out<'_>) -> Result<(), ClientError> {
    let row_bytes = options.row_bytes(router);
    if row_bytes == out.row_bytes {
        return Ok(());
    }
    let found = format!("rows of {} B", out.row_bytes);
    let wanted = format!("rows of {row_bytes} B: it is {} now", router.state.word());
    Err(ClientError::shape("the buffer", found, wanted))
}

fn positions_of(failed: Vec<Failed>) -> Vec<u32> {
    let mut positions: Vec<u32> = failed.into_iter().flat_map(|f| f.positions).collect();
    positions.sort_unstable();
    positions
}

fn is_gone(failed: &Failed) -> bool {
    matches!(
        failed.why,
        NodeFault::Refused(Refusal::GenerationGone { .. })
    )
}

/// Returns the refusal if neither a retry nor a newer map can resolve it.
fn permanent(failed: &Failed) -> Option<&Refusal> {
    match &failed.why {
        NodeFault::Refused(r) if !r.wants_new_map() && !r.is_transient() => Some(r),
        _ => None,
    }
}

fn named(router: &Router, failed: Failed) -> UnavailableKeys {
    let node = router.nodes.get(failed.node as usize);
    UnavailableKeys {
        node: node.map_or("none".into(), |n| n.name.to_string()),
        address: node.map_or("no address".into(), |n| n.address.to_string()),
        positions: failed.positions,
        why: failed.why.of_table(&router.name),
    }
}

/// With `Missing::Error`, fails if any key has no row. The error lists up to ten distinct keys.
///
/// # Errors
/// [`Refusal::MissingKeys`], if that is what `missing` asks for.
pub(crate) fn check_missing(
    keys: &[u64],
    statuses: &[Status],
    missing: Missing,
) -> Result<(), ClientError> {
    if missing != Missing::Error || !statuses.contains(&Status::Missing) {
        return Ok(());
    }
    let mut seen = FxHashSet::default();
    let absent = keys
        .iter()
        .zip(statuses)
        .filter(|(_, s)| **s == Status::Missing);
    let mut named: Vec<u64> = absent
        .map(|(&key, _)| key)
        .filter(|&k| seen.insert(k))
        .collect();
    let total = named.len() as u64;
    named.truncate(ERROR_KEYS_NAMED_MAX);
    Err(Refusal::MissingKeys { keys: named, total }.into())
}
