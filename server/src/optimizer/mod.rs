//! Optimizers: the rules by which a gradient updates a row, element by element and exact in f32.
//!
//! The formulas are those of `golden/optimizers.json`. Every operation is rounded to f32 on its
//! own: there is no fused multiply-add, and sums across lanes have a fixed order. Results therefore
//! do not depend on the vector width that the compiler chooses (I-10). A rule reads a lane's row,
//! state and gradient before it writes row or state.

mod adam;
mod ftrl;
pub mod init;
mod quantile;
mod rule;

pub use adam::Adam;
pub use ftrl::Ftrl;
pub use rule::{Gradient, Rule, Steps, add};

use zerocopy::little_endian::F32;

/// `step / scale`, or 0 if `scale` is 0. That happens for a zero gradient on an untrained row when
/// eps is 0, which would otherwise give 0 / 0.
#[inline(always)]
fn over(step: f32, scale: f32) -> f32 {
    let quotient = step / scale;
    // The quotient is computed first, so that this compiles to a vector select, not a branch.
    if scale == 0.0 { 0.0 } else { quotient }
}

/// Whether every value is finite: no exponent is all ones. Written as a maximum over the bits,
/// which compiles to vector code.
#[must_use]
pub fn all_finite(values: &[f32]) -> bool {
    let most = values.iter().map(|v| v.to_bits() & 0x7FFF_FFFF).max();
    most.unwrap_or(0) < 0x7F80_0000
}

/// [`all_finite`] for the little-endian values of a frame.
#[must_use]
pub fn all_finite_le(values: &[F32]) -> bool {
    let most = values.iter().map(|v| v.get().to_bits() & 0x7FFF_FFFF).max();
    most.unwrap_or(0) < 0x7F80_0000
}
