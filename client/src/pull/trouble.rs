//! Counts the pulls of a call's tables, and gathers the event of a call that is slow or fails.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mneme_proto::refusal::Refusal;

use super::stages::{Pull, Wait};
use super::{Outcome, PullArgs, Puller};
use crate::call_log::{CANCELLED, CallEvent, error_kind};
use crate::cluster::ClusterLinks;
use crate::error::ClientError;
use crate::paths::frames::links::NodeLink;

/// What a call has met so far. A healthy call has none.
pub(super) struct Trouble<'a> {
    cluster: &'a ClusterLinks,
    event: CallEvent,
}

/// What a table waits for besides its frames.
#[derive(Clone, Copy)]
pub(super) enum Waited {
    Map,
    BackOff,
    SetUp,
}

impl Waited {
    pub(super) const fn of(wait: &Wait) -> Self {
        match wait {
            Wait::Map | Wait::Successor | Wait::NewerVersion => Self::Map,
            Wait::BackOff => Self::BackOff,
            Wait::Attach(_) | Wait::Lease(_) | Wait::Reads(_) => Self::SetUp,
        }
    }
}

impl<'a> Trouble<'a> {
    fn of<'t>(own: &'t mut Option<Box<Self>>, puller: &'a Puller) -> &'t mut CallEvent {
        let (cluster, event) = (&*puller.cluster, CallEvent::default);
        let new = || Self {
            cluster,
            event: event(),
        };
        &mut own.get_or_insert_with(|| new().into()).event
    }

    /// Adds a table's wait. Tables wait side by side, so the sums may exceed the call's time.
    pub(super) fn add_wait(
        own: &mut Option<Box<Self>>,
        puller: &'a Puller,
        waited: Waited,
        time: Duration,
    ) {
        // A pull by RDMA READ always waits, and should not allocate for that.
        if time >= puller.cluster.calls.slow_after / 100 {
            let event = Self::of(own, puller);
            *match waited {
                Waited::Map => &mut event.map,
                Waited::BackOff => &mut event.back_off,
                Waited::SetUp => &mut event.set_up,
            } += time;
        }
    }

    /// Counts a table's pull that has ended. Without an outcome, its caller has given it up.
    #[inline]
    pub(super) fn count(
        own: &mut Option<Box<Self>>,
        (puller, keys): (&'a Puller, usize),
        pull: Option<&Pull<'a>>,
        outcome: Option<&Outcome>,
        took: Duration,
    ) {
        puller.counts.pulls.count(keys, took);
        if let Some(Pull { args, .. }) = pull
            && let Some(Ok(_) | Err(ClientError::Refused(Refusal::MissingKeys { .. }))) = outcome
        {
            puller.counts.count_missing(args.keys, args.out.statuses);
        }
        let has_failed = outcome.is_some_and(|own| !own.as_ref().is_ok_and(Vec::is_empty));
        if has_failed || took >= puller.cluster.calls.slow_after {
            let event = Self::of(own, puller);
            add_table(event, (puller, keys), pull, outcome, took);
        }
    }

    /// Logs the call if one of its tables was slow or has failed. `longest` is the node for which
    /// it has waited longest.
    #[cold]
    pub(super) fn log(mut self, longest: Option<(&Arc<NodeLink>, Duration)>) {
        let event = &mut self.event;
        // Unless that wait explains the call's time, a node's fault says more.
        let is_cause = |(node, waited): &(&Arc<NodeLink>, Duration)| {
            let is_other = |(own, _): &(_, _)| !Arc::ptr_eq(own, node);
            event.is_slow && *waited >= event.took / 2 || !event.node.as_ref().is_some_and(is_other)
        };
        if let Some((node, waited)) = longest.filter(is_cause) {
            event.node = Some((Arc::clone(node), waited));
        }
        if event.tables > 0 {
            self.cluster.calls.log("pull", event);
        }
    }
}

#[cold]
fn add_table(
    event: &mut CallEvent,
    (puller, keys): (&Puller, usize),
    pull: Option<&Pull<'_>>,
    outcome: Option<&Outcome>,
    took: Duration,
) {
    let error = outcome.and_then(|outcome| match outcome {
        Ok(unserved) => unserved.first().map(|_| "Unavailable".into()),
        Err(error) => Some(error_kind(error)),
    });
    let is_slow = took >= puller.cluster.calls.slow_after
        || pull.is_some_and(|pull| took >= pull.args.within);
    (puller.counts.pulls).count_trouble(is_slow, error.is_some());
    let error = error.or_else(|| outcome.is_none().then(|| CANCELLED.into()));
    if event.tables == 0 || event.error.is_none() && error.is_some() {
        event.table.clone_from(&puller.counts.name);
        event.error = error;
    }
    event.tables += 1;
    event.keys += keys;
    event.took = took;
    event.is_slow |= is_slow;
    event.attempts = event.attempts.max(pull.map_or(0, |pull| pull.attempt));
    if let Some((route, fault)) = pull.and_then(|pull| pull.faults.as_ref()?.latest.as_ref()) {
        event.node = Some((puller.cluster.nodes.to(route), Duration::ZERO));
        event.fault = Some(fault.clone());
    }
}

impl PullArgs<'_> {
    /// Counts and logs the error of a pull that a first read in place has ended.
    #[cold]
    pub(super) fn count_failure_in_place(&self, error: &ClientError) {
        self.puller.counts.pulls.count_trouble(false, true);
        let event = CallEvent {
            table: self.puller.counts.name.clone(),
            keys: self.keys.len(),
            error: Some(error_kind(error)),
            ..CallEvent::default()
        };
        self.puller.cluster.calls.log("pull", &event);
    }
}

impl Pull<'_> {
    /// Counts that a request to the node with this index is repeated.
    pub(super) fn count_retry(&self, node: u32) {
        if let Some(route) = self.router.nodes.get(node as usize) {
            let to = self.args.puller.cluster.nodes.to(route);
            to.counts.retries.fetch_add(1, Ordering::Relaxed);
        }
    }
}
