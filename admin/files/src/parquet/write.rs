//! Writing parquet files: `keys` (integers or strings) if there are any, and a column for each
//! plane.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mneme_proto::schema::Dtype;
use mneme_proto::string_ids::KeyType;
use parquet::basic::{Compression, LogicalType, Repetition, Type as Physical};
use parquet::data_type::{
    ByteArray, ByteArrayType, DataType, FixedLenByteArray, FixedLenByteArrayType, FloatType,
    Int32Type, Int64Type,
};
use parquet::errors::{ParquetError, Result as Encoded};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{DEFAULT_WRITE_BATCH_SIZE, EnabledStatistics, WriterProperties};
use parquet::file::writer::{
    SerializedColumnWriter, SerializedFileWriter, SerializedRowGroupWriter,
};
use parquet::schema::types::{Type, TypePtr};

use super::{PLANES, PlaneNote};
use crate::limits::{FILE_CHUNK_BYTES, PARQUET_GROUP_BYTES};
use crate::pending::Pending;
use crate::rows::{KEYS, count_rows};
use crate::{Column, FileError, Form, KeyColumn, RowKeys, Spool};

/// A file being written. Rows gather in a spool until a row group of them is full.
pub(crate) struct Writer {
    pending: Pending,
    file: SerializedFileWriter<File>,
    columns: Vec<Column>,
    keyed: KeyColumn,
    stride: usize,
    group: Spool,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer")
            .field("pending", &self.pending)
            .finish_non_exhaustive()
    }
}

/// Whether each row of this dtype is written as one binary value, because parquet has no type for
/// its elements.
const fn is_binary(dtype: Dtype) -> bool {
    matches!(dtype, Dtype::Bf16 | Dtype::F8e4m3 | Dtype::F8e5m2)
}

/// The type of a plane's column: a required list of required elements, or a binary value.
fn plane_type(column: &Column) -> Encoded<Type> {
    let name = column.name.as_str();
    let element = |physical| {
        Type::primitive_type_builder("element", physical).with_repetition(Repetition::REQUIRED)
    };
    let element = match column.dtype {
        _ if column.form == Form::Count => {
            element(Physical::INT32).with_logical_type(Some(LogicalType::integer(32, false)))
        }
        Dtype::F32 => element(Physical::FLOAT),
        Dtype::F16 => element(Physical::FIXED_LEN_BYTE_ARRAY)
            .with_length(2)
            .with_logical_type(Some(LogicalType::Float16)),
        Dtype::I8 | Dtype::U8 => {
            let signed = column.dtype == Dtype::I8;
            element(Physical::INT32).with_logical_type(Some(LogicalType::integer(8, signed)))
        }
        Dtype::Bf16 | Dtype::F8e4m3 | Dtype::F8e5m2 => {
            let bytes = i32::try_from(column.bytes())
                .map_err(|_| ParquetError::General("a row is too long".into()))?;
            return Type::primitive_type_builder(name, Physical::FIXED_LEN_BYTE_ARRAY)
                .with_repetition(Repetition::REQUIRED)
                .with_length(bytes)
                .build();
        }
    };
    let list = Type::group_type_builder("list")
        .with_repetition(Repetition::REPEATED)
        .with_fields(vec![Arc::new(element.build()?)])
        .build()?;
    Type::group_type_builder(name)
        .with_repetition(Repetition::REQUIRED)
        .with_logical_type(Some(LogicalType::List))
        .with_fields(vec![Arc::new(list)])
        .build()
}

fn schema(columns: &[Column], keyed: KeyColumn, is_signed: bool) -> Encoded<TypePtr> {
    let mut fields = Vec::new();
    if keyed != KeyColumn::None {
        let (physical, logical) = match keyed {
            KeyColumn::Strings(_) => (Physical::BYTE_ARRAY, LogicalType::String),
            _ => (Physical::INT64, LogicalType::integer(64, is_signed)),
        };
        let keys = Type::primitive_type_builder(KEYS, physical)
            .with_repetition(Repetition::REQUIRED)
            .with_logical_type(Some(logical));
        fields.push(Arc::new(keys.build()?));
    }
    for column in columns {
        fields.push(Arc::new(plane_type(column)?));
    }
    let root = Type::group_type_builder("mneme")
        .with_fields(fields)
        .build()?;
    Ok(Arc::new(root))
}

/// Converts an error of the parquet encoder to an I/O error about `path`.
fn failed(path: &Path) -> impl FnOnce(ParquetError) -> FileError + '_ {
    move |error| FileError::io(path)(io::Error::other(error))
}

impl Writer {
    /// Begins a file.
    pub fn create(
        path: &Path,
        columns: &[Column],
        (keyed, is_signed): (KeyColumn, bool),
        more_notes: &[(&str, String)],
    ) -> Result<Self, FileError> {
        let note = |column: &Column| PlaneNote {
            name: column.name.clone(),
            dtype: column.dtype,
            dim: column.width,
        };
        let notes: Vec<PlaneNote> = columns.iter().map(note).collect();
        let notes = serde_json::to_string(&notes).expect("plain values are JSON");
        let notes = std::iter::once((PLANES, notes)).chain(more_notes.iter().cloned());
        let notes = notes.map(|(name, text)| KeyValue::new(name.into(), text));
        // Rows do not compress and do not repeat, so compression and dictionaries are off.
        let properties = WriterProperties::builder()
            .set_created_by(
                concat!("mneme version ", env!("CARGO_PKG_VERSION"), " (build 0)").into(),
            )
            .set_compression(Compression::UNCOMPRESSED)
            .set_dictionary_enabled(false)
            .set_statistics_enabled(EnabledStatistics::None)
            .set_key_value_metadata(Some(notes.collect()))
            .build();
        let schema = schema(columns, keyed, is_signed).map_err(failed(path))?;
        let pending = Pending::create(path, &[])?;
        let handle = pending.handle()?;
        let file = SerializedFileWriter::new(handle, schema, Arc::new(properties));
        let key_type = match keyed {
            KeyColumn::Strings(_) => KeyType::String,
            _ => KeyType::U64,
        };
        Ok(Self {
            file: file.map_err(failed(path))?,
            pending,
            columns: columns.to_vec(),
            keyed,
            stride: columns.iter().map(Column::bytes).sum(),
            group: Spool::beside(path, key_type),
        })
    }

    /// Takes the next rows.
    pub fn write(&mut self, keys: &RowKeys, rows: &[u8]) -> Result<(), FileError> {
        count_rows(keys, self.keyed != KeyColumn::None, rows, self.stride);
        let chunk_rows = (FILE_CHUNK_BYTES / self.stride).max(1);
        let group_rows = PARQUET_GROUP_BYTES
            .div_ceil(self.stride)
            .next_multiple_of(chunk_rows);
        let entries = keys.entries().chain(std::iter::repeat(0.into()));
        for (entry, row) in entries.zip(rows.chunks_exact(self.stride)) {
            self.group.push(entry.with(row))?;
            if self.group.count() == group_rows as u64 {
                self.write_group()?;
            }
        }
        Ok(())
    }

    fn write_group(&mut self) -> Result<(), FileError> {
        let mut write = || {
            let mut group = self.file.next_row_group()?;
            if self.keyed != KeyColumn::None {
                write_column(&mut group, &self.group, 1, |to, keys, _| {
                    write_keys(to, keys)
                })?;
            }
            let mut at = 0;
            for column in &self.columns {
                let width = if is_binary(column.dtype) {
                    1
                } else {
                    column.width as usize
                };
                write_column(&mut group, &self.group, width, |to, _, rows| {
                    let rows = rows.chunks_exact(self.stride);
                    write_plane(to, column, rows.map(|row| &row[at..at + column.bytes()]))
                })?;
                at += column.bytes();
            }
            group.close().map(|_| ())
        };
        write().map_err(failed(self.pending.path()))?;
        self.group = self.group.sibling();
        Ok(())
    }

    /// Writes what is left and makes the file durable.
    pub fn finish(mut self) -> Result<Vec<PathBuf>, FileError> {
        if self.group.count() > 0 {
            self.write_group()?;
        }
        self.file.close().map_err(failed(self.pending.path()))?;
        Ok(vec![self.pending.finish()?])
    }
}

/// Writes the next column, which has `width` values in each row. `write` gets as many rows at a
/// time as the encoder takes in one step, so that pages end where they would in a single call.
fn write_column(
    group: &mut SerializedRowGroupWriter<'_, File>,
    rows: &Spool,
    width: usize,
    write: impl Fn(&mut SerializedColumnWriter<'_>, RowKeys, &[u8]) -> Encoded<()>,
) -> Encoded<()> {
    let column = group.next_column()?;
    let mut column = column.ok_or_else(|| ParquetError::General("a column too many".into()))?;
    let step = DEFAULT_WRITE_BATCH_SIZE.div_ceil(width);
    let mut reader = rows.reader();
    for _ in (0..rows.count()).step_by(step) {
        let (keys, rows) = reader.take(step).map_err(io::Error::other)?;
        write(&mut column, keys, &rows)?;
    }
    column.close()
}

fn write_keys(to: &mut SerializedColumnWriter<'_>, keys: RowKeys) -> Encoded<()> {
    if let Some(ids) = keys.strings {
        let ids = Vec::from_iter(ids.into_iter().map(|id| ByteArray::from(id.into_bytes())));
        return write_values::<ByteArrayType>(to, &ids, None);
    }
    let keys = Vec::from_iter(keys.numbers.into_iter().map(u64::cast_signed));
    write_values::<Int64Type>(to, &keys, None)
}

/// Writes one plane of some rows.
fn write_plane<'r>(
    to: &mut SerializedColumnWriter<'_>,
    column: &Column,
    parts: impl Iterator<Item = &'r [u8]>,
) -> Encoded<()> {
    let width = column.width as usize;
    if is_binary(column.dtype) {
        let values: Vec<FixedLenByteArray> = parts.map(binary).collect();
        return write_values::<FixedLenByteArrayType>(to, &values, None);
    }
    match column.dtype {
        _ if column.form == Form::Count => {
            let words = parts.flat_map(|part| part.as_chunks::<4>().0);
            let values: Vec<i32> = words.map(|word| i32::from_le_bytes(*word)).collect();
            write_values::<Int32Type>(to, &values, Some(width))
        }
        Dtype::F32 => {
            let words = parts.flat_map(|part| part.as_chunks::<4>().0);
            let values: Vec<f32> = words.map(|word| f32::from_le_bytes(*word)).collect();
            write_values::<FloatType>(to, &values, Some(width))
        }
        Dtype::F16 => {
            let halves = parts.flat_map(|part| part.as_chunks::<2>().0);
            let values = Vec::from_iter(halves.map(|half| binary(half)));
            write_values::<FixedLenByteArrayType>(to, &values, Some(width))
        }
        Dtype::I8 => {
            let values = Vec::from_iter(parts.flatten().map(|byte| i32::from(byte.cast_signed())));
            write_values::<Int32Type>(to, &values, Some(width))
        }
        _ => {
            let values: Vec<i32> = parts.flatten().map(|&byte| i32::from(byte)).collect();
            write_values::<Int32Type>(to, &values, Some(width))
        }
    }
}

fn binary(bytes: &[u8]) -> FixedLenByteArray {
    FixedLenByteArray::from(ByteArray::from(Bytes::copy_from_slice(bytes)))
}

/// Writes values in lists of `list`, or one per row.
fn write_values<T: DataType>(
    to: &mut SerializedColumnWriter<'_>,
    values: &[T::T],
    list: Option<usize>,
) -> Encoded<()> {
    let typed = to.typed::<T>();
    match list {
        None => typed.write_batch(values, None, None)?,
        Some(width) => {
            // Only the repeated group has levels: 1 is a value, and 0 begins a row.
            let defs = vec![1i16; values.len()];
            let begins = |at: usize| i16::from(!at.is_multiple_of(width));
            let reps: Vec<i16> = (0..values.len()).map(begins).collect();
            typed.write_batch(values, Some(&defs), Some(&reps))?
        }
    };
    Ok(())
}
