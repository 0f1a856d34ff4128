//! Loops over many rows that [the host's cores share](mneme_host::pieces). Work is cut between
//! rows or bags, so the results have the bits of one loop. It is also for bindings.

use std::ops::Range;

use fearless_simd::{Level, dispatch};
use mneme_host::pieces::{share, step};
use mneme_memory::words::prefetch_line;
use mneme_proto::pooling::{Format, Piece, Sums};
use mneme_proto::schema::TableSpec;

/// `to.copy_from_slice(from)`.
pub fn copy(from: &[u8], to: &mut [u8]) {
    let step = step(from.len(), from.len());
    let pieces = from.chunks(step).zip(to.chunks_mut(step));
    share(from.len(), pieces, |(from, to)| to.copy_from_slice(from));
}

/// [`TableSpec::widen_rows`].
pub fn widen(spec: &TableSpec, rows: &[u8], to: &mut [f32]) {
    let (row_bytes, dim) = (spec.row_bytes() as usize, spec.schema.dim() as usize);
    let bytes = size_of_val(to);
    let step = step(bytes, to.len() / dim);
    let pieces = rows.chunks(step * row_bytes).zip(to.chunks_mut(step * dim));
    share(bytes, pieces, |(rows, to)| spec.widen_rows(rows, to));
}

/// Calls `work` for runs of bags, each with its rows of `out`. `bounds` are as in a [`Piece`].
#[inline]
pub fn for_bags(bounds: &[usize], out: Sums<'_>, work: impl Fn(Range<usize>, Sums<'_>) + Sync) {
    let (count, Sums { dim, stride, .. }) = (bounds.len() - 1, &out);
    let (dim, stride) = (*dim, *stride);
    let bytes = bounds[count].max(count) * dim * size_of::<f32>();
    let step = step(bytes, count);
    let runs = ((0..count).step_by(step)).zip(out.values.chunks_mut(step * stride.max(dim)));
    share(bytes, runs, |(first, values)| {
        let out = Sums {
            values,
            dim,
            stride,
        };
        work(first..count.min(first + step), out);
    });
}

/// [`Format::sum`] with the best instructions that the processor has.
pub fn sum(format: Format<'_>, piece: Piece<'_>, out: Sums<'_>) {
    dispatch!(Level::new(), _ => format.sum(piece, out, prefetch_line));
}
