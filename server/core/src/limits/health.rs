//! The times by which a node judges its disk and its links.

use std::time::Duration;

/// How often the node looks at its disk.
pub const DISK_LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the node probes its disk with a test write if no other write has completed, and how
/// often it stores the catalogue's history.
pub const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A disk hangs when it has completed neither a probe nor a write of the log for this long. With
/// the catalogue's own delay, another copy takes over within 15 s.
pub const DISK_HUNG_AFTER: Duration = Duration::from_secs(5);

/// A disk also hangs when the log has waited this long while probes complete. The log may be
/// preparing a large segment.
pub const LOG_HUNG_AFTER: Duration = Duration::from_secs(8);

/// A backup refuses its primary's messages this long after its disk counts as hung. If the
/// primary's disk hangs too, the catalogue knows by then, and lets that primary remove no copy.
pub const HUNG_BACKUP_WAIT: Duration = Duration::from_secs(2);

/// A primary that reaches none of its several backups waits this long before it has them removed.
/// The catalogue needs about five heartbeats to find out whether the backups reach each other.
pub const CUT_OFF_WAIT: Duration = Duration::from_secs(10);

/// How long an answered probe counts as proof that two nodes reach each other.
pub const PROBE_COUNTS_FOR: Duration = Duration::from_millis(1500);
