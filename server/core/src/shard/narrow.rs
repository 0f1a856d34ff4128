//! Rows of dtypes narrower than f32: widened before a push acts on them, rounded after.
//!
//! The conversions are inlined, so that a loop over rows can choose their instruction set once.

use mneme_proto::numeric::{Noise, vector};
use mneme_proto::schema::{Rounding, RowSchema, TableSpec};
use mneme_proto::table_options::RowSeed;

/// How a table's narrow rows are converted to and from f32.
#[derive(Debug, Clone)]
pub struct Narrow {
    schema: RowSchema,
    rounding: Rounding,
    /// Whether an f32 master copy of the row is stored at the end of its state.
    pub master: bool,
    noise: Noise,
}

/// A push's contribution to the noise of stochastic rounding. It depends only on the request
/// (I-10).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Salt(pub u64, pub u64);

impl Narrow {
    /// Returns `None` unless all of the table's planes are floats and at least one is not f32.
    #[must_use]
    pub fn of(spec: &TableSpec, RowSeed { seed, salt }: RowSeed) -> Option<Self> {
        (spec.schema.is_float() && !spec.schema.is_f32()).then(|| Self {
            schema: spec.schema.clone(),
            rounding: spec.rounding,
            master: spec.master,
            noise: Noise::of(&[seed, salt]),
        })
    }

    /// Loads the values that a push acts on: the master copy's, or the row's.
    #[inline(always)]
    pub fn load(&self, row: &[u8], master: &[f32], values: &mut [f32]) {
        if self.master {
            return values.copy_from_slice(master);
        }
        let mut row = row;
        let mut first = 0;
        for plane in &self.schema.planes {
            let (bytes, rest) = row.split_at(plane.bytes());
            let values = &mut values[first..][..plane.width as usize];
            vector::widen(plane.dtype, bytes, values);
            first += values.len();
            row = rest;
        }
    }

    /// Rounds the updated `values` into the row and copies them to the master copy. Returns false
    /// if a value is too large for its dtype, which counts as not finite.
    #[inline(always)]
    pub fn store(
        &self,
        key: u64,
        salt: Salt,
        values: &[f32],
        row: &mut [u8],
        master: &mut [f32],
    ) -> bool {
        if self.master {
            master.copy_from_slice(values);
        }
        let mut is_finite = true;
        let mut row = row;
        let mut first = 0;
        for plane in &self.schema.planes {
            let (bytes, rest) = row.split_at_mut(plane.bytes());
            let values = &values[first..][..plane.width as usize];
            match self.rounding {
                Rounding::Nearest => vector::narrow(plane.dtype, values, bytes),
                Rounding::Stochastic => {
                    let noise = self.noise.with(key).with(salt.0).with(salt.1);
                    vector::narrow_stochastic(plane.dtype, values, bytes, noise, first);
                }
            }
            is_finite &= vector::all_finite(plane.dtype, bytes);
            first += values.len();
            row = rest;
        }
        is_finite
    }

    /// Reads the rounded values back from the row, for optimizer state that must agree with them.
    /// Does nothing if there is a master copy.
    pub fn reload(&self, row: &[u8], values: &mut [f32]) {
        if !self.master {
            self.schema.widen_row(row, values);
        }
    }
}
