//! Reads a column of keys. Decimals and floats are accepted if they are whole, bytes if they are
//! text.

use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::string_ids::KeyType;

use super::footer::ParquetFile;
use super::leaf::{Leaf, LeafReader, Scalar, Value};
use super::pages::PageLimits;
use super::slot::Fault;
use crate::bad_rows::BadRows;
use crate::cells::float_key;
use crate::limits::{PARQUET_BATCH_ROWS, STRING_KEY_BYTES};
use crate::{FileError, Spool};

const REMEDY: &str = "name another column by --keys, or say --no-keys";

/// The error for a file whose keys would take more than `budget` bytes.
pub(super) fn too_many(file: &ParquetFile, budget: u64) -> FileError {
    let rows = file.rows;
    let bytes = file.source.bytes;
    let why = format!(
        "the keys of its {rows} rows take more than {budget} B, the limit for a file of {bytes} B"
    );
    FileError::unsuitable(&file.source.path, why)
}

/// Reads all keys, within `budget` bytes. A bad row gets a placeholder.
pub(super) fn read(
    file: &ParquetFile,
    leaf: &Leaf,
    budget: u64,
    bad: &mut BadRows,
) -> Result<Spool, FileError> {
    let path = &file.source.path;
    let name = &leaf.path[0];
    let is_text = matches!(leaf.scalar, Scalar::Text | Scalar::Uuid | Scalar::Bytes(_));
    let each = if is_text { STRING_KEY_BYTES } else { 8 };
    let mut left = budget
        .checked_sub(file.rows.saturating_mul(each))
        .ok_or_else(|| too_many(file, budget))?;
    let limits = PageLimits {
        page_bytes: budget,
        list_values: 1,
    };
    let batch_rows = if is_text { 1 } else { PARQUET_BATCH_ROWS };
    let mut reader = LeafReader::new(leaf, limits, batch_rows);
    let mut keys = Spool::new(if is_text {
        KeyType::String
    } else {
        KeyType::U64
    });
    for row in 0..file.rows {
        let damaged = |why| FileError::malformed(path, "parquet", format!("column '{name}' {why}"));
        let values = reader.next(file).map_err(damaged)?;
        let value = values.map(|own| reader.get(own.start)).ok_or(Fault::Null);
        let fault = if is_text {
            let id = value.and_then(|value| string(value, leaf.scalar));
            keys.push(id.as_deref().unwrap_or_default())?;
            left = left
                .checked_sub(id.as_ref().map_or(0, |id| id.len() as u64))
                .ok_or_else(|| too_many(file, budget))?;
            id.err()
        } else {
            let key = value.and_then(|value| integer(value, leaf));
            keys.push(*key.as_ref().unwrap_or(&0))?;
            key.err()
        };
        if let Some(fault) = fault {
            // A column of the wrong type fails the whole file. Its rows cannot be skipped.
            let noted = fault
                .describe(name, false, row)
                .and_then(|why| bad.note(row, why));
            noted.map_err(|why| {
                FileError::unsuitable(path, format!("{why}; for other keys, {REMEDY}"))
            })?;
        }
    }
    Ok(keys)
}

fn string(value: Value<'_>, scalar: Scalar) -> Result<String, Fault> {
    let Value::Bytes(bytes) = value else {
        return Err(Fault::Damaged("holds no strings".into()));
    };
    if bytes.len() > ID_BYTES_MAX {
        return Err(Fault::Bad(format!(
            "has an id that is longer than {ID_BYTES_MAX} B"
        )));
    }
    match (scalar, str::from_utf8(bytes)) {
        (Scalar::Uuid, _) => {
            let digits = bytes.iter().enumerate().map(|(at, byte)| match at {
                4 | 6 | 8 | 10 => format!("-{byte:02x}"),
                _ => format!("{byte:02x}"),
            });
            Ok(digits.collect())
        }
        (Scalar::Text, Ok(id)) => Ok(id.to_owned()),
        (Scalar::Text, Err(_)) => Err(Fault::Bad("has an id that is not UTF-8".into())),
        (_, Ok(id)) if !id.contains(char::is_control) => Ok(id.to_owned()),
        _ => Err(Fault::Damaged(
            "holds binary ids that are no text, and keys are integers or strings".into(),
        )),
    }
}

fn integer(value: Value<'_>, leaf: &Leaf) -> Result<u64, Fault> {
    let scalar = leaf.scalar;
    let of_float = |bits| float_key(value.number(scalar)?, bits).map(i128::from);
    let key = match scalar {
        Scalar::Half | Scalar::Float | Scalar::Double
            if value.number(scalar).is_some_and(f64::is_nan) =>
        {
            return Err(Fault::Null);
        }
        Scalar::Half => of_float(11),
        Scalar::Float => of_float(f32::MANTISSA_DIGITS),
        Scalar::Double => of_float(f64::MANTISSA_DIGITS),
        Scalar::Decimal { scale } => {
            let unit = 10i128.checked_pow(scale.unsigned_abs());
            let digits = value.integer(scalar).zip(unit);
            digits
                .filter(|(digits, unit)| digits % unit == 0)
                .map(|(digits, unit)| digits / unit)
        }
        _ => value.integer(scalar),
    };
    let fits = |key: &i128| (i128::from(i64::MIN)..=u64::MAX.into()).contains(key);
    key.filter(fits).map(|key| key as u64).ok_or_else(|| {
        let value = value.number(scalar).unwrap_or(f64::NAN);
        let written = &leaf.written;
        Fault::Damaged(format!(
            "has {value} ({written}), and keys are integers of 64 bits that were not rounded"
        ))
    })
}
