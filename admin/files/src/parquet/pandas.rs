//! The index of a data frame, as pandas records it in a file's metadata. An index of evenly spaced
//! integers is stored only there, and in no column.

use parquet::file::metadata::ParquetMetaData;
use serde::Deserialize;

use crate::columns::names::PANDAS_INDEX;

/// An index of one level.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(super) enum Index {
    Column(String),
    Range(Range),
}

#[derive(Debug, Deserialize)]
pub(super) struct Range {
    name: Option<String>,
    start: i64,
    stop: i64,
    step: i64,
}

impl Index {
    /// Reads the pandas index from a file's metadata. Returns `None` if it only numbers the rows,
    /// or if it is a range whose length is not `rows`. Such a range is stale: other tools keep
    /// pandas' metadata when they filter a file.
    pub(super) fn of(metadata: &ParquetMetaData, rows: u64) -> Option<Self> {
        #[derive(Deserialize)]
        struct Note {
            index_columns: (Index,),
        }
        let notes = metadata.file_metadata().key_value_metadata()?;
        let note = notes.iter().find(|pair| pair.key == "pandas")?;
        let note: Note = serde_json::from_str(note.value.as_deref()?).ok()?;
        match note.index_columns.0 {
            Self::Range(Range {
                name: None,
                start: 0,
                step: 1,
                ..
            }) => None,
            Self::Range(range) if range.len() != Some(rows) => None,
            index => Some(index),
        }
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Column(name) => name,
            Self::Range(range) => range.name.as_deref().unwrap_or(PANDAS_INDEX),
        }
    }

    /// The index's range, if it is stored as a range and not as a column.
    pub(super) const fn range(&self) -> Option<&Range> {
        match self {
            Self::Column(_) => None,
            Self::Range(range) => Some(range),
        }
    }
}

impl Range {
    fn len(&self) -> Option<u64> {
        let span = self.stop.abs_diff(self.start);
        (self.step != 0).then(|| span.div_ceil(self.step.unsigned_abs()))
    }

    /// The range's values as keys.
    pub(super) fn keys(&self) -> impl Iterator<Item = u64> {
        let key = |row: u64| (self.start as u64).wrapping_add(row.wrapping_mul(self.step as u64));
        (0..self.len().unwrap_or(0)).map(key)
    }
}
