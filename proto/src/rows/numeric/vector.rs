//! Conversions of slices. Each element is converted without a branch, so that the compiler
//! vectorizes the loops. The callers inline them once for each instruction set: AVX-512, AVX2,
//! SSE or NEON. The results equal those of the scalar functions bit for bit.
//!
//! The F16C instructions are not used: they make a signalling NaN quiet when they widen it.

use super::{
    BF16, F8E4M3, F8E5M2, F16, F32_BIAS, F32_INFINITY, F32_MANTISSA, FloatFormat, Noise, bf16_of,
    of_bf16,
};
use crate::dtype::Dtype;

impl FloatFormat {
    /// [`FloatFormat::split`] without a branch.
    #[inline(always)]
    fn split_lane(self, magnitude: u32) -> (u32, u32, u32) {
        let lowest = F32_BIAS + 1 - self.bias();
        let exponent = (magnitude >> F32_MANTISSA).max(1);
        let significand = magnitude - ((exponent - 1) << F32_MANTISSA);
        let shared = exponent.min(lowest);
        let drop = F32_MANTISSA - self.mantissa + lowest - shared;
        (significand, drop, (exponent - shared) << self.mantissa)
    }

    /// The magnitude of the nearest value. It exceeds [`FloatFormat::overflow`] if there is none.
    #[inline(always)]
    fn nearest_magnitude(self, magnitude: u32) -> u32 {
        let (significand, drop, base) = self.split_lane(magnitude);
        // Cap the shift: a significand has 24 bits, so 31 gives 0 as any longer shift would.
        let drop = drop.min(31);
        let odd = significand >> drop & 1;
        base + ((significand + (1 << (drop - 1)) - 1 + odd) >> drop)
    }

    /// Adds the sign of `bits` to a rounded magnitude, or converts `bits` if it is a NaN.
    #[inline(always)]
    fn signed(self, bits: u32, rounded: u32) -> u32 {
        let is_nan = bits & 0x7FFF_FFFF > F32_INFINITY;
        self.sign(bits) | if is_nan { self.nan(bits) } else { rounded }
    }

    /// [`FloatFormat::nearest`] without a branch.
    #[inline(always)]
    fn nearest_lane(self, bits: u32) -> u32 {
        let rounded = self.nearest_magnitude(bits & 0x7FFF_FFFF);
        self.signed(bits, rounded.min(self.overflow()))
    }

    /// Rounds up if adding `noise` to the dropped bits carries. A value that nearest-even rounding
    /// keeps finite stays finite.
    #[inline(always)]
    fn stochastic_lane(self, bits: u32, noise: u64) -> u32 {
        let magnitude = bits & 0x7FFF_FFFF;
        let overflow = self.overflow();
        let (significand, drop, base) = self.split_lane(magnitude);
        let drop = drop.min(63);
        let rounded = (u64::from(significand) + (noise & ((1 << drop) - 1))) >> drop;
        let finite = (base + rounded as u32).min(overflow - 1);
        let overflows = self.nearest_magnitude(magnitude) >= overflow;
        self.signed(bits, if overflows { overflow } else { finite })
    }

    /// [`FloatFormat::widen`] without a branch, for a format whose subnormals are normal in f32.
    #[inline(always)]
    fn widen_lane(self, bits: u32) -> f32 {
        let width = self.exponent + self.mantissa;
        let sign = bits >> width << 31;
        let magnitude = bits & ((1 << width) - 1);
        let shifted = magnitude << (F32_MANTISSA - self.mantissa);
        let rebias = F32_BIAS - self.bias();
        let normal = shifted + (rebias << F32_MANTISSA);
        // An integer times a power of two: both the conversion and the product are exact.
        let smallest = f32::from_bits((rebias + 1 - self.mantissa) << F32_MANTISSA);
        let subnormal = (magnitude as i32 as f32 * smallest).to_bits();
        let payload = if self.infinity {
            shifted
        } else {
            1 << (F32_MANTISSA - 1)
        };
        let finite = match magnitude >> self.mantissa {
            0 => subnormal,
            _ => normal,
        };
        let widened = if magnitude < self.overflow() {
            finite
        } else {
            F32_INFINITY | payload
        };
        f32::from_bits(sign | widened)
    }
}

/// Converts values of `dtype` to f32.
#[inline(always)]
pub fn widen(dtype: Dtype, from: &[u8], to: &mut [f32]) {
    match dtype {
        Dtype::F32 => each::<4>(from, to, f32::from_bits),
        Dtype::F16 => each::<2>(from, to, |bits| F16.widen_lane(bits)),
        Dtype::Bf16 => each::<2>(from, to, |bits| of_bf16(bits as u16)),
        Dtype::F8e4m3 => each::<1>(from, to, |bits| F8E4M3.widen_lane(bits)),
        Dtype::F8e5m2 => each::<1>(from, to, |bits| F8E5M2.widen_lane(bits)),
        Dtype::I8 => each::<1>(from, to, |bits| f32::from(bits as i8)),
        Dtype::U8 => each::<1>(from, to, |bits| f32::from(bits as u8)),
    }
}

/// Converts f32 to `dtype`, rounding to the nearest value.
#[inline(always)]
pub fn narrow(dtype: Dtype, from: &[f32], to: &mut [u8]) {
    match dtype {
        Dtype::F32 => fill::<4>(from, to, |_, v| v.to_bits()),
        Dtype::F16 => fill::<2>(from, to, |_, v| F16.nearest_lane(v.to_bits())),
        Dtype::Bf16 => fill::<2>(from, to, |_, v| bf16_of(v).into()),
        Dtype::F8e4m3 => fill::<1>(from, to, |_, v| F8E4M3.nearest_lane(v.to_bits())),
        Dtype::F8e5m2 => fill::<1>(from, to, |_, v| F8E5M2.nearest_lane(v.to_bits())),
        Dtype::I8 => fill::<1>(from, to, |_, v| v.round_ties_even() as i8 as u32),
        Dtype::U8 => fill::<1>(from, to, |_, v| (v.round_ties_even() as u8).into()),
    }
}

/// Converts f32 to `dtype`, rounding stochastically. `first` is the first value's index in `noise`.
#[inline(always)]
pub fn narrow_stochastic(dtype: Dtype, from: &[f32], to: &mut [u8], noise: Noise, first: usize) {
    match dtype {
        Dtype::F16 => fill_stochastic::<2>(F16, from, to, noise, first),
        Dtype::Bf16 => fill_stochastic::<2>(BF16, from, to, noise, first),
        Dtype::F8e4m3 => fill_stochastic::<1>(F8E4M3, from, to, noise, first),
        Dtype::F8e5m2 => fill_stochastic::<1>(F8E5M2, from, to, noise, first),
        Dtype::F32 | Dtype::I8 | Dtype::U8 => super::narrow(dtype, from, to),
    }
}

/// Whether no value of `dtype` in `bytes` is infinite or NaN.
#[inline(always)]
pub fn all_finite(dtype: Dtype, bytes: &[u8]) -> bool {
    match dtype {
        Dtype::F32 => largest_magnitude::<4>(bytes) < F32_INFINITY,
        Dtype::F16 => largest_magnitude::<2>(bytes) < F16.overflow(),
        Dtype::Bf16 => largest_magnitude::<2>(bytes) < BF16.overflow(),
        Dtype::F8e4m3 => largest_magnitude::<1>(bytes) < F8E4M3.overflow(),
        Dtype::F8e5m2 => largest_magnitude::<1>(bytes) < F8E5M2.overflow(),
        Dtype::I8 | Dtype::U8 => true,
    }
}

/// The bits of a little-endian element of `N` bytes.
#[inline(always)]
fn bits_of<const N: usize>(element: &[u8; N]) -> u32 {
    let mut word = [0; 4];
    word[..N].copy_from_slice(element);
    u32::from_le_bytes(word)
}

#[inline(always)]
fn each<const N: usize>(from: &[u8], to: &mut [f32], value: impl Fn(u32) -> f32) {
    for (to, from) in to.iter_mut().zip(from.as_chunks::<N>().0) {
        *to = value(bits_of(from));
    }
}

#[inline(always)]
fn fill<const N: usize>(from: &[f32], to: &mut [u8], bits: impl Fn(usize, f32) -> u32) {
    let to = to.as_chunks_mut::<N>().0.iter_mut();
    for (lane, (to, from)) in to.zip(from).enumerate() {
        to.copy_from_slice(&bits(lane, *from).to_le_bytes()[..N]);
    }
}

#[inline(always)]
fn fill_stochastic<const N: usize>(
    format: FloatFormat,
    from: &[f32],
    to: &mut [u8],
    noise: Noise,
    first: usize,
) {
    let to = to.as_chunks_mut::<N>().0.iter_mut();
    for (lane, (to, from)) in to.zip(from).enumerate() {
        let bits = format.stochastic_lane(from.to_bits(), noise.lane(first + lane));
        to.copy_from_slice(&bits.to_le_bytes()[..N]);
    }
}

/// The largest bit pattern among floats of `N` bytes, without their signs.
#[inline(always)]
fn largest_magnitude<const N: usize>(bytes: &[u8]) -> u32 {
    let mut largest = 0;
    for element in bytes.as_chunks::<N>().0 {
        largest = (bits_of(element) & u32::MAX >> (33 - 8 * N)).max(largest);
    }
    largest
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::numeric::{all_finite, narrow, narrow_stochastic, widen};

    const FLOATS: [(Dtype, FloatFormat); 4] = [
        (Dtype::F16, F16),
        (Dtype::Bf16, BF16),
        (Dtype::F8e4m3, F8E4M3),
        (Dtype::F8e5m2, F8E5M2),
    ];

    fn encoded(dtype: Dtype, elements: impl Iterator<Item = u32>) -> Vec<u8> {
        let bytes = |bits: u32| bits.to_le_bytes().into_iter().take(dtype.bytes() as usize);
        elements.flat_map(bytes).collect()
    }

    /// Any f32, often with few bits of mantissa: those are ties, zeros and infinities.
    fn any_bits() -> impl Strategy<Value = u32> {
        (any::<u32>(), 0..24_u32).prop_map(|(bits, zeros)| bits >> zeros << zeros)
    }

    #[test]
    fn every_pattern_is_widened_as_by_scalar_code() {
        for (dtype, format) in FLOATS {
            let patterns = 0..1_u32 << (8 * dtype.bytes());
            let mut values = vec![0.0; patterns.len()];
            widen(dtype, &encoded(dtype, patterns.clone()), &mut values);
            for (bits, value) in patterns.zip(values) {
                assert_eq!(value.to_bits(), format.widen(bits), "{dtype} {bits:#x}");
            }
        }
    }

    proptest! {
        /// I-10. The lengths cover whole vectors of every width, and the elements after them.
        #[test]
        fn slices_are_narrowed_as_by_scalar_code(
            bits in prop::collection::vec(any_bits(), 0..300),
            seed: u64,
            first in 0..100_usize,
        ) {
            let values: Vec<f32> = bits.iter().copied().map(f32::from_bits).collect();
            let noise = Noise::of(&[seed]);
            for (dtype, format) in FLOATS {
                let nearest = bits.iter().map(|bits| format.nearest(*bits));
                let wanted = encoded(dtype, nearest.clone());
                let mut row = vec![0; wanted.len()];
                narrow(dtype, &values, &mut row);
                prop_assert_eq!(&row, &wanted, "{}", dtype);

                let mut widened = nearest.map(|bits| f32::from_bits(format.widen(bits)));
                prop_assert_eq!(all_finite(dtype, &row), widened.all(f32::is_finite));

                let lanes = bits.iter().zip(first..);
                let rounded = lanes.map(|(bits, lane)| format.stochastic(*bits, noise.lane(lane)));
                narrow_stochastic(dtype, &values, &mut row, noise, first);
                prop_assert_eq!(row, encoded(dtype, rounded), "{}", dtype);
            }
        }
    }
}
