//! Quantizes the batches of a source and measures their error, or decodes them.

use std::fmt;

use mneme_proto::quantization::Quantization;
use mneme_proto::schema::{RowSchema, TableSpec};
use serde::Serialize;

use super::{Batch, RowSink, RowSource};
use crate::ImportError;

/// The quantization error: how far a version's decoded values are from the original values.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Quantized {
    /// The quantization.
    pub to: Quantization,
    /// The largest absolute error of a value.
    pub max_error: f64,
    /// The mean absolute error of all values.
    pub mean_error: f64,
}

impl fmt::Display for Quantized {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "quantized to {}: largest error {:.2e}, mean error {:.2e}",
            self.to, self.max_error, self.mean_error
        )
    }
}

/// Quantizes rows of one schema.
pub(crate) struct Quantizer {
    quantization: Quantization,
    from: RowSchema,
    /// The schema of the quantized rows.
    pub(crate) schema: RowSchema,
    /// The table or file that the rows come from, as errors name it.
    origin: String,
    errors: Errors,
}

/// The absolute errors of all values so far.
#[derive(Default)]
struct Errors {
    max: f32,
    sum: f64,
    count: u64,
}

impl Quantizer {
    /// Fails if rows of the schema `from` cannot be quantized.
    pub(crate) fn new(
        quantization: Quantization,
        from: RowSchema,
        origin: String,
    ) -> Result<Self, ImportError> {
        let schema = quantization.schema(&from.decoded()).map_err(|error| {
            ImportError::Mismatch(format!("--quantize does not fit {origin}: {}", error.why))
        })?;
        Ok(Self {
            quantization,
            from,
            schema,
            origin,
            errors: Errors::default(),
        })
    }

    /// Resets the error statistics, and returns a sink that passes quantized batches to `sink`.
    pub(crate) fn before(
        &mut self,
        sink: RowSink<'_, ImportError>,
    ) -> impl FnMut(&Batch<'_>) -> Result<(), ImportError> {
        self.errors = Errors::default();
        move |batch| sink(&Batch::new(batch.keys.clone(), self.quantize(batch)?))
    }

    /// Returns the largest and the mean quantization error of the last pass over the rows.
    pub(crate) fn report(&self) -> Quantized {
        Quantized {
            to: self.quantization,
            max_error: self.errors.max.into(),
            mean_error: self.errors.sum / self.errors.count.max(1) as f64,
        }
    }

    fn quantize(&mut self, batch: &Batch<'_>) -> Result<Vec<u8>, ImportError> {
        let row_bytes = self.schema.row_bytes() as usize;
        let mut rows = vec![0; batch.keys.len() * row_bytes];
        let mut values = vec![0.0; self.from.dim() as usize];
        let mut decoded = values.clone();
        let given = batch.rows.chunks_exact(self.from.row_bytes() as usize);
        for (at, (from, to)) in given.zip(rows.chunks_exact_mut(row_bytes)).enumerate() {
            self.from.widen_row(from, &mut values);
            self.schema.narrow_row(&values, to);
            self.schema.widen_row(to, &mut decoded);
            for (value, decoded) in values.iter().zip(&decoded) {
                let error = (value - decoded).abs();
                self.errors.max = self.errors.max.max(error);
                self.errors.sum += f64::from(error);
            }
            // A NaN or an infinity in the input or the decoded values makes the sum non-finite.
            if !self.errors.sum.is_finite() {
                return Err(self.refusal(&batch.keys.text(at), &values));
            }
            self.errors.count += values.len() as u64;
        }
        Ok(rows)
    }

    fn refusal(&self, key: &str, values: &[f32]) -> ImportError {
        let why = match self.quantization {
            _ if !values.iter().all(|value| value.is_finite()) => {
                "it has a NaN or an infinity; correct or remove the row"
            }
            Quantization::Int4 => "its scale or bias overflows f16; use int8",
            _ => "its scale overflows f32; correct or remove the row",
        };
        ImportError::Mismatch(format!(
            "key {key} of {} cannot be quantized to {}: {why}",
            self.origin, self.quantization
        ))
    }
}

/// Returns advice for an error message if the schemas `table` and `given` have the same width but
/// different quantizations. Otherwise returns `None`.
pub(crate) fn quantize_remedy(table: &RowSchema, given: &RowSchema) -> Option<String> {
    if table.quantization() == given.quantization() || table.dim() != given.dim() {
        return None;
    }
    Some(match table.quantization() {
        Some(own) => format!("give --quantize {own}, as when the table was created"),
        None => "only a table that was created with --quantize takes quantized rows".into(),
    })
}

/// The rows of a quantized table as f32.
pub(crate) struct DecodedRows<'a, E> {
    pub(crate) stored: &'a mut dyn RowSource<E>,
    pub(crate) spec: &'a TableSpec,
}

impl<E> RowSource<E> for DecodedRows<'_, E> {
    fn total_rows(&self) -> u64 {
        self.stored.total_rows()
    }

    fn send_to(&mut self, sink: RowSink<'_, E>) -> Result<(), E> {
        self.stored.send_to(&mut |batch| {
            let rows = self.spec.decode_rows(&batch.rows).into_owned();
            sink(&Batch::new(batch.keys.clone(), rows))
        })
    }
}
