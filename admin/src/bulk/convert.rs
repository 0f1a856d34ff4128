//! Casts, quantizes or decodes the batches of a source.

use std::fmt;

use mneme_proto::conversion::{Conversion, Errors};
use mneme_proto::quantization::Quantization;
use mneme_proto::schema::{Dtype, RowSchema, TableSpec};
use serde::Serialize;

use super::{Batch, RowSink, RowSource};
use crate::AdminError;
use crate::text::joined;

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
    origin: String,
}

impl Converter {
    /// Returns `None` if rows of both schemas are stored alike.
    pub(crate) fn between(
        from: &RowSchema,
        to: &RowSchema,
        origin: impl fmt::Display,
    ) -> Option<Self> {
        (!from.is_stored_like(to)).then(|| Self {
            conversion: Conversion::new(from.clone(), to.clone()),
            origin: origin.to_string(),
        })
    }

    /// Converts a batch. The error names the first key whose row does not fit.
    pub(crate) fn convert<'a>(&mut self, batch: &Batch<'a>) -> Result<Batch<'a>, String> {
        let given_bytes = self.conversion.from.row_bytes() as usize;
        let stored_bytes = self.conversion.to.row_bytes() as usize;
        let mut rows = Vec::with_capacity(batch.keys.len() * stored_bytes);
        for (at, row) in batch.rows.chunks_exact(given_bytes).enumerate() {
            let refuse = |why| format!("key {} of {} {why}", batch.keys.text(at), self.origin);
            rows.extend_from_slice(self.conversion.convert(row).map_err(refuse)?);
        }
        Ok(Batch::new(batch.keys.clone(), rows))
    }

    /// Returns the largest and the mean quantization error of the rows so far.
    pub(crate) fn report(&self) -> Option<Quantized> {
        Quantized::of(&self.conversion.to, self.conversion.errors)
    }
}

/// The rows of a source, converted if there is a converter.
pub(crate) struct ConvertedRows<'a, E> {
    pub(crate) source: &'a mut dyn RowSource<E>,
    pub(crate) converter: Option<Converter>,
    /// Builds the error for a row that cannot be converted.
    pub(crate) refuse: fn(String) -> E,
}

impl<'a> ConvertedRows<'a, AdminError> {
    pub(crate) fn new(
        source: &'a mut dyn RowSource<AdminError>,
        converter: Option<Converter>,
    ) -> Self {
        Self {
            source,
            converter,
            refuse: AdminError::Mismatch,
        }
    }
}

impl<E> RowSource<E> for ConvertedRows<'_, E> {
    fn total_rows(&self) -> u64 {
        self.source.total_rows()
    }

    fn send_to(&mut self, sink: RowSink<'_, E>) -> Result<(), E> {
        let Some(converter) = &mut self.converter else {
            return self.source.send_to(sink);
        };
        converter.conversion.errors = Errors::default();
        self.source
            .send_to(&mut |batch| sink(&converter.convert(batch).map_err(self.refuse)?))
    }
}

/// The schema of rows of `origin` once they are rounded to the dtype `to`.
pub(crate) fn cast_to(
    from: &RowSchema,
    to: Option<Dtype>,
    origin: &str,
) -> Result<RowSchema, String> {
    let Some(to) = to.filter(|to| from.dtype() != Some(*to)) else {
        return Ok(from.clone());
    };
    let mut schema = from.decoded();
    if !(to.is_float() && schema.is_float()) {
        let own = elements(&schema);
        return Err(format!(
            "--cast rounds floats to floats, not the {own} of {origin} to {to}"
        ));
    }
    schema.planes.iter_mut().for_each(|plane| plane.dtype = to);
    Ok(schema)
}

/// Describes a row's elements for comparisons and error messages: `256 x f8e4m3 + 8 x u8`. Adjacent
/// planes of one dtype are merged, because an npy file has no planes.
#[must_use]
pub fn elements(of: &RowSchema) -> String {
    if let Some(quantization) = of.quantization() {
        return format!("{} x quantized {quantization}", of.dim());
    }
    let mut merged: Vec<(&'static str, u64)> = Vec::new();
    for plane in &of.planes {
        match merged.last_mut() {
            Some((word, width)) if *word == plane.dtype.word() => *width += u64::from(plane.width),
            _ => merged.push((plane.dtype.word(), u64::from(plane.width))),
        }
    }
    let words = merged.iter().map(|(word, n)| format!("{n} x {word}"));
    joined(words, " + ")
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
