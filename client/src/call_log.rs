//! The log event of a slow or failed call. It contains no key, id or row.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_proto::codec::kind_of;

use crate::error::{ClientError, NodeFault};
use crate::limits::CALLS_LOGGED_EVERY;
use crate::log_queue::{CALLS_TARGET, LogLimit};
use crate::paths::frames::links::NodeLink;

/// Which calls of a client are logged.
#[derive(Debug)]
pub(crate) struct CallLog {
    pub(crate) slow_after: Duration,
    /// Separate rate limits for quick failures and for slow calls, so that neither hides the other.
    limits: Mutex<[LogLimit; 2]>,
}

/// What is known of a slow or failed call.
#[derive(Debug, Default)]
pub(crate) struct CallEvent {
    /// The first table that was slow or has failed, the number of such tables, and their keys.
    pub(crate) table: String,
    pub(crate) tables: usize,
    pub(crate) keys: usize,
    pub(crate) took: Duration,
    pub(crate) is_slow: bool,
    /// The kind of error, unless the call has succeeded.
    pub(crate) error: Option<String>,
    pub(crate) attempts: u32,
    /// The node for which it waited longest, and for how long.
    pub(crate) node: Option<(Arc<NodeLink>, Duration)>,
    /// The latest fault of a request, with its node.
    pub(crate) fault: Option<(Arc<str>, NodeFault)>,
    /// The time spent waiting for a map, in back-off, and for any other set-up before a request.
    pub(crate) map: Duration,
    pub(crate) back_off: Duration,
    pub(crate) set_up: Duration,
}

impl CallLog {
    pub(crate) fn new(slow_after: Duration) -> Self {
        let limits = Mutex::default();
        Self { slow_after, limits }
    }

    /// Logs a pull or a push, as `kind` says, unless another was logged a moment ago.
    #[cold]
    pub(crate) fn log(&self, kind: &str, event: &CallEvent) {
        let node = event.node.as_ref().map(|(node, _)| node);
        if let Some(node) = node.filter(|_| event.is_slow) {
            node.counts.slow_calls.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(left_out) = self.admit(event.is_slow) {
            Self::write(kind, event, left_out);
        }
    }

    /// As [`CallLog::log`] for a call that has failed at once. Its event is made only if needed.
    #[inline]
    pub(crate) fn log_quick(&self, kind: &str, event: impl FnOnce() -> CallEvent) {
        if let Some(left_out) = self.admit(false) {
            Self::write(kind, &event(), left_out);
        }
    }

    /// The number of calls that were left out, if this one is logged.
    fn admit(&self, is_slow: bool) -> Option<u64> {
        lock(&self.limits)[usize::from(is_slow)].admit_at_rate(clock::now(), CALLS_LOGGED_EVERY, 1)
    }

    fn write(kind: &str, event: &CallEvent, left_out: u64) {
        let node = event.node.as_ref().map(|(node, _)| node);
        let ms = |time: Duration| (!time.is_zero()).then(|| time.as_micros() as f64 / 1e3);
        let how = event.error.as_ref().map_or("was slow", |_| "failed");
        tracing::info!(
            target: CALLS_TARGET,
            table = event.table,
            tables = (event.tables > 1).then_some(event.tables),
            keys = event.keys,
            took_ms = ms(event.took),
            node = node.map(|node| &*node.route.name),
            path = node.and_then(|node| node.counts.path()),
            node_ms = event.node.as_ref().and_then(|(_, waited)| ms(*waited)),
            map_ms = ms(event.map),
            back_off_ms = ms(event.back_off),
            set_up_ms = ms(event.set_up),
            attempts = event.attempts,
            fault = event.fault.as_ref().map(|(node, why)| fault_text(node, why)),
            error = event.error,
            left_out = (left_out > 0).then_some(left_out),
            "a {kind} {how}"
        );
    }
}

/// The error of a call that its caller has given up.
pub(crate) const CANCELLED: &str = "Cancelled";

/// The kind of an error. Its message may name keys.
pub(crate) fn error_kind(error: &ClientError) -> String {
    match error {
        ClientError::Refused(refusal) => kind_of(refusal),
        _ if error.is_deadline() => "Deadline".into(),
        other => kind_of(other),
    }
}

/// Describes a fault. A refusal may name keys, so only its kind is given.
fn fault_text(node: &str, fault: &NodeFault) -> String {
    match fault {
        NodeFault::Refused(refusal) => format!("node '{node}' refused: {}", kind_of(refusal)),
        other => format!("node '{node}': {other}"),
    }
}
