//! Adam and adamw: Kingma and Ba 2015, Loshchilov and Hutter 2019, torch.optim.SparseAdam.
//!
//! ```text
//! g += l2 * w                           (adam: l2 = weight_decay)
//! m  = beta1 * m + (1 - beta1) * g
//! v  = beta2 * v + (1 - beta2) * g * g
//! w *= 1 - lr * weight_decay            (adamw)
//! w -= lr * (m / c1) / (sqrt(v / c2) + eps)                    eps_form=standard
//! w -= lr * sqrt(c2) / c1 * m / (sqrt(v) + eps)                eps_form=torch_sparse
//! c1 = 1 - beta1^t, c2 = 1 - beta2^t
//! ```
//!
//! `1 - beta`, `c1` and `c2` are worked out in f64 from the betas as written, then rounded.
//!
//! With `step=catch_up`, a row that has missed `n` steps first takes them all at once:
//!
//! ```text
//! w  = w * (1 - lr * weight_decay)^n                           (adamw)
//! w -= lr * (q + q^2 + .. + q^n) * (m / c1) / (sqrt(v / c2) + eps),  q = beta1 / sqrt(beta2)
//! m *= beta1^n, v *= beta2^n
//! ```
//!
//! `c1` and `c2` are those of the step in the middle of that sum. If `q` would not be below 1, the
//! sum would grow without bound, and `q = beta1`. Missed steps have no L2 weight decay.

use mneme_proto::schema::{self, Decay, EpsForm, StepBy};

use super::catch_up::{self, Missed, take_step};
use super::lanes::lanes;
use super::over;
use super::rule::{Gradient, keep_of, l2_of};

/// The hyper-parameters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Adam {
    lr: f32,
    beta1: f32,
    beta2: f32,
    rest1: f32,
    rest2: f32,
    eps: f32,
    l2: f32,
    keep: f32,
    /// `keep` before it is rounded.
    exact_keep: f64,
    pub(super) catches_up: bool,
    written: schema::Adam,
}

/// The bias corrections for one step number. They are cached, because the rows of one push often
/// have the same number.
#[derive(Debug, Clone, Copy)]
pub(super) struct Correction {
    /// The step number that came with the push.
    pub(super) number: u64,
    /// The step number for which `c1`, `c2` and `rate` were computed.
    of: u64,
    c1: f32,
    c2: f32,
    /// `lr * sqrt(c2) / c1`.
    rate: f32,
}

impl Correction {
    pub(super) const fn new(number: u64) -> Self {
        Self {
            number,
            of: 0,
            c1: 0.0,
            c2: 0.0,
            rate: 0.0,
        }
    }
}

impl Adam {
    pub(super) fn new(written: &schema::Adam, decay: Decay, catches_up: bool) -> Self {
        let exact_keep = keep_of(written.lr, written.weight_decay, decay);
        Self {
            lr: written.lr as f32,
            beta1: written.beta1 as f32,
            beta2: written.beta2 as f32,
            rest1: (1.0 - written.beta1) as f32,
            rest2: (1.0 - written.beta2) as f32,
            eps: written.eps as f32,
            l2: l2_of(written.weight_decay, decay),
            keep: exact_keep as f32,
            exact_keep,
            catches_up,
            written: *written,
        }
    }

    #[inline(always)]
    pub(super) fn step(
        &self,
        correction: &mut Correction,
        row: &mut [f32],
        state: &mut [f32],
        gradient: Gradient<'_>,
    ) {
        let (m, rest) = state.split_at_mut(row.len());
        let (v, own) = rest.split_at_mut(row.len());
        let mut number = correction.number;
        if self.written.step == StepBy::Row {
            let missed;
            (missed, number) = take_step(&mut own[0], if self.catches_up { number } else { 0 });
            if missed.count > 0 {
                self.catch_up(&missed, [row, m, v], gradient);
            }
        }
        self.correct(correction, number);
        let Correction { c1, c2, rate, .. } = *correction;
        match self.written.eps_form {
            EpsForm::Standard => lanes!([row, m, v], gradient, |[w, m, v], g| {
                let (m, v) = self.moments(w, m, v, g);
                let step = over(self.lr * (m / c1), (v / c2).sqrt() + self.eps);
                [w * self.keep - step, m, v]
            }),
            EpsForm::TorchSparse => lanes!([row, m, v], gradient, |[w, m, v], g| {
                let (m, v) = self.moments(w, m, v, g);
                [w * self.keep - over(rate * m, v.sqrt() + self.eps), m, v]
            }),
        }
    }

    /// The next m and v.
    #[inline(always)]
    fn moments(&self, w: f32, m: f32, v: f32, g: f32) -> (f32, f32) {
        let g = g + self.l2 * w;
        (
            self.beta1 * m + self.rest1 * g,
            self.beta2 * v + self.rest2 * g * g,
        )
    }

    #[inline(always)]
    fn catch_up(&self, missed: &Missed, parts: [&mut [f32]; 3], gradient: Gradient<'_>) {
        let schema::Adam {
            lr, beta1, beta2, ..
        } = self.written;
        let count = missed.count;
        let q = Some(beta1 / beta2.sqrt()).filter(|q| *q < 1.0);
        let q = q.unwrap_or(beta1);
        let middle = missed.after + count.div_ceil(2).min((1.0 / (1.0 - q)) as u64);
        let sum = q * (1.0 - power(q, count)) / (1.0 - q);
        let rate = (lr * sum / (1.0 - power(beta1, middle))) as f32;
        let c2 = (1.0 - power(beta2, middle)) as f32;
        let [keep, left1, left2] =
            [self.exact_keep, beta1, beta2].map(|of| power(of, count) as f32);
        lanes!(parts, gradient, |[w, m, v], _| {
            // With beta2 = 0, a gradient of 0 leaves momentum without a scale.
            let scale = (v / c2).sqrt();
            let scale = if scale == 0.0 { 0.0 } else { scale + self.eps };
            [w * keep - over(rate * m, scale), m * left1, v * left2]
        });
    }

    fn correct(&self, correction: &mut Correction, number: u64) {
        if correction.of == number {
            return;
        }
        let c1 = 1.0 - power(self.written.beta1, number);
        let c2 = 1.0 - power(self.written.beta2, number);
        *correction = Correction {
            number: correction.number,
            of: number,
            c1: c1 as f32,
            c2: c2 as f32,
            rate: (self.written.lr * c2.sqrt() / c1) as f32,
        };
    }
}

fn power(base: f64, exponent: u64) -> f64 {
    catch_up::power(1.0, base, exponent, |a, b| a * b)
}
