//! Every bound of the reports, with its reason.

use std::time::Duration;

/// The longest table list for which nodes are asked for exact row counts. A longer list shows the
/// counts from heartbeats, which are up to three seconds old.
pub const TABLES_COUNTED_MAX: usize = 32;

/// The most groups of shard moves that a text report lists.
pub const MOVE_GROUPS_SHOWN: usize = 20;

/// The most lines printed about access that remains after a revocation. JSON output has all.
pub(crate) const REMAINING_LISTED_MAX: usize = 10;

/// How long a description waits for nodes to say when a table was last used.
pub const LAST_USE_WAIT: Duration = Duration::from_secs(1);
