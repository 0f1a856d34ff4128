//! Tells with one read whether any table of a client has switched versions during a call.

use std::sync::atomic::{AtomicU64, Ordering};

/// The lower bits of a [`Mark`] count the switches under way, and the others those that have ended.
const ENDED: u64 = 1 << 16;

/// The switches of all tables of a client.
#[derive(Debug, Default)]
pub(crate) struct Switches(AtomicU64);

/// A moment, as [`Switches`] count.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mark(u64);

impl Switches {
    #[inline]
    pub(crate) fn mark(&self) -> Mark {
        Mark(self.0.load(Ordering::SeqCst))
    }

    /// Counts the switch that `replace` makes, and returns its number.
    pub(crate) fn count(&self, replace: impl FnOnce()) -> u64 {
        self.0.fetch_add(1, Ordering::SeqCst);
        replace();
        self.0.fetch_add(ENDED - 1, Ordering::SeqCst) / ENDED + 1
    }
}

impl Mark {
    /// Whether no switch was under way at any time since `earlier`.
    #[inline]
    pub(crate) const fn is_quiet_since(self, earlier: Self) -> bool {
        self.0 == earlier.0 && self.0.is_multiple_of(ENDED)
    }

    /// Whether the switch with this number had not ended at this moment.
    pub(crate) const fn precedes(self, number: u64) -> bool {
        self.0 / ENDED < number
    }
}
