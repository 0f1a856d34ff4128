//! Snapshots as files: their formats, and the directories and S3 prefixes that hold them. Such a
//! location is a *place*. A *lane* is a group of one node's shards that share a pair of data files.
//!
//! ```text
//! PLACE/NAME.snapshot        the manifest: tables, their shards, and where each shard's index is
//! PLACE/ID.unfinished        announces a snapshot that is being written
//! PLACE/data/ID.LANE.rows    chunks of keys, rows, optimizer state and string ids
//! PLACE/data/ID.LANE.index   for each shard, the hashes of its rows and the chunks that hold them
//! PLACE/data/ID.0.catalogue  the backup of the catalogue, in an admin's snapshot of all tables
//! PLACE/data/ID.N.part       some tables of a large manifest, or an attempt to publish staged rows
//! ```
//!
//! * `store` reads and writes files, in a directory or in S3.
//! * `chunk`, `index` and `manifest` are the formats, which `docs/reference/formats.md` describes.
//! * `write` turns the pieces of a lane into files, and `read` gives the rows back.
//! * `place` lists, commits and deletes snapshots, and frees the files that none needs.
//! * `probe` tests which operations a new repository allows.
//! * `series` decides which snapshots a prune keeps.
//!
//! Nodes call this crate for repositories, and `mneme_admin` for directories on the caller's host.
//! It knows no cluster, and all its calls block. It promises:
//!
//! * A snapshot exists only when its manifest does, and the manifest is written after all other
//!   files are durable. No file is ever changed or replaced.
//! * No byte is used before its checksum was checked. An error names the file and the chunk.
//! * A file is deleted only when no manifest and no unfinished snapshot needs it.

#![forbid(unsafe_code)]

mod chunk;
mod error;
mod index;
pub mod limits;
mod manifest;
mod place;
mod probe;
mod read;
mod series;
mod store;
mod write;

pub use error::Error;
pub use index::{Index, RowHashes};
pub use manifest::{Chain, Manifest, StoredTable, group_of};
pub use place::LATEST;
pub use read::{Files, Row, read_rows, runs};
pub use series::{Coverage, surplus};
pub use store::{Buffers, Mirror, Store, make_directory};
pub use write::LaneWriter;
pub use {
    place::{STAGING, kept_unfinished},
    read::survey,
};

/// The version of chunks, and of manifests in one file without a quantized table.
pub const FORMAT_VERSION: u16 = 1;

/// The version of a manifest with a quantized table, which earlier releases must not restore.
const FORMAT_VERSION_QUANTIZED: u16 = 2;
/// The version of a manifest whose tables are in files of their own.
const FORMAT_VERSION_PARTS: u16 = 3;

#[cfg(test)]
mod tests;
