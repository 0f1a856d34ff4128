//! The tensors of a Qwen4 checkpoint that belong to its n-gram embeddings.

use std::collections::BTreeSet;

use mneme_files::{Checkpoint, FileError};
use mneme_proto::engram::EngramLayer;
use mneme_proto::schema::{Dtype, RowSchema};

use super::config::ModelConfig;
use crate::import::elements;

/// NVFP4 has two values in each byte, and one scale for this many values.
const NVFP4_BLOCK: u64 = 16;

/// The n-gram module's name, after `layers.N`. The names below follow it.
pub(super) const MODULE: &str = ".ple.ple_embedding.";
/// The rows, or their codes.
pub(super) const ROWS: &str = "ngram_embedding.weight";
/// In NVFP4 the scales of each row; in fp8 the global scale.
const SCALE: &str = "ngram_embedding.weight_scale";
/// The global scale of NVFP4.
const NVFP4_SCALE: &str = "ngram_embedding.weight_scale_2";
/// The multipliers, primes and offsets.
pub(super) const BUFFERS: [&str; 3] = [
    "layer_multipliers",
    "ngram_heads_vocab_sizes",
    "ngram_heads_offsets",
];

/// Splits `a.shard_7.weight` into `a.weight` and 7.
pub(super) fn split_shard(name: &str) -> Option<(String, usize)> {
    let (before, rest) = name.rsplit_once(".shard_")?;
    let (number, after) = rest.split_at(rest.find('.').unwrap_or(rest.len()));
    Some((format!("{before}{after}"), number.parse().ok()?))
}

/// The name of the tensor that `name` is a shard of, or else `name`.
pub(super) fn whole_name(name: &str) -> String {
    split_shard(name).map_or_else(|| name.to_owned(), |(whole, _)| whole)
}

/// The prefixes of the n-gram modules of the layers that have one of the tensors `names`, in the
/// order of the layers. Like transformers, it leaves out the layers for multi-token prediction.
pub(super) fn modules<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let names = names.filter(|name| !name.starts_with("mtp."));
    let layers = BTreeSet::from_iter(names.filter_map(|name| {
        let (layer, _) = name.split_once(".ple.")?;
        Some((layer.rsplit_once('.')?.1.parse::<u32>().ok()?, layer))
    }));
    layers
        .into_iter()
        .map(|(_, layer)| format!("{layer}{MODULE}"))
        .collect()
}

/// The prefixes of the modules whose rows are in the checkpoint.
pub(super) fn modules_with_rows(checkpoint: &Checkpoint) -> Vec<String> {
    let rows = format!("{MODULE}{ROWS}");
    let has_rows = |name: &&str| whole_name(name).ends_with(&rows);
    modules(checkpoint.names().filter(has_rows))
}

/// Whether the tensor `name` is one number. It counts as one if its file is missing, because an
/// import needs only the files that have rows.
pub(super) fn is_scalar(checkpoint: &mut Checkpoint, name: &str) -> bool {
    let is_one = |shape: Vec<u64>| shape.iter().all(|&axis| axis == 1);
    checkpoint.contains(name) && checkpoint.shape(name).ok().is_none_or(is_one)
}

/// The name of the tensor with the scales of each of a module's rows, if there is one.
pub(super) fn row_scales(checkpoint: &mut Checkpoint, module: &str) -> Option<String> {
    let scale = format!("{module}{SCALE}");
    let exists = checkpoint.names().any(|name| whole_name(name) == scale);
    (exists && !is_scalar(checkpoint, &scale)).then_some(scale)
}

/// Names a tensor of multipliers, primes or offsets that differs from `layer`. A loaded model
/// hashes with these stored values, whatever its configuration says.
pub(super) fn other_buffer(
    checkpoint: &mut Checkpoint,
    module: &str,
    layer: &EngramLayer,
) -> Result<Option<String>, FileError> {
    let multipliers = Vec::from_iter(layer.multipliers.iter().map(|&own| own as u64));
    let values = [multipliers, layer.primes.concat(), layer.offsets.clone()];
    for (buffer, wanted) in BUFFERS.into_iter().zip(values) {
        let name = format!("{module}{buffer}");
        if checkpoint.contains(&name) && checkpoint.integers(&name)? != wanted {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Says in what a module differs from rows of this schema, if it cannot decode them. Its tensors of
/// scales show its format.
pub(super) fn other_format(
    checkpoint: &mut Checkpoint,
    module: &str,
    config: &ModelConfig,
    schema: &RowSchema,
) -> Option<String> {
    let planes = schema.planes.iter();
    let planes = Vec::from_iter(planes.map(|plane| (plane.dtype, u64::from(plane.width))));
    let (dtype, width) = planes[0];
    let has_row_scales = row_scales(checkpoint, module).is_some();
    let has = |tensor| checkpoint.contains(&format!("{module}{tensor}"));
    let (format, values, fits) = if has(NVFP4_SCALE) || has_row_scales && dtype == Dtype::U8 {
        let wanted = [(Dtype::U8, width), (Dtype::F8e4m3, 2 * width / NVFP4_BLOCK)];
        ("NVFP4", 2 * width, planes == wanted)
    } else if has_row_scales {
        ("codes with scales", width, planes.len() == 2)
    } else if has(SCALE) {
        ("fp8", width, planes == [(Dtype::F8e4m3, width)])
    } else {
        let fits = matches!(planes[..], [(Dtype::F32 | Dtype::F16 | Dtype::Bf16, _)]);
        ("f32, f16 or bf16, as it has no weight_scale,", width, fits)
    };
    if !fits {
        let rows = elements(schema);
        return Some(format!("its rows, which must be {format} and not {rows}"));
    }
    let embed_dim = values * config.numbers.heads_per_layer() as u64;
    let own = config.embed_dim.filter(|own| *own != embed_dim)?;
    Some(format!(
        "its ple_embed_dim, which is {own} and not {embed_dim}"
    ))
}
