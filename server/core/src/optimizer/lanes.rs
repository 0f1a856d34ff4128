//! The loop over the elements of a row, which all rules share.

use super::rule::Gradient;

/// [`each_lane`] with a closure that is always inlined, and so has its caller's instruction set.
macro_rules! lanes {
    ($parts:expr, $gradient:expr, |$values:pat_param, $g:pat_param| $change:expr) => {
        $crate::optimizer::lanes::each_lane(
            $parts,
            $gradient,
            #[inline(always)]
            |$values, $g| $change,
        )
    };
}
pub(super) use lanes;

/// Replaces the elements at each index of `parts`, a row and its state, by what `change` makes of
/// them and the gradient there.
///
/// Groups of elements pass through local arrays. The compiler then emits vector code without a
/// check whether the parts overlap, which would cost more than the arithmetic of a short row.
#[inline(always)]
pub(super) fn each_lane<const N: usize>(
    mut parts: [&mut [f32]; N],
    gradient: Gradient<'_>,
    change: impl Fn([f32; N], f32) -> [f32; N],
) {
    let dim = gradient.len();
    for part in &mut parts {
        *part = &mut std::mem::take(part)[..dim];
    }
    let mut at = 0;
    while dim - at >= 8 {
        at = group::<8, N>(&mut parts, gradient, at, &change);
    }
    if dim - at >= 4 {
        at = group::<4, N>(&mut parts, gradient, at, &change);
    }
    for _ in 0..dim % 4 {
        at = group::<1, N>(&mut parts, gradient, at, &change);
    }
}

/// Changes `W` elements from `at` on, and returns the index after them.
#[inline(always)]
fn group<const W: usize, const N: usize>(
    parts: &mut [&mut [f32]; N],
    gradient: Gradient<'_>,
    at: usize,
    change: &impl Fn([f32; N], f32) -> [f32; N],
) -> usize {
    let gradient = &gradient[at..][..W];
    let mut lanes = [[0.0; N]; W];
    for (index, part) in parts.iter().enumerate() {
        for (lane, value) in lanes.iter_mut().zip(&part[at..][..W]) {
            lane[index] = *value;
        }
    }
    for (lane, g) in lanes.iter_mut().zip(gradient) {
        *lane = change(*lane, g.get());
    }
    for (index, part) in parts.iter_mut().enumerate() {
        for (lane, value) in lanes.iter().zip(&mut part[at..][..W]) {
            *value = lane[index];
        }
    }
    at + W
}
