//! The shard's time: milliseconds that entries carry. It goes on from the last entry, whichever
//! host orders the next one, so that a fail-over makes no session look idle for days, and no row
//! ages while its shard is down.

/// Converts this host's clock to the shard's time.
#[derive(Debug, Default)]
pub(super) struct ShardTime {
    /// The latest reading of the host's clock, and the shard's time at that moment. `None` until
    /// this host orders an entry.
    latest: Option<(u64, u64)>,
}

impl ShardTime {
    /// The shard's time when the host's clock says `host_ms`; `last_ms` is that of the last entry.
    /// Of the time since the previous call, at most `gap_ms_max` counts.
    pub(super) fn at(&mut self, host_ms: u64, last_ms: u64, gap_ms_max: u64) -> u64 {
        let (read_ms, time_ms) = self.latest.get_or_insert((host_ms, last_ms));
        let gap_ms = host_ms.saturating_sub(*read_ms).min(gap_ms_max);
        *read_ms = host_ms.max(*read_ms);
        *time_ms = last_ms.max(time_ms.saturating_add(gap_ms));
        *time_ms
    }

    /// Another host has ordered entries: time goes on from the last of them.
    pub(super) fn follow(&mut self) {
        self.latest = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_goes_on_after_a_fail_over() {
        const DAY_MS: u64 = 86_400_000;
        let at = |time: &mut ShardTime, host_ms, last_ms| time.at(host_ms, last_ms, u64::MAX);
        let time = &mut ShardTime::default();
        assert_eq!(at(time, 9 * DAY_MS, 0), 0);
        assert_eq!(at(time, 9 * DAY_MS + 50, 0), 50);
        assert_eq!(at(time, 9 * DAY_MS + 20, 50), 50, "it never goes back");
        assert_eq!(at(time, 9 * DAY_MS + 60, 50), 60);
        // The next primary has been up for an hour, and has seen entries up to 70.
        let next = &mut ShardTime::default();
        assert_eq!(at(next, DAY_MS / 24, 70), 70);
        assert_eq!(at(next, DAY_MS / 24 + 5, 70), 75);
        // The first host is primary again: the time in between is not counted twice.
        time.follow();
        assert_eq!(at(time, 10 * DAY_MS, 5000), 5000);
        assert_eq!(at(time, 10 * DAY_MS + 1, 5000), 5001);
    }
}
