//! The messages between a primary and a backup. `docs/reference/formats.md` describes their bytes.
//! A *joiner* is a new backup that is still receiving the shard's rows.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use bytes::Bytes;
use mneme_proto::ids::{Epoch, LogIndex, ShardIndex};
use mneme_proto::refusal::Refusal;
use rkyv::{Archive, Deserialize, Serialize};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::shard::entry::{Entry, EntryId};
use crate::shard::rows::Capacity;

/// A primary's message to a backup about one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append<'a> {
    /// The shard.
    pub shard: ShardIndex,
    /// The sender's epoch. The entries may be of earlier epochs.
    pub epoch: Epoch,
    /// The entry before the first of `entries`.
    pub previous: EntryId,
    /// The sender's commit point.
    pub commit: LogIndex,
    /// The memory that the backup is asked to keep ready for later entries.
    pub wanted: Capacity,
    /// What a joiner gets beside the entries.
    pub part: CopyPart<'a>,
    /// Consecutive encoded entries. There may be none.
    pub entries: Vec<&'a [u8]>,
}

/// A part of the copy that a joiner gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyPart<'a> {
    /// No part.
    None,
    /// Asks whether the joiner has made its empty shard.
    Probe,
    /// Everything but the rows, as of the sender's commit point.
    Head(&'a [u8]),
    /// Like `Head`, for a removed copy that keeps its entries up to this index. Only the rows that
    /// have changed since then follow.
    Resume(LogIndex, &'a [u8]),
    /// Like `Probe`, and tells a removed copy that it cannot catch up.
    StartOver,
    /// Rows as of the sender's commit point.
    Rows {
        /// The cursor of the first row.
        from: u64,
        /// The cursor of the next piece, if there is one.
        next: Option<u64>,
        /// An encoded entry with the rows.
        piece: &'a [u8],
    },
}

impl CopyPart<'_> {
    /// The size of its rows.
    #[must_use]
    pub const fn row_bytes(&self) -> usize {
        match self {
            Self::Rows { piece, .. } => piece.len(),
            _ => 0,
        }
    }
}

/// How much of its shard a copy has. Later stages compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum Stage {
    /// A joiner that has nothing.
    Empty,
    /// A joiner that has the rows before this cursor.
    Rows(u64),
    /// A joiner that has all rows, and is writing them to its disk.
    Filled,
    /// The copy has everything.
    Complete,
}

/// The start of an encoded [`Append`]. The bytes of its part follow, and then each entry behind its
/// length as u64.
#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Head {
    shard: U32,
    entries: U32,
    epoch: U64,
    previous_epoch: U64,
    previous_index: U64,
    commit: U64,
    wanted_rows: U64,
    wanted_id_bytes: U64,
    /// 0 none, 1 probe, 2 head, 3 rows, 4 the last rows, 5 resume, 6 start over.
    part: U64,
    part_bytes: U64,
    from: U64,
    next: U64,
}

impl<'a> Append<'a> {
    /// Encodes the message into `out`, with `entries` instead of `self.entries`. It stops once
    /// `out` has `bytes_max` bytes, but always includes the first entry.
    pub fn write_with<'e>(
        &self,
        entries: impl Iterator<Item = &'e Entry>,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) {
        let room = bytes_max.saturating_sub(out.len());
        let parts = self.parts_with(entries.map(Entry::to_bytes), room);
        parts.iter().for_each(|part| out.extend_from_slice(part));
    }

    /// Like [`Append::write_with`], but returns the message in parts, and copies no entry.
    pub(super) fn parts_with(
        &self,
        entries: impl Iterator<Item = Bytes>,
        bytes_max: usize,
    ) -> Vec<Bytes> {
        let (part, bytes, from, next) = match self.part {
            CopyPart::None => (0, &[][..], 0, None),
            CopyPart::Probe => (1, &[][..], 0, None),
            CopyPart::Head(head) => (2, head, 0, None),
            CopyPart::Resume(base, head) => (5, head, base.0, None),
            CopyPart::StartOver => (6, &[][..], 0, None),
            CopyPart::Rows { from, next, piece } => {
                (3 + u64::from(next.is_none()), piece, from, next)
            }
        };
        let mut parts = vec![Bytes::new()];
        let mut length = size_of::<Head>() + bytes.len();
        let mut count = 0;
        for entry in entries {
            length += size_of::<U64>() + entry.len();
            let prefix = U64::new(entry.len() as u64);
            parts.extend([Bytes::copy_from_slice(prefix.as_bytes()), entry]);
            count += 1;
            if length >= bytes_max {
                break;
            }
        }
        let head = Head {
            shard: self.shard.0.into(),
            entries: U32::new(count),
            epoch: self.epoch.0.into(),
            previous_epoch: self.previous.epoch.0.into(),
            previous_index: self.previous.index.0.into(),
            commit: self.commit.0.into(),
            wanted_rows: self.wanted.rows.into(),
            wanted_id_bytes: self.wanted.id_bytes.into(),
            part: part.into(),
            part_bytes: (bytes.len() as u64).into(),
            from: from.into(),
            next: next.unwrap_or(0).into(),
        };
        parts[0] = [head.as_bytes(), bytes].concat().into();
        parts
    }

    /// Splits `bytes` into the messages that stand in them one after another. Returns `None` if
    /// they end within a message. The entries are not checked.
    #[must_use]
    pub fn parse_all(mut bytes: &'a [u8]) -> Option<Vec<Self>> {
        let mut all = Vec::new();
        while !bytes.is_empty() {
            let (head, rest) = Head::ref_from_prefix(bytes).ok()?;
            let (piece, mut rest) =
                rest.split_at_checked(head.part_bytes.get().try_into().ok()?)?;
            let from = head.from.get();
            let next = Some(head.next.get());
            let part = match head.part.get() {
                0 => CopyPart::None,
                1 => CopyPart::Probe,
                2 => CopyPart::Head(piece),
                kind @ (3 | 4) => {
                    let next = next.filter(|_| kind == 3);
                    CopyPart::Rows { from, next, piece }
                }
                5 => CopyPart::Resume(LogIndex(from), piece),
                6 => CopyPart::StartOver,
                _ => return None,
            };
            // The list grows with the bytes that are there, not with the claimed count (I-12).
            let mut entries = Vec::new();
            for _ in 0..head.entries.get() {
                let (length, behind) = U64::read_from_prefix(rest).ok()?;
                let (entry, behind) = behind.split_at_checked(length.get().try_into().ok()?)?;
                entries.push(entry);
                rest = behind;
            }
            all.push(Self {
                shard: ShardIndex(head.shard.get()),
                epoch: Epoch(head.epoch.get()),
                previous: EntryId {
                    epoch: Epoch(head.previous_epoch.get()),
                    index: LogIndex(head.previous_index.get()),
                },
                commit: LogIndex(head.commit.get()),
                wanted: Capacity {
                    rows: head.wanted_rows.get(),
                    id_bytes: head.wanted_id_bytes.get(),
                },
                part,
                entries,
            });
            bytes = rest;
        }
        Some(all)
    }

    /// The reply with this verdict.
    #[must_use]
    pub const fn reply(&self, verdict: Verdict) -> Reply {
        Reply {
            shard: self.shard,
            epoch: self.epoch,
            verdict,
            pause_us: 0,
        }
    }
}

/// A backup's answer to an [`Append`].
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct Reply {
    /// The shard.
    pub shard: ShardIndex,
    /// The epoch of the message. The reply is ignored in any other epoch.
    pub epoch: Epoch,
    /// Whether the backup accepted the message, or why not.
    pub verdict: Verdict,
    /// How long the next rows must wait for the bandwidth limit of a joiner's node.
    pub pause_us: u64,
}

/// Whether a backup accepted an [`Append`], or why not.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub enum Verdict {
    /// The backup holds the primary's log as far as the message went.
    Holds {
        /// The message's last index. The backup's own log may be longer, with other entries.
        last: LogIndex,
        /// How far the backup knows the log to be committed.
        commit: LogIndex,
        /// The memory that the backup has reserved for entries after `last`.
        granted: Capacity,
        /// Why `granted` is less than the primary asked for.
        shortage: Option<Box<Refusal>>,
        /// How much of the shard it has.
        stage: Stage,
    },
    /// The joiner has made its shard, and waits for the head of its copy.
    Empty,
    /// The backup's node is fetching the map of the message's epoch.
    Busy,
    /// The backup's node has just started, and reads the shard from its disk.
    Recovering,
    /// The backup does not take the message at present, for this reason.
    Unready(String),
    /// The backup will never hold the entries, for this reason.
    Unfit(String),
    /// The backup has committed entries that the primary lacks.
    Ahead,
    /// The joiner is a removed copy. These are its last applied entry and the uncommitted ones.
    Kept(Vec<EntryId>),
}
