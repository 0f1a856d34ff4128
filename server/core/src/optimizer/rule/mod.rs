//! The update rules. The rule and the instruction set are chosen once for a block of rows.

use fearless_simd::{Level, dispatch};
use mneme_proto::schema::{Decay, Optimizer};
use zerocopy::little_endian::F32;

use super::adam::{Adam, Correction};
use super::catch_up::Momentum;
use super::ftrl::Ftrl;
use super::lanes::lanes;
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
                keep: keep_of(lr, weight_decay, decay) as f32,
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
pub(super) fn keep_of(lr: f64, weight_decay: f64, decay: Decay) -> f64 {
    match decay {
        Decay::L2 => 1.0,
        Decay::Decoupled => 1.0 - lr * weight_decay,
    }
}

/// Applies a rule to the rows of one push, and caches what they share.
#[derive(Debug)]
pub struct Steps<'r> {
    rule: &'r Rule,
    correction: Correction,
}

/// Rows that are changed together, with their optimizer state and their gradients.
pub(crate) struct Block<'a> {
    /// `stride` words for each row: its values come first, and its state begins at `state_at`.
    pub(crate) records: &'a mut [f32],
    pub(crate) stride: usize,
    pub(crate) state_at: usize,
    /// The values of the rows, one after another, in place of those in `records`.
    pub(crate) values: Option<&'a mut [f32]>,
    pub(crate) dim: usize,
    pub(crate) gradients: &'a [F32],
    /// For each row, the index of its gradient.
    pub(crate) sources: &'a [u32],
}

impl<'a> Block<'a> {
    fn of_row(row: &'a mut [f32], state: &'a mut [f32], gradient: Gradient<'a>) -> Self {
        Self {
            stride: state.len(),
            records: state,
            state_at: 0,
            dim: row.len(),
            values: Some(row),
            gradients: gradient,
            sources: &[0],
        }
    }

    /// Calls `change` with each row, its state (followed by any master copy) and its gradient.
    #[inline(always)]
    fn each(mut self, mut change: impl FnMut(&mut [f32], &mut [f32], Gradient<'_>)) {
        let dim = self.dim;
        for (at, source) in self.sources.iter().enumerate() {
            let record = &mut self.records[at * self.stride..][..self.stride];
            let (own, state) = record.split_at_mut(self.state_at);
            let row = match &mut self.values {
                Some(values) => &mut values[at * dim..],
                None => own,
            };
            let gradient = &self.gradients[*source as usize * dim..][..dim];
            change(&mut row[..dim], state, gradient);
        }
    }

    /// Adds each gradient to its row, element-wise.
    pub(crate) fn add(self) {
        dispatch!(Level::new(), _ => self.each(#[inline(always)] |row, _, value| {
            lanes!([row], value, |[w], v| [w + v]);
        }));
    }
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

    /// Makes the state consistent with a row that was assigned or added to. FTRL's row is a
    /// function of its state. A row that catches up forgets its last step, because its new value
    /// has missed none. Returns false if the new state is not finite.
    pub fn agree(&self, row: &[f32], state: &mut [f32]) -> bool {
        match self {
            Self::Ftrl(ftrl) => {
                ftrl.agree(row, state);
                return all_finite(state);
            }
            Self::MomentumCatchingUp(_) => state[row.len()] = 0.0,
            Self::Adam(adam) if adam.catches_up => state[2 * row.len()] = 0.0,
            _ => {}
        }
        true
    }
}

impl Steps<'_> {
    /// One step: changes `row` (`dim` long) and `state` (the optimizer's parts, in order).
    /// Returns whether both are finite afterwards.
    pub fn step(&mut self, row: &mut [f32], state: &mut [f32], gradient: Gradient<'_>) -> bool {
        self.step_block(Block::of_row(row, state, gradient));
        all_finite(row) & all_finite(state)
    }

    /// One step of each row. The caller checks that the results are finite.
    pub(crate) fn step_block(&mut self, block: Block<'_>) {
        dispatch!(Level::new(), _ => self.apply(block));
    }

    /// The formulas. They are inlined once for each instruction set.
    #[inline(always)]
    fn apply(&mut self, block: Block<'_>) {
        // A closure that is not inlined would be compiled for the oldest instruction set only.
        macro_rules! each {
            (|$row:ident, $state:pat_param, $gradient:ident| $change:expr) => {
                block.each(
                    #[inline(always)]
                    |$row, $state, $gradient| $change,
                )
            };
        }
        let correction = &mut self.correction;
        match *self.rule {
            Rule::None => {}
            Rule::Sgd { lr, weight_decay } => each!(|row, _, gradient| {
                lanes!([row], gradient, |[w], g| [w - lr * (g + weight_decay * w)]);
            }),
            Rule::Momentum {
                lr,
                momentum,
                weight_decay,
            } => each!(|row, m, gradient| {
                step_with_momentum([lr, momentum, weight_decay], row, m, gradient);
            }),
            Rule::MomentumCatchingUp(rule) => {
                each!(|row, state, gradient| rule.step(correction.number, row, state, gradient));
            }
            Rule::Adagrad { lr, eps, .. } => each!(|row, state, gradient| {
                lanes!([row, state], gradient, |[w, acc], g| {
                    let acc = acc + g * g;
                    [w - over(lr * g, acc.sqrt() + eps), acc]
                });
            }),
            Rule::RowwiseAdagrad {
                lr, eps, l2, keep, ..
            } => each!(|row, state, gradient| {
                let acc = &mut state[0];
                *acc += sum_of_squares(row, gradient, l2) / gradient.len() as f32;
                let rate = over(lr, acc.sqrt() + eps);
                lanes!([row], gradient, |[w], g| [w * keep - rate * (g + l2 * w)]);
            }),
            Rule::Adam(adam) => {
                each!(|row, state, gradient| adam.step(correction, row, state, gradient));
            }
            Rule::Ftrl(ftrl) => each!(|row, state, gradient| ftrl.step(row, state, gradient)),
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
    lanes!([row, m], gradient, |[w, m], g| {
        let m = momentum * m + (g + weight_decay * w);
        [w - lr * m, m]
    });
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
    Block::of_row(row, &mut [], value).add();
    all_finite(row)
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod vector_tests;
