//! Parquet files: rows as a list column, or as one column per element; keys as a column of
//! integers or strings.
//!
//! Parquet has f32, f16 and bytes. What it has no type for (bf16, fp8) is written as one
//! fixed-length binary value per row, and the file's metadata say what it is ([`PLANES`]).
//!
//! A file is decoded once as a whole when it is opened: nulls, lists of several lengths and
//! damaged pages are found before the first row is stored.

mod cursor;
mod footer;
mod guard;
mod keys;
mod leaf;
mod pages;
mod pandas;
pub(crate) mod parts;
mod read;
mod schema;
mod slot;
mod thrift;
mod write;

pub(super) use read::{keys_of, open};
pub(super) use write::Writer;

use super::FileError;
use parquet::errors::ParquetError;
use std::path::Path;

/// The key of a file's metadata whose value lists the planes of its rows, as JSON.
const PLANES: &str = "mneme.planes";

/// A plane as [`PLANES`] has it.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
struct PlaneNote {
    name: String,
    dtype: mneme_proto::schema::Dtype,
    dim: u32,
}

/// Returns the value of the key `name` in the file's metadata, if it is present.
pub(super) fn note(path: &Path, name: &str) -> Result<Option<String>, FileError> {
    Ok(footer::ParquetFile::open(path)?
        .note(name)
        .map(str::to_owned))
}

/// An error of the decoder about a file.
fn damaged(path: &Path) -> impl FnOnce(ParquetError) -> FileError + '_ {
    move |error| FileError::malformed(path, "parquet", error.to_string())
}
