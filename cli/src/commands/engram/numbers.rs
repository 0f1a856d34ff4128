//! The multipliers, primes and offsets of an Engram table, read from a file or derived from the
//! model's parameters.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use mneme_proto::engram::{EngramGeometry, EngramModel, EngramSpec, VocabularyDigest};

use crate::limits::ENGRAM_NUMBERS_BYTES_MAX;
use mneme_files as files;

/// How token ids become row ids.
#[derive(Debug, Args)]
pub struct NumbersArgs {
    /// A JSON file with the multipliers, primes and offsets, in the form in which `engram create
    /// --json` prints them; instead of the parameters.
    #[arg(long, value_name = "FILE",
          conflicts_with_all = ["vocab", "orders", "heads", "sizes", "layers", "pad", "model"])]
    metadata: Option<PathBuf>,
    /// The size of the vocabulary; with a vocabulary map, its size after compression.
    #[arg(long, value_name = "V")]
    vocab: Option<u64>,
    /// Lengths of the n-grams [default: 2, 3 and so on, one for each of --sizes].
    #[arg(long, value_name = "N,..", value_delimiter = ',')]
    orders: Vec<u32>,
    /// Heads of each order.
    #[arg(long, value_name = "H")]
    heads: Option<u32>,
    /// The least number of rows of a head, for each order. Each head gets the smallest prime that
    /// is at least this number and that no other head has.
    #[arg(long, value_name = "R,..", value_delimiter = ',')]
    sizes: Vec<u64>,
    /// Layers of the model that have Engram rows.
    #[arg(long, value_name = "L,..", value_delimiter = ',')]
    layers: Vec<u32>,
    /// The token id (a compressed one, below --vocab) that stands before the first token of a
    /// text.
    #[arg(long, value_name = "ID", allow_negative_numbers = true)]
    pad: Option<i64>,
    /// The family of models, which decides how the multipliers are drawn, and whether n-grams
    /// begin anew after the pad id [default: deepseek].
    #[arg(long, value_name = "deepseek|qwen4-exp")]
    model: Option<EngramModel>,
    /// Seed of the multipliers [default: 0; 1234 for qwen4-exp].
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// The map that a tokenizer's ids are compressed by: a 1-D u64 or i64 .npy file. The table
    /// keeps its digest, and refuses lookups with another.
    #[arg(long, value_name = "FILE")]
    vocabulary: Option<PathBuf>,
}

impl NumbersArgs {
    /// Returns the validated Engram spec, or `None` if none of these options was given.
    ///
    /// # Errors
    /// A file cannot be read, or a parameter is missing or invalid. The message names it.
    pub fn spec(&self) -> anyhow::Result<Option<EngramSpec>> {
        let vocabulary = match &self.vocabulary {
            Some(path) => Some(VocabularyDigest::of(&files::read_keys(path)?)),
            None => None,
        };
        if let Some(path) = &self.metadata {
            return self.read(path, vocabulary).map(Some);
        }
        let given = [
            ("--vocab", self.vocab.is_some()),
            ("--heads", self.heads.is_some()),
            ("--sizes", !self.sizes.is_empty()),
            ("--layers", !self.layers.is_empty()),
            ("--pad", self.pad.is_some()),
        ];
        let missing: Vec<&str> = given.iter().filter(|s| !s.1).map(|s| s.0).collect();
        let (Some(vocab), Some(heads), Some(pad), []) =
            (self.vocab, self.heads, self.pad, &missing[..])
        else {
            let has_others =
                !self.orders.is_empty() || vocabulary.is_some() || self.model.is_some();
            if missing.len() == given.len() && !has_others {
                return Ok(None);
            }
            bail!(
                "{} missing: it is a parameter of the model",
                missing.join(", ")
            );
        };
        let model = self.model.unwrap_or_default();
        let mut geometry = EngramGeometry {
            seed: self.seed.unwrap_or(model.default_seed()),
            vocabulary,
            ..EngramGeometry::new(vocab, heads, self.sizes.clone(), self.layers.clone(), pad)
        };
        if !self.orders.is_empty() {
            geometry.orders.clone_from(&self.orders);
        }
        Ok(Some(geometry.spec_of(model)?))
    }

    fn read(&self, path: &Path, map: Option<VocabularyDigest>) -> anyhow::Result<EngramSpec> {
        let named = || path.display().to_string();
        let json = files::read_json(path, "Engram numbers", ENGRAM_NUMBERS_BYTES_MAX)?;
        let mut spec: EngramSpec = serde_json::from_slice(&json).with_context(named)?;
        match (spec.vocabulary, map) {
            (Some(own), Some(given)) if own != given => {
                bail!("{} was made with another vocabulary map", named())
            }
            (own, given) => spec.vocabulary = own.or(given),
        }
        spec.validate(spec.rows()).with_context(named)?;
        Ok(spec)
    }
}
