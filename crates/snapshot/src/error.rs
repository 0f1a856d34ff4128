//! Why a snapshot's files cannot be written or read.

use std::io;

use mneme_proto::conversion::Conversion;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::IS_DAMAGED;

use crate::FORMAT_VERSION_PARTS;

/// Why a snapshot's files cannot be written or read. Each error displays as one line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file system or S3 has failed.
    #[error("{file}: {cause}")]
    Io {
        /// The file, or the directory or repository.
        file: String,
        /// What failed.
        cause: io::Error,
    },
    /// A file is missing, cut off or changed.
    #[error("{file}{IS_DAMAGED}{why}")]
    Damaged {
        /// The file.
        file: String,
        /// What is wrong, and in which chunk.
        why: String,
    },
    /// A file has a format that this release does not know.
    #[error(
        "{file} was made by a newer release: it has format {found}, and this release reads up to \
         {FORMAT_VERSION_PARTS}"
    )]
    Newer {
        /// The file.
        file: String,
        /// Its format version.
        found: u16,
    },
    /// The request conflicts with the stored snapshots: for example, a name is taken or unknown.
    #[error("{0}")]
    Refused(String),
    /// A row cannot be cast or quantized.
    #[error("{0}")]
    Unfit(String),
}

impl Error {
    pub(crate) fn damaged(file: impl Into<String>, why: impl ToString) -> Self {
        let file = file.into();
        let why = why.to_string();
        Self::Damaged { file, why }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        match error {
            Error::Unfit(why) => Self::schema(Conversion::FIELD, why),
            other => Self::Snapshot {
                why: other.to_string(),
            },
        }
    }
}
