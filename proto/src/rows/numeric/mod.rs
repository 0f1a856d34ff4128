//! Conversions between the stored dtypes and f32, which give the same bits on every machine.
//!
//! Conversion to f32 is exact. Conversion from f32 rounds to nearest even and keeps subnormals. A
//! NaN becomes quiet, and keeps its sign and the upper bits of its payload. Overflow gives an
//! infinity, or NaN in f8e4m3, which has no infinity. A table can choose stochastic rounding
//! instead. No operation rounds a float, so a thread's rounding mode and flush-to-zero setting do
//! not matter. Slices are converted by vector code that is chosen at run time.
//!
//! ```text
//!          sign exponent mantissa  bias  overflow
//! f16        1      5       10      15   infinity
//! bf16       1      8        7     127   infinity
//! f8e4m3     1      4        3       7   NaN (0x7F, 0xFF)
//! f8e5m2     1      5        2      15   infinity
//! ```

pub(crate) mod rowwise;
pub mod vector;

use fearless_simd::{Level, dispatch};

use crate::dtype::Dtype;
use crate::mix64::mix64;

/// The increment of a Weyl sequence: 2^64 divided by the golden ratio, made odd.
const WEYL: u64 = 0x9E37_79B9_7F4A_7C15;

const F32_MANTISSA: u32 = 23;
const F32_BIAS: u32 = 127;
const F32_INFINITY: u32 = 0x7F80_0000;

/// The layout of a narrow float.
#[derive(Debug, Clone, Copy)]
struct FloatFormat {
    exponent: u32,
    mantissa: u32,
    /// Whether all ones in the exponent stand for infinity and NaN.
    infinity: bool,
}

const F16: FloatFormat = FloatFormat {
    exponent: 5,
    mantissa: 10,
    infinity: true,
};
const BF16: FloatFormat = FloatFormat {
    exponent: 8,
    mantissa: 7,
    infinity: true,
};
const F8E4M3: FloatFormat = FloatFormat {
    exponent: 4,
    mantissa: 3,
    infinity: false,
};
const F8E5M2: FloatFormat = FloatFormat {
    exponent: 5,
    mantissa: 2,
    infinity: true,
};

impl FloatFormat {
    const fn bias(self) -> u32 {
        (1 << (self.exponent - 1)) - 1
    }

    const fn sign(self, bits: u32) -> u32 {
        bits >> 31 << (self.exponent + self.mantissa)
    }

    /// The magnitude of the first value that is not finite.
    const fn overflow(self) -> u32 {
        if self.infinity {
            ((1 << self.exponent) - 1) << self.mantissa
        } else {
            (1 << (self.exponent + self.mantissa)) - 1
        }
    }

    const fn nan(self, bits: u32) -> u32 {
        if self.infinity {
            let payload = (bits & 0x007F_FFFF) >> (F32_MANTISSA - self.mantissa);
            self.overflow() | 1 << (self.mantissa - 1) | payload
        } else {
            self.overflow()
        }
    }

    /// Splits a finite f32 magnitude into its significand, the number of low bits to drop, and the
    /// exponent bits (less the implicit bit) to add to the rounded significand.
    #[inline(always)]
    const fn split(self, magnitude: u32) -> (u64, u32, u32) {
        let exponent = magnitude >> F32_MANTISSA;
        let (significand, exponent) = if exponent == 0 {
            (magnitude, 1)
        } else {
            (magnitude & 0x007F_FFFF | 1 << F32_MANTISSA, exponent)
        };
        let drop = F32_MANTISSA - self.mantissa;
        // The exponent that this layout's subnormals and its smallest normals share.
        let lowest = F32_BIAS + 1 - self.bias();
        if exponent >= lowest {
            (
                significand as u64,
                drop,
                (exponent - lowest) << self.mantissa,
            )
        } else {
            (significand as u64, drop + (lowest - exponent), 0)
        }
    }

    /// The nearest value, ties to even.
    #[inline(always)]
    const fn nearest(self, bits: u32) -> u32 {
        let sign = self.sign(bits);
        let magnitude = bits & 0x7FFF_FFFF;
        if magnitude > F32_INFINITY {
            return sign | self.nan(bits);
        }
        if magnitude == F32_INFINITY {
            return sign | self.overflow();
        }
        let (significand, drop, base) = self.split(magnitude);
        if drop > F32_MANTISSA + 2 {
            return sign; // less than half of the smallest subnormal
        }
        let odd = significand >> drop & 1;
        let half = (1u64 << drop) >> 1;
        let rounded = if drop == 0 {
            significand
        } else {
            (significand + half - 1 + odd) >> drop
        };
        let magnitude = base + rounded as u32;
        let overflow = self.overflow();
        sign | if magnitude < overflow {
            magnitude
        } else {
            overflow
        }
    }

    /// Rounds stochastically: up if adding `noise` to the dropped bits carries, so the nearer
    /// neighbour is the likelier. A value that nearest-even rounding keeps finite stays finite.
    #[cfg(test)]
    const fn stochastic(self, bits: u32, noise: u64) -> u32 {
        let nearest = self.nearest(bits);
        let magnitude = bits & 0x7FFF_FFFF;
        let sign = self.sign(bits);
        let overflow = self.overflow();
        if magnitude >= F32_INFINITY || nearest ^ sign >= overflow {
            return nearest;
        }
        let (significand, drop, base) = self.split(magnitude);
        let drop = if drop < 63 { drop } else { 63 };
        let rounded = (significand + (noise & ((1 << drop) - 1))) >> drop;
        let magnitude = base + rounded as u32;
        sign | if magnitude < overflow {
            magnitude
        } else {
            overflow - 1
        }
    }

    /// Converts the bits of a value in this layout to the bits of the same value as f32.
    #[inline(always)]
    const fn widen(self, bits: u32) -> u32 {
        let sign = bits >> (self.exponent + self.mantissa) << 31;
        let magnitude = bits & ((1 << (self.exponent + self.mantissa)) - 1);
        let shift = F32_MANTISSA - self.mantissa;
        if magnitude >= self.overflow() {
            let payload = if self.infinity {
                (magnitude & ((1 << self.mantissa) - 1)) << shift
            } else {
                1 << (F32_MANTISSA - 1)
            };
            return sign | F32_INFINITY | payload;
        }
        let rebias = F32_BIAS - self.bias();
        if magnitude >> self.mantissa != 0 {
            return sign | ((magnitude << shift) + (rebias << F32_MANTISSA));
        }
        if magnitude == 0 || rebias == 0 {
            return sign | magnitude << shift;
        }
        // The value is subnormal in this layout, but normal as an f32.
        let lead = 31 - magnitude.leading_zeros();
        let exponent = rebias + 1 + lead - self.mantissa;
        sign | exponent << F32_MANTISSA | (magnitude << (F32_MANTISSA - lead) & 0x007F_FFFF)
    }
}

/// The nearest f16, as its bits.
#[must_use]
pub const fn f16_of(value: f32) -> u16 {
    F16.nearest(value.to_bits()) as u16
}

/// The nearest bf16, as its bits.
#[must_use]
#[inline(always)]
pub const fn bf16_of(value: f32) -> u16 {
    let bits = value.to_bits();
    // bf16 is the upper half of an f32, so exponents and subnormals need no special handling.
    let rounded = bits.wrapping_add(0x7FFF + (bits >> 16 & 1)) >> 16;
    let nan = bits >> 16 | 0x40;
    (if bits & 0x7FFF_FFFF > F32_INFINITY {
        nan
    } else {
        rounded
    }) as u16
}

/// The nearest f8e4m3, as its bits.
#[must_use]
pub const fn f8e4m3_of(value: f32) -> u8 {
    F8E4M3.nearest(value.to_bits()) as u8
}

/// The nearest f8e5m2, as its bits.
#[must_use]
pub const fn f8e5m2_of(value: f32) -> u8 {
    F8E5M2.nearest(value.to_bits()) as u8
}

/// The value of an f16.
#[must_use]
pub const fn of_f16(bits: u16) -> f32 {
    f32::from_bits(F16.widen(bits as u32))
}

/// The value of a bf16.
#[must_use]
#[inline(always)]
pub const fn of_bf16(bits: u16) -> f32 {
    f32::from_bits((bits as u32) << 16)
}

/// Converts little-endian values of `dtype` to f32, exactly.
///
/// # Panics
/// If `from` does not have `to.len()` elements.
pub fn widen(dtype: Dtype, from: &[u8], to: &mut [f32]) {
    assert_eq!(from.len(), to.len() * dtype.bytes() as usize, "elements");
    dispatch!(Level::new(), _ => vector::widen(dtype, from, to));
}

/// Converts f32 to little-endian values of `dtype`, rounding to nearest even. For i8 and u8 the
/// result is the nearest integer in range, and NaN becomes 0. Callers that must not round check the
/// values first.
///
/// # Panics
/// If `to` does not have `from.len()` elements.
pub fn narrow(dtype: Dtype, from: &[f32], to: &mut [u8]) {
    assert_eq!(to.len(), from.len() * dtype.bytes() as usize, "elements");
    dispatch!(Level::new(), _ => vector::narrow(dtype, from, to));
}

/// Random bits for stochastic rounding. They are a pure function of the seed words and of the lane
/// (the element's index in its row), so replicas and repeats agree (I-10), while the elements of a
/// row are not all rounded the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Noise(u64);

impl Noise {
    /// Creates noise from seed words. Their order matters.
    #[must_use]
    pub fn of(words: &[u64]) -> Self {
        let mix = |stream: u64, word: &u64| mix64(stream ^ word.wrapping_add(WEYL));
        Self(words.iter().fold(WEYL, mix))
    }

    /// Mixes one more seed word in.
    #[must_use]
    pub fn with(self, word: u64) -> Self {
        Self(mix64(self.0 ^ word.wrapping_add(WEYL)))
    }

    /// 64 bits for one lane.
    #[must_use]
    #[inline(always)]
    pub fn lane(self, lane: usize) -> u64 {
        mix64(self.0.wrapping_add((lane as u64 + 1).wrapping_mul(WEYL)))
    }
}

/// As [`narrow`] with stochastic rounding of the float dtypes: a value between two neighbours
/// becomes the upper one with the probability of its distance from the lower. Representable
/// values, infinities and NaN are as in [`narrow`]. `first` is the lane of `from[0]`.
///
/// # Panics
/// As [`narrow`].
pub fn narrow_stochastic(dtype: Dtype, from: &[f32], to: &mut [u8], noise: Noise, first: usize) {
    assert_eq!(to.len(), from.len() * dtype.bytes() as usize, "elements");
    dispatch!(Level::new(), _ => vector::narrow_stochastic(dtype, from, to, noise, first));
}

/// Whether every value is finite.
#[must_use]
pub fn all_finite(dtype: Dtype, bytes: &[u8]) -> bool {
    dispatch!(Level::new(), _ => vector::all_finite(dtype, bytes))
}

#[cfg(test)]
mod tests;
