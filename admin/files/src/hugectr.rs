//! The folders in which HugeCTR saves embedding tables: `key` holds i64 keys, `emb_vector` as many
//! f32 rows, both little-endian and without a header. Other files of the folder (`slot_id`, the
//! optimizer's) are not read.

use std::path::Path;

use mneme_proto::schema::Dtype;

use super::array::{Array, InputFile};
use super::rows::{Keys, RowFile, VALUES, width_of};
use super::{Column, FileError, Form};

const FORMAT: &str = "HugeCTR";

/// The file of keys; a folder that has it is HugeCTR's.
pub(crate) const KEY_FILE: &str = "key";

const ROWS_FILE: &str = "emb_vector";

/// Opens a folder. The dim is computed from the sizes of the two files.
///
/// # Errors
/// [`FileError::Malformed`] when the sizes do not match.
pub(crate) fn open(folder: &Path) -> Result<RowFile, FileError> {
    let malformed = |why: String| FileError::malformed(folder, FORMAT, why);
    let keys = InputFile::open(&folder.join(KEY_FILE))?;
    let vectors = InputFile::open(&folder.join(ROWS_FILE))?;
    let key_bytes = keys.bytes;
    let row_bytes = vectors.bytes;
    if !key_bytes.is_multiple_of(8) {
        return Err(malformed(format!(
            "'{KEY_FILE}' has {key_bytes} B, no whole number of 8-byte keys"
        )));
    }
    let rows = key_bytes / 8;
    if rows == 0 || !row_bytes.is_multiple_of(rows * 4) {
        return Err(malformed(format!(
            "'{ROWS_FILE}' has {row_bytes} B, no whole number of f32 for each of {rows} keys"
        )));
    }
    let width = width_of(folder, "it", row_bytes / rows / 4)?;
    let column = Column::new(VALUES, Dtype::F32, width, Form::Plain);
    let mut file = RowFile::of_whole_rows(folder, &vectors, rows, vec![column]);
    file.keys = Keys::sole(Array::of_keys(KEY_FILE, keys, rows, true));
    file.selection.signed_keys = true;
    Ok(file)
}
