//! What a primary knows of one backup: how much of the log it holds, how much memory it has ready,
//! and for how long it has not answered.

use std::time::Duration;

use mneme_proto::ids::{LogIndex, NodeId};
use mneme_proto::refusal::Refusal;

use crate::limits::{
    BACKUP_BUSY, BACKUP_IDLE_SILENCE, BACKUP_LOOK_INTERVAL, BACKUP_REMOVALS_SILENCE,
    BACKUP_SILENCE, BACKUP_STALL, BACKUP_START_SILENCE, JOINER_STALL, RETRY_PAUSE,
};
use crate::shard::rows::Capacity;

/// Why a primary wants a backup removed from its set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Removal {
    /// The catalogue says that the backup's node has lost the copy.
    #[error("its node has lost it")]
    Gone {
        /// Whether the copy was on disk, so that its node may hold it again.
        may_return: bool,
    },
    /// The backup cannot hold the log, for this reason.
    #[error("{0}")]
    Unfit(String),
    /// The lease of the backup's node is over.
    #[error("its node is dead")]
    Dead,
    /// The backup does not answer, or refuses for this reason.
    #[error("{}", .0.as_deref().unwrap_or("it does not answer"))]
    Silent(Option<String>),
    /// The backup's node answers, but confirms no entry.
    #[error("its node answers, but confirms no entry")]
    Stalled,
}

impl Removal {
    /// Whether waiting cannot bring the backup back.
    pub(super) const fn is_final(&self) -> bool {
        matches!(self, Self::Gone { may_return: false } | Self::Unfit(_))
    }
}

/// The state of a request for more memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum MemoryRequest {
    #[default]
    No,
    Due,
    Sent,
}

/// One backup in one epoch.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) node: NodeId,
    /// Whether this is a new copy that is still being filled and not yet in the replica set.
    pub(super) is_joiner: bool,
    /// The last entry that the backup has confirmed in this epoch.
    pub(super) confirmed: LogIndex,
    /// The commit point that the backup knows.
    pub(super) told: LogIndex,
    /// The memory that the backup has reserved for entries after `confirmed`.
    pub(super) granted: Capacity,
    /// Why the backup granted less than was wanted, and when.
    pub(super) shortage: Option<(Refusal, u64)>,
    pub(super) asking: MemoryRequest,
    /// Why the backup cannot answer according to the catalogue: it is gone, or its node is dead.
    pub(super) absence: Option<Removal>,
    /// Why the backup is overdue, as of the last check.
    pub(super) removal: Option<Removal>,
    pub(super) silence: Silence,
}

/// For how long a backup has owed an answer. Time is added up check by check, so that a primary
/// that was paused does not blame its backups for the pause.
#[derive(Debug, Default)]
pub(super) struct Silence {
    checked_ms: Option<u64>,
    /// The time without a sign of life.
    unheard: Duration,
    /// The part of `unheard` in which a request waited.
    unheard_awaited: Duration,
    /// The time without a confirmation in which a request waited.
    stalled: Duration,
    /// Whether the backup has said that it is applying a new map, which may take a long time.
    pub(super) is_busy: bool,
    /// Why the backup last refused a message.
    refusal: Option<String>,
    /// The time since then.
    refusal_age: Duration,
    /// The part of `refusal_age` in which another answer was due. A message is repeated at once
    /// while a request waits, and else after a pause.
    since_refusal: Duration,
}

impl Silence {
    /// Notes a sign of life that confirms nothing.
    pub(super) const fn note_alive(&mut self) {
        self.unheard = Duration::ZERO;
        self.unheard_awaited = Duration::ZERO;
    }

    /// Notes a refusal. It shows that the link works, but does not delay the backup's removal.
    pub(super) fn note_refusal(&mut self, why: String) {
        self.refusal = Some(why);
        self.refusal_age = Duration::ZERO;
        self.since_refusal = Duration::ZERO;
    }

    /// Whether the backup has owed an answer for `BACKUP_IDLE_SILENCE`, the longest timeout.
    pub(super) fn is_too_long(&self) -> bool {
        self.unheard.max(self.stalled) >= BACKUP_IDLE_SILENCE
    }

    /// Whether rows that are due for removal have waited long enough for the backup.
    pub(super) fn delays_removals(&self) -> bool {
        self.unheard >= BACKUP_REMOVALS_SILENCE
    }

    /// For how long the backup has given no sign of life, not even a refusal, if that is long
    /// enough to suspect the link.
    pub(super) fn unreached_for(&self) -> Option<Duration> {
        let time = match self.refusal {
            Some(_) => self.since_refusal.min(self.unheard),
            None => self.unheard,
        };
        (time >= BACKUP_SILENCE / 4).then_some(time)
    }

    fn add(&mut self, now_ms: u64, is_awaited: bool) {
        let checked_ms = self.checked_ms.replace(now_ms).unwrap_or(now_ms);
        let passed = Duration::from_millis(now_ms.saturating_sub(checked_ms));
        let passed = passed.min(2 * BACKUP_LOOK_INTERVAL);
        self.unheard += passed;
        self.refusal_age += passed;
        if is_awaited {
            self.unheard_awaited += passed;
            self.stalled += passed;
        }
        if is_awaited || self.refusal_age > 2 * RETRY_PAUSE[1] {
            self.since_refusal += passed;
        }
    }
}

impl Progress {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            ..Self::default()
        }
    }

    /// Updates how long the backup has owed an answer, and sets `removal` if it is overdue. The
    /// timeout is much longer while no request waits, so that a node that is restarted in a quiet
    /// moment keeps its copies.
    pub(super) fn check_silence(&mut self, now_ms: u64, is_awaited: bool, is_starting: bool) {
        let silence = &mut self.silence;
        silence.add(now_ms, is_awaited);
        let may_be_starting = is_starting && silence.unheard < BACKUP_START_SILENCE;
        let stall = if self.is_joiner {
            JOINER_STALL
        } else if silence.is_busy {
            BACKUP_BUSY
        } else {
            BACKUP_STALL
        };
        let is_silent = silence.unheard_awaited >= BACKUP_SILENCE;
        let removal = if may_be_starting {
            None
        } else if is_awaited && self.absence.is_some() {
            self.absence.clone()
        } else if is_silent && is_awaited || silence.unheard >= BACKUP_IDLE_SILENCE {
            let is_reached = silence.unreached_for().is_none();
            let why = silence.refusal.clone().filter(|_| is_reached);
            Some(Removal::Silent(why))
        } else if silence.stalled >= stall && is_awaited {
            Some(Removal::Stalled)
        } else {
            // An overdue backup stays overdue between requests, until it gives a sign of life.
            self.removal.clone().filter(|_| is_silent)
        };
        self.removal = self.removal.take().filter(Removal::is_final).or(removal);
    }

    /// Notes that the backup owes nothing, or has just confirmed a message.
    pub(super) fn reset_silence(&mut self) {
        self.silence = Silence::default();
        self.removal.take_if(|removal| !removal.is_final());
    }
}
