//! The prefix that encoded entries and shard copies share: a version, which is checked first, and a
//! checksum of the whole record.

use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Why a record cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The record has a format version that this release does not know.
    #[error("a {what} of version {found}; this release reads up to {known}: upgrade mneme")]
    Version {
        /// The kind of record that was expected.
        what: &'static str,
        /// Its version.
        found: u16,
        /// The newest that is known.
        known: u16,
    },
    /// The record is corrupt.
    #[error("a damaged {what}: {why}")]
    Damaged {
        /// The kind of record that was expected.
        what: &'static str,
        /// What is wrong.
        why: String,
    },
}

impl FormatError {
    pub(super) fn damaged(what: &'static str, why: &str) -> Self {
        let why = why.to_owned();
        Self::Damaged { what, why }
    }
}

/// Bytes at a record's start that hold its version and the checksum of all of it.
pub const PREFIX_BYTES: usize = size_of::<Prefix>();

/// The first 8 bytes.
#[derive(Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct Prefix {
    pub(super) version: U16,
    pub(super) kind: u8,
    zero: u8,
    /// CRC32C over all other bytes.
    crc: U32,
}

impl Prefix {
    pub(super) fn new(version: u16, kind: u8) -> Self {
        Self {
            version: version.into(),
            kind,
            ..Self::default()
        }
    }
}

fn crc(bytes: &[u8]) -> u32 {
    let (prefix, rest) = bytes.split_at(size_of::<Prefix>());
    crc32c::crc32c_append(crc32c::crc32c(&prefix[..4]), rest)
}

/// Writes the checksum into a completely encoded record.
pub(super) fn seal(record: &mut [u8]) {
    let crc = crc(record).to_le_bytes();
    record[4..8].copy_from_slice(&crc);
}

/// Checks version and checksum.
pub(super) fn check(what: &'static str, known: u16, record: &[u8]) -> Result<(), FormatError> {
    let Ok((prefix, _)) = Prefix::ref_from_prefix(record) else {
        return Err(FormatError::damaged(what, "it is cut off"));
    };
    let found = prefix.version.get();
    if found == 0 || found > known {
        return Err(FormatError::Version { what, found, known });
    }
    if prefix.crc.get() != crc(record) {
        return Err(FormatError::damaged(what, "its checksum is wrong"));
    }
    if prefix.zero != 0 {
        return Err(FormatError::damaged(what, "a reserved field is not zero"));
    }
    Ok(())
}
