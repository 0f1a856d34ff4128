//! A leaf column of a parquet file, decoded into the bytes of rows.

use mneme_proto::schema::Dtype;
use parquet::column::reader::{ColumnReader, ColumnReaderImpl, get_typed_column_reader};
use parquet::data_type::{
    DataType, DoubleType, FixedLenByteArrayType, FloatType, Int32Type, Int64Type,
};
use parquet::errors::Result as Decoded;

use crate::element::Element;

/// How the values of a leaf become bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    /// FLOAT.
    Float,
    /// DOUBLE.
    Double,
    /// INT32 that holds integers of so many bytes.
    Narrow {
        /// 1, 2 or 4.
        bytes: usize,
        /// Whether they may be negative.
        signed: bool,
    },
    /// INT64, as keys.
    Long,
    /// INT32 that holds keys, signed or not.
    Short {
        /// Negative ones are keys by their two's complement.
        signed: bool,
    },
    /// FIXED_LEN_BYTE_ARRAY of so many bytes.
    Fixed(usize),
}

/// A leaf column.
#[derive(Debug, Clone)]
pub(super) struct Leaf {
    /// Its place among the file's leaves.
    pub index: usize,
    /// The name of the top-level column that it is of.
    pub name: String,
    /// How its values are kept; `None` for types that no row has.
    pub encoding: Option<Encoding>,
    /// What its elements are.
    pub element: Element,
    /// The same in the format's words.
    pub written: String,
    /// Whether it is neither one value nor one list of values for each row.
    pub nested: bool,
    /// The level of a value that is not null.
    pub max_def: i16,
    /// How deep its lists are: 0 for one value per row.
    pub max_rep: i16,
}

impl Leaf {
    /// Whether it has one value for each row.
    pub const fn is_scalar(&self) -> bool {
        !self.nested && self.max_rep == 0
    }
}

impl Encoding {
    /// That of whole numbers of so many bytes as keys.
    pub const fn of_keys((bytes, signed): (u32, bool)) -> Self {
        match bytes {
            8 => Self::Long,
            _ => Self::Short { signed },
        }
    }

    /// Whether its values are keys.
    pub const fn is_key(self) -> bool {
        matches!(self, Self::Long | Self::Short { .. })
    }

    /// Whether a value of INT32 is one of its integers.
    const fn holds(self, value: i32) -> bool {
        match self {
            Self::Narrow { bytes: 4, .. } => true,
            // Nothing but the sign is left of it.
            Self::Narrow {
                bytes,
                signed: true,
            } => matches!(value >> (8 * bytes - 1), 0 | -1),
            Self::Narrow { bytes, .. } => value >> (8 * bytes) == 0,
            _ => false,
        }
    }

    /// Bytes of a value.
    pub const fn bytes(self) -> usize {
        match self {
            Self::Float => 4,
            Self::Narrow { bytes, .. } => bytes,
            Self::Double | Self::Long | Self::Short { .. } => 8,
            Self::Fixed(bytes) => bytes,
        }
    }
}

/// A leaf that is chosen, with its place in a row.
#[derive(Debug, Clone)]
pub(super) struct Chosen {
    /// The leaf.
    pub leaf: Leaf,
    /// How its values are kept.
    pub encoding: Encoding,
    /// Values per row.
    pub values: usize,
    /// Its first byte in a row.
    pub at: usize,
    /// The dtype of its elements.
    pub dtype: Dtype,
}

impl Chosen {
    /// Bytes that it has of a row.
    pub const fn row_bytes(&self) -> usize {
        self.values * self.encoding.bytes()
    }
}

/// What is wrong with a column, as part of an error line.
#[derive(Debug)]
pub(super) enum Fault {
    /// It cannot be decoded.
    Damaged(String),
    /// Its values are no rows, or no keys.
    Unsuitable(String),
}

/// Decodes a leaf of one row group in order.
pub(super) enum LeafReader {
    Float(ColumnReaderImpl<FloatType>),
    Double(ColumnReaderImpl<DoubleType>),
    Int(ColumnReaderImpl<Int32Type>),
    Long(ColumnReaderImpl<Int64Type>),
    Fixed(ColumnReaderImpl<FixedLenByteArrayType>),
}

impl std::fmt::Debug for LeafReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LeafReader")
    }
}

impl LeafReader {
    /// A reader of the kind that the encoding needs.
    pub fn new(encoding: Encoding, column: ColumnReader) -> Self {
        match encoding {
            Encoding::Float => Self::Float(get_typed_column_reader(column)),
            Encoding::Narrow { .. } | Encoding::Short { .. } => {
                Self::Int(get_typed_column_reader(column))
            }
            Encoding::Double => Self::Double(get_typed_column_reader(column)),
            Encoding::Long => Self::Long(get_typed_column_reader(column)),
            Encoding::Fixed(_) => Self::Fixed(get_typed_column_reader(column)),
        }
    }

    /// Decodes the next `rows` rows into their places in `out`, whose rows are `stride` bytes.
    ///
    /// # Errors
    /// [`Fault`]; `first` is the first row's number.
    pub fn read(
        &mut self,
        of: &Chosen,
        first: u64,
        rows: usize,
        stride: usize,
        out: &mut [u8],
    ) -> Result<(), Fault> {
        match self {
            Self::Float(reader) => {
                let values = values(reader, of, first, rows)?;
                place(of, stride, out, values.iter().map(|v| v.to_le_bytes()));
            }
            Self::Double(reader) => {
                let values = values(reader, of, first, rows)?;
                place(of, stride, out, values.iter().map(|v| v.to_le_bytes()));
            }
            Self::Int(reader) => {
                let values = values(reader, of, first, rows)?;
                if let Encoding::Short { signed } = of.encoding {
                    let widen = |v: &i32| match signed {
                        true => i64::from(*v).to_le_bytes(),
                        false => u64::from(v.cast_unsigned()).to_le_bytes(),
                    };
                    place(of, stride, out, values.iter().map(widen));
                    return Ok(());
                }
                if let Some(value) = values.iter().find(|v| !of.encoding.holds(**v)) {
                    let why = format!("has {value}, which is no {}", of.leaf.written);
                    return Err(Fault::Damaged(why));
                }
                place(of, stride, out, values.iter().map(|v| v.to_le_bytes()));
            }
            Self::Long(reader) => {
                let values = values(reader, of, first, rows)?;
                place(of, stride, out, values.iter().map(|v| v.to_le_bytes()));
            }
            Self::Fixed(reader) => {
                let values = values(reader, of, first, rows)?;
                let bytes = of.encoding.bytes();
                if values.iter().any(|v| v.len() != bytes) {
                    let why = format!("has a value that is not {bytes} B long");
                    return Err(Fault::Damaged(why));
                }
                place(of, stride, out, values.iter());
            }
        }
        Ok(())
    }
}

/// The values of the next `rows` rows: none null, every row as long as the first.
pub(super) fn values<T: DataType>(
    reader: &mut ColumnReaderImpl<T>,
    of: &Chosen,
    first: u64,
    rows: usize,
) -> Result<Vec<T::T>, Fault> {
    let (mut defs, mut reps) = (Vec::new(), Vec::new());
    let mut values = Vec::new();
    let mut found = 0;
    while found < rows {
        let left = rows - found;
        let read: Decoded<_> =
            reader.read_records(left, Some(&mut defs), Some(&mut reps), &mut values);
        match read.map_err(|error| Fault::Damaged(error.to_string()))? {
            (0, ..) => {
                let why = format!("ends before row {}", first + rows as u64);
                return Err(Fault::Damaged(why));
            }
            (records, ..) => found += records,
        }
    }
    let row_of = |value: usize| first + (value / of.values) as u64;
    if of.leaf.max_def > 0
        && let Some(null) = defs.iter().position(|level| *level != of.leaf.max_def)
    {
        let row = row_of(null);
        return Err(Fault::Unsuitable(match of.leaf.max_rep {
            0 => format!("has a null in row {row}"),
            _ => format!("has a null or an empty list at or before row {row}"),
        }));
    }
    if of.leaf.max_rep > 0 {
        let starts = |(at, level): (usize, &i16)| (*level == 0) != at.is_multiple_of(of.values);
        if let Some(at) = reps.iter().enumerate().position(starts) {
            let (row, wanted) = (row_of(at), of.values);
            return Err(Fault::Unsuitable(format!(
                "has lists of several lengths: row {row} is not {wanted} long as the first one is"
            )));
        }
    }
    if found != rows || values.len() != rows * of.values {
        let (found, wanted) = (values.len(), of.values);
        return Err(Fault::Unsuitable(format!(
            "has lists of several lengths: {found} values do not make {rows} rows of {wanted}"
        )));
    }
    Ok(values)
}

/// Writes the first bytes of values, as many as the leaf's have, into its part of each row.
fn place<B: AsRef<[u8]>>(
    of: &Chosen,
    stride: usize,
    out: &mut [u8],
    mut values: impl Iterator<Item = B>,
) {
    let bytes = of.encoding.bytes();
    for row in out.chunks_exact_mut(stride) {
        let part = &mut row[of.at..of.at + of.row_bytes()];
        for slot in part.chunks_exact_mut(bytes) {
            if let Some(value) = values.next() {
                slot.copy_from_slice(&value.as_ref()[..bytes]);
            }
        }
    }
}
