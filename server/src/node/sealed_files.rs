//! The files of a sealed shard, and the messages by which another node asks for them.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::fmt;
use std::path::{Path, PathBuf};

use mneme_memory::sealed::disk::checksum_path;
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration, TableId};
use rkyv::{Archive, Deserialize, Serialize};

use super::directory::{DataDir, ReplacedFile};

/// One file of a sealed shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum ShardFile {
    Version {
        generation: TableGeneration,
        digest: u64,
    },
    Replaced {
        began: Epoch,
        rows: u64,
    },
}

/// The content of a shard's file: a sealed version, or the mutable rows that one has replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Version(TableGeneration),
    Replaced,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Version(generation) => write!(f, "version {generation}"),
            Self::Replaced => f.write_str("the mutable rows that a rollback needs"),
        }
    }
}

impl ShardFile {
    /// Where a node keeps this file of a shard.
    pub(crate) fn path(self, directory: &DataDir, table: TableId, shard: ShardIndex) -> PathBuf {
        match self {
            Self::Version { generation, digest } => {
                directory.sealed_file(table, generation, shard, digest)
            }
            Self::Replaced { began, rows } => {
                let name = ReplacedFile { began, rows }.name(shard);
                directory.replaced_path(table).join(name)
            }
        }
    }

    pub(crate) const fn part(self) -> Part {
        match self {
            Self::Version { generation, .. } => Part::Version(generation),
            Self::Replaced { .. } => Part::Replaced,
        }
    }
}

/// The sentinel length that marks a file in a [`FileList`] as missing.
pub(crate) const MISSING_BYTES: u64 = 1;

/// A joiner's request: for the [`FileList`], or for bytes of a file from an offset on. An answer
/// with bytes starts with a u64: the microseconds for which the source's bandwidth limit delays the
/// next request.
#[derive(Debug, Archive, Serialize, Deserialize)]
pub(crate) struct FileRequest {
    pub(crate) shard: ShardIndex,
    pub(crate) epoch: Epoch,
    pub(crate) read: Option<(ShardFile, u64)>,
}

#[derive(Debug, Default, Archive, Serialize, Deserialize)]
pub(crate) struct FileList {
    /// Each file with its length.
    pub(crate) files: Vec<(ShardFile, u64)>,
    /// Whether a rollback could restore the mutable rows. A shard never pushed to needs no file.
    pub(crate) has_mutable: bool,
    /// Whether the mutable rows are still being written, so that the joiner must ask again.
    pub(crate) is_writing: bool,
}

/// A file that is being copied. Dropping this deletes it, unless it was renamed to its final path.
pub(crate) struct Temporary(pub(crate) PathBuf);

impl Temporary {
    pub(crate) fn in_folder(folder: &Path) -> Self {
        Self(folder.join(format!("{:016x}", mneme_host::random::<u64>())))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
        let _ = std::fs::remove_file(checksum_path(&self.0));
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::codec;

    use super::*;
    use crate::testing::check_golden;

    #[test]
    fn requests_for_files_are_written_as_the_release_wrote_them() {
        let version = ShardFile::Version {
            generation: TableGeneration(1),
            digest: 2,
        };
        let replaced = ShardFile::Replaced {
            began: Epoch(3),
            rows: 4,
        };
        let request = FileRequest {
            shard: ShardIndex(5),
            epoch: Epoch(6),
            read: Some((version, 7)),
        };
        let list = FileList {
            files: vec![(version, 8), (replaced, 9)],
            has_mutable: true,
            is_writing: false,
        };
        check_golden("file_request_v3.bin", &codec::encode(&request));
        check_golden("file_list_v3.bin", &codec::encode(&list));
    }
}
