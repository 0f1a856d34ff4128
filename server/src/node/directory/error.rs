//! Errors of a data directory, worded for an operator.

use std::io;
use std::path::{Path, PathBuf};

use mneme_proto::ids::ClusterId;

/// What goes wrong with a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    /// A file operation failed.
    #[error("{}: {source}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another process has locked the directory.
    #[error(
        "{} is in use by another node: to restart that node, stop it first; a further node needs \
         a certificate and a directory of its own",
        path.display()
    )]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// A record, or a whole directory, that cannot be used.
    #[error("{}: {why}", path.display())]
    Record {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The directory was made by a node of another cluster.
    #[error(
        "{} has tables of cluster {found:016x}, the catalogue is that of cluster {wanted:016x}: \
         give the node its own --catalogue, or another --data", path.display(), found = found.0,
        wanted = wanted.0
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The cluster that the directory belongs to.
        found: ClusterId,
        /// The catalogue's cluster.
        wanted: ClusterId,
    },
}

impl DataError {
    pub(crate) fn file(path: &Path, source: io::Error) -> Self {
        Self::File {
            path: path.to_owned(),
            source,
        }
    }

    /// Adds what to do about a record that cannot be used.
    pub(super) fn with_remedy(self, remedy: &str) -> Self {
        match self {
            Self::Record { path, why } => Self::record(&path, format!("{why}: {remedy}")),
            other => other,
        }
    }

    pub(crate) fn record(path: &Path, why: impl Into<String>) -> Self {
        Self::Record {
            path: path.to_owned(),
            why: why.into(),
        }
    }
}
