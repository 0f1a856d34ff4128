//! The rows and keys that every peer of a run gets.

use std::fmt;
use std::str::FromStr;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::{Distribution, Zipf};

use crate::limits::KEYS_DRAWN;

/// How keys are drawn.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Draw {
    /// Every row is equally likely.
    Uniform,
    /// The row of rank `r` is drawn with a probability proportional to `r^-s`, for this exponent
    /// `s`.
    Zipf(f64),
}

impl fmt::Display for Draw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uniform => f.write_str("uniform"),
            Self::Zipf(exponent) => write!(f, "zipf {exponent}"),
        }
    }
}

impl FromStr for Draw {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let exponent = text.strip_prefix("zipf:").and_then(|e| e.parse().ok());
        match (text, exponent) {
            ("uniform", _) => Ok(Self::Uniform),
            (_, Some(exponent)) if exponent > 0.0 => Ok(Self::Zipf(exponent)),
            _ => Err(format!("'{text}' is neither uniform nor zipf:S")),
        }
    }
}

/// Keys drawn in advance, so that drawing is not measured. They repeat after at least
/// [`KEYS_DRAWN`] keys, which is more rows than any cache holds.
#[derive(Debug)]
pub struct Draws {
    keys: Vec<u64>,
    at: usize,
}

impl Draws {
    /// Keys below `rows`; the same for every peer that starts from one seed.
    ///
    /// # Errors
    /// If the Zipf exponent is invalid.
    pub fn new(rows: u64, how: Draw, seed: u64) -> anyhow::Result<Self> {
        /// Scatters adjacent ranks in memory. It is prime, so no two ranks map to one key.
        const SPREAD: u128 = 2_654_435_761;
        let mut rng = SmallRng::seed_from_u64(seed);
        let keys = match how {
            Draw::Uniform => (0..KEYS_DRAWN).map(|_| rng.random_range(0..rows)).collect(),
            Draw::Zipf(exponent) => {
                let ranks = Zipf::new(rows as f64, exponent)?;
                let key = |rank: f64| ((rank as u128 - 1) * SPREAD % u128::from(rows)) as u64;
                // Rare keys must not come round again, or a cache would learn them.
                (0..KEYS_DRAWN.max(4 * rows as usize))
                    .map(|_| key(ranks.sample(&mut rng)))
                    .collect()
            }
        };
        Ok(Self { keys, at: 0 })
    }

    /// The next `batch` keys.
    ///
    /// # Panics
    /// For a batch over [`KEYS_DRAWN`].
    pub fn next(&mut self, batch: usize) -> &[u64] {
        if self.at + batch > self.keys.len() {
            self.at = 0;
        }
        self.at += batch;
        &self.keys[self.at - batch..self.at]
    }
}

/// A stream of uniform keys below `rows`, the same for every peer that starts from one seed.
#[derive(Debug)]
pub struct Keys {
    rng: SmallRng,
    rows: u64,
}

impl Keys {
    /// Keys in `0..rows`.
    #[must_use]
    pub fn new(rows: u64, seed: u64) -> Self {
        Self {
            rng: SmallRng::seed_from_u64(seed),
            rows,
        }
    }

    /// Fills `keys` with the next ones.
    pub fn fill(&mut self, keys: &mut [u64]) {
        for key in keys {
            *key = self.rng.random_range(0..self.rows);
        }
    }
}

/// Fills `row` with a byte pattern derived from `key`, so that a peer that returns the wrong row is
/// caught.
pub fn fill_row(key: u64, row: &mut [u8]) {
    for (lane, byte) in row.iter_mut().enumerate() {
        *byte = (key >> (8 * (lane % 5))) as u8 ^ lane as u8;
    }
}

/// Whether `row` is row `key`.
#[must_use]
pub fn is_row(key: u64, row: &[u8]) -> bool {
    row.iter()
        .enumerate()
        .all(|(lane, &b)| b == (key >> (8 * (lane % 5))) as u8 ^ lane as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_are_as_asked() {
        let rows = 1000;
        let mut count = vec![0; rows as usize];
        let mut draws = Draws::new(rows, Draw::Zipf(1.05), 1).unwrap();
        (0..100).for_each(|_| {
            draws
                .next(1024)
                .iter()
                .for_each(|key| count[*key as usize] += 1)
        });
        // Ranks 1, 2 and 3 map to keys 0, 761 and 522: multiples of `SPREAD` modulo 1000.
        assert!(
            count[0] > count[761] && count[761] > count[522],
            "{count:?}"
        );
        assert!("zipf:0".parse::<Draw>().is_err() && "zipf:1.05".parse() == Ok(Draw::Zipf(1.05)));
    }
}
