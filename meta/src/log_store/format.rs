//! Bytes of one record on disk: a version, then postcard.
//!
//! ```text
//! record = version u32 LE, from version 6 on the required tagged fields, postcard body
//! ```
//!
//! Every record carries its version, so that a log written by several releases is read record by
//! record and a newer one is refused by name instead of being misread. redb checksums its pages;
//! this format adds none of its own.
//!
//! A record has the oldest version that can hold it, from `CATALOGUE_VERSION_FIRST` on. The leader
//! proposes nothing newer until the cluster version allows it, so until then the release before
//! reads all that a member stores and sends.
//!
//! # When something is added
//!
//! Raise `CATALOGUE_VERSION` if a release writes it. Records of all earlier versions must open:
//!
//! * A new command, outcome, refusal or other variant goes to the end of its enumeration, and
//!   takes the attribute of [`mneme_proto::since`] for variants.
//! * A new field takes the attributes of [`mneme_proto::since`], with the version to come. In older
//!   records it is its type's default. A type of `proto`, such as `TableOptions`, gains a
//!   tagged field instead (`proto/src/tags.rs`).
//! * Nothing is taken away, reordered or given another type: leave the old field, and add one.
//!
//! `tests/api/golden` fails where one of these is missed. When a version is released, its
//! records join `golden/` (`MNEME_BLESS=1`), and the next change raises
//! `CATALOGUE_VERSION`.

use mneme_proto::since;
use mneme_proto::tags::{EncodeError, Section, TagError};
use mneme_proto::version::{
    CATALOGUE_VERSION, CATALOGUE_VERSION_FIRST, CATALOGUE_VERSION_TAGGED, CLUSTER_VERSION_FIFTH,
    CLUSTER_VERSION_FOURTH, CLUSTER_VERSION_SIXTH, CLUSTER_VERSION_THIRD,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Bytes of the version in front of a record.
const VERSION_BYTES: usize = size_of::<u32>();

/// Why a record of the catalogue's store is not readable, or not writable.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// Written by a newer release.
    #[error(
        "{what} is of catalogue format {found}, this build reads up to {CATALOGUE_VERSION}: \
         start the newer release again"
    )]
    Newer {
        /// The record.
        what: &'static str,
        /// Its version.
        found: u32,
    },
    /// The record is too short to hold a version, or its version is invalid.
    #[error("{what} is no catalogue record: {bytes} B, version {found}")]
    Unknown {
        /// The record.
        what: &'static str,
        /// Its length.
        bytes: usize,
        /// The version it claims, 0 if it is too short for one.
        found: u32,
    },
    /// The body does not decode.
    #[error("{what} is damaged")]
    Damaged {
        /// The record.
        what: &'static str,
    },
    /// The value does not encode.
    #[error("{what} cannot be written: {source}")]
    Encode {
        /// The record.
        what: &'static str,
        /// The error from postcard.
        source: EncodeError,
    },
}

/// Encodes `value` as a record of the oldest version that can hold it. `what` names it in
/// errors.
///
/// # Errors
/// [`FormatError::Encode`].
pub fn encode<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, FormatError> {
    let written = since::writing(CATALOGUE_VERSION_FIRST, |version| {
        let head = version.to_le_bytes().to_vec();
        let (record, section) = Section::collect(|| postcard::serialize_with_flavor(value, head));
        let mut record = record?;
        if version >= CATALOGUE_VERSION_TAGGED {
            // A member that skipped an optional field would have another state than the others.
            let required = section.without_optional().to_bytes();
            record.splice(VERSION_BYTES..VERSION_BYTES, required);
        }
        Ok(record)
    });
    written.map_err(|source| FormatError::Encode { what, source })
}

/// The cluster version from which all members can read `value`, or 0 if it fits format 5. The code
/// that answers requests refuses those that need format 5 too early.
pub(crate) fn cluster_version<T: Serialize>(value: &T) -> u32 {
    since::writing(CATALOGUE_VERSION_TAGGED - 1, |version| {
        let (_, section) = Section::collect(|| postcard::serialized_size(value));
        match version {
            ..CATALOGUE_VERSION_TAGGED => 0,
            CATALOGUE_VERSION_TAGGED => section.cluster_version().max(CLUSTER_VERSION_THIRD),
            7 => section.cluster_version().max(CLUSTER_VERSION_FOURTH),
            8 => section.cluster_version().max(CLUSTER_VERSION_FIFTH),
            _ => section.cluster_version().max(CLUSTER_VERSION_SIXTH),
        }
    })
}

/// Decodes a record. `what` names it in errors.
///
/// # Errors
/// [`FormatError`] for a newer or unknown version and for a damaged body.
pub fn decode<T: DeserializeOwned>(what: &'static str, record: &[u8]) -> Result<T, FormatError> {
    let split = record.split_first_chunk::<VERSION_BYTES>();
    let version = split.map_or(0, |(version, _)| u32::from_le_bytes(*version));
    check_version(what, record.len(), version)?;
    let decoded = since::reading(version, || {
        let (section, body) = if version >= CATALOGUE_VERSION_TAGGED {
            Section::split(&record[VERSION_BYTES..])?
        } else {
            (Section::default(), &record[VERSION_BYTES..])
        };
        section.supply(|| Ok(postcard::from_bytes(body)?))
    });
    decoded.map_err(|error| match error {
        TagError::Damaged => FormatError::Damaged { what },
        // An unknown required field makes the record one of the next format, at least.
        TagError::Unknown(_) => FormatError::Newer {
            what,
            found: CATALOGUE_VERSION + 1,
        },
    })
}

/// Refuses a version that this release cannot read. `bytes` is the length of the record.
pub(super) fn check_version(
    what: &'static str,
    bytes: usize,
    version: u32,
) -> Result<(), FormatError> {
    match version {
        1..=CATALOGUE_VERSION => Ok(()),
        found if found > CATALOGUE_VERSION => Err(FormatError::Newer { what, found }),
        found => Err(FormatError::Unknown { what, bytes, found }),
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::tags::Tag;

    use super::*;
    use crate::state::State;
    use crate::state::command::Command;
    use crate::state::history::HistoryChange;

    #[test]
    fn a_record_round_trips() {
        let record = encode("pair", &(7u64, "x".to_string())).unwrap();
        assert_eq!(record[..4], CATALOGUE_VERSION_FIRST.to_le_bytes());
        let (number, text): (u64, String) = decode("pair", &record).unwrap();
        assert_eq!((number, text.as_str()), (7, "x"));
    }

    /// Release 0.3.0 reads all that a member stores and sends until the cluster has version 2.
    #[test]
    fn a_record_has_the_oldest_format_that_holds_it() {
        let format = |record: &[u8]| record[0];
        let mut state = State::default();
        let leads = Command::History(HistoryChange::Leads(7));
        state.apply(Command::History(HistoryChange::Found(1.into(), 2)));
        assert_eq!(format(&encode("x", &state).unwrap()), 4);
        assert_eq!(format(&encode("x", &[&leads]).unwrap()), 5);
        state.apply(leads);
        let record = encode("x", &state).unwrap();
        assert_eq!(format(&record), 5);
        assert_eq!(decode::<State>("x", &record).unwrap(), state);
    }

    /// A later form of a `u64`.
    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Later(
        u64,
        #[serde(with = "Tag::<60_000, 3>")] u8,
        #[serde(with = "Tag::<60_001>")] u8,
    );

    #[test]
    fn only_a_required_field_is_stored_and_needs_the_third_cluster_version() {
        let optional = Later(7, 0, 9);
        assert_eq!(cluster_version(&optional), 0);
        assert_eq!(encode("x", &optional).unwrap(), encode("x", &7u64).unwrap());

        let required = [optional, Later(7, 8, 9)];
        assert_eq!(cluster_version(&required), 3);
        let record = encode("x", &required).unwrap();
        assert_eq!(record[0], 6);
        let read: [Later; 2] = decode("x", &record).unwrap();
        assert_eq!(read, [Later(7, 0, 0), Later(7, 8, 0)]);
        let unknown = decode::<[u64; 2]>("x", &record).unwrap_err();
        assert_contains!(unknown, "start the newer release again");
    }

    #[test]
    fn the_error_for_a_newer_record_names_its_format() {
        let mut record = encode("a log entry", &7u64).unwrap();
        record[..4].copy_from_slice(&(CATALOGUE_VERSION + 1).to_le_bytes());
        let error = decode::<u64>("a log entry", &record).unwrap_err();
        assert!(
            matches!(error, FormatError::Newer { found, .. } if found == CATALOGUE_VERSION + 1)
        );
        let named = format!(
            "a log entry is of catalogue format {}",
            CATALOGUE_VERSION + 1
        );
        assert!(error.to_string().starts_with(&named), "{error}");
    }

    #[test]
    fn short_and_damaged_records_are_errors() {
        assert!(matches!(
            decode::<u64>("x", &[1, 0]),
            Err(FormatError::Unknown { bytes: 2, .. })
        ));
        let record = encode("x", &"text".to_string()).unwrap();
        assert!(matches!(
            decode::<String>("x", &record[..6]),
            Err(FormatError::Damaged { .. })
        ));
    }
}
