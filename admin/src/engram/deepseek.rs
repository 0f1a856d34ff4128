//! The Engram settings and tensors of a DeepSeek-V4.1 checkpoint, as vLLM and SGLang read them.

use std::num::{NonZeroU32, NonZeroU64};

use mneme_files::Checkpoint;
use mneme_host::sort::SharedSort;
use mneme_proto::engram::{EngramGeometry, EngramSpec};
use mneme_proto::limits::ENGRAM_ORDER_MAX;
use mneme_proto::schema::{Dtype, Plane, RowSchema};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::import::elements;

/// A row has one scale for this many values.
const BLOCK: u32 = 32;

/// The default pad id. The ids up to it are special tokens, which compression leaves as they are.
const PAD: u32 = 2;

/// The name of the codes, after `layers.N`.
const CODES: &str = ".engram.embed.weight";

/// The names that the scales may have.
const SCALES: [&str; 2] = [".engram.embed.scale", ".engram.embed.weight_scale"];

const SAVED_CONFIG: &str = "use the config.json that the model was saved with";
const BY_OPTIONS: &str = "give the hash parameters, with the compressed id as --pad, and name the \
                          tensors by --tensor and --scale";

/// What the configuration says of the tensors.
#[derive(Debug)]
pub(super) struct Layout {
    /// The rows of each layer's tensors, which may end with padding.
    rows: Vec<u64>,
    schema: RowSchema,
}

impl Layout {
    /// Says how the tensors of the `at`th layer differ from the configuration, if they do.
    pub(super) fn misfit(&self, at: usize, rows: u64, schema: &RowSchema) -> Option<String> {
        let wanted = self.rows[at];
        if rows != wanted {
            return Some(format!(
                "has {rows} rows, and engram_num_embeddings says {wanted}: {SAVED_CONFIG}"
            ));
        }
        (*schema != self.schema).then(|| {
            format!(
                "has rows of {}, and engram_head_dim and engram_embed_quant mean {}, with the \
                 scales: name the whole checkpoint, or take the rows as they are by --tensor",
                elements(schema),
                elements(&self.schema)
            )
        })
    }
}

/// Whether a `config.json` is that of a DeepSeek model that may have Engram layers.
pub(super) fn is_model(config: &Value) -> bool {
    let model_type = lookup(config, "model_type").as_str();
    model_type.is_some_and(|name| name.starts_with("deepseek_v4"))
}

/// Reads the hash parameters, which apply to compressed token ids, and the layout of the tensors.
pub(super) fn parse(config: &Value) -> Result<(EngramSpec, Layout), String> {
    let layers: Vec<u32> = setting(config, "engram_layer_ids")?;
    if layers.is_empty() {
        return Err("engram_layer_ids is empty, so this model has no n-gram rows".into());
    }
    let longest: u32 = setting(config, "engram_max_ngram_size")?;
    if !(2..=ENGRAM_ORDER_MAX).contains(&longest) {
        return Err(format!(
            "engram_max_ngram_size: {longest} is not within 2 to {ENGRAM_ORDER_MAX}"
        ));
    }
    let vocab = setting::<NonZeroU64>(config, "engram_compressed_vocab_size")?.get();
    let heads = setting::<NonZeroU32>(config, "engram_n_heads")?.get();
    let size = setting::<NonZeroU64>(config, "engram_vocab_size")?.get();
    let pad: u32 = match lookup(config, "engram_pad_token_id") {
        Value::Null => PAD,
        _ => setting(config, "engram_pad_token_id")?,
    };
    if u64::from(pad) >= vocab {
        return Err(format!(
            "engram_pad_token_id: only the tokenizer knows the compressed id of {pad}: {BY_OPTIONS}"
        ));
    }
    let sizes = vec![size; longest as usize - 1];
    let numbers = EngramGeometry::new(vocab, heads, sizes, layers, i64::from(pad))
        .spec()
        .map_err(|error| format!("its engram settings are invalid: {error}"))?;

    let rows: Vec<u64> = setting(config, "engram_num_embeddings")?;
    let least = Vec::from_iter(numbers.layers.iter().map(|layer| layer.rows));
    if rows.len() != least.len() || rows.iter().zip(&least).any(|(own, least)| own < least) {
        return Err(format!(
            "engram_num_embeddings is {rows:?}, and engram_layer_ids, engram_vocab_size, \
             engram_n_heads and engram_max_ngram_size need {least:?}: {SAVED_CONFIG}"
        ));
    }
    let schema = row_schema(config)?;
    Ok((numbers, Layout { rows, schema }))
}

/// Warns of a pad id that compression may change. The engines are not affected, because they hash.
pub(super) fn pad_warning(pad: i64) -> Option<String> {
    (pad > i64::from(PAD)).then(|| {
        format!(
            "engram_pad_token_id {pad} is taken as a compressed id: if the tokenizer compresses it \
             to another, and you look rows up by tokens, {BY_OPTIONS}"
        )
    })
}

/// The codes, as fp8 or as two 4-bit floats in each byte, and their scales.
fn row_schema(config: &Value) -> Result<RowSchema, String> {
    let values = setting::<NonZeroU32>(config, "engram_head_dim")?.get();
    if !values.is_multiple_of(BLOCK) {
        return Err(format!(
            "engram_head_dim: {values} is not a multiple of {BLOCK}: {SAVED_CONFIG}"
        ));
    }
    let format = &lookup(config, "quantization_config")["engram_embed_quant"];
    let (dtype, width) = if format.is_null() || format.as_str() == Some("fp8") {
        (Dtype::F8e4m3, values)
    } else if format.as_str() == Some("mxfp4") {
        (Dtype::U8, values / 2)
    } else {
        return Err(format!(
            "engram_embed_quant: {format} is neither fp8 nor mxfp4"
        ));
    };
    let plane = |name: &str, dtype: Dtype, width: u32| Plane {
        name: name.into(),
        dtype,
        width,
    };
    let planes = vec![
        plane("weight", dtype, width),
        plane("scale", Dtype::U8, values / BLOCK),
    ];
    Ok(RowSchema { planes })
}

/// As in the engines, a setting at the top level overrides the one in `text_config`.
fn lookup<'a>(config: &'a Value, name: &str) -> &'a Value {
    match &config[name] {
        Value::Null => &config["text_config"][name],
        value => value,
    }
}

fn setting<T: DeserializeOwned>(config: &Value, name: &str) -> Result<T, String> {
    match lookup(config, name) {
        Value::Null => Err(format!("{name} is missing: {SAVED_CONFIG}")),
        value => T::deserialize(value).map_err(|error| format!("{name}: {error}")),
    }
}

/// The names of one layer's tensors.
pub(super) struct LayerTensors {
    pub(super) layer: u32,
    pub(super) codes: String,
    pub(super) scales: Option<String>,
}

/// Finds the tensors of each Engram layer under any prefix, in the order of the layers. Like the
/// engines, it leaves out the layers for multi-token prediction.
pub(super) fn tensors(checkpoint: &Checkpoint) -> Vec<LayerTensors> {
    let names = checkpoint.names().filter(|name| !name.starts_with("mtp."));
    let mut found = Vec::from_iter(names.filter_map(|name| {
        let prefix = name.strip_suffix(CODES)?;
        let mut scales = SCALES.iter().map(|own| format!("{prefix}{own}"));
        Some(LayerTensors {
            layer: prefix.rsplit_once("layers.")?.1.parse().ok()?,
            codes: name.to_owned(),
            scales: scales.find(|own| checkpoint.contains(own)),
        })
    }));
    found.shared_sort_by_key(|own| own.layer);
    found
}
