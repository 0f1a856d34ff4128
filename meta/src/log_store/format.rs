//! Bytes of one record on disk: a version, then postcard.
//!
//! ```text
//! record = version u32 LE, postcard body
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
//!   records it is its type's default. A new setting of a table is a field of `TableOptions`.
//! * Nothing is taken away, reordered or given another type: leave the old field, and add one.
//!
//! `tests/api/golden.rs` fails where one of these is missed. When a version is released, its
//! records join `golden/` (`MNEME_BLESS=1`), and the next change raises
//! `CATALOGUE_VERSION`.

use mneme_proto::since;
use mneme_proto::version::{CATALOGUE_VERSION, CATALOGUE_VERSION_FIRST};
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
    /// Too short for a version, or of a version that never was.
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
    #[error("{what} is damaged: {source}")]
    Damaged {
        /// The record.
        what: &'static str,
        /// The error from postcard.
        source: postcard::Error,
    },
    /// The value does not encode.
    #[error("{what} cannot be written: {source}")]
    Encode {
        /// The record.
        what: &'static str,
        /// The error from postcard.
        source: postcard::Error,
    },
}

/// Encodes `value` as a record of the oldest version that can hold it. `what` names it in
/// errors.
///
/// # Errors
/// [`FormatError::Encode`].
pub fn encode<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, FormatError> {
    let write = |version: u32| postcard::to_extend(value, version.to_le_bytes().to_vec());
    let written = since::writing(CATALOGUE_VERSION_FIRST, write);
    written.map_err(|source| FormatError::Encode { what, source })
}

/// Decodes a record. `what` names it in errors.
///
/// # Errors
/// [`FormatError`] for a newer or unknown version and for a damaged body.
pub fn decode<T: DeserializeOwned>(what: &'static str, record: &[u8]) -> Result<T, FormatError> {
    let split = record.split_first_chunk::<VERSION_BYTES>();
    let version = split.map_or(0, |(version, _)| u32::from_le_bytes(*version));
    check_version(what, record.len(), version)?;
    since::reading(version, || postcard::from_bytes(&record[VERSION_BYTES..]))
        .map_err(|source| FormatError::Damaged { what, source })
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
    use super::*;
    use crate::state::State;
    use crate::state::command::Command;
    use crate::state::history::HistoryChange;

    #[test]
    fn a_record_comes_back() {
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

    #[test]
    fn a_newer_record_is_refused_by_name() {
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
