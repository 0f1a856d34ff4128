//! Decides whether a node's disk hangs. It does no I/O, and counts time in checks, so that a
//! process that was paused does not blame its disk.

use std::time::Duration;

use mneme_proto::health::Sickness;

use crate::limits::{DISK_HUNG_AFTER, DISK_LOOK_INTERVAL, HUNG_BACKUP_WAIT, LOG_HUNG_AFTER};

/// The disk's health, apart from the faults that the write-ahead log reports itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskHealth {
    /// The fault, with a line for the operator.
    pub fault: Option<(Sickness, String)>,
    /// Whether the disk has hung for so long that this node's backups refuse messages.
    pub(crate) gives_up: bool,
}

impl DiskHealth {
    /// Whether the disk's fault is that it does not answer.
    pub const fn hangs(&self) -> bool {
        matches!(self.fault, Some((Sickness::DiskHung, _)))
    }
}

/// How long writes have been waiting.
#[derive(Debug, Default)]
pub struct Stalls {
    probe: Duration,
    log: Duration,
}

impl Stalls {
    /// Updates the stall times at a periodic check, and returns the disk's health. `probed` is the
    /// last test write's fault, if any. A disk that completes any log write is slow, not hung.
    pub fn check(
        &mut self,
        probe_waits: bool,
        log_waits: bool,
        has_synced: bool,
        probed: Option<&(Sickness, String)>,
    ) -> DiskHealth {
        for (stall, waits) in [(&mut self.probe, probe_waits), (&mut self.log, log_waits)] {
            *stall = (*stall + DISK_LOOK_INTERVAL) * u32::from(waits && !has_synced);
        }
        let probe = self.probe.checked_sub(DISK_HUNG_AFTER);
        let Some(hung_for) = probe.max(self.log.checked_sub(LOG_HUNG_AFTER)) else {
            let fault = probed.cloned();
            let gives_up = false;
            return DiskHealth { fault, gives_up };
        };
        let what = "the disk under its --data hangs: it completes no write";
        DiskHealth {
            fault: Some((Sickness::DiskHung, what.into())),
            gives_up: hung_for >= HUNG_BACKUP_WAIT,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The health after `time`, during which the writes that `waits` selects are stalled.
    fn after(stalls: &mut Stalls, time: Duration, waits: (bool, bool)) -> DiskHealth {
        let looks = 0..time.as_millis() / DISK_LOOK_INTERVAL.as_millis();
        let all = looks.map(|_| stalls.check(waits.0, waits.1, false, None));
        all.fold(DiskHealth::default(), |_, last| last)
    }

    #[test]
    fn a_disk_hangs_when_it_completes_nothing() {
        let (stalls, both) = (&mut Stalls::default(), (true, true));
        assert!(!after(stalls, DISK_HUNG_AFTER - DISK_LOOK_INTERVAL, both).hangs());
        let hung = after(stalls, DISK_LOOK_INTERVAL, both);
        assert!(hung.hangs() && !hung.gives_up);
        assert!(after(stalls, HUNG_BACKUP_WAIT, both).gives_up);
        assert!(!stalls.check(false, false, false, None).hangs());
        assert!(after(stalls, LOG_HUNG_AFTER, (false, true)).hangs());
    }

    #[test]
    fn a_slow_disk_does_not_hang() {
        let stalls = &mut Stalls::default();
        for _ in 0..10 {
            assert!(!after(stalls, DISK_HUNG_AFTER / 2, (true, true)).hangs());
            stalls.check(true, true, true, None);
        }
    }
}
