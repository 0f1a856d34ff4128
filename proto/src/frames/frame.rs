//! Data frames: fixed little-endian headers, then sections whose sizes the header gives.
//!
//! One request and one answer per QUIC stream. Every length is checked against `limits` before
//! anything is allocated (I-12); the views here borrow from the received bytes and copy nothing.
//!
//! ```text
//! frame    = FrameHeader (24 B), body (body_bytes)
//! pull     = PullHeader, PullGroup x groups, key u64 x keys
//! pulled   = PulledHeader, GroupOutcome x groups, status u8 x keys, pad to 8,
//!            row x keys (row_bytes each), refusals (rkyv, refusals_bytes), slot hints
//! push     = PushHeader, [fence u64], [lr f64], PushPart x parts, key u64 x keys, payload,
//!            string ids
//! pushed   = PushedHeader, PartOutcome x parts, refusals (rkyv, refusals_bytes)
//! load     = LoadHeader, key u64 x keys, row x keys, string ids
//! batch    = several pulls and pushes, or their answers (see `batch`)
//! fill     = bytes of values of a cache (see `cache`)
//! control  = one rkyv archive (see `control`), CRC32C in the frame header
//! ```

use std::time::Duration;

use mneme_macros::Word;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ids::Revision;
use crate::limits::{CONTROL_BODY_BYTES_MAX, FRAME_BODY_BYTES_MAX, MAX_STALENESS};
use crate::string_ids::IdList;
use crate::version::{GREETING_VERSION, WIRE_VERSION, WIRE_VERSION_MIN};

/// First bytes of every frame.
pub const FRAME_MAGIC: [u8; 4] = *b"MNEM";

/// Bytes of a [`FrameHeader`].
pub const FRAME_HEADER_BYTES: usize = size_of::<FrameHeader>();

/// The kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Client to node: read rows.
    Pull = 1,
    /// Node to client: the rows.
    Pulled = 2,
    /// Client to node: change rows.
    Push = 3,
    /// Node to client: what each part did.
    Pushed = 4,
    /// Client to node: rows of a sealed version that is being loaded.
    Load = 5,
    /// A control request or answer (rkyv).
    Control = 6,
    /// A refusal of the whole request (rkyv `Refusal`).
    Refused = 7,
    /// Between members of the catalogue: a Raft message, or the reply to one.
    Member = 8,
    /// Several pulls and pushes for one node, or their answers.
    Batch = 9,
    /// Client to node: bytes of values of a cache.
    Fill = 10,
}

impl FrameKind {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Pull,
            2 => Self::Pulled,
            3 => Self::Push,
            4 => Self::Pushed,
            5 => Self::Load,
            6 => Self::Control,
            7 => Self::Refused,
            8 => Self::Member,
            9 => Self::Batch,
            10 => Self::Fill,
            _ => return None,
        })
    }

    /// The largest body that a frame of this kind may claim.
    #[must_use]
    pub const fn body_bytes_max(self) -> u32 {
        match self {
            Self::Control | Self::Refused => CONTROL_BODY_BYTES_MAX,
            _ => FRAME_BODY_BYTES_MAX,
        }
    }
}

/// The fixed start of every frame.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct FrameHeader {
    /// [`FRAME_MAGIC`].
    pub magic: [u8; 4],
    /// The protocol version. An answer has the version of its request.
    pub version: U16,
    /// A [`FrameKind`].
    pub kind: u8,
    /// In a pull or a batch of wire 5 or later, the time that its caller still waits, as an
    /// exponent and a mantissa of 4 bits each. Otherwise 0.
    pub flags: u8,
    /// The request's number, which the answer echoes.
    pub request: U64,
    /// Bytes after this header.
    pub body_bytes: U32,
    /// CRC32C of the body for `Control` and `Refused`, and on TCP without TLS; else 0.
    pub body_crc: U32,
}

/// Why bytes are not a frame. Each names what was found and what was expected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The first bytes are not a frame's.
    #[error("not a mneme frame: it starts with {0:02x?}")]
    Magic([u8; 4]),
    /// Another version of the protocol.
    #[error("the peer speaks protocol version {theirs}, this end {ours}: upgrade the older one")]
    Version {
        /// The sender's version.
        theirs: u16,
        /// This build's version.
        ours: u16,
    },
    /// A kind that this version does not have.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// A body over its limit.
    #[error("a {kind:?} frame of {claimed} B is over the limit of {limit} B")]
    TooLarge {
        /// The frame's kind.
        kind: FrameKind,
        /// The body size that the header claims.
        claimed: u32,
        /// The largest body size allowed.
        limit: u32,
    },
    /// Sections and body length disagree, or a count is over its limit.
    #[error("malformed {what}: {why}")]
    Malformed {
        /// The frame or section.
        what: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// The body's checksum does not match.
    #[error("a frame arrived damaged: CRC32C {found:08x}, expected {expected:08x}")]
    Crc {
        /// Computed over the body.
        found: u32,
        /// As the header says.
        expected: u32,
    },
}

impl FrameHeader {
    /// A header for `body_bytes` of `kind`; the CRC is left 0.
    #[must_use]
    pub fn new(kind: FrameKind, request: u64, body_bytes: u32) -> Self {
        Self {
            magic: FRAME_MAGIC,
            version: WIRE_VERSION.into(),
            kind: kind as u8,
            flags: 0,
            request: request.into(),
            body_bytes: body_bytes.into(),
            body_crc: 0.into(),
        }
    }

    /// A header for a control or refusal body, with its CRC32C.
    #[must_use]
    pub fn checked(kind: FrameKind, request: u64, body: &[u8]) -> Self {
        let mut header = Self::new(kind, request, body.len() as u32);
        header.body_crc = crc32c::crc32c(body).into();
        header
    }

    /// Checks magic, version, kind and claimed length, in this order, without allocating.
    ///
    /// # Errors
    /// [`FrameError`] for the first check that fails. The stream cannot be used any further.
    pub fn parse(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<(Self, FrameKind), FrameError> {
        let header = Self::read_from_bytes(bytes).expect("the array has the header's size");
        if header.magic != FRAME_MAGIC {
            return Err(FrameError::Magic(header.magic));
        }
        let theirs = header.version.get();
        if !matches!(theirs, GREETING_VERSION | WIRE_VERSION_MIN..=WIRE_VERSION) {
            return Err(FrameError::Version {
                theirs,
                ours: WIRE_VERSION,
            });
        }
        let kind = FrameKind::from_byte(header.kind).ok_or(FrameError::Kind(header.kind))?;
        let claimed = header.body_bytes.get();
        let limit = kind.body_bytes_max();
        if claimed > limit {
            return Err(FrameError::TooLarge {
                kind,
                claimed,
                limit,
            });
        }
        Ok((header, kind))
    }

    /// Records how long the caller still waits, rounded down by at most a sixteenth.
    pub fn set_time_left(&mut self, left: Duration) {
        let units = (left.as_micros() / 16).clamp(17, 31 << 15) as u32;
        let exponent = units.ilog2() - 4;
        self.flags = (exponent * 16 + (units >> exponent) - 16) as u8;
    }

    /// How long the caller was still going to wait when it sent the request, if it has said so.
    /// The largest code stands for any time over 16 s.
    #[must_use]
    pub const fn time_left(&self) -> Option<Duration> {
        match self.flags as u64 {
            0 => None,
            255 => Some(Duration::MAX),
            code => Some(Duration::from_micros(
                16 * ((16 + code % 16) << (code / 16)),
            )),
        }
    }

    /// Checks a control or refusal body against the header's CRC.
    ///
    /// # Errors
    /// [`FrameError::Crc`].
    pub fn check_crc(&self, body: &[u8]) -> Result<(), FrameError> {
        let found = crc32c::crc32c(body);
        let expected = self.body_crc.get();
        if found == expected {
            Ok(())
        } else {
            Err(FrameError::Crc { found, expected })
        }
    }
}

/// What a pull does with a key that has no row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Word)]
#[repr(u8)]
pub enum Missing {
    /// Answer the table's default row, status `default`; store nothing.
    #[default]
    Default = 0,
    /// Answer zeros, status `missing`; the caller makes it an error.
    Error = 1,
    /// Insert the table's initial row if absent, status `found` (needs the write grant).
    Init = 2,
}

impl Missing {
    /// Decodes the policy from its byte on the wire.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Default),
            1 => Some(Self::Error),
            2 => Some(Self::Init),
            _ => None,
        }
    }
}

/// What a pull says of one key. No variant will be added: programs may match all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Word)]
#[repr(u8)]
pub enum Status {
    /// The key's own row.
    Found = 1,
    /// The table's default row: the key has none.
    Default = 2,
    /// The key has no row, and no default row was returned.
    Missing = 3,
}

impl Status {
    /// Decodes the status from its byte on the wire.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Found),
            2 => Some(Self::Default),
            3 => Some(Self::Missing),
            _ => None,
        }
    }
}

/// What a push does with its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Word)]
#[repr(u8)]
pub enum PushMode {
    /// One optimizer step per key. Payload: f32 x dim per key.
    Gradient = 1,
    /// Adds to the row. Payload: f32 x dim per key.
    Add = 2,
    /// Replaces the row. Payload: row_bytes per key, in the table's own dtypes.
    Assign = 3,
    /// Removes the row and its state. No payload.
    Delete = 4,
}

impl PushMode {
    /// Decodes the mode from its byte on the wire.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Gradient),
            2 => Some(Self::Add),
            3 => Some(Self::Assign),
            4 => Some(Self::Delete),
            _ => None,
        }
    }
}

/// The contents of the payload of an `assign` push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(u8)]
pub enum Assigned {
    /// Rows only. Their optimizer state is kept.
    #[default]
    Rows = 0,
    /// Each row followed by its optimizer state. In a restore, 8 B more may follow: the row's
    /// [portable usage](crate::retention::AgeClock::portable).
    RowsAndState = 1,
    /// No payload: keys without a row get their initial row. This implements `missing = init` for
    /// string ids, because pull frames do not carry the ids.
    Initial = 2,
}

/// Set in [`PullHeader::flags`]: each row is followed by its optimizer state (and, on hashed
/// rows that are not found, zeros).
pub const PULL_WITH_STATE: u8 = 1;

/// Set in [`PullHeader::flags`]: the answer ends with slot hints, all u64. For each group they are
/// the generation of its region, then the slot of each of its keys or [`NO_SLOT`].
pub const PULL_WITH_SLOTS: u8 = 2;
/// Set in [`PullHeader::flags`] of a pull of mutable rows: any copy that is recent enough may
/// answer. Nodes up to wire 4 ignore it, and answer only as primaries.
pub const PULL_FROM_ANY_COPY: u8 = 4;

/// The slot hint for a key without a row, for a dense row, and for the keys of a refused group.
pub const NO_SLOT: u64 = u64::MAX;

/// Start of a `Pull` body.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct PullHeader {
    /// The table's id.
    pub table: U64,
    /// The sealed generation that the client's map names; 0 for a mutable table (I-8).
    pub generation: U64,
    /// Shard groups that follow.
    pub groups: U32,
    /// Keys in all groups together.
    pub keys: U32,
    /// A [`Missing`].
    pub missing: u8,
    /// Any of [`PULL_WITH_STATE`], [`PULL_WITH_SLOTS`] and `PULL_FROM_ANY_COPY`.
    pub flags: u8,
    /// Reserved up to wire 4, whose nodes ignore it. From wire 5 on it has the lower 48 bits of the
    /// revision of the client's map, or 0 if the client accepts a version that was withdrawn.
    /// With `PULL_FROM_ANY_COPY` its first two bytes are the bound of staleness in milliseconds.
    pub reserved: [u8; 6],
}

impl PullHeader {
    /// A map's revision as the header carries it.
    #[inline]
    #[must_use]
    pub const fn revision_bytes(revision: Revision) -> [u8; 6] {
        let [lower @ .., _, _] = revision.0.to_le_bytes();
        lower
    }

    /// Allows an answer from any copy of mutable rows that lags by at most `bound_ms`.
    pub const fn set_max_staleness(&mut self, bound_ms: u16) {
        let [low, high] = bound_ms.to_le_bytes();
        self.flags |= PULL_FROM_ANY_COPY;
        self.reserved = [low, high, 0, 0, 0, 0];
    }

    /// The bound of staleness that a node applies. Only a plain read of mutable rows has one.
    #[inline]
    #[must_use]
    pub fn max_staleness_ms(&self) -> Option<u64> {
        let applies = self.flags == PULL_FROM_ANY_COPY
            && self.generation == 0
            && self.missing != Missing::Init as u8;
        let asked_ms = u16::from_le_bytes([self.reserved[0], self.reserved[1]]);
        applies.then(|| u64::from(asked_ms).min(MAX_STALENESS.end().as_millis() as u64))
    }

    /// Whether the header names the revision of its map, and that is older than `revision`.
    #[must_use]
    pub fn predates(&self, revision: Revision) -> bool {
        let other = Self::revision_bytes(revision);
        self.reserved != [0; 6] && self.reserved.iter().rev().lt(other.iter().rev())
    }
}

/// The keys of one shard within a pull: the next `keys` of the key section.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct PullGroup {
    /// The shard's index.
    pub shard: U32,
    /// How many keys.
    pub keys: U32,
    /// The shard's epoch in the client's map (I-3).
    pub epoch: U64,
}

/// Start of a `Pulled` body.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct PulledHeader {
    /// As in the request.
    pub groups: U32,
    /// As in the request; refused groups have statuses 0 and zero rows.
    pub keys: U32,
    /// Bytes of a row as sent, state included where it was asked for.
    pub row_bytes: U32,
    /// Bytes of the refusals archive; 0 when every group was served.
    pub refusals_bytes: U32,
}

/// The outcome of one group: served or refused.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct GroupOutcome {
    /// The shard's index.
    pub shard: U32,
    /// 0: served; n: `refusals[n - 1]` says why not.
    pub refusal: U32,
}

/// Set in [`PushHeader::flags`] of a gradient: an f64 follows the header, which is the learning
/// rate of this push.
pub const PUSH_WITH_LR: u8 = 1;

/// Set in [`PushHeader::flags`] of a delete: the outcome of each part tells which of its keys had a
/// row. A part then has at most [`BY_KEY_PART_KEYS_MAX`](crate::limits::BY_KEY_PART_KEYS_MAX) keys.
pub const PUSH_BY_KEY: u8 = 2;

/// Set in [`PushHeader::flags`] of a gradient: its payload describes [sums](crate::sums) of rows.
pub const PUSH_OF_SUMS: u8 = 4;

/// Set in [`PushHeader::flags`]: a u64 follows the header, before a learning rate. It is the last
/// [reset](crate::table_options::TableOptions::reset_at) of the table that the push may follow.
pub const PUSH_FENCED: u8 = 8;

/// Start of a `Push` body.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct PushHeader {
    /// The table's id.
    pub table: U64,
    /// Step number for optimizers with `step=caller`; else 0.
    pub step: U64,
    /// Parts that follow.
    pub parts: U32,
    /// Keys in all parts together.
    pub keys: U32,
    /// Payload bytes per key.
    pub value_bytes: U32,
    /// A [`PushMode`].
    pub mode: u8,
    /// An [`Assigned`]; 0 in other modes than `assign`.
    pub assigned: u8,
    /// Any of [`PUSH_WITH_LR`], [`PUSH_BY_KEY`], `PUSH_OF_SUMS` and [`PUSH_FENCED`].
    pub flags: u8,
    /// Reserved, 0.
    pub reserved: u8,
}

/// The header of one shard's part of a push, which covers the next `keys` keys and payloads. Keys
/// are strictly ascending, because the client merges duplicates. The part is applied atomically,
/// and exactly once for its session and sequence number.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct PushPart {
    /// The shard's index.
    pub shard: U32,
    /// How many keys.
    pub keys: U32,
    /// The shard's epoch in the client's map.
    pub epoch: U64,
    /// The session on this shard.
    pub session: U64,
    /// The part's sequence in that session.
    pub sequence: U64,
}

/// Start of a `Pushed` body.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct PushedHeader {
    /// As in the request.
    pub parts: U32,
    /// Bytes of the refusals archive; 0 when every part was applied.
    pub refusals_bytes: U32,
}

/// The outcome of one part. A repeat of the part gets the same outcome (I-2).
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct PartOutcome {
    /// The shard's index.
    pub shard: U32,
    /// 0: applied; n: `refusals[n - 1]` says why not.
    pub refusal: U32,
    /// Rows changed, inserted or removed.
    pub rows: U32,
    /// The number of keys ignored as the padding key. With [`PUSH_BY_KEY`] it is a bit mask
    /// instead: bit n is set if key n had no row.
    pub ignored: U32,
    /// The log index of the part's entry; 0 when refused.
    pub index: U64,
}

/// Start of a `Load` body: rows for one shard of a generation being loaded. Loading is idempotent:
/// `first` gives the position of the rows, so a repeat rewrites the same ones.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct LoadHeader {
    /// The table's id.
    pub table: U64,
    /// The generation being loaded.
    pub generation: U64,
    /// Index of the first row within the shard's load: its local row (dense), its slot (hashed).
    pub first: U64,
    /// The shard's index.
    pub shard: U32,
    /// Rows that follow.
    pub rows: U32,
    /// 1: a key section of `rows` u64 comes before the rows (hashed); 0: rows only (dense).
    /// [`LoadHeader::SEVERAL`]: the bodies of other load frames follow, as a [batch](crate::batch).
    pub keyed: u8,
    /// Reserved, 0.
    pub reserved: [u8; 7],
}

impl LoadHeader {
    /// Marks a frame that holds the frames of several shards. `rows` is the sum of theirs.
    pub const SEVERAL: u8 = 2;

    /// Returns what follows the header, if `body` begins a frame of several shards.
    #[must_use]
    pub fn several(body: &[u8]) -> Option<&[u8]> {
        let (header, rest) = Self::ref_from_prefix(body).ok()?;
        (header.keyed == Self::SEVERAL).then_some(rest)
    }
}

/// A parsed pull request: views into the body.
#[derive(Debug, Clone, Copy)]
pub struct PullView<'a> {
    /// The fixed header.
    pub header: &'a PullHeader,
    /// What to do with missing keys.
    pub missing: Missing,
    /// One per shard.
    pub groups: &'a [PullGroup],
    /// Keys of all groups, in order.
    pub keys: &'a [U64],
}

/// A parsed push request: views into the body.
#[derive(Debug, Clone, Copy)]
pub struct PushView<'a> {
    /// The fixed header.
    pub header: &'a PushHeader,
    /// How the payload is applied.
    pub mode: PushMode,
    /// The learning rate, if the push has its own.
    pub lr: Option<f64>,
    /// The last reset that the push may follow; `u64::MAX` if it may follow any.
    pub fence: u64,
    /// One per shard.
    pub parts: &'a [PushPart],
    /// Keys of all parts, in order.
    pub keys: &'a [U64],
    /// `value_bytes` per key, unless the header has `PUSH_OF_SUMS`.
    pub payload: &'a [u8],
    /// What the payload of an `assign` is.
    pub assigned: Assigned,
    /// The string id of each key; empty where keys are integers.
    pub ids: IdList<'a>,
}

/// A parsed answer to a pull.
#[derive(Debug, Clone, Copy)]
pub struct PulledView<'a> {
    /// The fixed header.
    pub header: &'a PulledHeader,
    /// One per group of the request.
    pub outcomes: &'a [GroupOutcome],
    /// One [`Status`] byte per key; 0 in refused groups.
    pub statuses: &'a [u8],
    /// `row_bytes` per key.
    pub rows: &'a [u8],
    /// Archive of the refusals; empty when there are none.
    pub refusals: &'a [u8],
}

/// A parsed answer to a push.
#[derive(Debug, Clone, Copy)]
pub struct PushedView<'a> {
    /// One per part of the request.
    pub outcomes: &'a [PartOutcome],
    /// Archive of the refusals; empty when there are none.
    pub refusals: &'a [u8],
}

/// Parsed rows of a load.
#[derive(Debug, Clone, Copy)]
pub struct LoadView<'a> {
    /// The fixed header.
    pub header: &'a LoadHeader,
    /// Keys, empty for dense tables.
    pub keys: &'a [U64],
    /// The rows, `row_bytes` each.
    pub rows: &'a [u8],
    /// The string id of each key; empty where keys are integers.
    pub ids: IdList<'a>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_is_rounded_down_by_at_most_a_sixteenth() {
        let mut header = FrameHeader::new(FrameKind::Pull, 1, 0);
        assert_eq!(header.time_left(), None);
        let mut carried = |us| {
            header.set_time_left(Duration::from_micros(us));
            header.time_left().expect("it was set").as_micros()
        };
        for us in (272..16_000_000).step_by(997) {
            assert!((us - us / 16..=us).contains(&(carried(us) as u64)), "{us}");
        }
        assert_eq!((carried(0), carried(20_000)), (272, 19_456));
        assert_eq!(carried(17_000_000), Duration::MAX.as_micros());
    }
}
