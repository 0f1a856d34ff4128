//! `step=catch_up`: before its step, a row makes up for the steps in which it had no gradient.
//!
//! torch moves every row in every step, because momentum and weight decay go on acting. Here they
//! act when the row next gets a gradient, with the learning rate of that push. Each row keeps the
//! number of its last step for that.

use super::lanes::lanes;
use super::rule::Gradient;

/// A row's step number saturates here. Read as f32 bits it is still finite, and every power of a
/// beta reaches 0 long before.
const STEP_MAX: u32 = 0x7F7F_FFFF;

/// The steps that a row has missed since its last one.
pub(super) struct Missed {
    /// The number of the row's last step; 0 if it has had none.
    pub(super) after: u64,
    pub(super) count: u64,
}

/// Records in `last` that a row takes the step `number`, or its own next one if that is 0. Returns
/// that number too. `last` never decreases, so a worker that is behind makes nobody miss a step.
pub(super) fn take_step(last: &mut f32, number: u64) -> (Missed, u64) {
    let after = u64::from(last.to_bits());
    let number = if number == 0 { after + 1 } else { number }.min(STEP_MAX.into());
    *last = f32::from_bits(after.max(number) as u32);
    // A row without a step may have been trained elsewhere, and must not decay for all of them.
    let count = if after == 0 {
        0
    } else {
        number.saturating_sub(after + 1)
    };
    (Missed { after, count }, number)
}

/// `base^exponent` using only multiplications, so that every machine gets the same bits. A libm's
/// `pow` does not guarantee that.
pub(super) fn power<T: Copy>(
    one: T,
    mut base: T,
    mut exponent: u64,
    times: impl Fn(T, T) -> T,
) -> T {
    let mut result = one;
    while exponent > 0 {
        if exponent & 1 == 1 {
            result = times(result, base);
        }
        base = times(base, base);
        exponent >>= 1;
    }
    result
}

/// SGD with momentum that catches up. State: m, and the row's last step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Momentum {
    pub(super) lr: f64,
    pub(super) momentum: f64,
    pub(super) weight_decay: f64,
}

impl Momentum {
    /// A step without a gradient is linear in `(w, m)`, so all missed ones are one matrix.
    fn matrix(&self, steps: u64) -> [[f32; 2]; 2] {
        let Self {
            lr,
            momentum,
            weight_decay,
        } = *self;
        let step = [
            [1.0 - lr * weight_decay, -lr * momentum],
            [weight_decay, momentum],
        ];
        let times = |a: [[f64; 2]; 2], b: [[f64; 2]; 2]| {
            a.map(|row| [0, 1].map(|at| row[0] * b[0][at] + row[1] * b[1][at]))
        };
        power([[1.0, 0.0], [0.0, 1.0]], step, steps, times).map(|row| row.map(|own| own as f32))
    }

    #[inline(always)]
    pub(super) fn step(
        &self,
        number: u64,
        row: &mut [f32],
        state: &mut [f32],
        gradient: Gradient<'_>,
    ) {
        let (m, last) = state.split_at_mut(row.len());
        let (missed, _) = take_step(&mut last[0], number);
        if missed.count > 0 {
            let [[ww, wm], [mw, mm]] = self.matrix(missed.count);
            lanes!([row, m], gradient, |[w, m], _| {
                [ww * w + wm * m, mw * w + mm * m]
            });
        }
        let rates = [self.lr, self.momentum, self.weight_decay].map(|own| own as f32);
        super::rule::step_with_momentum(rates, row, m, gradient);
    }
}
