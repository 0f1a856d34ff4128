//! Checkpoints, segments and log records that belong to no shard's journal in the data directory.
//!
//! Most of them are left over from dropped tables. But they may also be the only remains of a table
//! whose record is missing, so the log keeps them until the node knows that none of its shards is
//! missing.

use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;

use super::segments::Cut;
use super::{JournalId, Log};

/// Files that no journal has claimed. They are kept until [`Log::release_unclaimed`].
#[derive(Debug)]
pub(super) struct Unclaimed {
    pub(super) files: Vec<String>,
    /// The manifest's entries for unclaimed checkpoints.
    pub(super) checkpoints: Vec<(JournalId, LogIndex)>,
}

impl Log {
    /// Removes the files that no journal claims, and lets their records be cut off. The caller must
    /// know that every shard of the node has its journal or is gone.
    pub fn release_unclaimed(&self) {
        let Some(found) = self.found.get() else {
            return;
        };
        // The lock is held until the files are garbage, so that no renewal ends without them.
        let mut kept = lock(&self.unclaimed);
        let Some(unclaimed) = kept.take() else {
            return;
        };
        lock(&found.records).retain(|id, _| self.holds(*id));
        self.queue.state().garbage.extend(unclaimed.files);
    }

    /// Whether it keeps files or records that no journal claims.
    pub fn has_unclaimed(&self) -> bool {
        let (Some(unclaimed), Some(found)) = (&*lock(&self.unclaimed), self.found.get()) else {
            return false;
        };
        !unclaimed.files.is_empty() || lock(&found.records).keys().any(|id| !self.holds(*id))
    }

    /// Restricts `cut` so that it keeps the unclaimed checkpoints and records that have not been
    /// released yet.
    pub(super) fn sparing_unclaimed(&self, mut cut: Cut) -> Cut {
        if let (Some(unclaimed), Some(found)) = (&*lock(&self.unclaimed), self.found.get()) {
            cut.checkpoints.extend(&unclaimed.checkpoints);
            if lock(&found.records).keys().any(|id| !self.holds(*id)) {
                cut.floor = 0;
            }
        }
        cut
    }
}
