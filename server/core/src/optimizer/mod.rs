//! Optimizers: the rules by which a gradient updates a row, element by element and exact in f32.
//!
//! The formulas are those of `golden/optimizers.json`. Every operation is rounded to f32 on its
//! own: there is no fused multiply-add, and sums across elements have a fixed order. Results
//! therefore do not depend on the vector width that the compiler chooses (I-10). A rule reads an
//! element's value, state and gradient before it writes row or state.
//!
//! The rules are compiled for AVX-512, AVX2 and SSE, or for NEON, and one version is chosen at run
//! time.

mod adam;
mod catch_up;
mod ftrl;
pub mod init;
mod lanes;
mod quantile;
mod rule;

pub use adam::Adam;
pub use catch_up::Momentum;
pub use ftrl::Ftrl;
pub(crate) use rule::Block;
pub use rule::{Gradient, Rule, Steps, add};

use mneme_proto::numeric;
use mneme_proto::schema::Dtype;
use zerocopy::IntoBytes;
use zerocopy::little_endian::F32;

/// `step / scale`, or 0 if `scale` is 0. That happens for a zero gradient on an untrained row when
/// eps is 0, which would otherwise give 0 / 0.
#[inline(always)]
fn over(step: f32, scale: f32) -> f32 {
    let quotient = step / scale;
    // The quotient is computed first, so that this compiles to a vector select, not a branch.
    if scale == 0.0 { 0.0 } else { quotient }
}

/// Whether every value is finite. The loop has no early exit, so that it compiles to vector code.
#[must_use]
#[inline(always)]
pub fn all_finite(values: &[f32]) -> bool {
    let mut largest = 0;
    for value in values {
        largest = (value.to_bits() & 0x7FFF_FFFF).max(largest);
    }
    largest < f32::INFINITY.to_bits()
}

/// [`all_finite`] for the little-endian values of a frame.
#[must_use]
pub fn all_finite_le(values: &[F32]) -> bool {
    numeric::all_finite(Dtype::F32, values.as_bytes())
}
