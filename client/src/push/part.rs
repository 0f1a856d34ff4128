//! A push as it is sent, and its parts: the keys of one shard, which take effect atomically.

use std::sync::Arc;
use std::time::Instant;

use mneme_proto::frame::{PushMode, PushPart};
use mneme_proto::ids::SessionId;

use super::merge::{Merged, PartKeys};
use crate::error::{Fate, NodeFault};
use crate::limits::{COALESCE_KEYS_MAX, COALESCED_FRAME_BYTES, SUMS_EXPANSION_MAX};
use crate::options::PathChoice;
use crate::router::Router;

/// What all parts of a push share. It never changes, so a retry sends the same bytes (I-10).
#[derive(Debug)]
pub(crate) struct Push {
    pub(crate) merged: Merged,
    pub(crate) mode: PushMode,
    pub(crate) step: u64,
    pub(crate) lr: Option<f64>,
    pub(crate) fence: Option<u64>,
    pub(crate) path: PathChoice,
}

impl Push {
    /// Whether it may wait for the pushes of other callers, and travel with them.
    pub(super) fn is_small(&self) -> bool {
        let Merged { keys, values, .. } = &self.merged;
        keys.len() / 8 <= COALESCE_KEYS_MAX
            && values.len() as u64 <= COALESCED_FRAME_BYTES / 2
            && !self.merged.has_sums()
    }

    /// Whether parts of both pushes may be sent in one frame, which has one header.
    pub(super) fn shares_frames_with(&self, other: &Self) -> bool {
        let header = |push: &Self| (push.mode, push.step, push.merged.value_bytes, push.path);
        header(self) == header(other)
            && self.is_small() == other.is_small()
            && !(self.merged.has_sums() || other.merged.has_sums())
            && self.lr == other.lr
            && self.fence == other.fence
            && self.merged.by_key == other.merged.by_key
            && self.merged.assigned == other.merged.assigned
    }
}

/// One part of a push. Clones share the push's keys and values.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) push: Arc<Push>,
    /// The part's index among the push's parts.
    pub(super) index: usize,
    shard: u32,
    keys: u32,
    frame_bytes: usize,
}

impl Part {
    #[inline]
    pub(super) fn of(push: &Arc<Push>, index: usize) -> Self {
        let PartKeys {
            shard,
            keys,
            ids,
            terms,
        } = &push.merged.parts[index];
        let mut rows_bytes = keys.len() * (8 + push.merged.value_bytes);
        if !terms.is_empty() {
            rows_bytes /= SUMS_EXPANSION_MAX;
        }
        Self {
            push: push.clone(),
            index,
            shard: *shard,
            keys: keys.len() as u32,
            frame_bytes: size_of::<PushPart>() + rows_bytes + ids.len(),
        }
    }

    pub(super) fn ranges(&self) -> &PartKeys {
        &self.push.merged.parts[self.index]
    }

    pub(super) const fn shard(&self) -> u32 {
        self.shard
    }

    /// The number of its keys.
    pub(super) const fn keys(&self) -> usize {
        self.keys as usize
    }

    /// The bytes that it adds to a frame.
    pub(super) const fn frame_bytes(&self) -> usize {
        self.frame_bytes
    }

    /// The part's keys, ascending.
    pub(super) fn key_values(&self) -> impl ExactSizeIterator<Item = u64> {
        let keys = &self.push.merged.keys.as_chunks().0[self.ranges().keys.clone()];
        keys.iter().copied().map(u64::from_le_bytes)
    }

    /// Whether `next` comes directly after it in the same push.
    pub(super) fn is_followed_by(&self, next: &Self) -> bool {
        self.index + 1 == next.index && Arc::ptr_eq(&self.push, &next.push)
    }
}

/// The identity under which a shard applies a part at most once (I-2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Sequence {
    pub(super) session: SessionId,
    pub(super) number: u64,
}

/// What a shard reports of a part that it applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Applied {
    /// Rows changed, inserted or removed.
    pub(super) rows: u32,
    /// The count of ignored padding keys. For `delete_each`, a bit mask of the keys without a row.
    pub(super) ignored: u32,
}

/// What became of a part.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Outcome {
    pub(super) fate: Fate,
    /// Keys of an applied part that were ignored.
    pub(super) ignored: u32,
}

/// How a push has ended.
#[derive(Debug)]
pub(super) struct Finished {
    /// One for each part.
    pub(super) outcomes: Vec<Outcome>,
    pub(super) cause: Option<Cause>,
}

/// The part that explains why a push was slow or has failed.
#[derive(Debug)]
pub(super) struct Cause {
    pub(super) shard: u32,
    pub(super) sent: Option<Sent>,
    pub(super) fault: Option<NodeFault>,
}

/// When and by which map a part was first sent, and how often.
#[derive(Debug, Clone)]
pub(super) struct Sent {
    pub(super) at: Instant,
    pub(super) router: Arc<Router>,
    pub(super) times: u32,
}

impl Outcome {
    pub(super) const fn is_applied(&self) -> bool {
        matches!(self.fate, Fate::Applied { .. })
    }

    pub(super) const fn is_in_doubt(&self) -> bool {
        matches!(self.fate, Fate::InDoubt(_))
    }
}

impl From<Applied> for Outcome {
    fn from(Applied { rows, ignored }: Applied) -> Self {
        let fate = Fate::Applied { rows };
        Self { fate, ignored }
    }
}

impl From<Fate> for Outcome {
    fn from(fate: Fate) -> Self {
        Self { fate, ignored: 0 }
    }
}
