//! Casts and quantizes rows. Clients and nodes share this code, so both give the same bits.

use serde::{Deserialize, Serialize};

use crate::numeric::all_finite;
use crate::quantization::Quantization;
use crate::schema::RowSchema;

/// The absolute errors of quantized values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Errors {
    /// The largest.
    pub max: f32,
    /// Their sum.
    pub sum: f64,
    /// The number of values.
    pub count: u64,
}

// No field is ever NaN: a row that would cause one is refused.
impl Eq for Errors {}

impl std::ops::AddAssign for Errors {
    fn add_assign(&mut self, other: Self) {
        self.max = self.max.max(other.max);
        self.sum += other.sum;
        self.count += other.count;
    }
}

/// Converts rows from one schema to another of as many elements.
#[derive(Debug)]
pub struct Conversion {
    /// The schema of the rows that are given.
    pub from: RowSchema,
    /// The schema of the rows that are made.
    pub to: RowSchema,
    /// The errors so far, if `to` is quantized.
    pub errors: Errors,
    quantization: Option<Quantization>,
    values: Vec<f32>,
    decoded: Vec<f32>,
    row: Vec<u8>,
}

impl RowSchema {
    /// Whether rows of both schemas are stored alike, whatever their planes are called.
    #[must_use]
    pub fn is_stored_like(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|of| of.planes.iter().map(|p| (p.dtype, p.width)));
        own.eq(others) && self.quantization() == other.quantization()
    }

    /// The rows with a NaN or an infinity among `records`, each of which has `stride` bytes and
    /// begins with a row.
    #[must_use]
    pub fn non_finite_rows(&self, records: &[u8], stride: usize) -> u64 {
        let whole = self.dtype().filter(|_| stride == self.row_bytes() as usize);
        if whole.is_some_and(|dtype| !dtype.is_float() || all_finite(dtype, records)) {
            return 0;
        }
        let has_fault = |record: &&[u8]| {
            let mut start = 0;
            self.planes.iter().any(|plane| {
                start += plane.bytes();
                let own = &record[start - plane.bytes()..start];
                plane.dtype.is_float() && !all_finite(plane.dtype, own)
            })
        };
        records.chunks_exact(stride).filter(has_fault).count() as u64
    }
}

impl Conversion {
    /// A conversion between valid schemas.
    #[must_use]
    pub fn new(from: RowSchema, to: RowSchema) -> Self {
        Self {
            errors: Errors::default(),
            quantization: to.quantization(),
            values: vec![0.0; to.dim() as usize],
            decoded: vec![0.0; to.dim() as usize],
            row: vec![0; to.row_bytes() as usize],
            from,
            to,
        }
    }

    /// Converts one row, rounding to nearest even.
    ///
    /// # Errors
    /// Why the row does not fit, as the rest of a sentence that begins with its key.
    pub fn convert(&mut self, row: &[u8]) -> Result<&[u8], String> {
        self.from.widen_row(row, &mut self.values);
        self.narrow()
    }

    /// As [`Conversion::convert`], for the elements of a row.
    ///
    /// # Errors
    /// As [`Conversion::convert`].
    pub fn convert_values(&mut self, values: &[f32]) -> Result<&[u8], String> {
        self.values.copy_from_slice(values);
        self.narrow()
    }

    fn narrow(&mut self) -> Result<&[u8], String> {
        self.to.narrow_row(&self.values, &mut self.row);
        match self.quantization {
            Some(to) => self.measure(to)?,
            None => self.check_range()?,
        }
        Ok(&self.row)
    }

    fn is_finite(&self) -> bool {
        self.values.iter().all(|value| value.is_finite())
    }

    fn check_range(&mut self) -> Result<(), String> {
        let mut row = &self.row[..];
        let mut elements = 0..0;
        for plane in &self.to.planes {
            let own;
            (own, row) = row.split_at(plane.bytes());
            elements = elements.end..elements.end + plane.width as usize;
            let dtype = plane.dtype;
            let fits = if dtype.is_float() {
                all_finite(dtype, own) || !self.is_finite()
            } else {
                let decoded = &mut self.decoded[elements.clone()];
                crate::numeric::widen(dtype, own, decoded);
                *decoded == self.values[elements.clone()]
            };
            if !fits {
                return Err(format!(
                    "has a value that {dtype} does not hold: cast to a wider dtype"
                ));
            }
        }
        Ok(())
    }

    fn measure(&mut self, to: Quantization) -> Result<(), String> {
        self.to.widen_row(&self.row, &mut self.decoded);
        let mut errors = self.errors;
        for (value, decoded) in self.values.iter().zip(&self.decoded) {
            let max = (value - decoded).abs();
            errors += Errors {
                max,
                sum: max.into(),
                count: 1,
            };
        }
        // A NaN or an infinity in the input or the decoded values makes the sum non-finite.
        if errors.sum.is_finite() {
            self.errors = errors;
            return Ok(());
        }
        let why = match to {
            _ if !self.is_finite() => "it has a NaN or an infinity; correct or remove the row",
            Quantization::Int4 => "its scale or bias overflows f16; use int8",
            _ => "its scale overflows f32; correct or remove the row",
        };
        Err(format!("cannot be quantized to {to}: {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::Dtype;

    #[test]
    fn non_finite_rows_count_once_and_state_does_not_count() {
        let values = [1.0, 2.0, f32::NAN, f32::INFINITY, 3.0, f32::NEG_INFINITY];
        let rows = values.map(f32::to_le_bytes).concat();
        let schema = |width| RowSchema::single(Dtype::F32, width);
        assert_eq!(schema(2).non_finite_rows(&rows[..8], 8), 0);
        assert_eq!(schema(2).non_finite_rows(&rows, 8), 2);
        assert_eq!(schema(1).non_finite_rows(&rows, 8), 1);
    }
}
