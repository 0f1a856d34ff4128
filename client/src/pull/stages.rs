//! The state machine of one table's pull. It touches no socket and never waits: [`Pull::step`] says
//! what its driver has to do next.
//!
//! ```text
//! Map --> Attach --> InPlace --> Cache --> Frames --> Answers --> done
//!  ^                                                     |
//!  +------------------ after a back-off -----------------+
//! ```

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use mneme_proto::frame::Status;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;

use super::plan::{Plan, PlanId, Plans};
use super::scatter::{Failed, fill_duplicates_but, named};
use super::{Outcome, PullArgs, check_missing};
use crate::clock::now_ns;
use crate::error::{ClientError, NodeFault, Unavailable, UnavailableKeys};
use crate::lateness::Latencies;
use crate::limits::{
    CALL_KEYS_MAX, LATE_AFTER_UNKNOWN, READS_MAX, RENEWAL_WITHIN, WORK_BYTES_PER_KEY,
};
use crate::paths::remote::RemoteShards;
use crate::paths::remote::hints::SlotHints;
use crate::retry::{Backoff, Retry, fault_to_report};
use crate::room::check_room;
use crate::router::{NodeRoute, Router};
use crate::row_cache::Lookup;

/// One table's pull that mapped memory alone has not answered.
pub(super) struct Pull<'a> {
    pub(super) args: PullArgs<'a>,
    pub(super) router: Arc<Router>,
    pub(super) deadline: Instant,
    /// The latencies of its table, or those of its call if it has adopted the first attempt.
    pub(super) latencies: &'a Latencies,
    pub(super) stage: Stage,
    /// The positions that have no row yet; `None` for all.
    pub(super) pending: Option<Vec<u32>>,
    cached: Option<Box<Lookup>>,
    /// Where to record the keys' slots, if later pulls will use RDMA READ.
    pub(super) hints: Option<Arc<SlotHints>>,
    /// The number of attempts by frames so far.
    pub(super) attempt: u32,
    /// The plan of this attempt, and the table's duplicate keys in it.
    pub(super) plan: PlanId,
    pub(super) duplicates: Range<usize>,
    /// The number of its frames that are not settled.
    pub(super) unsettled: usize,
    /// The attempt's first frames that the call has not queued yet.
    pub(super) unqueued: Range<usize>,
    pub(super) faults: Option<Box<Faults>>,
}

/// The state of retries and hedges. A pull that needs neither has none.
#[derive(Default)]
pub(super) struct Faults {
    /// The keys that have failed in this attempt.
    pub(super) failed: Vec<Failed>,
    /// The frames for other copies that the call has not taken over yet.
    pub(super) unqueued: VecDeque<usize>,
    pub(super) backoff: Backoff,
    /// The faults of the previous attempt, by node.
    causes: Vec<(u32, NodeFault)>,
    /// The latest fault of a request, for the log.
    pub(super) latest: Option<(Arc<NodeRoute>, NodeFault)>,
    /// Whether a node has refused the version of an earlier attempt.
    was_withdrawn: bool,
    was_out_of_range: bool,
}

pub(super) enum Stage {
    Map,
    Attach,
    /// With the number of reads so far whose result was not valid.
    InPlace(u32),
    Cache,
    Frames,
    Answers,
    GivenUp,
    Failed(Box<ClientError>),
}

/// What the driver has to do before the next step.
pub(super) enum Step {
    /// Send the frames that are not queued, and pass their answers in until all are settled.
    Send,
    Wait(Wait),
    Done(Outcome),
}

pub(super) enum Wait {
    /// For a map by which the table is served.
    Map,
    Attach(Instant),
    Lease(Instant),
    Reads(Arc<RemoteShards>),
    /// For the map after a version was withdrawn.
    Successor,
    /// For a version that has a row which is out of range in this one.
    NewerVersion,
    BackOff,
}

impl<'a> Pull<'a> {
    #[inline]
    pub(super) fn new(mut args: PullArgs<'a>, current: &Arc<Router>, now: Instant) -> Self {
        let (router, pending) = args.read.take().map(|read| *read).unzip();
        let router = router.unwrap_or_else(|| Arc::clone(current));
        args.has_call = true;
        Self {
            deadline: now + args.within,
            latencies: &args.puller.latencies,
            args,
            router,
            stage: Stage::Map,
            pending,
            cached: None,
            hints: None,
            attempt: 0,
            plan: PlanId::default(),
            duplicates: 0..0,
            unsettled: 0,
            unqueued: 0..0,
            faults: None,
        }
    }

    pub(super) fn faults(&mut self) -> &mut Faults {
        self.faults.get_or_insert_default()
    }

    /// The keys that have failed in this attempt.
    pub(super) fn failed(&self) -> &[Failed] {
        self.faults.as_ref().map_or(&[], |faults| &faults.failed)
    }

    /// The routes of its frames.
    pub(super) fn routes(&self) -> &Router {
        self.args.options.routes(&self.router)
    }

    #[inline]
    pub(super) fn step(&mut self, plans: &mut Plans, now: Instant) -> Step {
        (self.run_stages(plans, now)).unwrap_or_else(|error| self.after_error(error))
    }

    #[cold]
    fn after_error(&mut self, error: ClientError) -> Step {
        let is_beyond = matches!(error, ClientError::Refused(Refusal::RowOutOfRange { .. }));
        if !is_beyond
            || self.router.state != TableState::Sealed
            || std::mem::replace(&mut self.faults().was_out_of_range, true)
        {
            return Step::Done(Err(error));
        }
        // The caller may know of a larger version before this client does.
        self.stage = Stage::Failed(error.into());
        Step::Wait(Wait::NewerVersion)
    }

    #[inline]
    fn run_stages(&mut self, plans: &mut Plans, now: Instant) -> Result<Step, ClientError> {
        loop {
            let wait = match std::mem::replace(&mut self.stage, Stage::Cache) {
                Stage::Map => {
                    self.check_buffers()?;
                    if self.args.keys.is_empty() {
                        return Ok(Step::Done(Ok(Vec::new())));
                    }
                    self.stage = Stage::Attach;
                    let is_unserved = self.attempt == 0 && self.router.check_served().is_err();
                    (is_unserved || self.router.is_restoring).then_some(Wait::Map)
                }
                Stage::Attach => self.attach(now),
                Stage::InPlace(reads) => match self.args.read_in_place(&mut None) {
                    Some(result) => return Ok(Step::Done(result.map(|()| Vec::new()))),
                    None => self.after_read(reads, now),
                },
                Stage::Cache => self.read_cached(),
                Stage::Frames if self.pending.as_ref().is_some_and(Vec::is_empty) => {
                    return self.complete(false);
                }
                Stage::Frames => {
                    if self.attempt > 0 {
                        plans.renew(&mut self.plan);
                    }
                    (self.begin_frames(plans.get(self.plan))).map_err(Refusal::from)?;
                    self.stage = Stage::Answers;
                    return Ok(Step::Send);
                }
                Stage::Answers => {
                    self.fill_duplicates(plans.get(self.plan));
                    if self.failed().is_empty() {
                        return self.complete(true);
                    }
                    self.after_failure(now)?
                }
                Stage::GivenUp => return Ok(Step::Done(self.give_up())),
                Stage::Failed(error) => return Err(*error),
            };
            if let Some(wait) = wait {
                return Ok(Step::Wait(wait));
            }
        }
    }

    /// Checks the buffers against the map. A table that was sealed since the caller has sized them
    /// has no optimizer state, so its rows are shorter.
    fn check_buffers(&mut self) -> Result<(), ClientError> {
        let out = &mut self.args.out;
        let keys = self.args.keys.len();
        out.row_bytes = self.args.options.row_bytes(&self.router);
        let (found, wanted) = if keys > CALL_KEYS_MAX || out.rows.len() != keys * out.row_bytes {
            let change =
                (self.attempt > 0).then(|| format!(": it is {} now", self.router.state.word()));
            let wanted = format!("{keys} x {} B{}", out.row_bytes, change.unwrap_or_default());
            (format!("{} B", out.rows.len()), wanted)
        } else if out.statuses.len() != keys {
            (format!("{} statuses", out.statuses.len()), keys.to_string())
        } else {
            return check_room(keys, WORK_BYTES_PER_KEY);
        };
        Err(ClientError::shape("the buffer", found, wanted))
    }

    fn attach(&mut self, now: Instant) -> Option<Wait> {
        let may_map = self.router.is_near || self.args.puller.mapped.was_mapped();
        let is_first = self.attempt == 0 || self.pending.is_none();
        if !(may_map && is_first && self.args.may_read_in_place()) {
            return None;
        }
        let mut until = self.args.begin_attach(&self.router, self.set_up_until(now));
        // Later attaches of a replicated table follow faults, and their nodes may never answer.
        let has_waited = &self.args.puller.has_awaited_attach;
        if until.is_some() && self.router.is_replicated && has_waited.swap(true, Ordering::Relaxed)
        {
            drop(self.args.attach(&self.router));
            until = None;
        }
        if until.is_some() || self.pending.is_none() {
            self.pending = None;
            self.stage = Stage::InPlace(0);
        }
        until.map(Wait::Attach)
    }

    /// Decides whether to read in place again, after a read that has not ended the pull.
    fn after_read(&mut self, reads: u32, now: Instant) -> Option<Wait> {
        if let Some((router, rest)) = self.args.read.take().map(|read| *read) {
            self.router = router;
            self.pending = Some(rest);
            return None;
        }
        let mapped = self.args.puller.mapped.of(&self.router)?;
        let until = self.set_up_until(now).min(now + RENEWAL_WITHIN);
        let waits = reads + 1 < READS_MAX && !self.routes().reads_any_copy();
        (waits && mapped.awaits_lease(now_ns())).then(|| {
            self.stage = Stage::InPlace(reads + 1);
            Wait::Lease(until)
        })
    }

    /// Until when the pull waits to read in place. That leaves time for frames and hedges.
    fn set_up_until(&self, now: Instant) -> Instant {
        let half = self.deadline.saturating_duration_since(now) / 2;
        if self.args.is_partial && self.router.nodes.iter().any(|node| node.dead) {
            now
        } else if self.routes().reads_any_copy() {
            now + half.min(LATE_AFTER_UNKNOWN)
        } else {
            now + half
        }
    }

    /// Reads the rows that the row cache has, and then asks for READs if they may serve others.
    fn read_cached(&mut self) -> Option<Wait> {
        let Self { args, router, .. } = self;
        let pending = &mut self.pending;
        let puller = args.puller;
        if self.cached.is_none() && args.may_use_cache() {
            let is_current = puller.map.is_current(router);
            let cached = (puller.row_cache).read(
                router,
                is_current,
                args.keys,
                pending,
                &mut args.out,
                now_ns,
            );
            self.cached = cached.map(Box::new);
            // The nodes of a partial pull's misses may never answer, and so not confirm its hits.
            if let (Some(cached), Some(pending), true) =
                (&mut self.cached, &mut *pending, args.is_partial)
            {
                pending.extend(cached.take_expired_hits());
            }
        }
        self.stage = Stage::Frames;
        self.hints = None;
        let may_read = self.cached.as_ref().is_none_or(|own| !own.must_confirm);
        let shards = puller.remote_shards(router, args.options);
        shards.filter(|_| may_read).map(Wait::Reads)
    }

    fn fill_duplicates(&mut self, plan: &Plan) {
        if !self.duplicates.is_empty() {
            let failed = self.faults.as_mut().map(|faults| &mut faults.failed[..]);
            let duplicates = &plan.duplicates[self.duplicates.clone()];
            fill_duplicates_but(duplicates, failed.unwrap_or_default(), &mut self.args.out);
        }
    }

    /// Ends a pull that has all its rows, and caches them. `by_node` says if a node answered.
    #[inline]
    fn complete(&self, by_node: bool) -> Result<Step, ClientError> {
        let PullArgs { keys, out, .. } = &self.args;
        if let Some(cached) = &self.cached {
            cached.complete(keys, out, by_node);
        }
        check_missing(keys, out.statuses, self.args.options.missing)?;
        Ok(Step::Done(Ok(Vec::new())))
    }

    /// Decides about a retry. Unless a wait ends with [`Pull::retry`], the pull gives up.
    #[cold]
    fn after_failure(&mut self, now: Instant) -> Result<Option<Wait>, Refusal> {
        self.stage = Stage::GivenUp;
        let Faults { failed, causes, .. } = &mut **self.faults.get_or_insert_default();
        if let Some(refusal) = failed.iter().find_map(|failed| permanent(&failed.why)) {
            return Err(refusal.clone().of_table(&self.router.name));
        }
        (failed.iter_mut()).for_each(|failed| failed.positions.sort_unstable());
        let asked = (self.pending.as_ref()).map_or(self.args.keys.len(), Vec::len);
        if let Some(cached) = &self.cached
            && failed.iter().map(|f| f.positions.len()).sum::<usize>() < asked
        {
            cached.confirm();
        }
        if self.args.puller.cluster.is_closed() {
            (failed.iter_mut()).for_each(|failed| failed.why = NodeFault::ClientClosed);
            return Ok(None);
        }
        keep_causes(causes, failed);
        let patience = self.patience();
        if now >= self.deadline || !self.faults().backoff.failed(patience) {
            return Ok(None);
        }
        let is_withdrawn = self.failed().iter().any(is_gone)
            && !std::mem::replace(&mut self.faults().was_withdrawn, true);
        Ok(Some(if is_withdrawn {
            Wait::Successor
        } else {
            Wait::BackOff
        }))
    }

    /// How long the keys that have failed are retried.
    pub(super) fn patience(&self) -> Retry {
        let router = self.routes();
        let retries = self.failed().iter().map(|failed| {
            let is_dead = (router.nodes.get(failed.node as usize)).is_some_and(|node| node.dead);
            let has_spare = router.has_spare_for(failed.node);
            if self.args.is_partial && !has_spare && (is_dead || failed.why == NodeFault::Dead) {
                Retry::Never
            } else {
                Retry::of_copy(&failed.why, has_spare)
            }
        });
        // A partial pull retries while any failure is retryable, a full pull only while all are.
        if self.args.is_partial {
            retries.max().unwrap_or(Retry::Never)
        } else {
            retries.min().unwrap_or(Retry::Never)
        }
    }

    /// Tries the keys that have failed again with the map `fresh`, or all keys of another version.
    pub(super) fn retry(&mut self, fresh: Arc<Router>) {
        let failed = std::mem::take(&mut self.faults().failed);
        failed.iter().for_each(|own| self.count_retry(own.node));
        if failed.is_empty()
            || fresh.generation != self.router.generation
            || failed.iter().any(is_gone)
        {
            self.pending = None;
            self.cached = None;
        } else {
            let positions = failed.into_iter().flat_map(|failed| failed.positions);
            self.pending.insert(positions.collect()).sort_unstable();
        }
        if fresh.epochs != self.router.epochs {
            self.faults().backoff = Backoff::after_fail_over();
        }
        self.router = fresh;
        self.stage = Stage::Map;
    }

    /// Lists the keys that the pull could not deliver, including expired hits of the row cache.
    #[cold]
    fn give_up(&mut self) -> Outcome {
        let mut failed = std::mem::take(&mut self.faults().failed);
        let Self { args, router, .. } = self;
        let throttled: Option<Vec<_>> = failed.iter().map(|f| f.why.throttled()).collect();
        if let Some(refusals) = throttled.filter(|_| !args.is_partial) {
            return Err(refusals[0].clone().into());
        }
        if let Some(cached) = &mut self.cached {
            failed[0].positions.extend(cached.take_expired_hits());
        }
        let faults = Vec::from_iter(failed.into_iter().map(|failed| named(router, failed)));
        if !args.is_partial {
            return Err(unavailable(router.name.clone(), faults));
        }
        for &position in faults.iter().flat_map(|fault| &fault.positions) {
            args.out.statuses[position as usize] = Status::Found; // not known to be missing
        }
        check_missing(args.keys, args.out.statuses, args.options.missing).map(|()| faults)
    }
}

/// The error of a pull that failed for some keys. If every failure is a permanent refusal, the
/// error is the first of these refusals.
fn unavailable(table: String, faults: Vec<UnavailableKeys>) -> ClientError {
    let is_lasting = |why: &NodeFault| matches!(why, NodeFault::Refused(r) if !r.is_transient());
    if faults.iter().all(|fault| is_lasting(&fault.why))
        && let Some(NodeFault::Refused(first)) = faults.first().map(|fault| &fault.why)
    {
        return first.clone().into();
    }
    ClientError::Unavailable(Unavailable::new(table, faults))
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

fn is_gone(failed: &Failed) -> bool {
    matches!(
        failed.why,
        NodeFault::Refused(Refusal::GenerationGone { .. })
    )
}

/// Returns the refusal if neither a retry nor a newer map can resolve it.
pub(super) fn permanent(fault: &NodeFault) -> Option<&Refusal> {
    match fault {
        NodeFault::Refused(r) if !r.wants_new_map() && !r.is_transient() => Some(r),
        _ => None,
    }
}
