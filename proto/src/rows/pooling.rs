//! Sums of rows in their stored form, for the bags of `mneme.torch`.
//!
//! A sum begins at +0.0 and adds, in their order, the values that [`TableSpec::widen_rows`] gives.
//! Every instruction set therefore yields the same bits. All functions are inlined, so that a
//! caller chooses the instruction set once for many bags.

use crate::numeric::{rowwise, vector};
use crate::quantization::Quantization;
use crate::schema::{Dtype, TableSpec};

/// How many rows ahead a sum prefetches: about the latency of memory.
pub const ROWS_AHEAD: usize = 16;

const CACHE_LINE_BYTES: usize = 64;

/// How rows are stored.
#[derive(Debug, Clone, Copy)]
pub enum Format<'a> {
    /// Values of one dtype.
    Plain(Dtype),
    /// Codes, a scale and a bias.
    Quantized(Quantization),
    /// Rows that only their table's spec can convert.
    Other(&'a TableSpec),
}

/// Some consecutive rows of a list that is divided into bags.
#[derive(Debug, Clone, Copy)]
pub struct Piece<'a> {
    /// The rows. An empty one is left out of its bag.
    pub rows: &'a [&'a [u8]],
    /// The position of the first row in the list.
    pub first: usize,
    /// The position at which each bag begins, and then the end of the last. They ascend, and the
    /// first is not beyond `first`.
    pub bounds: &'a [usize],
    /// A weight for each row of the list.
    pub weights: Option<&'a [f32]>,
}

/// A row of `dim` elements for each bag.
#[derive(Debug)]
pub struct Sums<'a> {
    /// The elements, from the start of the first row on.
    pub values: &'a mut [f32],
    /// The elements of a row.
    pub dim: usize,
    /// The elements from the start of one row to the next.
    pub stride: usize,
}

impl Sums<'_> {
    /// The row of a bag.
    #[inline(always)]
    pub fn row(&mut self, bag: usize) -> &mut [f32] {
        &mut self.values[bag * self.stride..][..self.dim]
    }
}

impl Piece<'_> {
    /// Prefetches the row that is [`ROWS_AHEAD`] after row `at`.
    #[inline(always)]
    fn prefetch_after(&self, at: usize, prefetch: impl Fn(*const u8)) {
        let later = self.rows.get(at + ROWS_AHEAD).copied().unwrap_or_default();
        for byte in later.iter().step_by(CACHE_LINE_BYTES).chain(later.last()) {
            prefetch(byte);
        }
    }

    /// The bags that have rows in this piece, or begin at its end.
    #[inline(always)]
    fn bags(&self) -> impl Iterator<Item = Bag> {
        let (first, end) = (self.first, self.first + self.rows.len());
        let skipped = self.bounds[1..].partition_point(|bound| *bound < first);
        let mut start = self.bounds[skipped];
        let stops = self.bounds[skipped + 1..].iter().zip(skipped..);
        stops.map_while(move |(&stop, number)| {
            let start = std::mem::replace(&mut start, stop);
            (start <= end).then(|| Bag {
                number,
                rows: start.saturating_sub(first)..stop.min(end) - first,
                is_begun: start < first,
            })
        })
    }
}

/// The part of a bag that is in a piece.
struct Bag {
    number: usize,
    rows: std::ops::Range<usize>,
    /// Whether an earlier piece has begun its sum.
    is_begun: bool,
}

/// Adds `row` to `sum`, times its weight if it has one.
#[inline(always)]
pub fn add(sum: &mut [f32], row: &[f32], weight: Option<f32>) {
    let pairs = sum.iter_mut().zip(row);
    match weight.map(f64::from) {
        None => pairs.for_each(|(sum, &value)| *sum += value),
        // The product is exact in f64. So this rounds like torch's fused multiply-add, which the
        // baseline instruction set lacks.
        Some(weight) => pairs.for_each(|(sum, &value)| {
            *sum = (f64::from(*sum) + weight * f64::from(value)) as f32;
        }),
    }
}

impl<'a> Format<'a> {
    /// The format of a table's rows.
    #[must_use]
    pub fn of(spec: &'a TableSpec) -> Self {
        match (spec.schema.quantization(), spec.schema.dtype()) {
            // The bias of such a default row is rounded.
            (Some(Quantization::Int4), _) if spec.default_value != 0.0 => Self::Other(spec),
            (Some(quantization), _) => Self::Quantized(quantization),
            (None, Some(dtype)) => Self::Plain(dtype),
            (None, None) => Self::Other(spec),
        }
    }

    /// Converts one row to f32.
    #[inline(always)]
    fn widen(self, row: &[u8], to: &mut [f32]) {
        match self {
            Self::Plain(dtype) => vector::widen(dtype, row, to),
            Self::Quantized(own) => rowwise::decode_part(own, row, 0, to, |to, value| *to = value),
            Self::Other(spec) => spec.widen_rows(row, to),
        }
    }

    /// Converts each row of a piece to the row of `out` at its position.
    #[inline(always)]
    pub fn select(self, piece: Piece<'_>, mut out: Sums<'_>, prefetch: impl Fn(*const u8)) {
        for (at, row) in piece.rows.iter().enumerate() {
            piece.prefetch_after(at, &prefetch);
            self.widen(row, out.row(piece.first + at));
        }
    }

    /// Adds a piece to the sums of its bags, which need no zeros beforehand. The pieces of a list
    /// must come in their order. `prefetch` gets addresses that will be read soon.
    #[inline(always)]
    pub fn sum(self, piece: Piece<'_>, sums: Sums<'_>, prefetch: impl Fn(*const u8) + Copy) {
        // Each arm is compiled for its own constant.
        macro_rules! in_blocks {
            ($($kind:ident($format:path)),*) => {
                match (self, piece.weights) {
                    $((Self::$kind($format), None) => {
                        Self::$kind($format).sum_blocks(piece, sums, prefetch);
                    })*
                    _ => self.sum_rows(piece, sums, prefetch),
                }
            };
        }
        in_blocks!(
            Plain(Dtype::F32),
            Plain(Dtype::F16),
            Plain(Dtype::Bf16),
            Quantized(Quantization::Int8),
            Quantized(Quantization::Int4)
        );
    }

    /// [`Format::sum`] for any format, by way of a converted copy of each row.
    #[inline(always)]
    fn sum_rows(self, piece: Piece<'_>, mut sums: Sums<'_>, prefetch: impl Fn(*const u8)) {
        let mut widened = vec![0.0; sums.dim];
        for bag in piece.bags() {
            let sum = sums.row(bag.number);
            if !bag.is_begun {
                sum.fill(0.0);
            }
            for at in bag.rows.filter(|at| !piece.rows[*at].is_empty()) {
                piece.prefetch_after(at, &prefetch);
                self.widen(piece.rows[at], &mut widened);
                add(
                    sum,
                    &widened,
                    piece.weights.map(|all| all[piece.first + at]),
                );
            }
        }
    }

    /// [`Format::sum`] without weights, for as many columns at a time as the registers hold.
    #[inline(always)]
    fn sum_blocks(self, piece: Piece<'_>, mut sums: Sums<'_>, prefetch: impl Fn(*const u8) + Copy) {
        let mut column = 0;
        while column < sums.dim {
            column += match sums.dim - column {
                64.. => self.sum_block::<64>(piece, &mut sums, column, prefetch),
                32.. => self.sum_block::<32>(piece, &mut sums, column, prefetch),
                8.. => self.sum_block::<8>(piece, &mut sums, column, prefetch),
                // Int4 has an even width, and ends here.
                2.. => self.sum_block::<2>(piece, &mut sums, column, prefetch),
                _ => self.sum_block::<1>(piece, &mut sums, column, prefetch),
            };
        }
    }

    /// Sums `N` columns of each bag, and returns `N`.
    #[inline(always)]
    fn sum_block<const N: usize>(
        self,
        piece: Piece<'_>,
        sums: &mut Sums<'_>,
        column: usize,
        prefetch: impl Fn(*const u8),
    ) -> usize {
        // Without a possible overflow, one comparison checks all bounds within a row.
        let start = self.bytes_of(column as u32 as usize);
        let bytes = self.bytes_of(N);
        let tail_bytes = match self {
            Self::Quantized(quantization) => quantization.tail_bytes(),
            _ => 0,
        };
        for bag in piece.bags() {
            let sum = &mut sums.values[bag.number * sums.stride + column..][..N];
            let mut held = [0.0; N];
            if bag.is_begun {
                held.copy_from_slice(sum);
            }
            for at in bag.rows {
                if let Some(later) = piece.rows.get(at + ROWS_AHEAD) {
                    let block = later.as_ptr().wrapping_add(start);
                    for line in 0..bytes.div_ceil(CACHE_LINE_BYTES) {
                        prefetch(block.wrapping_add(line * CACHE_LINE_BYTES));
                    }
                    prefetch(block.wrapping_add(bytes + tail_bytes - 1));
                }
                let row = piece.rows[at];
                if row.len() < start + bytes + tail_bytes {
                    continue;
                }
                if let Self::Quantized(own) = self {
                    rowwise::decode_part(own, row, start, &mut held, |sum, value| *sum += value);
                } else {
                    let mut values = [0.0; N];
                    self.widen(&row[start..][..bytes], &mut values);
                    held = std::array::from_fn(|lane| held[lane] + values[lane]);
                }
            }
            sum.copy_from_slice(&held);
        }
        N
    }

    /// The size in whole bytes of `elements` elements, without a scale and a bias.
    #[inline(always)]
    fn bytes_of(self, elements: usize) -> usize {
        match self {
            Self::Plain(dtype) => elements * dtype.bytes() as usize,
            Self::Quantized(quantization) => elements / quantization.codes_per_byte() as usize,
            Self::Other(_) => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use fearless_simd::{Level, dispatch};
    use zerocopy::IntoBytes;

    use super::*;
    use crate::mix64::mix64;
    use crate::schema::{RowSchema, TableKind};

    struct Random(u64);

    impl Random {
        fn below(&mut self, end: usize) -> usize {
            self.0 += 1;
            mix64(self.0) as usize % end
        }

        fn values(&mut self, count: usize) -> Vec<f32> {
            Vec::from_iter((0..count).map(|_| self.below(1 << 24) as f32 / 1e6 - 8.0))
        }
    }

    fn specs(dim: u32) -> Vec<TableSpec> {
        let plain = [Dtype::F32, Dtype::F16, Dtype::Bf16, Dtype::F8e4m3];
        let plain = plain.map(|dtype| RowSchema::single(dtype, dim));
        let quantized = [Quantization::Int8, Quantization::Int4].map(|own| own.schema(&plain[0]));
        let schemas = plain.into_iter().chain(quantized.into_iter().flatten());
        let with_defaults = |schema: RowSchema| {
            [0.0, 0.1].map(|default_value| TableSpec {
                default_value,
                ..TableSpec::new("default/t", TableKind::Hashed, schema.clone())
            })
        };
        schemas.flat_map(with_defaults).collect()
    }

    /// A stored row, a default row or none.
    fn random_row(spec: &TableSpec, random: &mut Random) -> Vec<u8> {
        let values = random.values(spec.schema.dim() as usize);
        let mut row = spec.default_row();
        match random.below(8) {
            0 => row.clear(),
            1 => (),
            _ => spec.schema.narrow_row(&values, &mut row),
        }
        row
    }

    fn reference(spec: &TableSpec, all: Piece<'_>, stride: usize) -> Vec<f32> {
        let dim = spec.schema.dim() as usize;
        let mut sums = vec![f32::NAN; (all.bounds.len() - 1) * stride];
        let mut values = vec![0.0; dim];
        for (bag, sum) in all.bounds.windows(2).zip(sums.chunks_mut(stride)) {
            sum[..dim].fill(0.0);
            for at in (bag[0]..bag[1]).filter(|at| !all.rows[*at].is_empty()) {
                spec.widen_rows(all.rows[at], &mut values);
                let weight = all.weights.map_or(1.0, |own| f64::from(own[at]));
                for (sum, value) in sum.iter_mut().zip(&values) {
                    *sum = (f64::from(*sum) + weight * f64::from(*value)) as f32;
                }
            }
        }
        sums
    }

    #[test]
    fn pieces_of_any_size_give_the_bits_of_a_plain_sum() {
        let random = &mut Random(1);
        for spec in (1..=42).chain([63, 64, 65, 106, 171]).flat_map(specs) {
            let count = random.below(40);
            let rows = Vec::from_iter((0..count).map(|_| random_row(&spec, random)));
            let rows = Vec::from_iter(rows.iter().map(Vec::as_slice));
            let weights = random.values(count);
            let mut bounds = Vec::from_iter((0..9).map(|_| random.below(count + 1)));
            bounds.push(0);
            bounds.sort_unstable();
            let dim = spec.schema.dim() as usize;
            let stride = dim + 3;
            for (weights, level) in [
                (None, Level::new()),
                (None, Level::baseline()),
                (Some(&weights[..]), Level::new()),
            ] {
                let all = Piece {
                    rows: &rows,
                    first: 0,
                    bounds: &bounds,
                    weights,
                };
                let mut found = vec![f32::NAN; 9 * stride];
                let step = 1 + random.below(30);
                for first in (0..count.max(1)).step_by(step) {
                    let rows = &rows[first..count.min(first + step)];
                    let piece = Piece { rows, first, ..all };
                    let sums = Sums {
                        values: &mut found,
                        dim,
                        stride,
                    };
                    dispatch!(level, _ => Format::of(&spec).sum(piece, sums, |_| ()));
                }
                let wanted = reference(&spec, all, stride);
                assert_eq!(found.as_bytes(), wanted.as_bytes(), "{spec:?}");
            }
        }
    }
}
