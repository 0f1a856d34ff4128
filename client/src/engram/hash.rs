//! Token ids to row ids: the arithmetic of [`mneme_proto::engram`], laid out for speed.

use std::ops::Range;

use mneme_proto::engram::EngramSpec;

/// The parameters that hash a table's token n-grams to row ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hash {
    pad: i64,
    /// Whether n-grams begin anew after the pad id.
    pad_ends_text: bool,
    /// The n-gram lengths, in tokens. `heads` is the number of heads for each length.
    orders: Vec<usize>,
    heads: usize,
    layers: Vec<Layer>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Layer {
    layer: u32,
    multipliers: Vec<i64>,
    /// Modulus and first row of each head.
    heads: Vec<(i64, u64)>,
}

impl Hash {
    /// Builds the hash from a spec that has been validated.
    pub fn new(spec: &EngramSpec, pad_ends_text: bool) -> Self {
        let mut first_row = 0;
        let layers = spec.layers.iter().map(|layer| {
            let primes = layer.primes.iter().flatten();
            let heads = primes.zip(&layer.offsets);
            // The cast is safe: validation bounds each prime by the table's row count.
            let heads = heads.map(|(&prime, offset)| (prime as i64, first_row + offset));
            let heads = heads.collect();
            first_row += layer.rows;
            Layer {
                layer: layer.layer,
                multipliers: layer.multipliers.clone(),
                heads,
            }
        });
        Self {
            pad: spec.pad,
            pad_ends_text,
            orders: spec.orders.iter().map(|&n| n as usize).collect(),
            heads: spec.heads as usize,
            layers: layers.collect(),
        }
    }

    /// Rows that one token has in one layer.
    pub fn heads_per_layer(&self) -> usize {
        self.orders.len() * self.heads
    }

    /// How many preceding tokens the rows of a token depend on.
    pub fn past(&self) -> usize {
        self.orders.last().map_or(0, |longest| longest - 1)
    }

    /// The indices of the selected layers: the one with this number in the model, or all for
    /// `None`. Returns `None` if there is no such layer.
    pub fn layers(&self, layer: Option<u32>) -> Option<Range<usize>> {
        let Some(layer) = layer else {
            return Some(0..self.layers.len());
        };
        let at = self.layers.iter().position(|l| l.layer == layer)?;
        Some(at..at + 1)
    }

    /// The layers' numbers in the model.
    pub fn names(&self) -> impl Iterator<Item = u32> {
        self.layers.iter().map(|layer| layer.layer)
    }

    /// Appends the row ids of `tokens[first..]` in one layer, ordered by token, then by head. An
    /// n-gram does not extend across a negative id: that id and all before it count as the pad id.
    pub fn append(&self, layer: usize, tokens: &[i64], first: usize, rows: &mut Vec<u64>) {
        let Layer {
            multipliers, heads, ..
        } = &self.layers[layer];
        for at in first..tokens.len() {
            let mut heads = heads.iter();
            let mut mix = 0;
            let mut mixed = 0;
            let mut in_text = true;
            for &order in &self.orders {
                for (back, &multiplier) in (mixed..order).zip(&multipliers[mixed..order]) {
                    let token = at.checked_sub(back).map(|at| tokens[at]);
                    let token = token.filter(|id| in_text && *id >= 0);
                    // The token that ends a text still belongs to that text.
                    let is_end = self.pad_ends_text && back > 0 && token == Some(self.pad);
                    in_text = token.is_some() && !is_end;
                    mix ^= token.unwrap_or(self.pad).wrapping_mul(multiplier);
                }
                mixed = order;
                let own = heads.by_ref().take(self.heads);
                rows.extend(own.map(|&(prime, offset)| mix.rem_euclid(prime) as u64 + offset));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn golden(which: &str) -> (EngramSpec, Value) {
        let text = include_str!("../../../proto/golden/engram.json");
        let mut all: Value = serde_json::from_str(text).expect("golden file");
        let golden = all[which].take();
        let spec = serde_json::from_value(golden.clone()).expect("a spec");
        (spec, golden)
    }

    /// The row ids of `tokens[first..]` in one layer, relative to the layer's first row.
    fn rows(spec: &EngramSpec, layer: usize, tokens: &[i64], first: usize) -> Vec<u64> {
        let mut rows = Vec::new();
        Hash::new(spec, false).append(layer, tokens, first, &mut rows);
        let before: u64 = spec.layers[..layer].iter().map(|l| l.rows).sum();
        rows.iter().map(|row| row - before).collect()
    }

    /// Checks every reference vector, both as a whole text and one token at a time.
    #[test]
    fn row_ids_match_the_golden_file() {
        for which in ["demo", "v41"] {
            let (spec, golden) = golden(which);
            let sequences = golden["sequences"].as_array().expect("a list");
            assert!(!sequences.is_empty());
            for (layer, numbers) in spec.layers.iter().enumerate().map(|(i, _)| {
                let ids = &golden["layers"][i]["row_ids"];
                (i, ids.as_array().expect("a list"))
            }) {
                assert_eq!(numbers.len(), sequences.len());
                for (tokens, wanted) in sequences.iter().zip(numbers) {
                    let tokens: Vec<i64> = serde_json::from_value(tokens.clone()).expect("ids");
                    let wanted: Vec<Vec<u64>> =
                        serde_json::from_value(wanted.clone()).expect("rows");
                    assert_eq!(rows(&spec, layer, &tokens, 0), wanted.concat(), "{which}");
                    for (at, own) in wanted.iter().enumerate() {
                        assert_eq!(&rows(&spec, layer, &tokens[..=at], at), own, "{which}");
                    }
                }
            }
        }
    }

    /// A negative id marks a position without a token, and n-grams ignore everything before it.
    #[test]
    fn no_n_gram_reaches_over_a_negative_id() {
        let (spec, _) = golden("demo");
        let wanted = [
            [58, 199, 259, 418],
            [94, 195, 248, 419],
            [50, 201, 207, 321],
        ];
        for image in [-1, -2, i64::MIN] {
            assert_eq!(rows(&spec, 0, &[5, image, 9], 0), wanted.concat());
        }
        // The same holds when the negative id is in the context, or is the only token.
        assert_eq!(rows(&spec, 0, &[5, -1, 9], 2), wanted[2]);
        assert_eq!(rows(&spec, 0, &[-1], 0), wanted[1]);
    }

    proptest! {
        /// Texts separated by images have the same rows as each has on its own.
        #[test]
        fn images_split_a_text_into_independent_texts(
            texts in prop::collection::vec(prop::collection::vec(0i64..99_092, 0..6), 1..5),
            layer in 0usize..2,
        ) {
            let (spec, _) = golden("v41");
            let alone = texts.iter().map(|text| rows(&spec, layer, text, 0));
            let image = rows(&spec, layer, &[spec.pad], 0);
            let joined = texts.join(&-1);
            let wanted = alone.collect::<Vec<_>>().join(&image[..]);
            prop_assert_eq!(rows(&spec, layer, &joined, 0), wanted);
        }
    }
}
