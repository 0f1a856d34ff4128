//! The update rules, one row at a time.

use fearless_simd::{Level, dispatch};
use mneme_proto::schema::{Decay, Optimizer};
use zerocopy::little_endian::F32;

use super::adam::{Adam, Correction};
use super::catch_up::Momentum;
use super::ftrl::Ftrl;
use super::{all_finite, over};

/// The gradient of one row as it is stored in a frame: little-endian, at any alignment.
pub type Gradient<'a> = &'a [F32];

/// An update rule with its hyper-parameters, rounded to f32 where the formula takes f32.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Rule {
    /// Gradients are refused.
    None,
    /// `g += weight_decay * w; w -= lr * g`. No state.
    Sgd {
        /// Learning rate.
        lr: f32,
        /// L2 weight decay.
        weight_decay: f32,
    },
    /// `g += weight_decay * w; m = momentum * m + g; w -= lr * m`. State: m.
    Momentum {
        /// Learning rate.
        lr: f32,
        /// The factor by which the previous `m` is multiplied.
        momentum: f32,
        /// L2 weight decay.
        weight_decay: f32,
    },
    /// The same with `step=catch_up`.
    MomentumCatchingUp(Momentum),
    /// `acc += g * g; w -= lr * g / (sqrt(acc) + eps)`. State: acc.
    Adagrad {
        /// Learning rate.
        lr: f32,
        /// Added to the square root of the accumulator.
        eps: f32,
        /// The accumulator of a new row.
        acc0: f32,
    },
    /// `g += l2 * w; acc += mean(g * g); w = w * keep - lr / (sqrt(acc) + eps) * g`. State: one
    /// acc.
    RowwiseAdagrad {
        /// Learning rate.
        lr: f32,
        /// Added to the square root of the accumulator.
        eps: f32,
        /// The accumulator of a new row.
        acc0: f32,
        /// L2 weight decay.
        l2: f32,
        /// The factor that decoupled weight decay applies to the row; 1 without such decay.
        keep: f32,
    },
    /// Adam and adamw. State: m, v, and unless `step=caller` the row's step number.
    Adam(Adam),
    /// FTRL-proximal. State: n, z.
    Ftrl(Ftrl),
}

impl From<&Optimizer> for Rule {
    fn from(optimizer: &Optimizer) -> Self {
        let catches_up = optimizer.catches_up();
        match optimizer.unmarked() {
            Optimizer::None => Self::None,
            Optimizer::Sgd {
                lr,
                momentum,
                weight_decay,
            } if catches_up => Self::MomentumCatchingUp(Momentum {
                lr,
                momentum,
                weight_decay,
            }),
            Optimizer::Sgd {
                lr,
                momentum,
                weight_decay,
            } => {
                let lr = lr as f32;
                let weight_decay = weight_decay as f32;
                if momentum == 0.0 {
                    Self::Sgd { lr, weight_decay }
                } else {
                    Self::Momentum {
                        lr,
                        momentum: momentum as f32,
                        weight_decay,
                    }
                }
            }
            Optimizer::Adagrad { lr, eps, acc0 } => Self::Adagrad {
                lr: lr as f32,
                eps: eps as f32,
                acc0: acc0 as f32,
            },
            Optimizer::RowwiseAdagrad {
                lr,
                eps,
                acc0,
                weight_decay,
                decay,
            } => Self::RowwiseAdagrad {
                lr: lr as f32,
                eps: eps as f32,
                acc0: acc0 as f32,
                l2: l2_of(weight_decay, decay),
                keep: keep_of(lr, weight_decay, decay),
            },
            Optimizer::Adam(adam) => Self::Adam(Adam::new(&adam, Decay::L2, catches_up)),
            Optimizer::AdamW(adam) => Self::Adam(Adam::new(&adam, Decay::Decoupled, catches_up)),
            Optimizer::Ftrl {
                lr,
                l1,
                l2,
                beta,
                n0,
            } => Self::Ftrl(Ftrl {
                lr: lr as f32,
                l1: l1 as f32,
                l2: l2 as f32,
                beta: beta as f32,
                n0: n0 as f32,
            }),
        }
    }
}

/// The factor of the row that L2 weight decay adds to the gradient; 0 for decoupled decay.
pub(super) fn l2_of(weight_decay: f64, decay: Decay) -> f32 {
    match decay {
        Decay::L2 => weight_decay as f32,
        Decay::Decoupled => 0.0,
    }
}

/// The factor that decoupled weight decay applies to the row; exactly 1 without such decay.
pub(super) fn keep_of(lr: f64, weight_decay: f64, decay: Decay) -> f32 {
    match decay {
        Decay::L2 => 1.0,
        Decay::Decoupled => (1.0 - lr * weight_decay) as f32,
    }
}

/// Applies a rule to the rows of one push, and caches what they share.
#[derive(Debug)]
pub struct Steps<'r> {
    rule: &'r Rule,
    correction: Correction,
}

impl Rule {
    /// Prepares the steps of a push with this step `number` (0 if each row counts its own steps).
    #[must_use]
    pub fn steps(&self, number: u64) -> Steps<'_> {
        Steps {
            rule: self,
            correction: Correction::new(number),
        }
    }

    /// Initializes the optimizer state of a new row whose initial value is `row`.
    pub fn fresh(&self, row: &[f32], state: &mut [f32]) {
        match self {
            Self::Adagrad { acc0, .. } | Self::RowwiseAdagrad { acc0, .. } => state.fill(*acc0),
            Self::Ftrl(ftrl) => ftrl.fresh(row, state),
            Self::None
            | Self::Sgd { .. }
            | Self::Momentum { .. }
            | Self::MomentumCatchingUp(_)
            | Self::Adam(_) => state.fill(0.0),
        }
    }

    /// Makes the state consistent with a row that was assigned or added to. Only FTRL needs this,
    /// because its row is a function of its state; other rules keep their state. Returns false if
    /// the new state is not finite.
    pub fn agree(&self, row: &[f32], state: &mut [f32]) -> bool {
        let Self::Ftrl(ftrl) = self else {
            return true;
        };
        ftrl.agree(row, state);
        all_finite(state)
    }
}

impl Steps<'_> {
    /// One step: changes `row` (`dim` long) and `state` (the optimizer's parts, in order).
    /// Returns whether both are finite afterwards.
    pub fn step(&mut self, row: &mut [f32], state: &mut [f32], gradient: Gradient<'_>) -> bool {
        dispatch!(Level::new(), _ => {
            self.apply(row, state, gradient);
            all_finite(row) & all_finite(state)
        })
    }

    /// The formulas. They are inlined once for each instruction set.
    #[inline(always)]
    fn apply(&mut self, row: &mut [f32], state: &mut [f32], gradient: Gradient<'_>) {
        debug_assert_eq!(row.len(), gradient.len());
        match self.rule {
            Rule::None => {}
            &Rule::Sgd { lr, weight_decay } => {
                for (w, g) in row.iter_mut().zip(gradient) {
                    let g = g.get() + weight_decay * *w;
                    *w -= lr * g;
                }
            }
            &Rule::Momentum {
                lr,
                momentum,
                weight_decay,
            } => step_with_momentum([lr, momentum, weight_decay], row, state, gradient),
            Rule::MomentumCatchingUp(rule) => {
                rule.step(self.correction.number, row, state, gradient);
            }
            &Rule::Adagrad { lr, eps, .. } => {
                for ((w, acc), g) in row.iter_mut().zip(state).zip(gradient) {
                    let g = g.get();
                    *acc += g * g;
                    *w -= over(lr * g, acc.sqrt() + eps);
                }
            }
            &Rule::RowwiseAdagrad {
                lr, eps, l2, keep, ..
            } => {
                let acc = &mut state[0];
                *acc += sum_of_squares(row, gradient, l2) / gradient.len() as f32;
                let rate = over(lr, acc.sqrt() + eps);
                for (w, g) in row.iter_mut().zip(gradient) {
                    let g = g.get() + l2 * *w;
                    *w = *w * keep - rate * g;
                }
            }
            Rule::Adam(adam) => adam.step(&mut self.correction, row, state, gradient),
            Rule::Ftrl(ftrl) => ftrl.step(row, state, gradient),
        }
    }
}

#[inline(always)]
pub(super) fn step_with_momentum(
    [lr, momentum, weight_decay]: [f32; 3],
    row: &mut [f32],
    m: &mut [f32],
    gradient: Gradient<'_>,
) {
    for ((w, m), g) in row.iter_mut().zip(m).zip(gradient) {
        let g = g.get() + weight_decay * *w;
        *m = momentum * *m + g;
        *w -= lr * *m;
    }
}

/// The sum of `(g + l2 * w)^2` in a fixed order, whatever the width of vectors (I-10): eight
/// partial sums, by the element's index modulo eight, then these in pairs.
#[inline(always)]
fn sum_of_squares(row: &[f32], gradient: Gradient<'_>, l2: f32) -> f32 {
    let mut sums = [0.0f32; 8];
    let mut add = |row: &[f32], gradient: Gradient<'_>| {
        for ((sum, w), g) in sums.iter_mut().zip(row).zip(gradient) {
            let g = g.get() + l2 * *w;
            *sum += g * g;
        }
    };
    let (rows, row_rest) = row.as_chunks::<8>();
    let (gradients, rest) = gradient.as_chunks::<8>();
    for (row, gradient) in rows.iter().zip(gradients) {
        add(row, gradient);
    }
    add(row_rest, rest);
    let [a, b, c, d, e, f, g, h] = sums;
    ((a + b) + (c + d)) + ((e + f) + (g + h))
}

/// `row += value`, element-wise. Returns whether the row is finite afterwards.
pub fn add(row: &mut [f32], value: Gradient<'_>) -> bool {
    dispatch!(Level::new(), _ => {
        for (w, v) in row.iter_mut().zip(value) {
            *w += v.get();
        }
        all_finite(row)
    })
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod vector_tests;
