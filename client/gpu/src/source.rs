//! A table as a source of rows, and how the kernel finds and decodes them.

use std::ops::Range;

use mneme_client::blocking::{Engram, Table};
use mneme_client::{Dtype, KeyType, Plane, Quantization, TableKind, TableSpec, Vocabulary};

use crate::abi::{self, NO_ROW, Number};
use crate::error::{GpuError, require};
use crate::limits::SOURCE_BYTES_MAX;

/// One input of a lookup: a table, and how ids become its keys.
#[derive(Debug, Clone)]
#[must_use]
pub struct Source {
    pub(crate) table: Table,
    max_ids: usize,
    rows: Option<Range<u64>>,
    padding_id: Option<i64>,
    engram: Option<(Engram, u32)>,
    eos: Option<i64>,
}

impl Source {
    /// Up to `max_ids` keys of a table for each lookup. A negative id is a key of a hashed table,
    /// and out of range for a dense one.
    pub fn new(table: &Table, max_ids: usize) -> Self {
        Self {
            table: table.clone(),
            max_ids,
            rows: None,
            padding_id: None,
            engram: None,
            eos: None,
        }
    }

    /// One layer of an Engram table. The ids are tokens, which the kernel hashes as
    /// [`Engram::row_ids`] does. Up to `max_tokens` of them get rows, one for each head.
    pub fn engram(engram: &Engram, layer: u32, max_tokens: usize) -> Self {
        Self {
            engram: Some((engram.clone(), layer)),
            ..Self::new(engram.table(), max_tokens)
        }
    }

    /// Makes the ids count from the first of these rows of a dense table, and refuses all others.
    pub const fn rows(mut self, rows: Range<u64>) -> Self {
        self.rows = Some(rows);
        self
    }

    /// Makes this id give zeros without a read.
    pub const fn padding_id(mut self, id: i64) -> Self {
        self.padding_id = Some(id);
        self
    }

    /// Keeps the n-grams of an Engram layer from reaching back to this token.
    pub const fn eos(mut self, token: i64) -> Self {
        self.eos = Some(token);
        self
    }

    /// `table` is the table's index among those of the lookup.
    pub(crate) fn plan(&self, table: usize) -> Result<Plan, GpuError> {
        let spec = self.table.spec();
        let name = &spec.name;
        let is_dense = spec.kind != TableKind::Hashed;
        require!(
            spec.key_type == KeyType::U64,
            "table '{name}' has string ids, which a GPU cannot look up: pull them on the host"
        );
        require!(
            self.max_ids > 0,
            "max_ids of table '{name}' is 0: give the most of one lookup"
        );
        require!(
            self.rows
                .as_ref()
                .is_none_or(|rows| is_dense && !rows.is_empty() && rows.end <= IDS_END),
            "rows are no range of table '{name}': give one that is not empty, of a dense table"
        );
        require!(
            self.engram.is_none() || self.rows.is_none() && self.padding_id.is_none(),
            "the ids of an Engram layer are tokens: leave out rows and padding_id"
        );
        require!(
            self.engram.is_some() || self.eos.is_none(),
            "eos needs an Engram layer"
        );
        let mut plan = Plan::of_bytes(spec.row_bytes(), self.max_ids);
        let source = &mut plan.source;
        describe_values(&spec, source);
        source.table = table as u32;
        source.is_dense = is_dense.into();
        if let Some(rows) = &self.rows {
            source.first_row = rows.start;
            source.rows = rows.end - rows.start;
        }
        if let Some(id) = self.padding_id {
            source.has_padding = 1;
            source.padding_id = id as u64;
            source.padding_key = if is_dense { NO_ROW } else { id as u64 };
        }
        if let Some((engram, layer)) = &self.engram {
            let hash = HashPlan::new(engram, *layer, self.eos)?;
            source.heads = hash.heads.len() as u32;
            plan.keys_max = self.max_ids.saturating_mul(hash.heads.len());
            plan.hash = Some(hash);
        }
        require!(
            plan.keys_max.saturating_mul(plan.stride()) <= SOURCE_BYTES_MAX,
            "{} ids of table '{name}' have over {} GiB of rows: make several smaller lookups",
            self.max_ids,
            SOURCE_BYTES_MAX >> 30
        );
        Ok(plan)
    }
}

/// The ids of a dense table end here, so that every negative one is out of range.
const IDS_END: u64 = 1 << 63;

/// What a slot needs to know of a source.
#[derive(Debug)]
pub(crate) struct Plan {
    /// Without its addresses.
    pub(crate) source: abi::Source,
    pub(crate) keys_max: usize,
    pub(crate) hash: Option<HashPlan>,
}

impl Plan {
    /// The plan of a dense table whose rows are only copied.
    pub(crate) fn of_bytes(row_bytes: u32, keys_max: usize) -> Self {
        let source = abi::Source {
            rows: IDS_END,
            padding_key: NO_ROW,
            heads: 1,
            is_dense: 1,
            words: row_bytes.div_ceil(8),
            row_bytes,
            first_plane_bytes: row_bytes,
            ..abi::Source::default()
        };
        Self {
            source,
            keys_max,
            hash: None,
        }
    }

    /// The bytes from one row to the next, in a view and in an answer.
    pub(crate) const fn stride(&self) -> usize {
        self.source.words as usize * 8
    }

    /// The key that stands for padding, if one does.
    pub(crate) fn padding_key(&self) -> Option<u64> {
        let source = &self.source;
        (source.is_dense != 0 || source.has_padding != 0).then_some(source.padding_key)
    }
}

/// The hash of one Engram layer.
#[derive(Debug)]
pub(crate) struct HashPlan {
    /// Without its addresses.
    pub(crate) hash: abi::Hash,
    pub(crate) vocabulary: Vocabulary,
    pub(crate) multipliers: Vec<i64>,
    /// The order, the prime and the first row of each head.
    pub(crate) heads: Vec<[u64; 3]>,
}

impl HashPlan {
    fn new(engram: &Engram, layer: u32, eos: Option<i64>) -> Result<Self, GpuError> {
        let table = engram.table();
        let spec = table.spec();
        let shape = engram.shape(&[], Some(layer));
        shape.map_err(|error| GpuError::pull(spec.name.clone(), error))?;
        let numbers = spec.engram.as_ref().expect("an Engram has hash parameters");
        let before = numbers.layers.iter().take_while(|own| own.layer != layer);
        let first_row: u64 = before.clone().map(|own| own.rows).sum();
        let layer = &numbers.layers[before.count()];
        let orders = numbers.orders.iter().zip(&layer.primes);
        let primes = orders.flat_map(|(order, primes)| primes.iter().map(move |p| (*order, *p)));
        let head = |((order, prime), offset): ((u32, u64), &u64)| {
            [order.into(), prime, first_row + offset]
        };
        let vocabulary = engram.vocabulary();
        let hash = abi::Hash {
            pad: numbers.pad,
            eos: eos.unwrap_or(-1),
            known: match &vocabulary {
                Vocabulary::Map(map) => map.len() as u64,
                Vocabulary::Plain | Vocabulary::Compressed => numbers.vocab,
            },
            pad_ends_text: table.map().options.pad_ends_text.into(),
            ..abi::Hash::default()
        };
        Ok(Self {
            hash,
            vocabulary,
            multipliers: layer.multipliers.clone(),
            heads: primes.zip(&layer.offsets).map(head).collect(),
        })
    }
}

const fn number_of(dtype: Dtype) -> Number {
    match dtype {
        Dtype::F32 => Number::F32,
        Dtype::F16 => Number::F16,
        Dtype::Bf16 => Number::Bf16,
        Dtype::F8e4m3 => Number::E4m3,
        Dtype::F8e5m2 => Number::E5m2,
        Dtype::I8 => Number::I8,
        Dtype::U8 => Number::U8,
    }
}

/// Fills in how the rows become values. `dim` stays 0 if their planes do not say that.
fn describe_values(spec: &TableSpec, source: &mut abi::Source) {
    let planes = &spec.schema.planes[..];
    // A byte of ones is NaN, or a part of one, in every float.
    let poison = |planes: &[Plane]| 0xFF * u32::from(planes.iter().all(|p| p.dtype.is_float()));
    source.poison = poison(&planes[..1]) | poison(&planes[1..]) << 8;
    source.first_plane_bytes = planes[0].width * planes[0].dtype.bytes();
    let (code, dim, scale, scales) = match (spec.schema.quantization(), planes) {
        (Some(Quantization::Int8), _) => (Number::U8, spec.schema.dim(), Number::F32, 1),
        (Some(Quantization::Int4), _) => (Number::U4, spec.schema.dim(), Number::F16, 1),
        (None, [only]) => (number_of(only.dtype), only.width, Number::Absent, 1),
        (None, [weight, scale]) if weight.name == "weight" && scale.name == "scale" => {
            let is_fp4 = match (weight.dtype, scale.dtype) {
                (Dtype::U8, Dtype::U8) => weight.width == 16 * scale.width,
                (Dtype::U8, Dtype::F8e4m3) => weight.width == 8 * scale.width,
                _ => false,
            };
            let factor = match scale.dtype {
                Dtype::U8 => Number::E8m0,
                other => number_of(other),
            };
            if is_fp4 {
                (Number::E2m1, 2 * weight.width, factor, scale.width)
            } else {
                (number_of(weight.dtype), weight.width, factor, scale.width)
            }
        }
        _ => return,
    };
    if !dim.is_multiple_of(scales) {
        return;
    }
    source.dim = dim;
    source.code = code as u32;
    source.scale = scale as u32;
    source.block = dim / scales;
    source.has_bias = spec.schema.quantization().is_some().into();
    // As in `TableSpec::widen_rows`, whose f16 bias may have rounded the default value.
    if code == Number::U4 && spec.default_value != 0.0 {
        let tail = spec.default_row().last_chunk().copied();
        source.default_tail = u32::from_le_bytes(tail.expect("a scale and a bias"));
        source.default_value = spec.default_value;
    }
}
