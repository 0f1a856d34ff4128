//! Counts the pulls of a call's tables, and gathers the event of a call that is slow or fails.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::stages::{Pull, Wait};
use super::{LATE, Outcome, PullArgs, Puller};
use crate::call_log::{CANCELLED, CallEvent, error_kind};
use crate::cluster::ClusterLinks;
use crate::error::{ClientError, NodeFault};
use crate::paths::frames::links::NodeLink;
use crate::router::NodeRoute;

/// The delays and faults of a call so far. A healthy call allocates none of this.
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
        args: &PullArgs<'a>,
        pull: Option<&Pull<'a>>,
        outcome: Option<&Outcome>,
        took: Duration,
    ) {
        let puller = args.puller;
        if !args.is_range {
            puller.counts.pulls.count(args.keys.len(), took);
        }
        let has_failed = outcome.is_some_and(|own| !own.as_ref().is_ok_and(Vec::is_empty));
        if has_failed || took >= puller.cluster.calls.slow_after {
            let error = || match outcome {
                Some(Ok(unserved)) => unserved.first().map(|_| "Unavailable".into()),
                Some(Err(error)) => Some(error_kind(error)),
                None => Some(CANCELLED.into()),
            };
            let event = Self::of(own, puller);
            add_table(event, args, has_failed, error, took);
            event.attempts = event.attempts.max(pull.map_or(1, |pull| pull.attempt));
            let latest = pull.and_then(|pull| pull.faults.as_ref()?.latest.as_ref());
            if let Some((route, why)) = latest {
                add_fault(event, puller, route, why);
            }
        }
    }

    /// Adds tables that have no rows by their deadline.
    pub(super) fn add_late<'t>(
        own: &mut Option<Box<Self>>,
        late: impl Iterator<Item = &'t PullArgs<'a>>,
        took: Duration,
    ) where
        'a: 't,
    {
        let mut late = late.peekable();
        let Some(&first) = late.peek() else { return };
        let event = Self::of(own, first.puller);
        if event.error.is_none() {
            event.error = Some("Deadline".into());
            event.table.clone_from(&first.puller.counts.name);
        }
        for args in late {
            event.tables += 1;
            event.keys += args.keys.len();
        }
        event.took = event.took.max(took);
        event.is_slow = true;
        event.attempts = event.attempts.max(1);
        let router = first.puller.map.router();
        let routes = first.options.routes(&router);
        if let Some(route) = (routes.shard(first.keys[0]).ok()).and_then(|own| routes.node(own)) {
            add_fault(event, first.puller, route, &LATE);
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

#[inline]
fn add_table(
    event: &mut CallEvent,
    args: &PullArgs<'_>,
    has_failed: bool,
    error: impl FnOnce() -> Option<String>,
    took: Duration,
) {
    let Puller {
        cluster, counts, ..
    } = args.puller;
    let is_slow = took >= cluster.calls.slow_after || took >= args.within;
    if !args.is_range {
        counts.pulls.count_trouble(is_slow, has_failed);
    }
    if event.error.is_none() {
        event.error = error();
        if event.tables == 0 || event.error.is_some() {
            event.table.clone_from(&counts.name);
        }
    }
    event.tables += 1;
    event.keys += args.keys.len();
    event.took = event.took.max(took);
    event.is_slow |= is_slow;
}

/// Names a fault in the event, unless another table has done that.
#[cold]
fn add_fault(event: &mut CallEvent, puller: &Puller, route: &Arc<NodeRoute>, why: &NodeFault) {
    if event.fault.is_none() {
        event.node = Some((puller.cluster.nodes.to(route), Duration::ZERO));
        event.fault = Some((route.name.clone(), why.clone()));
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
