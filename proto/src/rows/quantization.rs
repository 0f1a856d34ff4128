//! Quantized rows: a code of 8 or 4 bits for each value, then the row's scale and bias.
//!
//! A value is `code * scale + bias`. The layout is FBGEMM's fused row-wise one:
//!
//! ```text
//!        codes                            scale, bias
//! int8   a byte each                      f32
//! int4   two in a byte, low half first    f16
//! ```
//!
//! Only a table's [schema](Quantization::schema) records its quantization, by a reserved name of
//! the plane (column group) that holds the codes. The quantization is thus preserved wherever a
//! schema is stored: in records, snapshots, deltas and exported files.

use std::borrow::Cow;

use zerocopy::IntoBytes;

use crate::numeric::narrow;
pub use crate::numeric::rowwise::Quantization;
use crate::schema::{Dtype, Plane, RowSchema, SchemaError, TableSpec};

impl Quantization {
    /// The name of the option in errors.
    pub const OPTION: &str = "quantize";

    /// The name, dtype and width of each plane.
    const fn planes(self, code_bytes: u32) -> [(&'static str, Dtype, u32); 3] {
        let codes = match self {
            Self::Int8 => "codes@int8",
            Self::Int4 => "codes@int4",
        };
        [
            (codes, Dtype::U8, code_bytes),
            ("scale", self.scale_dtype(), 1),
            ("bias", self.scale_dtype(), 1),
        ]
    }

    /// The schema that stores rows of the schema `values` in this quantization.
    ///
    /// # Errors
    /// [`SchemaError`] unless they are one plane of f32, f16 or bf16, of an even width for int4.
    pub fn schema(self, values: &RowSchema) -> Result<RowSchema, SchemaError> {
        let is_float = matches!(values.dtype(), Some(Dtype::F32 | Dtype::F16 | Dtype::Bf16));
        if !is_float || values.planes.len() > 1 {
            let planes = values.words();
            let why = format!("it takes one plane of f32, f16 or bf16, and the rows have {planes}");
            return Err(SchemaError::new(Self::OPTION, why));
        }
        let dim = values.dim();
        if !dim.is_multiple_of(self.codes_per_byte()) {
            let why = format!("{self} needs an even width, and the rows have {dim}: use int8");
            return Err(SchemaError::new(Self::OPTION, why));
        }
        let plane = |(name, dtype, width): (&str, _, _)| Plane {
            name: name.into(),
            dtype,
            width,
        };
        let planes = self.planes(dim / self.codes_per_byte()).map(plane).into();
        Ok(RowSchema { planes })
    }

    /// The scale and bias of a default row, whose codes are zero. The scale is -0, which quantizing
    /// never produces, so [`TableSpec::widen_rows`] can distinguish it from a stored row.
    pub(crate) fn default_tail(self, default_value: f32) -> Vec<u8> {
        let mut tail = vec![0; self.tail_bytes()];
        narrow(self.scale_dtype(), &[-0.0, default_value], &mut tail);
        tail
    }
}

impl RowSchema {
    /// How the rows are quantized, if they are.
    #[must_use]
    pub fn quantization(&self) -> Option<Quantization> {
        let [codes, _, _] = &self.planes[..] else {
            return None;
        };
        let planes = || self.planes.iter().map(|p| (&*p.name, p.dtype, p.width));
        let mut all = [Quantization::Int8, Quantization::Int4].into_iter();
        all.find(|own| planes().eq(own.planes(codes.width)))
    }

    /// The schema of the values that the rows stand for: one plane of f32 if they are quantized,
    /// and otherwise this one.
    #[must_use]
    pub fn decoded(&self) -> Self {
        match self.quantization() {
            Some(_) => Self::single(Dtype::F32, self.dim()),
            None => self.clone(),
        }
    }
}

impl TableSpec {
    /// Converts pulled rows, without optimizer state, to f32. Quantized rows are decoded, and their
    /// default row gives exactly the table's default value.
    ///
    /// # Panics
    /// Unless `to` has `dim` elements for each row.
    pub fn widen_rows(&self, rows: &[u8], to: &mut [f32]) {
        let dim = self.schema.dim() as usize;
        let each = rows.chunks_exact(self.row_bytes() as usize);
        assert_eq!(to.len(), each.len() * dim, "elements");
        let Some(quantization) = self.schema.quantization() else {
            let pairs = each.zip(to.chunks_exact_mut(dim));
            return pairs.for_each(|(row, to)| self.schema.widen_row(row, to));
        };
        quantization.decode(dim, rows, to);
        // Int4 stores the bias as f16, which may round the default value. Restore it exactly.
        if quantization == Quantization::Int4 && self.default_value != 0.0 {
            let tail = quantization.default_tail(self.default_value);
            for (row, to) in each.zip(to.chunks_exact_mut(dim)) {
                if row.ends_with(&tail) {
                    to.fill(self.default_value);
                }
            }
        }
    }

    /// This spec with the [decoded](RowSchema::decoded) schema.
    #[must_use]
    pub fn decoded(&self) -> Self {
        Self {
            schema: self.schema.decoded(),
            ..self.clone()
        }
    }

    /// Converts pulled rows to the [decoded](RowSchema::decoded) schema.
    #[must_use]
    pub fn decode_rows<'a>(&self, rows: &'a [u8]) -> Cow<'a, [u8]> {
        if self.schema.quantization().is_none() {
            return rows.into();
        }
        let count = rows.len() / self.row_bytes() as usize;
        let mut values = vec![0.0; count * self.schema.dim() as usize];
        self.widen_rows(rows, &mut values);
        values.as_bytes().to_vec().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::TableKind;

    fn spec(quantization: Quantization) -> TableSpec {
        let schema = quantization.schema(&RowSchema::single(Dtype::Bf16, 64));
        TableSpec::new("default/t", TableKind::Hashed, schema.unwrap()).with_name_split()
    }

    #[test]
    fn a_schema_has_the_stored_bytes_and_the_decoded_width() {
        for (quantization, words) in [
            (
                Quantization::Int8,
                "codes@int8:u8:64 scale:f32:1 bias:f32:1",
            ),
            (
                Quantization::Int4,
                "codes@int4:u8:32 scale:f16:1 bias:f16:1",
            ),
        ] {
            let mut spec = spec(quantization);
            assert_eq!(spec.schema.words(), words);
            assert_eq!(spec.schema.decoded().words(), "values:f32:64");
            assert_eq!(spec.validate(), Ok(()));
            spec.schema.planes[2].width = 2;
            assert_eq!(spec.schema.quantization(), None);
            assert!(spec.validate().is_err(), "the name is reserved");
        }
    }

    #[test]
    fn every_default_value_reads_back_exactly() {
        for quantization in [Quantization::Int8, Quantization::Int4] {
            for default_value in [0.0, -0.0, 0.1, -1.0, 1e-30, f32::MAX] {
                let spec = TableSpec {
                    default_value,
                    ..spec(quantization)
                };
                assert_eq!(spec.validate(), Ok(()));
                let row = spec.default_row();
                assert_eq!(spec.decode_rows(&row), [default_value; 64].as_bytes());
                let padding = vec![0; row.len()];
                assert_eq!(*spec.decode_rows(&padding), [0; 256]);
            }
        }
    }
}
