//! Entries of a shard's log. An entry carries effects, never requests: what each key's row and
//! state become, not what was asked. Applying one again changes nothing, and all
//! replicas that apply the same entries are equal bit for bit.
//!
//! An entry that stays in this process is never encoded. Its bytes are for other replicas and for
//! disks, which all get the same ones; `docs/reference/formats.md` describes them.

use bytes::Bytes;
use mneme_proto::ids::{Epoch, LogIndex, SessionId, TableGeneration};
use mneme_proto::limits::{FRAME_KEYS_MAX, ROW_BYTES_MAX};
use mneme_proto::retention::Usage;
use mneme_proto::string_ids::IdList;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::effects::Effects;
use super::record::{self, FormatError, Prefix};
use super::refused::Refused;
use super::session::Settled;
use crate::limits::REFUSED_TEXT_BYTES_MAX;

/// The newest version of an entry's bytes. A change of them raises it, and what was written before
/// stays readable.
pub const ENTRY_VERSION: u16 = 4;

/// The version of entries that use admission, expiry or eviction.
const VERSION_WITH_RETENTION: u16 = 3;

/// The version of entries without a commit point, which shards with one copy write.
const VERSION_WITHOUT_COMMIT: u16 = 1;

/// The version of entries with a commit point, unless they use admission, expiry or eviction.
const VERSION_WITH_COMMIT: u16 = 2;

const WHAT: &str = "log entry";

/// The id of an entry. Two copies of a shard that hold an entry with the same id have the same log
/// up to it.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize,
)]
pub struct EntryId {
    /// The epoch in which the entry was ordered.
    pub epoch: Epoch,
    /// The entry's position in the log.
    pub index: LogIndex,
}

/// One entry, with the rows that it sets or removes.
#[derive(Debug, Default)]
pub struct Entry {
    /// The epoch in which the entry was ordered. Epoch and index together identify it.
    pub epoch: Epoch,
    /// The entry's position in the log, from 1, without gaps.
    pub index: LogIndex,
    /// The shard's time when it was ordered.
    pub time_ms: u64,
    /// The primary's commit point when it ordered the entry; a recovery commits up to it. `None` if
    /// the shard had no backup, so that the entry is committed as soon as it is on disk.
    pub committed: Option<LogIndex>,
    /// What it does.
    pub body: Body,
    /// What it does to rows.
    pub effects: Effects,
}

/// What an entry does beside its effects.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Body {
    /// Nothing else: the entry inserts initial rows for keys that had none. Without rows it is the
    /// opening entry of a new primary, or records the time of an idle shard.
    #[default]
    Init,
    /// Settles a sequence of a session: the effects are those of a push part.
    Settle {
        /// The session.
        session: SessionId,
        /// The sequence.
        sequence: u64,
        /// The sequence's final outcome.
        settled: Settled,
    },
    /// Opens a session.
    Open(SessionId),
    /// Expires the sessions last used at or before `until_ms`, to make room for new ones.
    Expire {
        /// In the shard's time.
        until_ms: u64,
    },
    /// Begins a seal into this generation. No push changes rows during a seal.
    Seal(TableGeneration),
    /// Aborts the seal into this generation.
    Reopen(TableGeneration),
    /// A piece of a shard's copy: rows as they are when the log is applied up to the index. It
    /// carries the index of the last applied entry and is not itself part of the log.
    Rows,
    /// Removes rows that have outlived their time to live.
    ExpireRows,
    /// Removes rows because the table is at its limit.
    EvictRows,
    /// Gives all rows age zero.
    ResetAges {
        /// How often the table's row ages have been reset.
        resets: u32,
        /// The stamp from which ages count; 0 if the shard has no rows.
        since: u64,
    },
    /// Ends a session.
    Close(SessionId),
}

impl Body {
    pub(super) const fn is_seal(&self) -> bool {
        matches!(self, Self::Seal(_) | Self::Reopen(_))
    }
}

/// The fixed-size header of an encoded entry. Fields that the entry's kind does not use are 0.
#[derive(Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Head {
    /// The prefix's `kind` says which variant of `Body` the entry has.
    prefix: Prefix,
    epoch: U64,
    index: U64,
    time_ms: U64,
    /// The session, the load or the time that the body names.
    subject: U64,
    sequence: U64,
    /// The number of keys of a delete that had no row.
    missing: U32,
    code: U16,
    text_bytes: U16,
    rows: U32,
    row_bytes: U32,
    state_bytes: U32,
    /// 1: the rows are removed.
    removes: u8,
    /// 1 applied, 2 refused, 3 voided.
    settled: u8,
    zero: [u8; 2],
}

/// The fields that follow an entry's header in version 3 of the format.
#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Extension {
    /// The commit point, or `u64::MAX` without one.
    committed: U64,
    admitted: U32,
    refused: U32,
    /// The number of usage words (a row's age and push count): one per row, or 0.
    usages: U32,
}

impl Entry {
    /// The oldest version that can hold the entry.
    fn version(&self) -> u16 {
        let effects = &self.effects;
        let is_retention = matches!(
            self.body,
            Body::ExpireRows | Body::EvictRows | Body::ResetAges { .. }
        );
        match self.committed {
            _ if matches!(self.body, Body::Close(_)) => ENTRY_VERSION,
            _ if is_retention || !effects.usages.is_empty() => VERSION_WITH_RETENTION,
            _ if effects.admitted > 0 || effects.refused > 0 => VERSION_WITH_RETENTION,
            Some(_) => VERSION_WITH_COMMIT,
            None => VERSION_WITHOUT_COMMIT,
        }
    }

    /// The entry's epoch and index.
    #[must_use]
    pub const fn id(&self) -> EntryId {
        let Self { epoch, index, .. } = *self;
        EntryId { epoch, index }
    }

    /// Whether an encoded entry says that it removes rows. Its checksum is not verified.
    pub(crate) fn may_remove(bytes: &[u8]) -> bool {
        Head::ref_from_prefix(bytes).is_ok_and(|(head, _)| head.removes != 0)
    }

    /// The encoded entry.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes.into()
    }

    /// Appends the encoded entry to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        let version = self.version();
        let mut head = Head {
            prefix: Prefix::new(version, 0),
            epoch: self.epoch.0.into(),
            index: self.index.0.into(),
            time_ms: self.time_ms.into(),
            rows: (self.effects.len() as u32).into(),
            removes: self.effects.removes.into(),
            ..Head::default()
        };
        if !self.effects.is_empty() {
            let (row_bytes, state_bytes) = self.effects.shape();
            head.row_bytes = (row_bytes as u32).into();
            head.state_bytes = (state_bytes as u32).into();
        }
        let text = head.put_body(&self.body);
        out.reserve(size_of::<(Head, Extension)>() + text.len() + self.effects.encoded_bytes());
        out.extend_from_slice(head.as_bytes());
        let extension = Extension {
            committed: self.committed.map_or(u64::MAX, |index| index.0).into(),
            admitted: self.effects.admitted.into(),
            refused: self.effects.refused.into(),
            usages: (self.effects.usages.len() as u32).into(),
        };
        out.extend_from_slice(&extension.as_bytes()[..Extension::bytes_in(version)]);
        out.extend_from_slice(text.as_bytes());
        self.effects.write(out);
        record::seal(&mut out[start..]);
    }

    /// Decodes `bytes` into this entry, reusing its buffers.
    ///
    /// # Errors
    /// [`FormatError`]; the entry's contents are then unspecified.
    pub fn decode(&mut self, bytes: &[u8]) -> Result<(), FormatError> {
        record::check(WHAT, ENTRY_VERSION, bytes)?;
        let damaged = |why: &str| FormatError::damaged(WHAT, why);
        let short = || damaged("it is cut off");
        let (head, rest) = Head::ref_from_prefix(bytes).map_err(|_| short())?;
        let (extension, rest) =
            Extension::read(head.prefix.version.get(), rest).ok_or_else(short)?;
        self.committed = Some(LogIndex(extension.committed.get())).filter(|at| at.0 != u64::MAX);
        let text_bytes = head.text_bytes.get() as usize;
        let rows = head.rows.get() as usize;
        let row_bytes = head.row_bytes.get();
        let state_bytes = head.state_bytes.get();
        if rows > FRAME_KEYS_MAX as usize || row_bytes > ROW_BYTES_MAX {
            return Err(damaged("its rows exceed the limits of a push"));
        }
        if head.removes > 1 || head.zero != [0; 2] || text_bytes > REFUSED_TEXT_BYTES_MAX {
            return Err(damaged("its header has an invalid field"));
        }
        let removes = head.removes == 1;
        let row = if removes {
            0
        } else {
            u64::from(row_bytes) + u64::from(state_bytes)
        };
        // Nothing is allocated for more rows than there are bytes (I-12).
        let misfit = || damaged("its length does not match its rows");
        let ids_at = text_bytes + rows * (8 + row as usize);
        let (rest, ids) = rest.split_at_checked(ids_at).ok_or_else(misfit)?;
        let usages = extension.usages.get() as usize;
        let (usages, ids) = <[U64]>::ref_from_prefix_with_elems(ids, usages)
            .ok()
            .filter(|_| usages == 0 || usages == rows && !removes)
            .ok_or_else(misfit)?;
        let (text, effects) = rest.split_at(text_bytes);
        let text = std::str::from_utf8(text).map_err(|_| damaged("its text is not UTF-8"))?;
        self.body = head.body(text).ok_or_else(|| damaged("unknown kind"))?;
        self.epoch = Epoch(head.epoch.get());
        self.index = LogIndex(head.index.get());
        self.time_ms = head.time_ms.get();
        self.effects.begin(row_bytes as usize, state_bytes as usize);
        self.effects.read(rows, removes, effects);
        self.effects
            .usages
            .extend(usages.iter().map(|usage| Usage(usage.get())));
        self.effects.admitted = extension.admitted.get();
        self.effects.refused = extension.refused.get();
        if !ids.is_empty() {
            let ids = IdList::of_keys(ids, self.effects.local_keys.iter().copied());
            ids.filter(|_| !removes)
                .ok_or_else(misfit)?
                .for_each(|id| self.effects.push_id(id));
        }
        Ok(())
    }
}

impl Extension {
    /// The size of the extension in an entry of this version.
    const fn bytes_in(version: u16) -> usize {
        match version {
            VERSION_WITHOUT_COMMIT => 0,
            VERSION_WITH_COMMIT => size_of::<U64>(),
            _ => size_of::<Self>(),
        }
    }

    /// Parses the extension at the start of `bytes`, and returns it with the remaining bytes.
    fn read(version: u16, bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (own, rest) = bytes.split_at_checked(Self::bytes_in(version))?;
        let mut extension = Self {
            committed: U64::MAX_VALUE,
            ..Self::new_zeroed()
        };
        extension.as_mut_bytes()[..own.len()].copy_from_slice(own);
        Some((extension, rest))
    }
}

impl Head {
    /// Writes `body` into the header's fields, and returns the text that follows the header.
    fn put_body<'b>(&mut self, body: &'b Body) -> &'b str {
        let (kind, subject) = match body {
            Body::Init => (1, 0),
            Body::Settle {
                session, sequence, ..
            } => {
                self.sequence = (*sequence).into();
                (2, session.0)
            }
            Body::Open(session) => (3, session.0),
            Body::Expire { until_ms } => (4, *until_ms),
            Body::Seal(load) => (5, load.0),
            Body::Reopen(load) => (6, load.0),
            Body::Rows => (7, 0),
            Body::Close(session) => (11, session.0),
            Body::ExpireRows => (8, 0),
            Body::EvictRows => (9, 0),
            Body::ResetAges { resets, since } => {
                self.sequence = u64::from(*resets).into();
                (10, *since)
            }
        };
        self.prefix.kind = kind;
        self.subject = subject.into();
        let Body::Settle { settled, .. } = body else {
            return "";
        };
        self.settled = settled.code();
        match settled {
            Settled::Applied { missing } => self.missing = (*missing).into(),
            Settled::Refused(refused) => {
                self.code = refused.code.into();
                self.text_bytes = (refused.text.len() as u16).into();
                return &refused.text;
            }
            Settled::Voided => {}
        }
        ""
    }

    fn body(&self, text: &str) -> Option<Body> {
        let subject = self.subject.get();
        Some(match self.prefix.kind {
            1 => Body::Init,
            2 => Body::Settle {
                session: SessionId(subject),
                sequence: self.sequence.get(),
                settled: Settled::of(self.settled, self.missing.get(), || Refused {
                    code: self.code.get(),
                    text: text.to_owned(),
                })?,
            },
            3 => Body::Open(SessionId(subject)),
            4 => Body::Expire { until_ms: subject },
            5 => Body::Seal(TableGeneration(subject)),
            6 => Body::Reopen(TableGeneration(subject)),
            7 => Body::Rows,
            8 => Body::ExpireRows,
            9 => Body::EvictRows,
            10 => Body::ResetAges {
                resets: self.sequence.get().try_into().ok()?,
                since: subject,
            },
            11 => Body::Close(SessionId(subject)),
            _ => return None,
        })
    }
}
