//! A copy of a shard, from which a new replica starts. First comes its *head*, which holds
//! everything but the rows: the log's position, the shard's time, seals and sessions. The rows
//! follow in entries of their own kind, interleaved with the log's new entries.
//!
//! Entries hold the rows' new values, so it is harmless if a piece of rows already reflects entries
//! that the copy applies after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_memory::Slot;
use mneme_proto::ids::{Epoch, LogIndex};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::effects::Effects;
use super::entry::Body;
use super::record::{self, FormatError, Prefix};
use super::refused::Refused;
use super::retention::Retained;
use super::rows::Rows;
use super::rules::TableRules;
use super::session::{Session, Sessions, Settled};
use super::work::Work;
use super::{Applied, Shard, Unfit};
use crate::limits::REFUSED_TEXT_BYTES_MAX;

/// The newest version of a head's bytes.
pub const COPY_VERSION: u16 = 2;

/// The format version of shards that have never used admission, expiry or eviction.
const VERSION_WITHOUT_RETENTION: u16 = 1;

const WHAT: &str = "copy of a shard";

#[derive(Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Head {
    prefix: Prefix,
    epoch: U64,
    index: U64,
    time_ms: U64,
    seals: U32,
    sessions: U32,
    notes: U32,
    zero: U32,
}

#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct SessionRecord {
    id: U64,
    last: U64,
    codes: [U64; 2],
    used_ms: U64,
}

#[derive(Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct NoteRecord {
    session: U64,
    sequence: U64,
    missing: U32,
    code: U16,
    text_bytes: U16,
    settled: u8,
    zero: [u8; 7],
}

/// The shard's ages and counts of removals, which follow the `Head` in version 2.
#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RetentionRecord {
    age_resets: U32,
    zero: U32,
    since: U64,
    counts: [U64; 4],
}

impl From<&Retained> for RetentionRecord {
    fn from(retained: &Retained) -> Self {
        Self {
            age_resets: retained.age_resets.into(),
            zero: 0.into(),
            since: retained.since.into(),
            counts: retained.counts.named().map(|(_, count)| count.into()),
        }
    }
}

impl From<&RetentionRecord> for Retained {
    fn from(record: &RetentionRecord) -> Self {
        Self {
            age_resets: record.age_resets.get(),
            since: record.since.get(),
            counts: record.counts.map(U64::get).into(),
        }
    }
}

impl Applied {
    /// Appends the encoded state to `out`. Equal states give equal bytes.
    fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        let (sessions, notes) = self.sessions.parts();
        let version = if self.retained == Retained::default() {
            VERSION_WITHOUT_RETENTION
        } else {
            COPY_VERSION
        };
        let head = Head {
            prefix: Prefix::new(version, 0),
            epoch: self.epoch.0.into(),
            index: self.index.0.into(),
            time_ms: self.time_ms.into(),
            seals: (self.seals.len() as u32).into(),
            sessions: (sessions.len() as u32).into(),
            notes: (notes.len() as u32).into(),
            zero: 0.into(),
        };
        out.extend_from_slice(head.as_bytes());
        if version != VERSION_WITHOUT_RETENTION {
            out.extend_from_slice(RetentionRecord::from(&self.retained).as_bytes());
        }
        out.extend(self.seals.iter().flat_map(|load| load.0.to_le_bytes()));
        for (id, session) in sessions {
            let record = SessionRecord {
                id: id.into(),
                last: session.last.into(),
                codes: session.codes.map(U64::new),
                used_ms: session.used_ms.into(),
            };
            out.extend_from_slice(record.as_bytes());
        }
        for ((session, sequence), settled) in notes {
            let mut record = NoteRecord {
                session: (*session).into(),
                sequence: (*sequence).into(),
                settled: settled.code(),
                ..NoteRecord::default()
            };
            let mut text = "";
            match settled {
                Settled::Applied { missing } => record.missing = (*missing).into(),
                Settled::Refused(refused) => {
                    record.code = refused.code.into();
                    record.text_bytes = (refused.text.len() as u16).into();
                    text = &refused.text;
                }
                Settled::Voided => {}
            }
            out.extend_from_slice(record.as_bytes());
            out.extend_from_slice(text.as_bytes());
        }
        record::seal(&mut out[start..]);
    }

    fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        record::check(WHAT, COPY_VERSION, bytes)?;
        let damaged = |why: &str| FormatError::damaged(WHAT, why);
        let short = || damaged("it is cut off");
        let (head, mut rest) = Head::ref_from_prefix(bytes).map_err(|_| short())?;
        let mut retained = Retained::default();
        if head.prefix.version != VERSION_WITHOUT_RETENTION {
            let (record, more) = RetentionRecord::ref_from_prefix(rest).map_err(|_| short())?;
            retained = record.into();
            rest = more;
        }
        // The slices are borrowed, not copied, so a false count allocates nothing (I-12).
        let (seals, rest) = <[U64]>::ref_from_prefix_with_elems(rest, head.seals.get() as usize)
            .map_err(|_| short())?;
        let (sessions, mut rest) =
            <[SessionRecord]>::ref_from_prefix_with_elems(rest, head.sessions.get() as usize)
                .map_err(|_| short())?;
        let mut notes = BTreeMap::new();
        for _ in 0..head.notes.get() {
            let (note, more) = NoteRecord::ref_from_prefix(rest).map_err(|_| short())?;
            let text = more.split_at_checked(note.text_bytes.get() as usize);
            let (text, more) = text.ok_or_else(short)?;
            let text = std::str::from_utf8(text).map_err(|_| damaged("a text is not UTF-8"))?;
            let settled = Settled::of(note.settled, note.missing.get(), || Refused {
                code: note.code.get(),
                text: text.to_owned(),
            });
            let settled = settled.filter(|_| text.len() <= REFUSED_TEXT_BYTES_MAX);
            let settled = settled.ok_or_else(|| damaged("a sequence's outcome is invalid"))?;
            notes.insert((note.session.get(), note.sequence.get()), settled);
            rest = more;
        }
        if !rest.is_empty() || head.zero.get() != 0 {
            return Err(damaged("it has trailing bytes, or a reserved field is set"));
        }
        let session = |record: &SessionRecord| {
            let session = Session {
                last: record.last.get(),
                codes: record.codes.map(U64::get),
                used_ms: record.used_ms.get(),
            };
            (record.id.get(), session)
        };
        Ok(Self {
            epoch: Epoch(head.epoch.get()),
            index: LogIndex(head.index.get()),
            time_ms: head.time_ms.get(),
            seals: seals.iter().map(|load| load.get().into()).collect(),
            sessions: Sessions::of_parts(sessions.iter().map(session), notes),
            retained,
        })
    }
}

impl<R: Rows> Shard<R> {
    /// Encodes the head of a copy, as of the last applied entry, into `out`.
    pub fn copy_head(&self, out: &mut Vec<u8>) {
        self.applied.encode(out);
    }

    /// Appends the head of a copy that starts without push sessions and without seals.
    pub fn copy_head_without_sessions(&self, out: &mut Vec<u8>) {
        let head = Applied {
            seals: Vec::new(),
            sessions: Sessions::default(),
            ..self.applied
        };
        head.encode(out);
    }

    /// Fills `work.entry` with the next piece of a copy: up to `most` rows from `cursor`, which
    /// starts at 0. Returns the next cursor, or `None` after the last row.
    pub fn copy_rows(&self, cursor: u64, most: usize, work: &mut Work) -> Option<u64> {
        let effects = self.begin_piece(work);
        let next = self.add_rows(cursor, most, effects);
        self.add_usages(effects);
        next
    }

    pub(super) fn begin_piece<'w>(&self, work: &'w mut Work) -> &'w mut Effects {
        work.begin(&self.rules);
        let entry = &mut work.entry;
        entry.epoch = self.applied.epoch;
        entry.index = self.applied.index;
        entry.time_ms = self.applied.time_ms;
        entry.body = Body::Rows;
        &mut entry.effects
    }

    pub(super) fn add_rows(&self, cursor: u64, most: usize, effects: &mut Effects) -> Option<u64> {
        self.rows
            .each_from(cursor, most, &mut |local_key, row, state| {
                effects.push(local_key, row, state);
                if let Some(id) = self.rows.ids().get(local_key) {
                    effects.push_id(id);
                }
            })
    }

    /// The slot of each local key that has a row.
    pub(super) fn slots_of(&self, local_keys: &[u64]) -> Vec<Option<Slot>> {
        let mut slots = Vec::new();
        self.rows.locate_each(local_keys, &mut slots);
        slots
    }

    pub(super) fn add_usages(&self, effects: &mut Effects) {
        if self.rows.usage_bytes() > 0 {
            let slots = self.slots_of(&effects.local_keys).into_iter().flatten();
            (effects.usages).extend(slots.map(|slot| self.rows.usage(slot)));
        }
    }

    /// Creates a shard from a copy's head. `rows` must be empty, or hold a dense shard's initial
    /// rows.
    ///
    /// # Errors
    /// [`FormatError`]: the head is damaged or of an unknown version.
    pub fn of_copy(
        rules: Arc<TableRules>,
        shard: u32,
        head: &[u8],
        rows: R,
    ) -> Result<Self, FormatError> {
        let applied = Applied::decode(head)?;
        let mut joined = Self::new(rules, shard, applied.epoch, rows);
        joined.applied = applied;
        Ok(joined)
    }

    /// Makes a shard that has had no entry begin with a copy's head. It stays at its own epoch.
    ///
    /// # Errors
    /// [`FormatError`]: the head is damaged or of an unknown version.
    pub fn take_head(&mut self, head: &[u8]) -> Result<(), FormatError> {
        self.applied = Applied::decode(head)?;
        Ok(())
    }

    /// Removes the rows that replaying `work.entry` will set or remove anyway. A copy made during
    /// pushes may hold rows that never existed together. Removing these first keeps the copy from
    /// ever having more rows than the original shard had.
    pub fn clear_for(&mut self, work: &Work) {
        for local_key in &work.entry.effects.local_keys {
            self.rows.remove(*local_key);
            self.rows.ids_mut().remove(*local_key);
        }
    }

    /// Stores the batch of copied rows in `work.entry`. Batches arrive in order with the log's
    /// entries, so a batch that is older than the last applied entry is refused.
    ///
    /// # Errors
    /// [`Unfit`]; no row is changed.
    pub fn take_rows(&mut self, work: &mut Work) -> Result<(), Unfit> {
        if work.entry.body != Body::Rows || work.entry.index < self.applied.index {
            return Err(Unfit::Order {
                expected: self.applied.index,
                found: work.entry.index,
            });
        }
        self.admit(work)?;
        work.entry.effects.apply(&mut self.rows);
        Ok(())
    }

    /// Sets or removes the rows of `work.entry`, whatever its position in the log. It is for a
    /// shard that is salvaged from damaged files; sessions and seals are left out.
    pub(crate) fn take_effects(&mut self, work: &mut Work) -> Result<(), Unfit> {
        self.admit(work)?;
        // The rows' timestamps must not lie in the future.
        self.applied.time_ms = self.applied.time_ms.max(work.entry.time_ms);
        work.entry.effects.apply(&mut self.rows);
        Ok(())
    }

    /// Makes `index` the last entry of a shard that has had none.
    pub(crate) fn skip_to(&mut self, index: LogIndex) {
        self.applied.index = index;
    }
}

/// The last entry that a copy with this head has applied.
pub(crate) fn index_of_head(head: &[u8]) -> Result<LogIndex, FormatError> {
    Applied::decode(head).map(|applied| applied.index)
}

/// The fuzz target for the decoder of a copy's head.
pub(super) fn decode_any(bytes: &[u8]) {
    if let Ok(applied) = Applied::decode(bytes) {
        let mut again = Vec::new();
        applied.encode(&mut again);
        assert!(
            Applied::decode(&again).is_ok(),
            "what was read can be written"
        );
    }
}
