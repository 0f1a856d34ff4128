//! The standard normal quantile, with the same bits on every machine. It uses only additions,
//! multiplications, divisions and square roots, which IEEE 754 rounds identically everywhere. A
//! libm's `ln` has no such guarantee.

// The coefficients keep all printed digits, so that they can be compared with the paper.
#![allow(clippy::excessive_precision)]

use fearless_simd::{Level, dispatch};

/// The most probabilities in one call of [`to_quantiles`].
pub(super) const BLOCK: usize = 256;

/// Natural logarithm of a positive normal number from the four operations alone:
/// `ln(m 2^e) = e ln 2 + 2 atanh((m - 1) / (m + 1))`, m in [0.7, 1.42), to about 1e-16.
#[inline(always)]
fn ln(x: f64) -> f64 {
    let bits = x.to_bits();
    let m = f64::from_bits(bits & ((1 << 52) - 1) | 1023 << 52);
    let is_high = m > std::f64::consts::SQRT_2;
    let exponent = (bits >> 52) as i32 - 1023 + i32::from(is_high);
    let m = if is_high { m * 0.5 } else { m };
    let s = (m - 1.0) / (m + 1.0);
    let square = s * s;
    let series = (0..13)
        .rev()
        .fold(0.0, |sum, k| sum * square + 1.0 / f64::from(2 * k + 1));
    f64::from(exponent) * std::f64::consts::LN_2 + 2.0 * s * series
}

#[inline(always)]
fn polynomial(coefficients: &[f64; 8], x: f64) -> f64 {
    coefficients.iter().rev().fold(0.0, |sum, c| sum * x + c)
}

/// Replaces up to [`BLOCK`] probabilities in (0, 1) by their standard normal quantiles: AS 241,
/// PPND16. Each of its cases is a pass without branches, which the compiler vectorizes.
pub(super) fn to_quantiles(values: &mut [f64]) {
    dispatch!(Level::new(), _ => in_passes(values));
}

#[inline(always)]
fn in_passes(values: &mut [f64]) {
    assert!(values.len() <= BLOCK);
    let (mut places, mut tails, mut roots) = ([0u8; BLOCK], [0.0; BLOCK], [0.0; BLOCK]);
    // 15 % of the values lie in a tail. A branch on that would often be mispredicted.
    let mut count = 0;
    for (place, &p) in values.iter().enumerate() {
        (places[count % BLOCK], tails[count % BLOCK]) = (place as u8, p);
        count += usize::from((p - 0.5).abs() > 0.425);
    }
    for value in &mut *values {
        let q = *value - 0.5;
        let r = 0.180_625 - q * q;
        *value = q * polynomial(&CENTRE_A, r) / polynomial(&CENTRE_B, r);
    }
    for (tail, root) in tails[..count].iter_mut().zip(&mut roots) {
        let p = *tail;
        *root = (-ln(if p < 0.5 { p } else { 1.0 - p })).sqrt();
        let r = *root - 1.6;
        *tail = (polynomial(&NEAR_C, r) / polynomial(&NEAR_D, r)).copysign(p - 0.5);
    }
    for ((&place, &near), &root) in places[..count].iter().zip(&tails).zip(&roots) {
        values[usize::from(place)] = if root <= 5.0 {
            near
        } else {
            far(root).copysign(near)
        };
    }
}

/// The size of a quantile whose tail has a probability below 1.4e-11.
#[cold]
fn far(root: f64) -> f64 {
    polynomial(&FAR_E, root - 5.0) / polynomial(&FAR_F, root - 5.0)
}

// Coefficients as printed in the paper, lowest power first.
const CENTRE_A: [f64; 8] = [
    3.387_132_872_796_366_608,
    1.331_416_678_917_843_774_5e2,
    1.971_590_950_306_551_442_7e3,
    1.373_169_376_550_946_112_5e4,
    4.592_195_393_154_987_145_7e4,
    6.726_577_092_700_870_085_3e4,
    3.343_057_558_358_812_810_5e4,
    2.509_080_928_730_122_672_7e3,
];
const CENTRE_B: [f64; 8] = [
    1.0,
    4.231_333_070_160_091_125_2e1,
    6.871_870_074_920_579_083e2,
    5.394_196_021_424_751_107_7e3,
    2.121_379_430_158_659_586_7e4,
    3.930_789_580_009_271_061e4,
    2.872_908_573_572_194_267_4e4,
    5.226_495_278_852_854_561e3,
];
const NEAR_C: [f64; 8] = [
    1.423_437_110_749_683_577_34,
    4.630_337_846_156_545_295_9,
    5.769_497_221_460_691_405_5,
    3.647_848_324_763_204_605_04,
    1.270_458_252_452_368_382_58,
    2.417_807_251_774_506_117_7e-1,
    2.272_384_498_926_918_458_33e-2,
    7.745_450_142_783_414_076_4e-4,
];
const NEAR_D: [f64; 8] = [
    1.0,
    2.053_191_626_637_758_821_87,
    1.676_384_830_183_803_849_4,
    6.897_673_349_851_000_045_5e-1,
    1.481_039_764_274_800_745_9e-1,
    1.519_866_656_361_645_719_66e-2,
    5.475_938_084_995_344_946e-4,
    1.050_750_071_644_416_843_24e-9,
];
const FAR_E: [f64; 8] = [
    6.657_904_643_501_103_777_2,
    5.463_784_911_164_114_369_9,
    1.784_826_539_917_291_335_8,
    2.965_605_718_285_048_912_3e-1,
    2.653_218_952_657_612_309_3e-2,
    1.242_660_947_388_078_438_6e-3,
    2.711_555_568_743_487_578_15e-5,
    2.010_334_399_292_288_132_65e-7,
];
const FAR_F: [f64; 8] = [
    1.0,
    5.998_322_065_558_879_376_9e-1,
    1.369_298_809_227_358_053_1e-1,
    1.487_536_129_085_061_485_25e-2,
    7.868_691_311_456_132_591e-4,
    1.846_318_317_510_054_681_8e-5,
    1.421_511_758_316_445_888_7e-7,
    2.044_263_103_389_939_785_64e-15,
];

#[cfg(test)]
mod tests {
    use super::*;

    /// Values of an independent implementation (Python's `statistics.NormalDist().inv_cdf`).
    #[test]
    fn quantile_matches_an_independent_one() {
        for (p, want) in [
            (0.5, 0.0),
            (0.975, 1.959_963_984_540_054),
            (0.001, -3.090_232_306_167_813_3),
            (1e-12, -7.034_483_825_301_131),
            (0.08, -1.405_071_560_309_632_6),
            (0.5f64.powi(54), -8.292_361_075_813_595),
            (1.0 - 0.5f64.powi(53), 8.209_536_151_601_386),
        ] {
            let mut block = [0.3, p, 0.99];
            to_quantiles(&mut block);
            let got = block[1];
            assert!(
                (got - want).abs() <= 1e-14 * f64::max(1.0, want.abs()),
                "{p}: {got} {want}"
            );
        }
    }
}
