//! The times by which a node judges its disk and its links.

use std::time::Duration;

/// How often the node looks at its disk.
pub const DISK_LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the node writes to a disk that it has not seen complete a write, and how often it
/// stores the catalogue's history.
pub const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A disk hangs when it has completed neither a probe nor a write of the log for this long. With
/// the catalogue's own delay, another copy takes over within 15 s.
pub const DISK_HUNG_AFTER: Duration = Duration::from_secs(5);

/// A disk also hangs when the log has waited this long while probes complete. The log may be
/// preparing a large segment.
pub const LOG_HUNG_AFTER: Duration = Duration::from_secs(8);

/// How much longer a backup on a hung disk lets its primary wait. A primary that shares the fault
/// has reported it by then, and the catalogue lets it remove no copy.
pub const HUNG_BACKUP_WAIT: Duration = Duration::from_secs(2);

/// How long a primary that reaches none of several backups keeps them, while the catalogue finds
/// out whether they reach each other. That takes about five heartbeats.
pub const CUT_OFF_WAIT: Duration = Duration::from_secs(10);

/// How long an answer to a probe shows that two nodes reach each other.
pub const PROBE_COUNTS_FOR: Duration = Duration::from_millis(1500);
