//! A folder of parquet files as Spark and Dask write it: the rows of all, in order of their names.

use std::path::{Path, PathBuf};

use super::rows::{Body, Decoder, Place};
use super::{FileError, RowFile, RowKeys};

/// The parquet files of a folder, without the hidden ones that writers leave beside them.
pub(crate) fn list(folder: &Path) -> Result<Vec<PathBuf>, FileError> {
    let mut parts = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(FileError::io(folder))? {
        let name = entry.map_err(FileError::io(folder))?.file_name();
        let text = name.to_string_lossy();
        if text.ends_with(".parquet") && !text.starts_with(['.', '_']) {
            parts.push(folder.join(name));
        }
    }
    // `part.2` comes before `part.10`.
    parts.sort_by_cached_key(|path| (path.as_os_str().len(), path.clone()));
    Ok(parts)
}

#[derive(Debug)]
struct Chain(Vec<RowFile>);

/// The rows of files that have the same columns, one file after the other.
pub(crate) fn join(folder: &Path, mut parts: Vec<RowFile>) -> Result<RowFile, FileError> {
    let first = parts
        .first()
        .ok_or_else(|| FileError::unsuitable(folder, "it has no rows"))?;
    let (columns, key_column) = (first.columns.clone(), first.keys.column.clone());
    let mut all: Option<RowKeys> = None;
    for part in &mut parts {
        let keys = part.take_keys()?;
        let other_keys = all
            .as_ref()
            .zip(keys.as_ref())
            .is_some_and(|(a, b)| a.key_type() != b.key_type());
        if other_keys || part.columns != columns || part.keys.column != key_column {
            let why = "its columns are not those of the folder's first file";
            return Err(FileError::unsuitable(&part.path, why));
        }
        if let Some(keys) = keys {
            let all = all.get_or_insert_default();
            all.numbers.extend(keys.numbers);
            if let Some(ids) = keys.strings {
                all.strings.get_or_insert_default().extend(ids);
            }
        }
    }
    let mut keys = std::mem::take(&mut parts[0].keys);
    keys.place = all.map_or(Place::None, Place::Read);
    Ok(RowFile {
        path: folder.to_owned(),
        rows: parts.iter().map(RowFile::rows).sum(),
        columns,
        keys,
        body: Body::Encoded(Box::new(Chain(parts))),
    })
}

impl Decoder for Chain {
    fn read(&mut self, mut first: u64, mut out: &mut [u8]) -> Result<(), FileError> {
        for part in &mut self.0 {
            let bytes = part.rows.saturating_sub(first) as usize * part.row_bytes();
            let here;
            (here, out) = out.split_at_mut(bytes.min(out.len()));
            if !here.is_empty() {
                part.read(first, here)?;
            }
            first = first.saturating_sub(part.rows);
        }
        Ok(())
    }
}
