//! Deltas: the rows that differ between two snapshots of a table, as safetensors or parquet.
//!
//! A delta is an export with keys, two more columns, and a note in the file's metadata. It is held
//! in memory as a whole.

use std::path::{Path, PathBuf};

use mneme_proto::schema::{Dtype, KeyType, Plane, RowSchema, TableKind};
use serde::{Deserialize, Serialize};

use crate::limits::FILE_CHUNK_BYTES;
use crate::{Column, FileError, Format, KeyColumn, RowKeys, RowWriter, Wanted};

/// The metadata key of the note, which describes the delta's table and snapshots.
const NOTE: &str = "mneme.delta";

/// The version of the note and of the columns.
const VERSION: u32 = 1;

/// The columns behind a row's planes, with their widths in bytes.
const MARKS: [(&str, u32); 2] = [("delta_deleted", 1), ("delta_previous", 8)];
const MARKS_BYTES: usize = 9;

/// A delta's metadata: its table, and the two snapshots that it lies between.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeltaNote {
    /// The table in the snapshots.
    pub table: String,
    /// The table's kind in the later snapshot.
    pub kind: TableKind,
    /// The table's columns.
    pub schema: RowSchema,
    /// The type of the table's keys.
    pub key_type: KeyType,
    /// Whether the delta has optimizer state. Hashes and digests then cover it too.
    pub with_state: bool,
    /// Whether that state has counts of updates, where `step=catch_up` has step numbers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub counts_updates: bool,
    /// The earlier snapshot.
    pub since: DeltaEnd,
    /// The later snapshot.
    pub until: DeltaEnd,
}

/// A table in one snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeltaEnd {
    /// The snapshot's name.
    pub snapshot: String,
    /// The sum of the hashes of all rows.
    pub digest: u64,
}

/// The note as it is stored.
#[derive(Serialize)]
struct Versioned<'a> {
    format: u32,
    #[serde(flatten)]
    note: &'a DeltaNote,
}

/// The keys whose rows differ between two snapshots.
#[derive(Debug, Default)]
pub struct Changes {
    /// The keys.
    pub keys: RowKeys,
    /// For each key its new row, followed by its optimizer state. Zeros for a deleted key.
    pub records: Vec<u8>,
    /// For each key, whether it was deleted.
    pub deleted: Vec<bool>,
    /// For each key the hash of its earlier row, or 0 if it had none.
    pub previous: Vec<u64>,
}

/// Returns the note of a file that is a delta, and `None` for any other file or folder.
///
/// # Errors
/// [`FileError`] if the file is damaged, or a delta of a newer release.
pub fn note_of(path: &Path) -> Result<Option<DeltaNote>, FileError> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    let Some(text) = crate::note(path, NOTE)? else {
        return Ok(None);
    };
    let malformed =
        |error: serde_json::Error| FileError::malformed(path, "delta", error.to_string());
    let Version { format } = serde_json::from_str(&text).map_err(malformed)?;
    if format != VERSION {
        let why = format!("it is a delta of format {format}, and this release reads {VERSION}");
        return Err(FileError::unsuitable(path, why));
    }
    serde_json::from_str(&text).map(Some).map_err(malformed)
}

/// Checks that `path` names a safetensors or parquet file, the formats that can hold a delta.
///
/// # Errors
/// [`FileError::Unsuitable`].
pub fn check_name(path: &Path) -> Result<(), FileError> {
    match Format::of(path) {
        Ok(Format::Safetensors | Format::Parquet) => Ok(()),
        _ => Err(FileError::unsuitable(
            path,
            "a delta is written to FILE.safetensors or FILE.parquet",
        )),
    }
}

impl DeltaNote {
    /// The table's planes, followed by the columns `delta_deleted` and `delta_previous`.
    fn planes(&self) -> Vec<Plane> {
        let marks = MARKS.map(|(name, width)| Plane {
            name: name.into(),
            dtype: Dtype::U8,
            width,
        });
        self.schema.planes.iter().cloned().chain(marks).collect()
    }

    fn columns(&self, state: &[Column]) -> Vec<Column> {
        let mut columns = Vec::from_iter(self.planes().iter().map(Column::of_plane));
        columns.extend_from_slice(state);
        columns
    }

    /// Writes a delta. `state` are the columns of the optimizer state in its records.
    ///
    /// # Errors
    /// [`FileError`]; an existing file is then unchanged.
    pub fn write(
        &self,
        path: &Path,
        state: &[Column],
        changes: &Changes,
    ) -> Result<PathBuf, FileError> {
        check_name(path)?;
        let is_mark = |plane: &&Plane| MARKS.iter().any(|(name, _)| *name == plane.name);
        if let Some(plane) = self.schema.planes.iter().find(is_mark) {
            let why = format!("a delta cannot hold a plane named '{}'", plane.name);
            return Err(FileError::unsuitable(path, why));
        }
        let versioned = Versioned {
            format: VERSION,
            note: self,
        };
        let text = serde_json::to_string(&versioned).expect("plain values are JSON");
        let columns = self.columns(state);
        let count = changes.deleted.len();
        let keyed = (KeyColumn::of(&changes.keys), false);
        let note = Some((NOTE, text));
        let mut writer = RowWriter::create_noted(path, &columns, count as u64, keyed, None, note)?;
        let row_bytes = self.schema.row_bytes() as usize;
        let stride = row_bytes + state.iter().map(Column::bytes).sum::<usize>();
        let chunk_rows = (FILE_CHUNK_BYTES / stride).max(1);
        let mut rows = Vec::new();
        for first in (0..count).step_by(chunk_rows) {
            let chunk = first..count.min(first + chunk_rows);
            rows.clear();
            for at in chunk.clone() {
                let (row, state) = changes.records[at * stride..][..stride].split_at(row_bytes);
                rows.extend_from_slice(row);
                rows.push(changes.deleted[at].into());
                rows.extend_from_slice(&changes.previous[at].to_le_bytes());
                rows.extend_from_slice(state);
            }
            writer.write(&changes.keys.select(chunk), &rows)?;
        }
        Ok(writer.finish()?.swap_remove(0))
    }

    /// Reads the changes from the delta file at `path`, whose metadata is `self`. `state` lists the
    /// optimizer state columns that the file must have.
    ///
    /// # Errors
    /// [`FileError`] if the file is damaged, or has other columns.
    pub fn read(&self, path: &Path, state: &[Column]) -> Result<Changes, FileError> {
        let planes = self.planes();
        let wanted = Wanted {
            planes: Some(&planes),
            key_type: Some(self.key_type),
            state,
            ..Wanted::default()
        };
        let mut file = crate::open(path, &wanted)?;
        let keys = file.take_keys()?;
        let keys = keys.filter(|keys| keys.key_type() == self.key_type);
        let Some(keys) = keys.filter(|_| file.columns() == self.columns(state)) else {
            let why = "its columns are not those that its note describes";
            return Err(FileError::malformed(path, "delta", why));
        };
        let mut changes = Changes {
            keys,
            ..Changes::default()
        };
        let stride = file.row_bytes();
        let row_bytes = self.schema.row_bytes() as usize;
        // A compressed file may unpack to more than fits in memory, so the allocation may fail.
        let bytes = (file.rows() as usize).saturating_mul(stride - MARKS_BYTES);
        changes.records.try_reserve_exact(bytes).map_err(|_| {
            let why = format!("its rows take {bytes} B of memory: restore the later snapshot");
            FileError::unsuitable(path, why)
        })?;
        crate::read_ahead(&mut file, |_, rows| {
            for stored in rows.chunks_exact(stride) {
                let (row, rest) = stored.split_at(row_bytes);
                let ([deleted, previous @ ..], state) = rest
                    .split_first_chunk::<MARKS_BYTES>()
                    .expect("the columns were checked");
                changes.records.extend_from_slice(row);
                changes.records.extend_from_slice(state);
                changes.deleted.push(*deleted != 0);
                changes.previous.push(u64::from_le_bytes(*previous));
            }
            Ok::<_, FileError>(())
        })?;
        Ok(changes)
    }
}
