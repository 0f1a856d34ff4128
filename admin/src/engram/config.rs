//! The hash parameters in the `config.json` that transformers saves with a model.

use std::path::Path;

use mneme_files::read_json;
use mneme_host::sort::SharedSort;
use mneme_proto::engram::{EngramGeometry, EngramModel, EngramSpec};
use mneme_proto::limits::ENGRAM_ORDER_MAX;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::deepseek::{self, Layout};
use crate::AdminError;
use crate::limits::MODEL_CONFIG_BYTES_MAX;

/// The model types that hash as Qwen4-Exp does. Their text models have the suffix `_text`.
const QWEN4_TYPES: [&str; 3] = ["qwen4", "qwen4_exp", "qwen4_moe"];

/// By default Qwen4-Exp pads the rows of each layer to a multiple of this.
pub(super) const QWEN4_ROW_MULTIPLE: u64 = 128;

/// By default it splits them into this many tensors.
const QWEN4_PARTS: u64 = 512;

/// What a model's configuration says of its n-gram rows.
#[derive(Debug)]
pub(super) struct ModelConfig {
    pub(super) numbers: EngramSpec,
    /// The rows of each layer are padded to a multiple of this.
    pub(super) row_multiple: u64,
    /// The number of tensors that a checkpoint splits a layer's rows into.
    pub(super) parts: u64,
    /// The values in all rows of a token in one layer, if the configuration says so.
    pub(super) embed_dim: Option<u64>,
    /// The tensors of a DeepSeek model. `None` for Qwen4.
    pub(super) deepseek: Option<Layout>,
}

impl ModelConfig {
    /// Reads a `config.json`. Returns `None` if the file is missing or the model type is unknown.
    pub(super) fn read(path: &Path) -> Result<Option<Self>, AdminError> {
        if !path.is_file() {
            return Ok(None);
        }
        let json = read_json(path, "model configuration", MODEL_CONFIG_BYTES_MAX)?;
        Self::parse(&json).map_err(|why| AdminError::Mismatch(format!("{}: {why}", path.display())))
    }

    /// Parses a `config.json`. Qwen4's defaults are those of transformers' `Qwen4ExpTextConfig`.
    fn parse(json: &[u8]) -> Result<Option<Self>, String> {
        let whole: Value = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        if deepseek::is_model(&whole) {
            let (numbers, layout) = deepseek::parse(&whole)?;
            return Ok(Some(Self {
                numbers,
                row_multiple: 1,
                parts: 1,
                embed_dim: None,
                deepseek: Some(layout),
            }));
        }
        let text = whole.get("text_config").unwrap_or(&whole);
        let model_type = text["model_type"].as_str().or(whole["model_type"].as_str());
        if !model_type.is_some_and(|name| QWEN4_TYPES.contains(&name.trim_end_matches("_text"))) {
            return Ok(None);
        }
        let mut layers: Vec<u32> = field(text, "ple_layer_ids", Vec::new())?;
        layers.shared_sort();
        layers.dedup();
        if layers.is_empty() {
            return Err("ple_layer_ids is empty, so this model has no n-gram rows".into());
        }
        let eos = &text["eos_token_id"];
        let pad = eos.get(0).unwrap_or(eos).as_i64();
        let pad = pad.ok_or_else(|| format!("eos_token_id: {eos} is not a token id"))?;
        let longest: u32 = field(text, "ngram_size", 3)?;
        if !(2..=ENGRAM_ORDER_MAX).contains(&longest) {
            return Err(format!(
                "ngram_size: {longest} is not within 2 to {ENGRAM_ORDER_MAX}"
            ));
        }
        let size = field(text, "ngram_vocab_size_base", 20_000_000)?;
        let vocab = field(text, "vocab_size", 248_320)?;
        let heads = field(text, "heads_per_ngram", 8)?;
        let model = EngramModel::Qwen4Exp;
        let geometry = EngramGeometry {
            seed: field(text, "seed", model.default_seed())?,
            ..EngramGeometry::new(vocab, heads, vec![size; longest as usize - 1], layers, pad)
        };
        let embed_dim = text["ple_embed_dim"].as_u64();
        Ok(Some(Self {
            parts: text["split_ngram_parts"].as_u64().unwrap_or(QWEN4_PARTS),
            embed_dim: embed_dim.or(text["hidden_size"].as_u64()),
            numbers: geometry.spec_of(model).map_err(|error| error.to_string())?,
            row_multiple: field(
                text,
                "make_ngram_vocab_size_divisible_by",
                QWEN4_ROW_MULTIPLE,
            )?,
            deepseek: None,
        }))
    }

    /// Names a setting that makes the model's row ids differ from those of `other`, if any. The
    /// numbers of Qwen4's layers may differ, because its hash does not use them.
    pub(super) fn difference(&self, other: &EngramSpec) -> Option<&'static str> {
        let own = &self.numbers;
        let layers = || own.layers.iter().zip(&other.layers);
        let is_deepseek = self.deepseek.is_some();
        // DeepSeek's configuration lacks the vocabulary map, which also compresses the pad id.
        let adds_map = is_deepseek && other.vocabulary.is_some();
        // Each setting has its name in Qwen4, and in DeepSeek.
        let [qwen4, deepseek] = if own.vocab != other.vocab {
            ["vocab_size", "engram_compressed_vocab_size"]
        } else if own.pad != other.pad && !adds_map {
            ["eos_token_id", "engram_pad_token_id"]
        } else if own.orders != other.orders {
            ["ngram_size", "engram_max_ngram_size"]
        } else if own.heads != other.heads {
            ["heads_per_ngram", "engram_n_heads"]
        } else if own.layers.len() != other.layers.len() {
            ["ple_layer_ids", "engram_layer_ids"]
        } else if layers().any(|(a, b)| a.primes != b.primes) {
            ["ngram_vocab_size_base", "engram_vocab_size"]
        } else if layers().any(|(a, b)| a.multipliers != b.multipliers) {
            ["seed or model_type", "engram_layer_ids or model_type"]
        } else if own.vocabulary != other.vocabulary && !adds_map {
            ["vocabulary map"; 2]
        } else {
            return None;
        };
        Some(if is_deepseek { deepseek } else { qwen4 })
    }
}

fn field<T: DeserializeOwned>(config: &Value, name: &str, default: T) -> Result<T, String> {
    match &config[name] {
        Value::Null => Ok(default),
        value => T::deserialize(value).map_err(|error| format!("{name}: {error}")),
    }
}
