//! Turns the cells of a value column into the bytes of rows.

use mneme_proto::limits::ROW_BYTES_MAX;

use super::footer::ParquetFile;
use super::leaf::{Leaf, LeafReader, Scalar, Value};
use super::pages::PageLimits;
use crate::cells;

/// Why a cell gives no values. The texts are the part of a message that follows the column's name.
#[derive(Debug)]
pub(super) enum Fault {
    /// The file is damaged.
    Damaged(String),
    Null,
    /// The cell holds something else.
    Bad(String),
}

impl Fault {
    /// Returns `Ok` with the message for a bad row, or `Err` with the message for a damaged file.
    pub fn describe(self, column: &str, is_list: bool, row: u64) -> Result<String, String> {
        match self {
            Self::Damaged(why) => Err(format!("column '{column}' {why}")),
            Self::Null if is_list => Ok(format!(
                "column '{column}' has a null or an empty list in row {row}"
            )),
            Self::Null => Ok(format!("column '{column}' has a null in row {row}")),
            Self::Bad(why) => Ok(format!("row {row} (column '{column}') {why}")),
        }
    }
}

/// The bytes that one parquet column contributes to each row, and the leaves they are read from.
#[derive(Debug, Clone)]
pub(super) struct Slot {
    /// The column's name.
    pub name: String,
    /// One leaf, or the four of a Spark vector. The last has the values.
    pub leaves: Vec<Leaf>,
    /// Whether values are written as f64. Otherwise they keep their bits.
    pub as_double: bool,
    /// The bytes that the slot takes in a row.
    pub bytes: usize,
}

impl Slot {
    pub fn values(&self) -> &Leaf {
        &self.leaves[self.leaves.len() - 1]
    }

    /// The bytes of one value in a row.
    pub fn value_bytes(&self) -> usize {
        match self.values().scalar {
            _ if self.as_double => 8,
            Scalar::Half => 2,
            Scalar::Integer { bytes, .. } => bytes as usize,
            Scalar::Bytes(bytes) => bytes.unwrap_or(1),
            _ => 4,
        }
    }

    /// Whether the schema says that each row has one value.
    pub fn is_single(&self) -> bool {
        let leaf = self.values();
        leaf.depth == 0 && !matches!(leaf.scalar, Scalar::Text | Scalar::Bytes(None))
    }

    pub fn readers(&self, limits: PageLimits, batch_rows: usize) -> Vec<LeafReader> {
        self.leaves
            .iter()
            .map(|leaf| LeafReader::new(leaf, limits, batch_rows))
            .collect()
    }

    /// Appends the values of the next row to `out`. The readers advance even if the cell is bad.
    pub fn read(
        &self,
        file: &ParquetFile,
        readers: &mut [LeafReader],
        out: &mut Vec<u8>,
    ) -> Result<(), Fault> {
        let [reader] = readers else {
            return spark_vector(file, readers, out);
        };
        let values = reader.next(file).map_err(Fault::Damaged)?;
        let values = values.ok_or(Fault::Null)?;
        let scalar = reader.leaf.scalar;
        let end = out.len() + 8 * ROW_BYTES_MAX as usize;
        if let Some(floats) = reader.floats(values.clone(), if self.as_double { 8 } else { 4 }) {
            out.extend_from_slice(floats);
            return Ok(());
        }
        for value in values.map(|at| reader.get(at)) {
            let misfit =
                || Fault::Damaged(format!("has a value that is no {}", reader.leaf.written));
            match (value, scalar) {
                (Value::Bytes(bytes), _)
                    if out.len() > end || bytes.len() > crate::limits::LINE_BYTES_MAX as usize =>
                {
                    return Err(Fault::Damaged(
                        "has a cell that is longer than any row".into(),
                    ));
                }
                (Value::Bytes(text), Scalar::Text) => self.push_text(text, out)?,
                _ if self.as_double => {
                    out.extend(value.number(scalar).ok_or_else(misfit)?.to_le_bytes())
                }
                (Value::Bytes(bytes), _) => out.extend_from_slice(bytes),
                (_, Scalar::Integer { bytes, signed }) => {
                    let value = value.integer(scalar).ok_or_else(misfit)?;
                    // The value must fit its declared width: the bits above may only be sign
                    // extension.
                    let above = value >> (8 * bytes - u32::from(signed));
                    if !matches!((above, signed), (0, _) | (-1, true)) {
                        return Err(misfit());
                    }
                    out.extend_from_slice(&value.to_le_bytes()[..bytes as usize]);
                }
                _ => return Err(misfit()),
            }
        }
        Ok(())
    }

    fn push_text(&self, text: &[u8], out: &mut Vec<u8>) -> Result<(), Fault> {
        let text = str::from_utf8(text).map_err(|_| Fault::Bad("is not UTF-8".into()))?;
        let mut numbers = Vec::new();
        cells::push_vector(text, &mut numbers).map_err(Fault::Bad)?;
        if self.as_double {
            let doubles = numbers.into_iter().map(f64::from);
            out.extend(doubles.flat_map(f64::to_le_bytes));
        } else {
            out.extend(numbers.iter().flat_map(|value| value.to_le_bytes()));
        }
        Ok(())
    }
}

/// Appends a Spark vector as f64. Type 1 is dense; type 0 is sparse, with a size and indices.
fn spark_vector(
    file: &ParquetFile,
    readers: &mut [LeafReader],
    out: &mut Vec<u8>,
) -> Result<(), Fault> {
    let mut fields = Vec::new();
    for reader in readers {
        let values = reader.next(file).map_err(Fault::Damaged)?;
        let values = values.unwrap_or_default();
        let numbers = values.filter_map(|at| reader.get(at).number(reader.leaf.scalar));
        fields.push(numbers.collect::<Vec<f64>>());
    }
    let indices = &fields[2];
    let values = &fields[3];
    let misfit =
        || Fault::Bad("has a sparse vector whose size, indices and values do not agree".into());
    match (&fields[0][..], &fields[1][..]) {
        ([1.0], _) if !values.is_empty() => {
            out.extend(values.iter().flat_map(|value| value.to_le_bytes()))
        }
        ([0.0], &[size])
            if (1.0..=f64::from(ROW_BYTES_MAX)).contains(&size)
                && indices.len() == values.len() =>
        {
            let mut dense = vec![0.0; size as usize];
            for (at, value) in indices.iter().zip(values) {
                let element = dense.get_mut(*at as usize).filter(|_| *at >= 0.0);
                *element.ok_or_else(misfit)? = *value;
            }
            out.extend(dense.iter().flat_map(|value| value.to_le_bytes()));
        }
        ([] | [1.0], _) => return Err(Fault::Null),
        _ => return Err(misfit()),
    }
    Ok(())
}
