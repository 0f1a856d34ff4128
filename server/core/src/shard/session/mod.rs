//! Push sessions of one shard: what makes a push take effect exactly once (I-2).
//!
//! A session numbers its pushes to the shard 1, 2, 3, ... without gaps. They may arrive in any
//! order, since each travels on a stream of its own, but none may run [`SESSION_WINDOW`] or more
//! ahead of the lowest that is not settled. A sequence is *settled* once, by an entry that applied
//! it, refused it or voided it.
//!
//! A client sends a sequence only when it has the answers to all that are [`SESSION_WINDOW`] or
//! more below it, so a repeat is always one of the last [`SESSION_WINDOW`]. Two bits record the
//! outcome of each. The rest of the answer to a repeat can be derived from the repeated request,
//! except for two things, which are stored as *notes*: why a push was refused, and how many keys of
//! a delete had no row.
//!
//! There is no I/O or clock here: time is passed in as the shard's milliseconds. Sessions change
//! only when an entry is applied, so that every replica has the same sessions.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use mneme_host::limit;
use mneme_proto::ids::SessionId;
use mneme_proto::limits::SESSION_WINDOW;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use super::Shard;
use super::refused::Refused;
use super::rows::Rows;
use crate::limits::{
    SESSION_BYTES, SESSION_IDLE_MS_MIN, SESSION_NOTE_BYTES, SESSION_NOTES_BYTES_MAX,
    SESSIONS_BYTES_MAX, SESSIONS_EXPIRED_PART,
};

// A `u64` has one bit for each sequence of the window.
const _: () = assert!(SESSION_WINDOW == u64::BITS as u64);

/// What became of one push part, as its client is told.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The part was applied.
    Applied {
        /// The index up to which the shard's log is applied: that of the push's entry, or possibly
        /// a later one in the answer to a repeat.
        index: u64,
        /// Rows changed, inserted or removed.
        rows: u32,
        /// Keys ignored: the padding key. A delete by key has a bit for each key without a row.
        ignored: u32,
    },
    /// The part was refused after it had been ordered; a repeat gets the same refusal.
    Refused(Box<Refusal>),
    /// The session gave the part up before it arrived.
    Voided,
}

/// The final outcome of a sequence, as its log entry records it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settled {
    /// A push that was applied.
    Applied {
        /// How many keys of a delete had no row, or a bit mask of them if the client asked which.
        missing: u32,
    },
    /// A push that was refused and changed nothing.
    Refused(Refused),
    /// The client gave the sequence up, so nothing was pushed.
    Voided,
}

impl Settled {
    /// The outcome's two-bit code. 0 stands for a sequence that is not settled.
    pub(super) const fn code(&self) -> u8 {
        match self {
            Self::Applied { .. } => 1,
            Self::Refused(_) => 2,
            Self::Voided => 3,
        }
    }

    /// The inverse of `code`. Returns `None` for 0.
    pub(super) fn of(code: u8, missing: u32, refused: impl FnOnce() -> Refused) -> Option<Self> {
        match code {
            1 => Some(Self::Applied { missing }),
            2 => Some(Self::Refused(refused())),
            3 => Some(Self::Voided),
            _ => None,
        }
    }

    /// Whether the outcome has details that its code does not hold, and so needs a note.
    const fn is_noted(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::Applied { missing: 1.. })
    }

    fn note_bytes(&self) -> u64 {
        let text = match self {
            Self::Refused(refused) => refused.text.len(),
            _ => 0,
        };
        SESSION_NOTE_BYTES + text as u64
    }
}

/// The state of a sequence in its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SequenceState {
    /// Not settled, within the window: it may be ordered.
    Fresh,
    /// Already settled, with this outcome.
    Settled(Settled),
    /// So far below the window that its outcome is not kept; no client repeats it.
    Forgotten,
    /// Too far ahead of the lowest unsettled sequence, which the variant holds.
    Ahead(u64),
}

/// One session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Session {
    /// The highest settled sequence; 0 before the first.
    pub(super) last: u64,
    /// Bit n of the two words holds the two bits of the [`Settled::code`] of sequence `last - n`.
    /// All lower sequences are settled.
    pub(super) codes: [u64; 2],
    /// When it was last used.
    pub(super) used_ms: u64,
}

impl Session {
    /// The code of sequence `last - below`.
    fn code(&self, below: u64) -> u8 {
        let bit = |codes: u64| (codes >> below & 1) as u8;
        bit(self.codes[0]) | bit(self.codes[1]) << 1
    }

    /// The lowest sequence that is not settled.
    fn lowest_open(&self) -> u64 {
        // Sequences begin with 1.
        let there = u64::MAX >> (SESSION_WINDOW - self.last.clamp(1, SESSION_WINDOW));
        match there & !(self.codes[0] | self.codes[1]) {
            _ if self.last == 0 => 1,
            0 => self.last + 1,
            open => self.last - u64::from(open.ilog2()),
        }
    }

    fn settle(&mut self, sequence: u64, code: u8) {
        if let Some(above) = sequence.checked_sub(self.last) {
            let shifted = |codes: u64| codes.checked_shl(above.min(SESSION_WINDOW) as u32);
            self.codes = self.codes.map(|codes| shifted(codes).unwrap_or(0));
            self.last = sequence;
        }
        let below = self.last - sequence;
        if below < SESSION_WINDOW {
            for (bit, codes) in self.codes.iter_mut().enumerate() {
                *codes = *codes & !(1 << below) | u64::from(code >> bit & 1) << below;
            }
        }
    }
}

/// The outcomes whose details do not fit into their codes, by session and sequence.
pub(super) type Notes = BTreeMap<(u64, u64), Settled>;

/// The sessions of one shard.
#[derive(Debug, Default)]
pub struct Sessions {
    by_id: FxHashMap<u64, Session>,
    notes: Notes,
    notes_bytes: u64,
    /// No session can expire before this time. This is not replicated state: it only avoids a scan
    /// of all sessions.
    busy_until_ms: u64,
    /// Whether the node has no room for further notes. This is not replicated either.
    drops_notes: bool,
}

impl<R: Rows> Shard<R> {
    /// Whether any session has been idle for `idle_ms`.
    pub(crate) fn has_idle_session(&mut self, idle_ms: u64, now_ms: u64) -> bool {
        let since_ms = self.time_at(now_ms).checked_sub(idle_ms);
        let mut sessions = self.applied.sessions.by_id.values();
        sessions.any(|session| Some(session.used_ms) <= since_ms)
    }

    /// Sets whether the details of further outcomes are kept for repeats.
    pub(crate) const fn keep_notes(&mut self, keeps: bool) {
        self.applied.sessions.drops_notes = !keeps;
    }
}

impl Sessions {
    /// How many are open.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The bytes that the sessions and their notes count towards their limits.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.by_id.len() as u64 * SESSION_BYTES + self.notes_bytes
    }

    /// The part of [`Sessions::bytes`] that the notes take.
    pub(crate) const fn notes_bytes(&self) -> u64 {
        self.notes_bytes
    }

    /// Whether none is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether `session` is open.
    #[must_use]
    pub fn contains(&self, session: SessionId) -> bool {
        self.by_id.contains_key(&session.0)
    }

    /// When `session` was last used, if it is open.
    #[must_use]
    pub fn used_ms(&self, session: SessionId) -> Option<u64> {
        self.by_id.get(&session.0).map(|s| s.used_ms)
    }

    /// Returns `Ok(None)` if another session fits. Otherwise returns a cut-off time: the sessions
    /// last used at or before it must expire first. It selects a fixed fraction of the sessions,
    /// those idle longest, but none that was used recently.
    ///
    /// # Errors
    /// [`Refusal::Limit`] if no session has been idle for long enough.
    pub fn to_expire(&mut self, now_ms: u64) -> Result<Option<u64>, Refusal> {
        let used = self.by_id.len() as u64 * SESSION_BYTES;
        if used + SESSION_BYTES <= limit!(SESSIONS_BYTES_MAX) {
            return Ok(None);
        }
        if now_ms >= self.busy_until_ms {
            let mut times: Vec<u64> = self.by_id.values().map(|s| s.used_ms).collect();
            let part = times.len() / SESSIONS_EXPIRED_PART;
            let (older, until, _) = times.select_nth_unstable(part);
            let oldest = older.iter().min().unwrap_or(until);
            if let Some(idle) = now_ms.checked_sub(limit!(SESSION_IDLE_MS_MIN))
                && *oldest <= idle
            {
                mneme_host::reached("a push session expired to make room");
                return Ok(Some(idle.min(*until)));
            }
            self.busy_until_ms = oldest + limit!(SESSION_IDLE_MS_MIN);
        }
        Err(Refusal::Limit {
            what: "bytes of a shard's push sessions".into(),
            asked: SESSION_BYTES,
            used,
            limit: limit!(SESSIONS_BYTES_MAX),
        })
    }

    /// The state of `sequence`, or `None` if the session is unknown.
    #[must_use]
    pub fn standing(&self, session: SessionId, sequence: u64) -> Option<SequenceState> {
        let s = self.by_id.get(&session.0)?;
        let Some(below) = s.last.checked_sub(sequence) else {
            let lowest = s.lowest_open();
            return Some(match sequence - lowest {
                0..SESSION_WINDOW => SequenceState::Fresh,
                _ => SequenceState::Ahead(lowest),
            });
        };
        if below >= SESSION_WINDOW || sequence == 0 {
            return Some(SequenceState::Forgotten);
        }
        let note = || self.notes.get(&(session.0, sequence)).cloned();
        let settled = Settled::of(s.code(below), 0, Refused::without_reason);
        Some(match settled {
            None => SequenceState::Fresh,
            Some(settled @ Settled::Voided) => SequenceState::Settled(settled),
            Some(settled) => SequenceState::Settled(note().unwrap_or(settled)),
        })
    }

    /// Applies the entry that opened `session`.
    pub(super) fn open(&mut self, session: SessionId, now_ms: u64) {
        let opened = Session {
            used_ms: now_ms,
            ..Session::default()
        };
        self.by_id.insert(session.0, opened);
    }

    /// Applies the entry that ended `session`.
    pub(super) fn close(&mut self, session: SessionId) {
        self.by_id.remove(&session.0);
        self.by_id.shrink_to(2 * self.by_id.len());
        self.forget((session.0, 0)..=(session.0, u64::MAX));
    }

    /// Applies the entry that expires the sessions last used at or before `until_ms`.
    pub(super) fn expire(&mut self, until_ms: u64) {
        self.by_id.retain(|_, s| s.used_ms > until_ms);
        self.by_id.shrink_to_fit();
        let by_id = &self.by_id;
        self.notes.retain(|(id, _), _| by_id.contains_key(id));
        self.notes_bytes = self.notes.values().map(Settled::note_bytes).sum();
    }

    /// Applies the entry that settled `sequence`.
    pub(super) fn settle(
        &mut self,
        session: SessionId,
        sequence: u64,
        settled: &Settled,
        now_ms: u64,
    ) {
        let Some(s) = self.by_id.get_mut(&session.0) else {
            return;
        };
        s.used_ms = s.used_ms.max(now_ms);
        s.settle(sequence, settled.code());
        let forgotten = s.last.saturating_sub(SESSION_WINDOW);
        if !self.notes.is_empty() {
            self.forget((session.0, 0)..=(session.0, forgotten));
            self.forget((session.0, sequence)..=(session.0, sequence));
        }
        let bytes = settled.note_bytes();
        let has_room = !self.drops_notes && self.notes_bytes + bytes <= SESSION_NOTES_BYTES_MAX;
        if settled.is_noted() && has_room {
            self.notes_bytes += bytes;
            self.notes.insert((session.0, sequence), settled.clone());
        }
    }

    fn forget(&mut self, notes: RangeInclusive<(u64, u64)>) {
        while let Some((&key, _)) = self.notes.range(notes.clone()).next() {
            let note = self.notes.remove(&key);
            self.notes_bytes -= note.as_ref().map_or(0, Settled::note_bytes);
        }
    }

    /// All sessions sorted by id, and all notes, for encoding a copy of the shard.
    pub(super) fn parts(&self) -> (Vec<(u64, Session)>, &Notes) {
        let mut sessions: Vec<_> = self.by_id.iter().map(|(id, s)| (*id, *s)).collect();
        sessions.sort_unstable_by_key(|(id, _)| *id);
        (sessions, &self.notes)
    }

    /// The inverse of `parts`.
    pub(super) fn of_parts(sessions: impl Iterator<Item = (u64, Session)>, notes: Notes) -> Self {
        Self {
            by_id: sessions.collect(),
            notes_bytes: notes.values().map(Settled::note_bytes).sum(),
            notes,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests;
