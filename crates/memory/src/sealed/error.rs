//! The errors of sealing a shard, and of its files.

use std::io;
use std::path::{Path, PathBuf};

use mneme_proto::ids::{ClusterId, ShardId};

use crate::layout::header::HeaderError;
use crate::pool::PoolError;

/// Why rows were rejected, or a shard could not be sealed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// Rows beyond the shard's end. None of them was written.
    #[error("rows {first}..{first}+{count} are out of range: the shard has rows 0..{rows}")]
    OutOfRange {
        /// The index of the first row given.
        first: u64,
        /// The number of rows given.
        count: u64,
        /// Rows of the shard.
        rows: u64,
    },
    /// The number of keys is wrong (a dense shard takes none, a hashed one takes one per row), or
    /// the bytes are not whole rows. No row was written.
    #[error("{what}: got {got}, expected {expected}")]
    Shape {
        /// The quantity that is wrong.
        what: &'static str,
        /// The amount given.
        got: usize,
        /// The amount required.
        expected: usize,
    },
    /// Rows are missing.
    #[error("{missing} of {rows} rows were not loaded, the first of them is row {first}")]
    Incomplete {
        /// The number of missing rows.
        missing: u64,
        /// Rows of the shard.
        rows: u64,
        /// The index of the first missing row.
        first: u64,
    },
    /// A key was loaded twice.
    #[error("key {key} was loaded twice: as rows {first} and {second} of the shard's load")]
    DuplicateKey {
        /// The key.
        key: u64,
        /// The index of the first row with the key.
        first: u64,
        /// The index of the second row with the key.
        second: u64,
    },
    /// The file of a shard on disk cannot be written.
    #[error("the node's disk cannot store the rows: {0}")]
    Disk(String),
    /// The system has refused pages that the pool had reserved.
    #[error("the node's memory cannot hold the rows: {0}")]
    Memory(String),
}

impl From<io::Error> for SealError {
    fn from(error: io::Error) -> Self {
        Self::Disk(error.to_string())
    }
}

/// Why a sealed shard was not saved or loaded.
#[derive(Debug, thiserror::Error)]
pub enum SealedFileError {
    /// A system call failed.
    #[error("{call} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        call: &'static str,
        /// The file or directory concerned.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Not a sealed shard's file, or its header page is damaged.
    #[error("{}: {source}", path.display())]
    Header {
        /// The file.
        path: PathBuf,
        /// What is wrong with its header page.
        source: HeaderError,
    },
    /// Written by a newer version.
    #[error(
        "{}: made by a newer version: format {found}, this build reads up to {known}",
        path.display()
    )]
    Version {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest version that this build reads.
        known: u32,
    },
    /// The head is damaged or contradicts itself.
    #[error("{}: {why}", path.display())]
    Head {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The file is shorter or longer than its head says.
    #[error(
        "{}: has {found} bytes, {expected} are needed; chunk {chunk} is the first affected",
        path.display()
    )]
    Length {
        /// The file.
        path: PathBuf,
        /// The file's length in bytes.
        found: u64,
        /// The length that the head implies.
        expected: u64,
        /// The first 64 MiB chunk that is not whole.
        chunk: u64,
    },
    /// A chunk's bytes are not those that were sealed.
    #[error(
        "{}: chunk {chunk} is damaged: its CRC32C is {computed:08x}, {expected:08x} was sealed",
        path.display()
    )]
    Chunk {
        /// The file.
        path: PathBuf,
        /// Which 64 MiB chunk, from 0.
        chunk: u64,
        /// The CRC recorded at sealing.
        expected: u32,
        /// The CRC of the chunk's bytes.
        computed: u32,
    },
    /// The file is another shard's.
    #[error("{}: holds shard {found} of cluster {cluster}, expected {expected}", path.display())]
    OtherShard {
        /// The file.
        path: PathBuf,
        /// The shard in the file.
        found: ShardId,
        /// The cluster in the file.
        cluster: ClusterId,
        /// The shard asked for.
        expected: ShardId,
    },
    /// The pool has no room.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// The file's rows cannot be sealed.
    #[error("{}: {source}", path.display())]
    Seal {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: SealError,
    },
}

pub(super) fn io_at<'a>(
    call: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> SealedFileError + use<'a> {
    move |source| SealedFileError::Io {
        call,
        path: path.to_owned(),
        source,
    }
}

/// The error for a file whose head, padding or string ids are damaged.
pub(super) fn damaged(path: &Path, why: impl Into<String>) -> SealedFileError {
    SealedFileError::Head {
        path: path.to_owned(),
        why: why.into(),
    }
}
