//! Converts pulled rows of any dtype to f32.

use std::sync::Arc;

use mneme_proto::numeric::widen;
use mneme_proto::schema::{Dtype, StatePart, TableSpec};

use crate::error::ClientError;
use crate::{RowBuffer, large};

/// How pulled rows of one table become f32.
#[derive(Debug)]
pub(crate) struct Widening {
    spec: Arc<TableSpec>,
    keys: usize,
    /// Bytes of a row as pulled, with its state.
    row_bytes: usize,
    /// The number of f32 values per row, with its state.
    width: usize,
}

impl Widening {
    /// Prepares the conversion of `keys` rows into a buffer of `numbers` f32 values. Returns `None`
    /// if the rows and their state are f32 already.
    ///
    /// # Errors
    /// [`mneme_proto::refusal::Refusal::Shape`].
    pub(crate) fn of(
        spec: &Arc<TableSpec>,
        row_bytes: usize,
        keys: usize,
        numbers: usize,
    ) -> Result<Option<Self>, ClientError> {
        let state_bytes = row_bytes - spec.row_bytes() as usize;
        let counts = state_bytes > 0 && spec.state_parts().iter().any(|part| part.count);
        if spec.schema.is_f32() && !counts {
            return Ok(None);
        }
        let width = spec.schema.dim() as usize + state_bytes / 4;
        if numbers != keys * width {
            let found = format!("{numbers} numbers");
            let wanted = format!("{keys} x {width} numbers");
            return Err(ClientError::shape("the buffer", found, wanted));
        }
        Ok(Some(Self {
            spec: spec.clone(),
            keys,
            row_bytes,
            width,
        }))
    }

    /// A buffer for the pull.
    pub(crate) fn rows(&self) -> Result<RowBuffer, ClientError> {
        RowBuffer::new(self.keys * self.row_bytes)
    }

    /// Converts the pulled `rows` into `out`.
    pub(crate) fn widen(&self, rows: &[u8], out: &mut [f32]) {
        if self.row_bytes == self.spec.row_bytes() as usize {
            return large::widen(&self.spec, rows, out);
        }
        let parts = self.spec.state_parts();
        let rows = rows.chunks_exact(self.row_bytes);
        for (row, out) in rows.zip(out.chunks_exact_mut(self.width)) {
            let (row, state) = row.split_at(self.spec.row_bytes() as usize);
            let (values, out) = out.split_at_mut(self.spec.schema.dim() as usize);
            self.spec.schema.widen_row(row, values);
            widen_state(&parts, state, out);
        }
    }
}

/// Converts a row's optimizer state to f32. Step counts are converted by value from u32.
fn widen_state(parts: &[StatePart], state: &[u8], out: &mut [f32]) {
    widen(Dtype::F32, state, out);
    let mut first = 0;
    for part in parts {
        let own = &mut out[first..][..part.elements as usize];
        if part.count {
            own.iter_mut().for_each(|n| *n = n.to_bits() as f32);
        }
        first += part.elements as usize;
    }
}
