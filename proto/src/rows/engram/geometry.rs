//! Derives the Engram hash parameters from a model's configuration, exactly as its trainer does.

use std::collections::BTreeSet;

use super::pcg64::Pcg64;
use super::{EngramLayer, EngramSpec, VocabularyDigest, check_vocab};
use crate::limits::{DENSE_ROWS_MAX, ENGRAM_HEADS_MAX, ENGRAM_ORDER_MAX};
use crate::schema_error::SchemaError;
use mneme_macros::Word;

/// The difference between the random seeds of consecutive layers.
const LAYER_SEEDS: u128 = 10_007;

/// A family of models. They differ in how they draw their multipliers, and in what ends a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Word)]
#[non_exhaustive]
pub enum EngramModel {
    /// DeepSeek's: from numpy's PCG64, which is seeded with the layer's number.
    #[default]
    DeepSeek,
    /// Qwen4-Exp: from SplitMix64, which is seeded with the layer's rank among the Engram layers.
    /// Its n-grams begin anew after the pad id.
    #[word = "qwen4-exp"]
    Qwen4Exp,
}

impl EngramModel {
    /// The seed of a model whose configuration has none.
    #[must_use]
    pub const fn default_seed(self) -> u64 {
        match self {
            Self::DeepSeek => 0,
            Self::Qwen4Exp => 1234,
        }
    }
}

/// The Engram settings in a model's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngramGeometry {
    /// The exclusive upper bound of the ids that are hashed.
    pub vocab: u64,
    /// Lengths of the n-grams, ascending.
    pub orders: Vec<u32>,
    /// The number of hash heads for each order.
    pub heads: u32,
    /// The minimum rows per head, for each order. A head gets the next prime that no other head
    /// has.
    pub sizes: Vec<u64>,
    /// The numbers of the model's layers that have Engram rows.
    pub layers: Vec<u32>,
    /// The id that is used before the first token.
    pub pad: i64,
    /// The seed from which the multipliers are drawn.
    pub seed: u64,
    /// The map that a tokenizer's ids are compressed by.
    pub vocabulary: Option<VocabularyDigest>,
}

impl EngramGeometry {
    /// Creates a geometry with one order for each entry of `sizes`, starting at n-grams of two
    /// tokens, with seed 0 and no vocabulary map. Set other fields afterwards, or write
    /// `EngramGeometry { seed: 7, ..EngramGeometry::new(..) }`.
    #[must_use]
    pub fn new(vocab: u64, heads: u32, sizes: Vec<u64>, layers: Vec<u32>, pad: i64) -> Self {
        Self {
            vocab,
            orders: (2..).take(sizes.len()).collect(),
            heads,
            sizes,
            layers,
            pad,
            seed: 0,
            vocabulary: None,
        }
    }

    /// Draws the multipliers as DeepSeek's models do, finds the primes and lays the heads out.
    ///
    /// # Errors
    /// [`SchemaError`] naming the parameter.
    pub fn spec(&self) -> Result<EngramSpec, SchemaError> {
        self.spec_of(EngramModel::DeepSeek)
    }

    /// Like [`EngramGeometry::spec`], for any family of models.
    ///
    /// # Errors
    /// [`SchemaError`] naming the parameter.
    pub fn spec_of(&self, model: EngramModel) -> Result<EngramSpec, SchemaError> {
        self.check()?;
        if model == EngramModel::Qwen4Exp && !self.layers.is_sorted() {
            let why = format!("{model} needs them in ascending order");
            return Err(SchemaError::new("layers", why));
        }
        let mut taken = BTreeSet::new();
        let layer = |(rank, &layer): (usize, &u32)| {
            let primes_of_order = |&size: &u64| primes_from(size, self.heads, &mut taken);
            let primes = Vec::from_iter(self.sizes.iter().map(primes_of_order));
            let mut rows = 0;
            let offsets = primes.iter().flatten().map(|prime| {
                rows += prime;
                rows - prime
            });
            EngramLayer {
                layer,
                multipliers: self.multipliers(model, rank, layer),
                offsets: offsets.collect(),
                primes,
                rows,
            }
        };
        let layers: Vec<EngramLayer> = self.layers.iter().enumerate().map(layer).collect();
        let spec = EngramSpec {
            vocab: self.vocab,
            orders: self.orders.clone(),
            heads: self.heads,
            pad: self.pad,
            seed: self.seed,
            vocabulary: self.vocabulary,
            layers,
        };
        spec.validate(spec.rows())?;
        Ok(spec)
    }

    /// The multipliers of `layer`, which has `rank` Engram layers before it.
    fn multipliers(&self, model: EngramModel, rank: usize, layer: u32) -> Vec<i64> {
        // This bound keeps the product of a token id and a multiplier within an i64.
        let half = (i64::MAX as u64 / self.vocab) / 2;
        let tokens = 0..u64::from(self.orders.last().copied().unwrap_or_default());
        let seed = |index: u128| u128::from(self.seed) + LAYER_SEEDS * index;
        let odd = |drawn: u64| drawn as i64 * 2 + 1;
        match model {
            EngramModel::DeepSeek => {
                let mut draw = Pcg64::seeded(seed(layer.into()));
                tokens.map(|_| odd(draw.below(half))).collect()
            }
            // The model leaves the first number of the sequence out.
            EngramModel::Qwen4Exp => tokens
                .map(|token| odd(splitmix64(seed(rank as u128) as u64, token + 2) % half))
                .collect(),
        }
    }

    /// Checks the bounds that must hold before the search for primes. `validate` checks the result.
    fn check(&self) -> Result<(), SchemaError> {
        let wrong = |field: &str, why: String| Err(SchemaError::new(field, why));
        check_vocab(self.vocab)?;
        if self.orders.last().is_some_and(|&o| o > ENGRAM_ORDER_MAX) {
            let why = format!("n-grams have up to {ENGRAM_ORDER_MAX} tokens");
            return wrong("orders", why);
        }
        if self.sizes.len() != self.orders.len() {
            let sizes = self.sizes.len();
            let orders = self.orders.len();
            return wrong("sizes", format!("{sizes} given for {orders} orders"));
        }
        let heads = u64::from(self.heads) * (self.sizes.len() * self.layers.len()) as u64;
        if heads > u64::from(ENGRAM_HEADS_MAX) {
            let why = format!("{heads} in all layers; up to {ENGRAM_HEADS_MAX} are allowed");
            return wrong("heads", why);
        }
        let each = u64::from(self.heads) * self.layers.len() as u64;
        let rows = self.sizes.iter().try_fold(0u64, |sum, size| {
            let rows = size.checked_mul(each)?;
            sum.checked_add(rows).filter(|&sum| sum <= DENSE_ROWS_MAX)
        });
        match rows {
            Some(_) => Ok(()),
            None => wrong("sizes", format!("a table has up to {DENSE_ROWS_MAX} rows")),
        }
    }
}

impl EngramSpec {
    /// Whether the multipliers are those that a family of models draws from the seed.
    #[must_use]
    pub fn is_drawn_by(&self, model: EngramModel) -> bool {
        let geometry = EngramGeometry {
            orders: self.orders.clone(),
            seed: self.seed,
            ..EngramGeometry::new(self.vocab, self.heads, Vec::new(), Vec::new(), self.pad)
        };
        let is_drawn = |(rank, own): (usize, &EngramLayer)| {
            own.multipliers == geometry.multipliers(model, rank, own.layer)
        };
        self.validate(self.rows()).is_ok() && self.layers.iter().enumerate().all(is_drawn)
    }
}

/// The `nth` number of Vigna's SplitMix64 from `seed`, counted from 1.
const fn splitmix64(seed: u64, nth: u64) -> u64 {
    let mut x = seed.wrapping_add(0x9E37_79B9_7F4A_7C15_u64.wrapping_mul(nth));
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

/// Returns the first `count` primes from `size` on that are not in `taken`, and adds them to it.
fn primes_from(size: u64, count: u32, taken: &mut BTreeSet<u64>) -> Vec<u64> {
    let free = (size..).filter(|&n| !taken.contains(&n) && is_prime(n));
    let found: Vec<u64> = free.take(count as usize).collect();
    taken.extend(&found);
    found
}

/// Tests by trial division, which suffices because a table's heads are small and few.
fn is_prime(n: u64) -> bool {
    if n < 4 {
        return n > 1;
    }
    if n.is_multiple_of(2) || n.is_multiple_of(3) {
        return false;
    }
    let mut candidates = (5..).step_by(6).take_while(|i| i * i <= n);
    candidates.all(|i: u64| !n.is_multiple_of(i) && !n.is_multiple_of(i + 2))
}
