//! Casts, quantizes or decodes the batches of a source.

use std::fmt;

use mneme_proto::conversion::{Conversion, Errors};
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

impl Quantized {
    /// The report on rows that were converted to `schema`, if that is quantized.
    pub(crate) fn of(schema: &RowSchema, errors: Errors) -> Option<Self> {
        Some(Self {
            to: schema.quantization()?,
            max_error: errors.max.into(),
            mean_error: errors.sum / errors.count.max(1) as f64,
        })
    }
}

/// Casts or quantizes rows.
pub(crate) struct Converter {
    pub(crate) conversion: Conversion,
    /// The table or file that the rows come from, as errors name it.
    pub(crate) origin: String,
}

impl Converter {
    /// Fails if rows of the schema `from` cannot be quantized.
    pub(crate) fn quantizing(
        quantization: Quantization,
        from: RowSchema,
        origin: String,
    ) -> Result<Self, ImportError> {
        let schema = quantization.schema(&from.decoded()).map_err(|error| {
            ImportError::Mismatch(format!("--quantize does not fit {origin}: {}", error.why))
        })?;
        Ok(Self {
            conversion: Conversion::new(from, schema),
            origin,
        })
    }

    /// Resets the error statistics, and returns a sink that passes converted batches to `sink`.
    pub(crate) fn before(
        &mut self,
        sink: RowSink<'_, ImportError>,
    ) -> impl FnMut(&Batch<'_>) -> Result<(), ImportError> {
        self.conversion.errors = Errors::default();
        move |batch| {
            let mut rows =
                Vec::with_capacity(batch.keys.len() * self.conversion.to.row_bytes() as usize);
            for (at, row) in batch
                .rows
                .chunks_exact(self.conversion.from.row_bytes() as usize)
                .enumerate()
            {
                let refuse = |why| {
                    ImportError::Mismatch(format!(
                        "key {} of {} {why}",
                        batch.keys.text(at),
                        self.origin
                    ))
                };
                rows.extend_from_slice(self.conversion.convert(row).map_err(refuse)?);
            }
            sink(&Batch::new(batch.keys.clone(), rows))
        }
    }

    /// Returns the largest and the mean quantization error of the last pass over the rows.
    pub(crate) fn report(&self) -> Option<Quantized> {
        Quantized::of(&self.conversion.to, self.conversion.errors)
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
