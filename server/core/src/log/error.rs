//! Errors of the log's files, worded for an operator.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mneme_proto::readable;
use mneme_proto::refusal::Refusal;

use crate::shard::Unfit;

/// Why the log, or one shard's part of it, cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LogError {
    /// A file operation failed.
    #[error("{}: {source}", path.display())]
    File {
        /// The file or folder.
        path: PathBuf,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// A file does not hold what was written to it.
    #[error("{}, record at byte {offset}: {why}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where the record begins.
        offset: u64,
        /// What is wrong with it.
        why: String,
    },
    /// A new file does not fit.
    #[error(
        "the disk of {} is full: {asked} B asked, {free} B free ({} asked, {} free)",
        path.display(),
        readable::bytes(*asked),
        readable::bytes(*free)
    )]
    Full {
        /// The folder.
        path: PathBuf,
        /// The size of the file plus the reserve that must stay free.
        asked: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// The rows do not fit the node's memory.
    #[error(transparent)]
    Memory(Refusal),
    /// The node stops, or the shard is gone.
    #[error("it was interrupted")]
    Interrupted,
}

impl LogError {
    /// The error of an operation on the file at `path`.
    pub fn file(path: &Path, source: io::Error) -> Self {
        Self::File {
            path: path.to_owned(),
            source: Arc::new(source),
        }
    }

    pub(super) fn damaged(path: &Path, offset: u64, why: impl Display) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            offset,
            why: why.to_string(),
        }
    }

    /// The error for rows that a shard has rejected: for lack of memory, or else as `damaged`.
    pub(super) fn of_unfit(unfit: Unfit, damaged: impl FnOnce(Unfit) -> Self) -> Self {
        match unfit {
            Unfit::Room(refusal) => Self::Memory(refusal),
            other => damaged(other),
        }
    }

    /// The error for a file or folder that is readable but has invalid contents.
    pub fn invalid(path: &Path, why: impl Display) -> Self {
        let source = io::Error::new(io::ErrorKind::InvalidData, why.to_string());
        Self::file(path, source)
    }

    /// Whether files are missing, damaged or out of date, so that a restart alone does not help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::File { source, .. } => source.kind() == io::ErrorKind::InvalidData,
            other => matches!(other, Self::Damaged { .. }),
        }
    }

    /// What an operator should do about a shard that is out of service for this reason.
    #[must_use]
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Damaged { .. } => "restore the file and start the node again",
            Self::Memory(_) => "start the node with more --memory",
            _ => "check the disk and start the node again",
        }
    }
}

impl From<LogError> for Refusal {
    fn from(error: LogError) -> Self {
        Self::unavailable(error.to_string())
    }
}
