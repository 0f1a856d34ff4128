//! FTRL-proximal, per coordinate: McMahan et al. 2013, algorithm 1.
//!
//! ```text
//! n' = n + g * g
//! z += g - (sqrt(n') - sqrt(n)) / lr * w
//! w  = 0 where |z| <= l1, else (sign(z) * l1 - z) / ((beta + sqrt(n')) / lr + l2)
//! ```
//!
//! If beta, l2 and n' are all 0, the divisor is 0 and the row is left unchanged.

use super::lanes::lanes;
use super::rule::Gradient;

/// The hyper-parameters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ftrl {
    /// Learning rate.
    pub lr: f32,
    /// L1 regularisation.
    pub l1: f32,
    /// L2 regularisation.
    pub l2: f32,
    /// Added to the square root of the accumulator.
    pub beta: f32,
    /// The accumulator of a new row.
    pub n0: f32,
}

impl Ftrl {
    #[inline(always)]
    pub(super) fn step(&self, row: &mut [f32], state: &mut [f32], gradient: Gradient<'_>) {
        let (n, z) = state.split_at_mut(row.len());
        lanes!([row, n, z], gradient, |[w, n, z], g| {
            let next = n + g * g;
            let sigma = (next.sqrt() - n.sqrt()) / self.lr;
            let z = z + g - sigma * w;
            let weight = self.weight(next, z);
            [if self.scale(next) == 0.0 { w } else { weight }, next, z]
        });
    }

    /// The weight that n and z determine.
    #[inline(always)]
    fn weight(&self, n: f32, z: f32) -> f32 {
        let weight = (self.l1.copysign(z) - z) / self.scale(n);
        // Both values are computed first, so that this compiles to a vector select, not a branch.
        if z.abs() <= self.l1 { 0.0 } else { weight }
    }

    #[inline(always)]
    fn scale(&self, n: f32) -> f32 {
        (self.beta + n.sqrt()) / self.lr + self.l2
    }

    pub(super) fn fresh(&self, row: &[f32], state: &mut [f32]) {
        state[..row.len()].fill(self.n0);
        self.agree(row, state);
    }

    /// Sets z so that a step with a zero gradient gives `row` again (see [`Ftrl::z_of`]).
    pub(super) fn agree(&self, row: &[f32], state: &mut [f32]) {
        let (n, z) = state.split_at_mut(row.len());
        for ((w, n), z) in row.iter().zip(n).zip(z) {
            *z = self.z_of(*w, *n);
        }
    }

    /// Finds the z whose weight is `w`: solves in f64, then searches the neighbouring f32 values
    /// for one that gives exactly `w`. There may be none, because z can be coarser than w. The
    /// weight is then off by one unit in the last place of w, or of l1 if that is much larger.
    fn z_of(&self, w: f32, n: f32) -> f32 {
        /// How many f32 steps the rounding in the weight's formula can move the solution.
        const NEIGHBOURS: usize = 8;
        if w == 0.0 {
            return 0.0;
        }
        let scale = f64::from(self.scale(n));
        let solved = -(f64::from(w) * scale) - f64::from(self.l1.copysign(w));
        let solved = solved as f32;
        let mut up = solved;
        let mut down = solved;
        for _ in 0..NEIGHBOURS {
            for z in [up, down] {
                if self.weight(n, z) == w {
                    return z;
                }
            }
            up = up.next_up();
            down = down.next_down();
        }
        // An assigned weight may be infinite or NaN. Processors differ in the NaN that results.
        if solved.is_nan() { f32::NAN } else { solved }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-10
    #[test]
    fn a_weight_that_is_not_finite_has_the_same_state_on_every_processor() {
        let ftrl = Ftrl {
            lr: 1.0,
            l1: 0.0,
            l2: 0.0,
            beta: 0.0,
            n0: 0.0,
        };
        for weight in [f32::INFINITY, f32::NAN, -f32::NAN] {
            assert_eq!(ftrl.z_of(weight, 0.0).to_bits(), 0x7FC0_0000);
        }
    }
}
