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
    for index in 0..dim / 8 {
        group::<8, N>(&mut parts, gradient, index, &change);
    }
    if dim.is_multiple_of(8) {
        return;
    }
    if dim % 8 >= 4 {
        group::<4, N>(&mut parts, gradient, dim / 4 - 1, &change);
    }
    for index in dim - dim % 4..dim {
        group::<1, N>(&mut parts, gradient, index, &change);
    }
}

/// Changes the group of `W` elements that has this index.
#[inline(always)]
fn group<const W: usize, const N: usize>(
    parts: &mut [&mut [f32]; N],
    gradient: Gradient<'_>,
    index: usize,
    change: &impl Fn([f32; N], f32) -> [f32; N],
) {
    let gradient = &gradient.as_chunks::<W>().0[index];
    let mut lanes = [[0.0; N]; W];
    for (at, part) in parts.iter().enumerate() {
        for (lane, value) in lanes.iter_mut().zip(&part.as_chunks::<W>().0[index]) {
            lane[at] = *value;
        }
    }
    for (lane, g) in lanes.iter_mut().zip(gradient) {
        *lane = change(*lane, g.get());
    }
    for (at, part) in parts.iter_mut().enumerate() {
        for (lane, value) in lanes.iter().zip(&mut part.as_chunks_mut::<W>().0[index]) {
            *value = lane[at];
        }
    }
}
