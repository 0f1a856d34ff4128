//! Opens a parquet file: its footer is checked against the limits, then decoded.

use std::path::Path;
use std::sync::Arc;

use parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};

use super::damaged;
use super::thrift::{BINARY, I32, I64, LIST, STRUCT, Walked, Walker};
use crate::FileError;
use crate::array::InputFile;
use crate::limits::{
    COLUMN_NAME_BYTES_MAX, COLUMNS_MAX, PARQUET_CHUNKS_MAX, PARQUET_DEPTH_MAX,
    PARQUET_FOOTER_BYTES_MAX,
};

/// An open file with its metadata.
pub(super) struct ParquetFile {
    pub source: Arc<InputFile>,
    pub metadata: ParquetMetaData,
    pub rows: u64,
}

impl ParquetFile {
    pub fn open(path: &Path) -> Result<Self, FileError> {
        let malformed = |why: String| FileError::malformed(path, "parquet", why);
        let source = InputFile::open(path)?;
        let Some(available) = source.bytes.checked_sub(12) else {
            return Err(malformed(format!("it has only {} B", source.bytes)));
        };
        let [a, b, c, d, magic @ ..] = source.read_array::<8>(source.bytes - 8)?;
        let length = u64::from(u32::from_le_bytes([a, b, c, d]));
        if magic != *b"PAR1" {
            return Err(malformed(
                "it does not end in PAR1: it is cut off, encrypted, or of another format".into(),
            ));
        }
        if length > available.min(PARQUET_FOOTER_BYTES_MAX) {
            return Err(malformed(format!(
                "it claims a footer of {length} B, over its size or the limit of \
                 {PARQUET_FOOTER_BYTES_MAX} B"
            )));
        }
        let mut footer = vec![0; length as usize];
        source.read(&mut footer, source.bytes - 8 - length)?;
        check(&footer).map_err(malformed)?;
        let metadata = ParquetMetaDataReader::decode_metadata(&footer).map_err(damaged(path))?;
        let groups = metadata.row_groups().iter();
        let mut counts = groups.map(|group| u64::try_from(group.num_rows()).ok());
        let sum = counts.try_fold(0u64, |sum, rows| sum.checked_add(rows?));
        let rows = sum.filter(|sum| u64::try_from(metadata.file_metadata().num_rows()) == Ok(*sum));
        let rows = rows
            .ok_or_else(|| malformed("its row groups do not have the rows that it says".into()))?;
        Ok(Self {
            source,
            metadata,
            rows,
        })
    }

    /// The value of a key in the file's metadata.
    pub fn note(&self, key: &str) -> Option<&str> {
        let notes = self.metadata.file_metadata().key_value_metadata()?;
        notes.iter().find(|pair| pair.key == key)?.value.as_deref()
    }
}

/// Checks the sizes that a `FileMetaData` claims.
fn check(footer: &[u8]) -> Walked<()> {
    let mut leaves = 0;
    let mut groups = 0;
    Walker(footer).fields(&[I32, LIST, I64, LIST, LIST, BINARY, LIST], |walker, id| {
        match id {
            2 => leaves += check_schema(walker)?,
            4 => {
                let (count, _) = walker.list()?;
                groups += count;
                (0..count).try_for_each(|_| walker.skip(STRUCT, 0))?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    match leaves.saturating_mul(groups) {
        chunks if chunks > PARQUET_CHUNKS_MAX => Err(format!(
            "it has {chunks} column chunks, over the limit of {PARQUET_CHUNKS_MAX}: write it \
             with larger row groups, or as several files"
        )),
        _ => Ok(()),
    }
}

/// Checks the schema, a tree whose nodes are listed depth first. Returns its number of leaves.
fn check_schema(walker: &mut Walker<'_>) -> Walked<u64> {
    let (elements, _) = walker.list()?;
    // The children that each open group still lacks, and the bytes of its path.
    let mut open: Vec<(u64, usize)> = Vec::new();
    let mut leaves = 0;
    for left in (0..elements).rev() {
        let mut children = 0;
        let mut path_bytes = open.last().map_or(0, |(_, bytes)| *bytes);
        let types = [I32, I32, I32, BINARY, I32, I32, I32, I32, I32, STRUCT];
        walker.fields(&types, |walker, id| {
            match id {
                4 => path_bytes += walker.binary()?.len(),
                5 => children = walker.count()?,
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        if let Some((lacking, _)) = open.last_mut() {
            *lacking -= 1;
        }
        open.push((children, path_bytes));
        leaves += u64::from(children == 0);
        let fault = if children > left {
            format!("claims {children} children of one group, and has {elements} entries")
        } else if open.len() > PARQUET_DEPTH_MAX {
            format!("is nested more than {PARQUET_DEPTH_MAX} deep")
        } else if leaves > COLUMNS_MAX as u64 || elements > 3 * COLUMNS_MAX as u64 {
            format!("has more than {COLUMNS_MAX} columns")
        } else if path_bytes > COLUMN_NAME_BYTES_MAX {
            format!("has a column name of more than {COLUMN_NAME_BYTES_MAX} B")
        } else {
            while open.pop_if(|(lacking, _)| *lacking == 0).is_some() {}
            continue;
        };
        return Err(format!("its schema {fault}"));
    }
    Ok(leaves)
}
