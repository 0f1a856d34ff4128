//! Initial rows: a pure function of the table's [`RowSeed`], the key and the element (`lane`), so
//! that a row is the same on any node, after any restart and when it is made again (I-10).
//!
//! ```text
//! stream(seed, salt, key)  = mix64(mix64(mix64(seed + G) ^ (salt + G)) ^ (key + G))
//! word(lane)               = mix64(stream + (lane + 1) * G)          G = 2^64 / golden ratio
//! u(lane)                  = (word >> 11 + 1/2) / 2^53               in (0, 1)
//! uniform(low, high)       = f32(low + (high - low) * u), below high
//! normal(mean, std)        = f32(mean + std * quantile(u))
//! ```
//!
//! Sums of integers are modulo 2^64. `G` is added because `mix64(0)` is 0. Floating-point work is
//! f64; `quantile` is algorithm AS 241 (PPND16) of Wichura, 1988, Applied Statistics 37(3).

use mneme_proto::mix64::mix64;
use mneme_proto::schema::Initializer;
use mneme_proto::table_options::RowSeed;

use super::quantile::{BLOCK, to_quantiles};

/// 2^64 divided by the golden ratio, made odd: the increment of a Weyl sequence.
const WEYL: u64 = 0x9E37_79B9_7F4A_7C15;

/// Makes the initial rows of one table.
#[derive(Debug, Clone)]
pub struct RowInit {
    init: Initializer,
    stem: u64,
}

impl RowInit {
    /// Returns the generator of a table with this initializer and seed.
    #[must_use]
    pub fn new(init: Initializer, RowSeed { seed, salt }: RowSeed) -> Self {
        let stem = mix64(mix64(seed.wrapping_add(WEYL)) ^ salt.wrapping_add(WEYL));
        Self { init, stem }
    }

    /// Writes the initial values of the rows of `keys`, before they are rounded to the planes'
    /// dtypes. Narrow normal rows are made faster together than one by one.
    pub fn fill(&self, keys: &[u64], values: &mut [f32]) {
        let dim = values.len() / keys.len();
        let stream = |key: u64| mix64(self.stem ^ key.wrapping_add(WEYL));
        match self.init {
            Initializer::Zeros => values.fill(0.0),
            Initializer::Constant(value) => values.fill(value),
            Initializer::Uniform { low, high } => {
                let (a, b) = (f64::from(low), f64::from(high));
                for (&key, row) in keys.iter().zip(values.chunks_exact_mut(dim)) {
                    let stream = stream(key);
                    for (lane, value) in row.iter_mut().enumerate() {
                        let drawn = (a + (b - a) * unit(stream, lane)) as f32;
                        // Rounding to f32 may reach the bound, which is not part of the interval.
                        *value = if drawn < high {
                            drawn
                        } else {
                            high.next_down()
                        };
                    }
                }
            }
            Initializer::Normal { mean, std } => {
                let mut block = [0.0; BLOCK];
                let (mut row, mut lane) = (0, 0);
                for values in values.chunks_mut(BLOCK) {
                    let block = &mut block[..values.len()];
                    let mut rest = &mut *block;
                    while let Some(part) = rest.split_off_mut(..rest.len().min(dim - lane))
                        && !part.is_empty()
                    {
                        let stream = stream(keys[row]);
                        for (lane, p) in (lane..).zip(&mut *part) {
                            *p = unit(stream, lane);
                        }
                        lane += part.len();
                        if lane == dim {
                            (row, lane) = (row + 1, 0);
                        }
                    }
                    to_quantiles(block);
                    for (value, quantile) in values.iter_mut().zip(block) {
                        *value = (f64::from(mean) + f64::from(std) * *quantile) as f32;
                    }
                }
            }
        }
    }
}

/// A number in (0, 1), never either bound.
fn unit(stream: u64, lane: usize) -> f64 {
    let word = mix64(stream.wrapping_add((lane as u64 + 1).wrapping_mul(WEYL)));
    ((word >> 11) as f64 + 0.5) * (1.0 / (1u64 << 53) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(init: Initializer, seed: u64, salt: u64, keys: u64, dim: u32) -> Vec<f32> {
        let init = RowInit::new(init, RowSeed { seed, salt });
        let mut values = vec![0.0; keys as usize * dim as usize];
        init.fill(&Vec::from_iter(0..keys), &mut values);
        values
    }

    /// The same arguments give the same bits, in any order and number of calls. A different seed,
    /// table, key or lane gives different bits.
    #[test]
    fn rows_depend_on_seed_table_and_key_alone() {
        let uniform = crate::testing::uniform(-0.05, 0.05);
        let base = rows(uniform, 1, 7, 100, 8);
        assert_eq!(base, rows(uniform, 1, 7, 100, 8));
        assert_ne!(base, rows(uniform, 2, 7, 100, 8));
        assert_ne!(base, rows(uniform, 1, 8, 100, 8));
        assert!(base.iter().all(|v| (-0.05..0.05).contains(v)));
        let mut sorted: Vec<u32> = base.iter().map(|v| v.to_bits()).collect();
        sorted.sort_unstable();
        sorted.dedup();
        assert!(sorted.len() > 795, "lanes repeat: {}", sorted.len());
    }

    /// Bits of an independent implementation of the formula. They are part of the contract: a
    /// changed formula would change every table.
    #[test]
    fn pinned_bits() {
        let uniform = crate::testing::uniform(-0.05, 0.05);
        let normal = Initializer::Normal {
            mean: 0.0,
            std: 1.0,
        };
        let bits = |v: Vec<f32>| v.into_iter().map(f32::to_bits).collect::<Vec<_>>();
        assert_eq!(bits(rows(uniform, 1, 1, 2, 2)), PINNED_UNIFORM);
        assert_eq!(bits(rows(normal, 1, 1, 2, 2)), PINNED_NORMAL);
    }
    const PINNED_UNIFORM: [u32; 4] = [0x3C7D_D95A, 0xBCF0_1FAC, 0xBC32_5A8A, 0xBC32_1D23];
    const PINNED_NORMAL: [u32; 4] = [0x3ECC_2060, 0xBF51_3A2D, 0xBE8D_7D17, 0xBE8D_4B1F];

    /// The sum is that of release 0.7.0, which made each value on its own.
    #[test]
    fn normal_rows_have_the_same_bits_alone_and_together() {
        let normal = Initializer::Normal {
            mean: 0.1,
            std: 0.02,
        };
        let init = RowInit::new(normal, RowSeed { seed: 3, salt: 4 });
        let mut sum = 0u64;
        for dim in [1, 17, 64, 256, 700] {
            let together = rows(normal, 3, 4, 200, dim);
            let mut alone = vec![0.0; dim as usize];
            for (key, row) in (0..).zip(together.chunks(alone.len())) {
                init.fill(&[key], &mut alone);
                assert_eq!(alone, row);
            }
            sum = (together.iter()).fold(sum, |sum, value| mix64(sum ^ u64::from(value.to_bits())));
        }
        assert_eq!(sum, 0x0118_24FB_E000_549D);
    }

    #[test]
    fn a_uniform_interval_of_one_step_stays_below_its_bound() {
        let low = 1.0f32;
        let uniform = Initializer::Uniform {
            low,
            high: low.next_up(),
        };
        assert!(rows(uniform, 1, 1, 1000, 4).into_iter().all(|v| v == low));
    }

    #[test]
    fn normal_has_its_moments() {
        let values = rows(
            Initializer::Normal {
                mean: 2.0,
                std: 0.5,
            },
            3,
            1,
            20_000,
            4,
        );
        let n = values.len() as f64;
        let mean = values.iter().map(|&v| f64::from(v)).sum::<f64>() / n;
        let variance = values
            .iter()
            .map(|&v| (f64::from(v) - mean).powi(2))
            .sum::<f64>()
            / n;
        assert!(
            (mean - 2.0).abs() < 0.01 && (variance - 0.25).abs() < 0.01,
            "{mean} {variance}"
        );
    }
}
