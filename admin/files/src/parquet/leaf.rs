//! A leaf column of a parquet file: its type, and its values row by row.

use std::ops::Range;

use mneme_proto::numeric::widen;
use mneme_proto::schema::Dtype;
use parquet::basic::{ConvertedType, LogicalType, Type as Physical};
use parquet::column::reader::{ColumnReader, get_column_reader};
use parquet::data_type::{ByteArray, FixedLenByteArray};
use parquet::schema::types::ColumnDescriptor;
use zerocopy::IntoBytes;

use super::footer::ParquetFile;
use super::pages::{CheckedPages, PageLimits};
use crate::element::Element;

/// The type of a leaf's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scalar {
    Half,
    Float,
    Double,
    Integer {
        bytes: u32,
        signed: bool,
    },
    Decimal {
        scale: i32,
    },
    Text,
    Uuid,
    /// Bytes without a type, of this length if it is fixed.
    Bytes(Option<usize>),
    Null,
    Boolean,
    /// Dates, times and the like.
    Other,
}

impl Scalar {
    fn of(column: &ColumnDescriptor) -> Self {
        use ConvertedType as Converted;
        let integer = |bytes, signed| Self::Integer { bytes, signed };
        let physical = column.physical_type();
        match (column.logical_type_ref(), column.converted_type(), physical) {
            (Some(LogicalType::Unknown), ..) => Self::Null,
            (Some(LogicalType::Float16), ..) => Self::Half,
            (Some(LogicalType::Uuid), ..) => Self::Uuid,
            (_, Converted::DECIMAL, _) => Self::Decimal {
                scale: column.type_scale(),
            },
            (_, Converted::UTF8 | Converted::JSON | Converted::ENUM, _) => Self::Text,
            (_, Converted::INT_8, _) => integer(1, true),
            (_, Converted::INT_16, _) => integer(2, true),
            (_, Converted::INT_32, _) | (None, Converted::NONE, Physical::INT32) => {
                integer(4, true)
            }
            (_, Converted::INT_64, _) | (None, Converted::NONE, Physical::INT64) => {
                integer(8, true)
            }
            (_, Converted::UINT_8, _) => integer(1, false),
            (_, Converted::UINT_16, _) => integer(2, false),
            (_, Converted::UINT_32, _) => integer(4, false),
            (_, Converted::UINT_64, _) => integer(8, false),
            (.., Physical::FLOAT) => Self::Float,
            (.., Physical::DOUBLE) => Self::Double,
            (.., Physical::BOOLEAN) => Self::Boolean,
            (None, Converted::NONE, Physical::BYTE_ARRAY) => Self::Bytes(None),
            (None, Converted::NONE, Physical::FIXED_LEN_BYTE_ARRAY) if column.type_length() > 0 => {
                Self::Bytes(Some(column.type_length() as usize))
            }
            _ => Self::Other,
        }
    }

    pub const fn is_number(self) -> bool {
        matches!(
            self,
            Self::Half | Self::Float | Self::Double | Self::Integer { .. } | Self::Decimal { .. }
        )
    }

    /// The row element type for this scalar. Text is parsed to f32.
    pub const fn element(self) -> Element {
        match self {
            Self::Half => Element::Row(Dtype::F16),
            Self::Float | Self::Text => Element::Row(Dtype::F32),
            Self::Double | Self::Decimal { .. } => Element::Double,
            Self::Integer { bytes: 1, signed } => {
                Element::Row(if signed { Dtype::I8 } else { Dtype::U8 })
            }
            Self::Integer { bytes, signed } => Element::Integer { bytes, signed },
            Self::Bytes(_) => Element::Untyped(1),
            Self::Uuid | Self::Null | Self::Boolean | Self::Other => Element::Other,
        }
    }
}

/// A leaf column.
#[derive(Debug, Clone)]
pub(super) struct Leaf {
    /// The leaf's place among the file's leaves.
    pub index: usize,
    /// The leaf's path, from the top-level column on.
    pub path: Vec<String>,
    pub scalar: Scalar,
    /// The leaf's type in the format's words: `FLOAT`, `UINT8`.
    pub written: String,
    /// How deep its lists are: 0 for one value in each row.
    pub depth: i16,
    /// The definition level of a value that is not null.
    max_def: i16,
}

impl Leaf {
    pub fn of(index: usize, column: &ColumnDescriptor) -> Self {
        let scalar = Scalar::of(column);
        let physical = column.physical_type();
        let written = match (scalar, column.logical_type_ref()) {
            (Scalar::Integer { bytes, signed }, _) => {
                format!("{}INT{}", if signed { "" } else { "U" }, 8 * bytes)
            }
            (Scalar::Decimal { .. }, _) => "DECIMAL".into(),
            (Scalar::Null, _) => "nothing but nulls".into(),
            (Scalar::Bytes(Some(bytes)), _) => format!("{physical}({bytes})"),
            (_, Some(logical)) => format!("{physical} ({logical:?})"),
            (_, None) => physical.to_string(),
        };
        Self {
            index,
            path: column.path().parts().to_vec(),
            scalar,
            written,
            depth: column.max_rep_level(),
            max_def: column.max_def_level(),
        }
    }
}

/// One value as the file stores it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Value<'a> {
    Float(f32),
    Double(f64),
    Integer(i64),
    Bytes(&'a [u8]),
}

impl Value<'_> {
    /// The value of an integer, or the digits of a decimal.
    pub fn integer(self, scalar: Scalar) -> Option<i128> {
        match (self, scalar) {
            (Self::Integer(value), Scalar::Integer { bytes, signed }) if !signed => match bytes {
                8 => Some(value.cast_unsigned().into()),
                4 => Some((value as u32).into()),
                _ => Some(value.into()),
            },
            (Self::Integer(value), _) => Some(value.into()),
            (Self::Bytes(bytes), Scalar::Decimal { .. }) => {
                let sign = -i128::from(bytes.first()? >> 7);
                bytes.iter().try_fold(sign, |sum, byte| {
                    sum.checked_mul(256)?.checked_add((*byte).into())
                })
            }
            _ => None,
        }
    }

    pub fn number(self, scalar: Scalar) -> Option<f64> {
        match (self, scalar) {
            (Self::Float(value), _) => Some(value.into()),
            (Self::Double(value), _) => Some(value),
            (Self::Bytes(bytes @ [_, _]), Scalar::Half) => {
                let mut value = [0.0];
                widen(Dtype::F16, bytes, &mut value);
                Some(value[0].into())
            }
            (_, Scalar::Decimal { scale }) => {
                Some(self.integer(scalar)? as f64 / 10f64.powi(scale))
            }
            _ => Some(self.integer(scalar)? as f64),
        }
    }
}

/// The decoded values of some rows. One of the lists is in use.
#[derive(Default)]
struct Buffers {
    floats: Vec<f32>,
    doubles: Vec<f64>,
    ints: Vec<i32>,
    longs: Vec<i64>,
    arrays: Vec<ByteArray>,
    fixed: Vec<FixedLenByteArray>,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
}

/// Reads a leaf through all row groups. An error text is meant to follow the column's name in a
/// message.
pub(super) struct LeafReader {
    pub leaf: Leaf,
    limits: PageLimits,
    batch_rows: usize,
    /// The next row group, the reader of the current one, and its rows that are not decoded yet.
    group: usize,
    column: Option<ColumnReader>,
    group_rows: usize,
    buffers: Buffers,
    /// How many decoded rows have not been returned yet, and the indexes of the next row's first
    /// level and first value.
    rows: usize,
    level: usize,
    value: usize,
}

impl LeafReader {
    /// A reader that decodes `batch_rows` at once. The leaf has lists of depth 1 at most.
    pub fn new(leaf: &Leaf, limits: PageLimits, batch_rows: usize) -> Self {
        Self {
            leaf: leaf.clone(),
            limits,
            batch_rows,
            group: 0,
            column: None,
            group_rows: 0,
            buffers: Buffers::default(),
            rows: 0,
            level: 0,
            value: 0,
        }
    }

    /// Advances to the next row, and returns the index range of its values in the buffers. Returns
    /// `None` for a null, a list with a null, or an empty list.
    pub fn next(&mut self, file: &ParquetFile) -> Result<Option<Range<usize>>, String> {
        if self.rows == 0 {
            self.decode(file)
                .map_err(|error| format!("cannot be decoded: {error}"))?;
        }
        let definitions = &self.buffers.definitions;
        let rest = self.buffers.repetitions.iter().skip(self.level + 1);
        let levels = 1 + rest.take_while(|level| **level != 0).count();
        let defined = match self.leaf.max_def {
            0 => levels,
            max => {
                let own = definitions
                    .get(self.level..self.level + levels)
                    .ok_or("has fewer values than rows")?;
                own.iter().filter(|level| **level == max).count()
            }
        };
        let values = self.value..self.value + defined;
        self.rows -= 1;
        self.level += levels;
        self.value = values.end;
        Ok((defined == levels).then_some(values))
    }

    /// A value of the row that [`LeafReader::next`] has just returned.
    pub fn get(&self, at: usize) -> Value<'_> {
        match &self.column {
            Some(ColumnReader::FloatColumnReader(_)) => Value::Float(self.buffers.floats[at]),
            Some(ColumnReader::DoubleColumnReader(_)) => Value::Double(self.buffers.doubles[at]),
            Some(ColumnReader::Int32ColumnReader(_)) => {
                Value::Integer(self.buffers.ints[at].into())
            }
            Some(ColumnReader::Int64ColumnReader(_)) => Value::Integer(self.buffers.longs[at]),
            Some(ColumnReader::ByteArrayColumnReader(_)) => {
                Value::Bytes(self.buffers.arrays[at].data())
            }
            _ => Value::Bytes(self.buffers.fixed[at].data()),
        }
    }

    /// The bytes of the values in a range from `next`, if they are floats of so many `bytes`.
    pub fn floats(&self, values: Range<usize>, bytes: usize) -> Option<&[u8]> {
        match (&self.column, bytes) {
            (Some(ColumnReader::FloatColumnReader(_)), 4) => {
                Some(self.buffers.floats[values].as_bytes())
            }
            (Some(ColumnReader::DoubleColumnReader(_)), 8) => {
                Some(self.buffers.doubles[values].as_bytes())
            }
            _ => None,
        }
    }

    fn decode(&mut self, file: &ParquetFile) -> parquet::errors::Result<()> {
        let ended = || parquet::errors::ParquetError::General("it ends before its last row".into());
        while self.group_rows == 0 {
            let groups = file.metadata.row_groups();
            let group = groups.get(self.group).ok_or_else(ended)?;
            self.group += 1;
            self.group_rows = group.num_rows() as usize;
            if self.group_rows > 0 {
                let chunk = group.column(self.leaf.index);
                let pages = CheckedPages::new(&file.source, chunk, self.group_rows, self.limits)?;
                self.column = Some(get_column_reader(chunk.column_descr_ptr(), Box::new(pages)));
            }
        }
        let rows = self.batch_rows.min(self.group_rows);
        let to = &mut self.buffers;
        *to = Buffers::default();
        let defs = Some(&mut to.definitions);
        let reps = Some(&mut to.repetitions);
        // The crate's readers differ by type only.
        let (rows, ..) = match self.column.as_mut().ok_or_else(ended)? {
            ColumnReader::FloatColumnReader(c) => c.read_records(rows, defs, reps, &mut to.floats),
            ColumnReader::DoubleColumnReader(c) => {
                c.read_records(rows, defs, reps, &mut to.doubles)
            }
            ColumnReader::Int32ColumnReader(c) => c.read_records(rows, defs, reps, &mut to.ints),
            ColumnReader::Int64ColumnReader(c) => c.read_records(rows, defs, reps, &mut to.longs),
            // Decode one row at a time, because delta encoding can repeat a string of any length in
            // every row.
            ColumnReader::ByteArrayColumnReader(c) => c.read_records(1, defs, reps, &mut to.arrays),
            ColumnReader::FixedLenByteArrayColumnReader(c) => {
                c.read_records(rows, defs, reps, &mut to.fixed)
            }
            ColumnReader::BoolColumnReader(_) | ColumnReader::Int96ColumnReader(_) => Err(ended()),
        }?;
        if rows == 0 {
            return Err(ended());
        }
        self.group_rows -= rows;
        self.rows = rows;
        self.level = 0;
        self.value = 0;
        Ok(())
    }
}
