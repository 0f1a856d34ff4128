//! Detects from a table's maps that it was reset or restored. A trainer thus learns that its rows
//! are gone without making a request.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::router::Router;

/// The resets of a table since this client opened it. Each is known by the number that the
/// catalogue has given it, which is the same for all clients. 0 stands for none.
#[derive(Debug, Default)]
pub(crate) struct Resets {
    last: AtomicU64,
    /// The last one that this client has asked for.
    own: AtomicU64,
}

impl Resets {
    /// Records a reset if the map `after` has a newer one than `before`. `heard` counts all resets.
    pub(super) fn follow(&self, before: &Router, after: &Router, heard: &AtomicU64) {
        if after.reset_at > before.reset_at {
            self.last.store(after.reset_at, Ordering::Relaxed);
            heard.fetch_add(1, Ordering::Release);
        }
    }

    /// This client has asked for the last reset.
    pub(crate) fn note_own(&self) {
        self.own.store(self.get()[0], Ordering::Relaxed);
    }

    /// The last reset, and this client's last.
    pub(crate) fn get(&self) -> [u64; 2] {
        [&self.last, &self.own].map(|epoch| epoch.load(Ordering::Relaxed))
    }
}
