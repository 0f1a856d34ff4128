//! Compares a table that exists with the one that a caller wanted to create.

use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Optimizer, TableKind, TableSpec};

/// Compares the settings that are fixed at creation, and fails at the first difference.
pub(crate) fn check_same(
    found: &TableMap,
    wanted: &TableSpec,
    copies: u32,
    padded: bool,
) -> Result<(), Refusal> {
    let shards = match wanted.shards {
        0 => found.spec.shards,
        shards => shards,
    };
    let spec = TableSpec {
        tier: found.options.tier_of(&found.spec),
        ..found.spec.clone()
    };
    let has = settings(&spec, found.spec.shards, found.options.copies());
    let padding = [found.options.padded, found.options.padded || padded];
    let [has_padding, wants_padding] = padding.map(|is| ("padded", is.to_string()));
    let pairs = has.into_iter().zip(settings(wanted, shards, copies));
    let mut pairs = pairs.chain([(has_padding, wants_padding)]);
    let Some(((field, has), (_, wants))) = pairs.find(|(has, wants)| has != wants) else {
        return Ok(());
    };
    let name = wanted.full_name();
    let why =
        format!("table '{name}' exists with {has}, not {wants}: choose another name, or drop it");
    Err(Refusal::schema(field, why))
}

fn settings(spec: &TableSpec, shards: u32, copies: u32) -> [(&'static str, String); 14] {
    let kind = match spec.kind {
        TableKind::Hashed => "hashed keys".into(),
        TableKind::Dense { rows } => format!("{rows} dense rows"),
    };
    let planes = spec.schema.planes.iter();
    let planes = planes.map(|p| format!("{}:{}:{}", p.name, p.dtype, p.width));
    let padding_key = spec.padding_key.map(|key| key.to_string());
    let engram = spec.engram.as_ref().map(|numbers| format!("{numbers:?}"));
    let none = || "none".to_owned();
    [
        ("kind", kind),
        ("key_type", spec.key_type.word().into()),
        ("planes", Vec::from_iter(planes).join(" ")),
        ("optimizer", without_lr(&spec.optimizer)),
        ("init", spec.init.to_string()),
        ("seed", spec.seed.to_string()),
        ("default", spec.default_value.to_string()),
        ("padding_key", padding_key.unwrap_or_else(none)),
        ("rounding", format!("{:?}", spec.rounding).to_lowercase()),
        ("master", spec.master.to_string()),
        ("engram", engram.unwrap_or_else(none)),
        ("tier", spec.tier.to_string()),
        ("shards", shards.to_string()),
        ("replicas", copies.to_string()),
    ]
}

fn without_lr(optimizer: &Optimizer) -> String {
    let options = optimizer
        .options()
        .into_iter()
        .filter(|(name, _)| *name != "lr");
    options.fold(optimizer.word().into(), |line, (name, value)| {
        format!("{line} {name}={value}")
    })
}
