//! The record of the failures that a cache's calls return as misses.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use mneme_host::sync::lock;

use crate::error::NodeFault;

/// The last message of each kind of failure.
#[derive(Debug, Default)]
pub(super) struct LastFailures(Mutex<BTreeMap<&'static str, String>>);

impl LastFailures {
    pub(super) fn all(&self) -> MutexGuard<'_, BTreeMap<&'static str, String>> {
        lock(&self.0)
    }

    pub(super) fn note(&self, kind: &'static str, message: impl Into<String>) {
        self.all().insert(kind, message.into());
    }

    pub(super) fn note_node(&self, node: &str, why: &NodeFault) {
        let kind = match why {
            NodeFault::Dead => {
                let message = format!("node '{node}' is dead: see `mneme node list`");
                return self.note("dead", message);
            }
            NodeFault::Deadline(_) => "deadline",
            NodeFault::Unreachable(_) | NodeFault::Lost(_) => "unreachable",
            _ if why.throttled().is_some() => "throttled",
            _ => "unavailable",
        };
        self.note(kind, format!("node '{node}': {why}"));
    }
}
