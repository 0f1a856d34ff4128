//! A pull: read what is mapped here; plan the rest, send one frame per node (more where limits ask
//! for it), scatter what comes, and try again for what did not.
//!
//! * [`in_place`]: rows of nodes on this host, read without asking.
//! * [`one_sided`]: rows of other hosts, by RDMA READ.
//! * [`plan`]: the other keys without duplicates, by shard and node, cut into frames.
//! * [`attempt`]: sends the frames of one try.
//! * [`coalesce`]: lets small pulls share a frame.
//! * [`scatter`]: from an answer into the caller's buffer.
//! * [`widen`]: rows as f32.
//!
//! A pull of a sealed table keeps one generation through its splits and tries; where that is
//! gone, or the map has moved to another, it starts over whole (I-8). It asks the catalogue only
//! after a node's refusal says that the map is old (I-9).

mod attempt;
mod coalesce;
pub(crate) mod in_place;
mod one_sided;
pub(crate) mod plan;
mod scatter;
pub(crate) mod widen;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_proto::frame::{Missing, Status};
use mneme_proto::limits::ERROR_KEYS_NAMED_MAX;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashSet;

use crate::cluster::ClusterLinks;
use crate::error::{ClientError, NodeFault, UnavailableKeys};
use crate::limits::COALESCE_KEYS_MAX;
use crate::maps::CachedMap;
use crate::options::Out;
use crate::paths::remote::RemoteTable;
use crate::paths::rows::{MappedTable, MappedTables};
use crate::retry::Tries;
use crate::router::Router;
use attempt::Try;
use coalesce::lanes::Lanes;
use in_place::can_read;
use plan::{Ask, PlanPool};
use scatter::Failed;

/// Pulls rows of one table.
#[derive(Debug)]
pub(crate) struct Puller {
    pub(crate) cluster: Arc<ClusterLinks>,
    map: Arc<CachedMap>,
    /// Its shards that are mapped here.
    pub(crate) mapped: Arc<MappedTable>,
    /// Those that are READ.
    pub(crate) remote: RemoteTable,
    /// Small pulls on their way.
    lanes: Lanes,
    plans: Arc<PlanPool>,
}

/// A pull's map, and the positions that are left after what was mapped here was read by it; `None`
/// where nothing was.
pub(crate) type Begun = (Arc<Router>, Option<Vec<u32>>);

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
            lanes: Lanes::new(map.router()),
            plans: plans.clone(),
        }
    }

    /// Pulls `keys` into `out`, for as long as `within`. Returns what could not be had because
    /// nodes did not serve it.
    ///
    /// # Errors
    /// Refusals that no retry cures.
    pub(crate) async fn pull(
        &self,
        keys: &[u64],
        ask: Ask,
        out: &mut Out<'_>,
        (mut router, mut pending): Begun,
        within: Duration,
    ) -> Result<Vec<UnavailableKeys>, ClientError> {
        let budget = &self.cluster.budget;
        budget.earn();
        let coalesce = self.cluster.config.coalesce_us > 0 && keys.len() <= COALESCE_KEYS_MAX;
        let mut now = Instant::now();
        let mut tries = Tries::new(now + within);
        if pending.is_none() && router.check_served().is_err() {
            router = Box::pin(self.map.served(router, now + within)).await?;
        }
        loop {
            check_shape(&router, ask, out)?;
            let by = tries.begin(now);
            if pending.is_none() && can_read(ask) {
                pending = Box::pin(self.read(&router, keys, ask, out, by)).await?;
            }
            let mut hints = None;
            if let Some(shards) = self.remote_shards(&router, ask) {
                let reading = self.read_remote(&shards, (keys, &mut pending), ask.path, out, by);
                hints = Box::pin(reading).await?;
            }
            if pending.as_ref().is_some_and(Vec::is_empty) {
                return Ok(Vec::new());
            }
            let call = Try {
                cluster: &self.cluster,
                plans: &self.plans,
                lanes: coalesce.then_some(&self.lanes),
                router: &router,
                ask,
                hints: hints.as_ref(),
                now,
                by,
            };
            let failed = call.make(keys, pending.as_deref(), out).await?;
            if failed.is_empty() {
                return Ok(Vec::new());
            }
            if let Some(refusal) = failed.iter().find_map(permanent) {
                return Err(refusal.clone().of_table(&router.spec.name).into());
            }
            let stuck = failed.iter().any(|f| f.why.is_final());
            tries.ended(failed.iter().map(|f| &f.why));
            let pause = tries.pause(Instant::now(), budget, rand::random());
            let Some(pause) = pause.filter(|_| !stuck) else {
                return Ok(failed.into_iter().map(|f| named(&router, f)).collect());
            };
            let faults = failed.iter().map(|f| &f.why);
            let fresh = Box::pin(self.map.after_faults(&router, faults, by)).await?;
            tokio::time::sleep(pause).await;
            let whole = fresh.generation != router.generation || failed.iter().any(is_gone);
            pending = (!whole).then(|| positions_of(failed));
            (router, now) = (fresh, Instant::now());
        }
    }
}

/// The buffer was sized by an older map: a table that was sealed meanwhile has no state to send.
fn check_shape(router: &Router, ask: Ask, out: &Out<'_>) -> Result<(), ClientError> {
    let row_bytes = ask.row_bytes(router);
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

/// A refusal that stays, whatever is tried.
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
        why: failed.why,
    }
}

/// B040: names up to ten of the keys without a row, each once.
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
