//! The shard's time: milliseconds that entries carry. It goes on from the last entry, whichever
//! host orders the next one, so that a fail-over makes no session look idle for days.

/// Converts this host's clock to the shard's time.
#[derive(Debug, Default)]
pub(super) struct ShardTime {
    /// A reading of the host's clock and the shard's time at that moment. `None` until this host
    /// orders an entry.
    began: Option<(u64, u64)>,
}

impl ShardTime {
    /// The shard's time when the host's clock says `host_ms`; `last_ms` is that of the last entry.
    pub(super) fn at(&mut self, host_ms: u64, last_ms: u64) -> u64 {
        let (began_ms, time_ms) = *self.began.get_or_insert((host_ms, last_ms));
        last_ms.max(time_ms.saturating_add(host_ms.saturating_sub(began_ms)))
    }

    /// Another host has ordered entries: time goes on from the last of them.
    pub(super) fn follow(&mut self) {
        self.began = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_goes_on_after_a_fail_over() {
        const DAY_MS: u64 = 86_400_000;
        let mut time = ShardTime::default();
        assert_eq!(time.at(9 * DAY_MS, 0), 0);
        assert_eq!(time.at(9 * DAY_MS + 50, 0), 50);
        assert_eq!(time.at(9 * DAY_MS + 20, 50), 50, "it never goes back");
        // The next primary has been up for an hour, and has seen entries up to 70.
        let mut next = ShardTime::default();
        assert_eq!(next.at(DAY_MS / 24, 70), 70);
        assert_eq!(next.at(DAY_MS / 24 + 5, 70), 75);
        // The first is primary again: the time in between is not counted twice.
        time.follow();
        assert_eq!(time.at(10 * DAY_MS, 5000), 5000);
        assert_eq!(time.at(10 * DAY_MS + 1, 5000), 5001);
    }
}
