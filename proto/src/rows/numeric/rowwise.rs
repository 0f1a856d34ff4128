//! The arithmetic of [quantized rows](crate::quantization).
//!
//! Each step rounds as FBGEMM's code for AVX2 does, so bytes and values equal those of torch's
//! `embedding_bag_byte_prepack`, `embedding_bag_4bit_prepack` and their `unpack` operators. Every
//! instruction set gives the same bits, provided that the thread has the default rounding mode and
//! keeps subnormals.

use fearless_simd::{Level, dispatch};
use mneme_macros::Word;

use super::{f16_of, of_f16, vector};
use crate::dtype::Dtype;

/// What FBGEMM adds to the range of a row of 8 bits before it divides by it.
const RANGE_EPSILON: f32 = 1e-8;

/// The number of running minima and maxima, which is the width of FBGEMM's vectors.
const LANES: usize = 8;

/// How many bits a value of a quantized row has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, Word)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Quantization {
    /// 8 bits, with a scale and a bias of f32 for each row.
    Int8,
    /// 4 bits, with a scale and a bias of f16 for each row.
    Int4,
}

impl Quantization {
    /// The dtype of a row's scale and bias.
    #[must_use]
    pub const fn scale_dtype(self) -> Dtype {
        match self {
            Self::Int8 => Dtype::F32,
            Self::Int4 => Dtype::F16,
        }
    }

    pub(crate) const fn codes_per_byte(self) -> u32 {
        match self {
            Self::Int8 => 1,
            Self::Int4 => 2,
        }
    }

    /// The size of a row's scale and bias.
    pub(crate) const fn tail_bytes(self) -> usize {
        2 * self.scale_dtype().bytes() as usize
    }

    const fn row_bytes(self, dim: usize) -> usize {
        dim / self.codes_per_byte() as usize + self.tail_bytes()
    }

    /// Quantizes one row of finite values. If its scale or bias overflows, it decodes to values
    /// that are not finite.
    pub(crate) fn encode(self, values: &[f32], row: &mut [u8]) {
        assert_eq!(row.len(), self.row_bytes(values.len()), "elements");
        dispatch!(Level::new(), _ => encode(self, values, row));
    }

    /// Decodes rows of `dim` values each.
    pub(crate) fn decode(self, dim: usize, rows: &[u8], to: &mut [f32]) {
        assert_eq!(rows.len() * dim, to.len() * self.row_bytes(dim), "elements");
        dispatch!(Level::new(), _ => decode(self, dim, rows, to));
    }
}

/// Returns the minimum or maximum of `values`, as `beats` defines it. Ties matter because 0.0
/// equals -0.0: as in FBGEMM, the last value wins within a SIMD lane, and otherwise the first.
#[inline(always)]
fn extreme(values: &[f32], worst: f32, beats: impl Fn(f32, f32) -> bool) -> f32 {
    let (vectors, rest) = values.as_chunks::<LANES>();
    let mut lanes = [worst; LANES];
    for vector in vectors {
        for (best, &value) in lanes.iter_mut().zip(vector) {
            *best = if beats(*best, value) { *best } else { value };
        }
    }
    let better = |best, &value| if beats(value, best) { value } else { best };
    lanes.iter().chain(rest).fold(worst, better)
}

/// The nearest code from 0 to `largest`, ties to even.
#[inline(always)]
fn nearest_code(steps: f32, largest: f32) -> u8 {
    // From 2^23 on, floats are integers, so the sum has the rounded value in its low bits.
    (steps.clamp(0.0, largest) + 8_388_608.0).to_bits() as u8
}

#[inline(always)]
fn encode(quantization: Quantization, values: &[f32], row: &mut [u8]) {
    let min = extreme(values, f32::INFINITY, |a, b| a < b);
    let max = extreme(values, f32::NEG_INFINITY, |a, b| a > b);
    let (codes, tail) = row.split_at_mut(row.len() - quantization.tail_bytes());
    match quantization {
        Quantization::Int8 => {
            let range = max - min;
            let inverse = 255.0 / (range + RANGE_EPSILON);
            for (code, value) in codes.iter_mut().zip(values) {
                *code = nearest_code((value - min) * inverse, 255.0);
            }
            vector::narrow(Dtype::F32, &[range / 255.0, min], tail);
        }
        Quantization::Int4 => {
            let bias = of_f16(f16_of(min));
            let scale = of_f16(f16_of((max - bias) / 15.0));
            let scale = if scale == 0.0 { 1.0 } else { scale };
            let inverse = 1.0 / scale;
            for (byte, [low, high]) in codes.iter_mut().zip(values.as_chunks().0) {
                *byte = nearest_code((low - bias) * inverse, 15.0)
                    | nearest_code((high - bias) * inverse, 15.0) << 4;
            }
            vector::narrow(Dtype::F16, &[scale, bias], tail);
        }
    }
}

#[inline(always)]
fn decode(quantization: Quantization, dim: usize, rows: &[u8], to: &mut [f32]) {
    let rows = rows.chunks_exact(quantization.row_bytes(dim));
    for (row, to) in rows.zip(to.chunks_exact_mut(dim)) {
        decode_part(quantization, row, 0, to, |to, value| *to = value);
    }
}

/// Calls `store` with each element of `to` and its decoded value. The codes begin at byte `start`.
#[inline(always)]
pub(crate) fn decode_part(
    quantization: Quantization,
    row: &[u8],
    start: usize,
    to: &mut [f32],
    store: impl Fn(&mut f32, f32),
) {
    let codes = &row[start..][..to.len() / quantization.codes_per_byte() as usize];
    let tail = &row[row.len() - quantization.tail_bytes()..];
    let mut numbers = [0.0; 2];
    vector::widen(quantization.scale_dtype(), tail, &mut numbers);
    let [scale, bias] = numbers;
    match quantization {
        Quantization::Int8 => {
            for (to, &code) in to.iter_mut().zip(codes) {
                // `mul_add` rounds once on every processor; without FMA it is emulated.
                store(to, f32::from(code).mul_add(scale, bias));
            }
        }
        Quantization::Int4 => {
            for ([low, high], &byte) in to.as_chunks_mut().0.iter_mut().zip(codes) {
                // The product of 4 bits and an f16 is exact, so this too rounds once.
                store(low, f32::from(byte & 0xF) * scale + bias);
                store(high, f32::from(byte >> 4) * scale + bias);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use zerocopy::IntoBytes;

    use super::*;

    #[test]
    fn ties_go_to_the_even_code() {
        let mut row = [0; 12];
        Quantization::Int8.encode(&[1.0, 3.5, 4.5, 256.0], &mut row);
        assert_eq!(row, [0, 2, 4, 255, 0, 0, 0x80, 0x3F, 0, 0, 0x80, 0x3F]);
        let mut row = [0; 6];
        Quantization::Int4.encode(&[1.0, 3.5, 4.5, 16.0], &mut row);
        assert_eq!(row, [0x20, 0xF4, 0, 0x3C, 0, 0x3C]);
    }

    proptest! {
        /// Without `dispatch!` the functions are compiled for the target's baseline.
        #[test]
        fn the_baseline_gives_the_bits_of_the_best_instruction_set(
            pairs in prop::collection::vec([-9.0..9_f32, -9.0..9_f32], 1..100),
        ) {
            let values = pairs.as_flattened();
            let dim = values.len();
            for quantization in [Quantization::Int8, Quantization::Int4] {
                let mut row = vec![0; quantization.row_bytes(dim)];
                let mut baseline_row = row.clone();
                quantization.encode(values, &mut row);
                encode(quantization, values, &mut baseline_row);
                prop_assert_eq!(&row, &baseline_row);

                let mut decoded = vec![0.0; dim];
                let mut baseline = decoded.clone();
                quantization.decode(dim, &row, &mut decoded);
                decode(quantization, dim, &row, &mut baseline);
                prop_assert_eq!(decoded.as_bytes(), baseline.as_bytes());
            }
        }
    }
}
