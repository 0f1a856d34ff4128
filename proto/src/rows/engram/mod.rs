//! The spec of an Engram table: a dense table whose row ids are hashes of a text's last tokens.
//!
//! An Engram layer hashes the n-grams that end in a token, with several heads for each length n.
//! With `t[0]` the token, `t[1]` the one before it and so on,
//!
//! ```text
//! mix = t[0] * multipliers[0] ^ t[1] * multipliers[1] ^ ... ^ t[n-1] * multipliers[n-1]
//! row = mix mod primes[n][head] + offsets[n][head]
//! ```
//!
//! The arithmetic wraps at 64 bits, and the remainder is never negative. The pad id replaces tokens
//! before the start of the text. A negative id marks a position without a token, such as an image.
//! No n-gram crosses it: the pad id replaces it and all ids before it. In a table with
//! [`pad_ends_text`](crate::table_options::TableOptions::pad_ends_text), the pad id also replaces
//! all ids before an earlier pad id.
//!
//! A table holds the rows of one layer, or of several layers one after the other. The hash
//! parameters (a few hundred bytes) are part of the table's spec, so that readers always use those
//! that the rows were trained with. `golden/engram.json` pins the computation.
//!
//! The **vocabulary map**, which compresses a tokenizer's ids before they are hashed, is not in the
//! spec: it takes half a megabyte and would be sent with every table map, and whoever has the
//! tokenizer has it already. The spec holds its digest, so a client rejects a different map.

mod geometry;
mod pcg64;

use mneme_macros::serializable;

pub use geometry::{EngramGeometry, EngramModel};

use crate::limits::{DENSE_ROWS_MAX, ENGRAM_HEADS_MAX, ENGRAM_ORDER_MAX, ENGRAM_VOCAB_MAX};
use crate::mix64::mix64;
use crate::schema_error::SchemaError;

/// How token ids become row ids of a table. Its JSON form is that of `golden/engram.json`.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngramSpec {
    /// The exclusive upper bound of hashed ids (after compression, if there is a vocabulary map).
    pub vocab: u64,
    /// Lengths of the n-grams, ascending.
    pub orders: Vec<u32>,
    /// The number of hash heads for each order.
    pub heads: u32,
    /// The (compressed) id that is used before the first token. It must be below `vocab`.
    pub pad: i64,
    /// The seed from which the multipliers were drawn.
    pub seed: u64,
    /// The map that a tokenizer's ids are compressed by; without one they are hashed as they are.
    pub vocabulary: Option<VocabularyDigest>,
    /// Layers in the order of their rows.
    pub layers: Vec<EngramLayer>,
}

/// The hash parameters of one layer.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngramLayer {
    /// The layer's number in the model.
    pub layer: u32,
    /// One for each token of the longest n-gram, the newest token's first.
    pub multipliers: Vec<i64>,
    /// Rows of each head, by order.
    pub primes: Vec<Vec<u64>>,
    /// First row of each head within the layer's rows, lower orders first.
    pub offsets: Vec<u64>,
    /// Rows of the layer.
    pub rows: u64,
}

/// Identifies the vocabulary map that a table was made with.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VocabularyDigest {
    /// Ids of the tokenizer: the map's length.
    pub tokens: u64,
    /// [`VocabularyDigest::of`] the map.
    pub digest: u64,
}

impl VocabularyDigest {
    /// Computes the digest of a map, in which entry `i` is the compressed id of the tokenizer's id
    /// `i`. The digest depends on the order of the entries.
    #[must_use]
    pub fn of(map: &[u64]) -> Self {
        let tokens = map.len() as u64;
        Self {
            tokens,
            digest: map.iter().fold(tokens, |digest, &id| mix64(digest) ^ id),
        }
    }
}

impl EngramSpec {
    /// The number of heads in one layer, which is the number of rows that a token reads there.
    #[must_use]
    pub fn heads_per_layer(&self) -> usize {
        self.orders.len() * self.heads as usize
    }

    /// Rows of all layers.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.layers
            .iter()
            .fold(0, |rows, layer| rows.saturating_add(layer.rows))
    }

    /// Checks the numbers against each other, and their total against the `rows` of the table.
    ///
    /// # Errors
    /// [`SchemaError`] naming the field and the layer.
    pub fn validate(&self, rows: u64) -> Result<(), SchemaError> {
        let wrong = |field: &str, why: String| Err(SchemaError::new(field, why));
        check_vocab(self.vocab)?;
        if !u64::try_from(self.pad).is_ok_and(|pad| pad < self.vocab) {
            let last = self.vocab - 1;
            let why = format!("{} is outside the vocabulary's ids, 0 to {last}", self.pad);
            return wrong("pad", why);
        }
        let ascend = self.orders.is_sorted_by(|a, b| a < b);
        let within = |order: &u32| (1..=ENGRAM_ORDER_MAX).contains(order);
        if self.orders.is_empty() || !ascend || !self.orders.iter().all(within) {
            let orders = &self.orders;
            let why = format!("{orders:?} must ascend, within 1 to {ENGRAM_ORDER_MAX}");
            return wrong("orders", why);
        }
        let heads = u64::from(self.heads) * self.orders.len() as u64 * self.layers.len() as u64;
        if heads == 0 || heads > u64::from(ENGRAM_HEADS_MAX) {
            let why = format!(
                "{} for each of {} orders in {} layers make {heads}; 1 to {ENGRAM_HEADS_MAX} are \
                 allowed",
                self.heads,
                self.orders.len(),
                self.layers.len()
            );
            return wrong("heads", why);
        }
        for (at, layer) in self.layers.iter().enumerate() {
            if self.layers[..at].iter().any(|l| l.layer == layer.layer) {
                return wrong("layers", format!("layer {} appears twice", layer.layer));
            }
            self.validate_layer(layer)?;
        }
        let sum = self.rows();
        if sum != rows {
            let why = format!("the primes sum to {sum}, the table has {rows}");
            return wrong("rows", why);
        }
        Ok(())
    }

    fn validate_layer(&self, layer: &EngramLayer) -> Result<(), SchemaError> {
        let name = layer.layer;
        let wrong = |field: &str, why: String| {
            Err(SchemaError::new(field, format!("of layer {name}: {why}")))
        };
        let longest = self.orders.last().copied().unwrap_or_default() as usize;
        if layer.multipliers.len() != longest || layer.multipliers.contains(&0) {
            let found = &layer.multipliers;
            let why = format!("{found:?} given; {longest} nonzero numbers are needed");
            return wrong("multipliers", why);
        }
        let lengths = Vec::from_iter(layer.primes.iter().map(Vec::len));
        if lengths != vec![self.heads as usize; self.orders.len()] {
            let heads = self.heads;
            let orders = self.orders.len();
            let why = format!("{lengths:?} given; each of {orders} orders needs {heads}");
            return wrong("primes", why);
        }
        let heads = self.heads_per_layer();
        if layer.offsets.len() != heads {
            let why = format!("{} given for {heads} heads", layer.offsets.len());
            return wrong("offsets", why);
        }
        let mut sum = 0u64;
        let primes = layer.primes.iter().flatten();
        for (head, (&prime, &offset)) in primes.zip(&layer.offsets).enumerate() {
            if prime == 0 || prime > DENSE_ROWS_MAX - sum {
                let why = format!(
                    "{prime} for head {head}, after {sum} rows; each must be at least 1, and their \
                     sum at most 2^48"
                );
                return wrong("primes", why);
            }
            if offset != sum {
                let why = format!("{offset} for head {head}; the primes before it sum to {sum}");
                return wrong("offsets", why);
            }
            sum += prime;
        }
        if sum != layer.rows {
            return wrong("rows", format!("{}; its primes sum to {sum}", layer.rows));
        }
        Ok(())
    }
}

fn check_vocab(vocab: u64) -> Result<(), SchemaError> {
    if (1..=ENGRAM_VOCAB_MAX).contains(&vocab) {
        return Ok(());
    }
    let why = format!("{vocab} is not between 1 and {ENGRAM_VOCAB_MAX}");
    Err(SchemaError::new("vocab", why))
}

#[cfg(test)]
mod tests;
