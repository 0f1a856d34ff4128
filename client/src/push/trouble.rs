//! Counts a push, and logs it if it was slow or has failed.

use std::time::Instant;

use mneme_host::clock;

use super::part::Cause;
use crate::call_log::{CANCELLED, CallEvent, error_kind};
use crate::counts::TableCounts;
use crate::error::ClientError;
use crate::maps::CachedMap;

/// A running push. Dropping it counts the push, so that a cancelled one is counted too.
pub(super) struct Counted<'a> {
    counts: &'a TableCounts,
    map: &'a CachedMap,
    keys: usize,
    begun: Instant,
    deadline: Instant,
    pub(super) cause: Option<Cause>,
    /// `None` until the push ends.
    outcome: Option<Result<(), String>>,
}

impl<'a> Counted<'a> {
    pub(super) fn new(
        counts: &'a TableCounts,
        map: &'a CachedMap,
        keys: usize,
        deadline: Instant,
    ) -> Self {
        Self {
            counts,
            map,
            keys,
            begun: clock::now(),
            deadline,
            cause: None,
            outcome: None,
        }
    }

    pub(super) fn end(&mut self, error: Option<&ClientError>) {
        self.outcome = Some(error.map(error_kind).map_or(Ok(()), Err));
    }

    #[cold]
    fn log(&mut self, now: Instant, is_slow: bool) {
        let cause = self.cause.take();
        let sent = cause.as_ref().and_then(|cause| cause.sent.clone());
        let router = sent.as_ref().map(|sent| sent.router.clone());
        let router = router.unwrap_or_else(|| self.map.router());
        let route = cause.as_ref().and_then(|cause| router.node(cause.shard));
        let fault = route.zip(cause.and_then(|cause| cause.fault));
        let sent_at = sent.as_ref().map_or(now, |sent| sent.at);
        let outcome = self.outcome.take();
        let event = CallEvent {
            table: self.counts.name.clone(),
            keys: self.keys,
            took: now - self.begun,
            is_slow,
            attempts: sent.map_or(0, |sent| sent.times),
            node: route.map(|route| (self.map.cluster.nodes.to(route), now - sent_at)),
            fault: fault.map(|(route, fault)| (route.name.clone(), fault)),
            set_up: route.map(|_| sent_at - self.begun).unwrap_or_default(),
            error: outcome.map_or_else(|| Some(CANCELLED.into()), Result::err),
            ..CallEvent::default()
        };
        self.map.cluster.calls.log("push", &event);
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        let now = clock::now();
        let took = now - self.begun;
        self.counts.pushes.count(self.keys, took);
        let is_slow = took >= self.map.cluster.calls.slow_after || now >= self.deadline;
        let has_failed = matches!(self.outcome, Some(Err(_)));
        if is_slow || has_failed {
            self.counts.pushes.count_trouble(is_slow, has_failed);
            self.log(now, is_slow);
        }
    }
}
