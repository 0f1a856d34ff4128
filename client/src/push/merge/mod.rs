//! Prepares a push before anything is sent: checks all its shapes and values, merges repeated keys,
//! and sorts the keys by shard and key.
//!
//! This module is pure: the result depends only on the push's bytes (I-10).

mod sums;

use std::borrow::Cow;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use mneme_host::pieces::{share, step};
use mneme_proto::frame::{Assigned, PushMode};
use mneme_proto::limits::FRAME_KEYS_MAX;
use mneme_proto::map::TableState;
use mneme_proto::numeric::{all_finite, widen};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, KeyType, Optimizer, RowSchema, TableSpec};
use mneme_proto::snapshot::RowShape;
use mneme_proto::string_ids::{self, listed_bytes};
use zerocopy::IntoBytes;

use crate::buffers::RowBuffer;
use crate::error::ClientError;
use crate::limits::{CALL_KEYS_MAX, MERGE_BUCKETS_MAX, PART_BYTES_MAX, WORK_BYTES_PER_KEY};
use crate::options::Values;
use crate::room::check_room;
use crate::router::Router;

/// A push ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Merged {
    /// The keys as u64, strictly ascending within a part.
    pub(crate) keys: Bytes,
    /// `value_bytes` per key, or per row that `terms` name.
    pub(crate) values: Bytes,
    pub(crate) value_bytes: usize,
    pub(crate) assigned: Assigned,
    /// Whether nodes must tell which keys of each part had a row.
    pub(crate) by_key: bool,
    /// The string id of each key, as a list.
    pub(crate) ids: Bytes,
    /// Empty, unless each key's value is a [sum](mneme_proto::sums) of rows.
    pub(crate) terms: Bytes,
    /// The parts, ordered by shard. Each has a range of `keys`.
    pub(crate) parts: Vec<PartKeys>,
}

impl Merged {
    /// The keys of a part.
    pub(crate) fn keys_of(&self, part: &PartKeys) -> Bytes {
        self.keys.slice(part.keys.start * 8..part.keys.end * 8)
    }

    /// The values of a part.
    pub(crate) fn values_of(&self, part: &PartKeys) -> Bytes {
        if self.has_sums() {
            return self.added_up(part);
        }
        let width = self.value_bytes;
        self.values
            .slice(part.keys.start * width..part.keys.end * width)
    }

    /// The string ids of a part.
    pub(crate) fn ids_of(&self, part: &PartKeys) -> Bytes {
        self.ids.slice(part.ids.clone())
    }
}

/// The keys of one part: an atomic unit of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartKeys {
    pub(crate) shard: u32,
    pub(crate) keys: Range<usize>,
    /// The byte range of these keys' string ids in `Merged::ids`.
    pub(crate) ids: Range<usize>,
    /// The byte range of their terms in `Merged::terms`.
    pub(crate) terms: Range<usize>,
}

impl PartKeys {
    /// The ranges from this part up to and including `last`.
    pub(crate) const fn through(&self, last: &Self) -> Self {
        Self {
            shard: self.shard,
            keys: self.keys.start..last.keys.end,
            ids: self.ids.start..last.ids.end,
            terms: self.terms.start..last.terms.end,
        }
    }
}

/// The parameters of a push other than its mode, keys and values.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Extras<'a> {
    pub(crate) step: u64,
    pub(crate) lr: Option<f64>,
    pub(crate) fence: Option<u64>,
    pub(crate) assigned: Assigned,
    pub(crate) with_usage: bool,
    /// The string ids that were hashed to the keys. Their lengths are already checked.
    pub(crate) ids: Option<&'a [&'a str]>,
    /// For a delete that reports for each key whether it had a row: the most keys of a part.
    pub(crate) by_key: Option<u32>,
    /// For a gradient of sums: their terms.
    pub(crate) terms: Option<&'a [u32]>,
}

/// Checks and prepares a push.
///
/// # Errors
/// [`Refusal::Mode`], [`Refusal::Shape`], [`Refusal::RowOutOfRange`] or
/// [`ClientError::NonFinite`]; nothing was sent then.
pub(crate) fn merge(
    router: &Router,
    mode: PushMode,
    keys: &[u64],
    values: Values<'_>,
    extras: Extras<'_>,
) -> Result<Merged, ClientError> {
    let Extras { ids, by_key, .. } = extras;
    let spec = &*router.spec;
    spec.check_not_quantized()?;
    check_mode(spec, mode, extras.step).map_err(|refusal| unless_sealed(router, refusal))?;
    check_lr(spec, mode, extras.lr)?;
    spec.key_type
        .check(ids.map_or(KeyType::U64, |_| KeyType::String))?;
    if let (Some(terms), Values::F32(rows), PushMode::Gradient) = (extras.terms, values, mode) {
        check_room(
            1,
            size_of_val(rows) + size_of_val(terms) + keys.len() * WORK_BYTES_PER_KEY,
        )?;
        return sums::merge(router, keys, rows, terms);
    }
    let (value_bytes, bytes) = payload(spec, mode, &extras, keys, values)?;
    let id_bytes = ids.and_then(|ids| ids.iter().copied().map(listed_bytes).max());
    let key_bytes = 8 + value_bytes + id_bytes.unwrap_or(0);
    let sums = matches!(mode, PushMode::Gradient | PushMode::Add);
    let part_keys_max = (PART_BYTES_MAX / key_bytes).min(by_key.unwrap_or(FRAME_KEYS_MAX) as usize);
    check_room(keys.len(), WORK_BYTES_PER_KEY)?;
    let mut order = order(router, keys)?;
    let repeats = take_repeats(&mut order);
    check_room(order.len(), key_bytes)?;
    let mut values = RowBuffer::new(order.len() * value_bytes)?;
    // A sum is finite only if all its terms are, so one test covers both.
    if !gather(&mut values, &order, &repeats, (&bytes, value_bytes), sums) {
        check_finite(mode, keys, &bytes, value_bytes)?;
        let mut sums = values.chunks_exact(value_bytes);
        let at = sums.position(|sum| !all_finite(Dtype::F32, sum));
        let KeyInOrder { key, index, .. } = order[at.unwrap_or_default()];
        return Err(ClientError::NonFinite {
            what: "the sum",
            key,
            index: index as usize,
        });
    }
    if let Some(ids) = ids {
        check_ids(ids, &order, &repeats)?;
    }
    let (parts, ids) = cut(&order, router.shards() as usize, part_keys_max, ids);
    let keys = Vec::from_iter(order.iter().map(|own| own.key.to_le_bytes()));
    Ok(Merged {
        keys: keys.into_flattened().into(),
        values: Bytes::from_owner(values),
        value_bytes,
        // If each part has one key, its count of deleted rows already answers for that key.
        by_key: by_key.is_some() && parts.iter().any(|part| part.keys.len() > 1),
        parts,
        assigned: extras.assigned,
        ids: ids.into(),
        terms: Bytes::new(),
    })
}

/// A key with its shard and its index in the push.
#[derive(Debug, Clone, Copy)]
struct KeyInOrder {
    key: u64,
    shard: u32,
    index: u32,
}

/// A key's occurrence after its first.
struct Repeat {
    /// The key's position among the distinct keys.
    of: u32,
    /// The index in the push.
    index: u32,
}

/// Sorts keys by shard, then by key, then by their index. One pass counts them into buckets, by
/// their shard and their upper bits. That leaves little to sort within each bucket.
#[inline(never)]
fn order(router: &Router, keys: &[u64]) -> Result<Vec<KeyInOrder>, Refusal> {
    let mut out_of_range = None;
    let place = |(index, &key): (usize, &u64)| KeyInOrder {
        key,
        shard: router.shard(key).unwrap_or_else(|error| {
            out_of_range.get_or_insert(error);
            0
        }),
        index: index as u32,
    };
    let placed = Vec::from_iter(keys.iter().enumerate().map(place));
    if let Some(error) = out_of_range {
        return Err(error.into());
    }
    if placed.is_sorted_by_key(|own| u128::from(own.shard) << 64 | u128::from(own.key)) {
        return Ok(placed);
    }
    let (mut lowest, mut highest) = (u64::MAX, 0);
    for &key in keys {
        (lowest, highest) = (lowest.min(key), highest.max(key));
    }
    let bits = (keys.len().min(MERGE_BUCKETS_MAX).next_power_of_two()).trailing_zeros();
    let shift = 32 + router.shards().next_power_of_two().trailing_zeros() - bits;
    let unused_bits = (highest - lowest).leading_zeros();
    let bucket = |own: &KeyInOrder| {
        let upper_bits = (own.key - lowest) << unused_bits >> 32;
        ((u64::from(own.shard) << 32 | upper_bits) >> shift) as usize
    };
    let mut ends = vec![0_u32; 1 << bits];
    for own in &placed {
        ends[bucket(own)] += 1;
    }
    let mut start = 0;
    for end in &mut ends {
        start += std::mem::replace(end, start);
    }
    let mut order = Vec::from_iter(placed.iter().map(|_| placed[0]));
    for own in &placed {
        let end = &mut ends[bucket(own)];
        order[*end as usize] = *own;
        *end += 1;
    }
    let mut start = 0;
    for end in ends {
        if end - start > 1 {
            // It is stable, which keeps the order of the indexes.
            order[start as usize..end as usize].sort_by_key(|own| (own.shard, own.key));
        }
        start = end;
    }
    Ok(order)
}

/// Leaves the first occurrence of each key in `order`, and returns the others in their order.
fn take_repeats(order: &mut Vec<KeyInOrder>) -> Vec<Repeat> {
    let mut repeats = Vec::new();
    let mut of = 0;
    order.dedup_by(|&mut KeyInOrder { key, index, .. }, first| {
        if key == first.key {
            repeats.push(Repeat { of, index });
        } else {
            of += 1;
        }
        key == first.key
    });
    repeats
}

/// Writes each key's row of `width` bytes to `values`. With `sums`, the rows of its repeats are
/// added to it. Otherwise the last one wins. Returns false if a sum is not finite.
#[inline(never)]
fn gather(
    values: &mut [u8],
    order: &[KeyInOrder],
    repeats: &[Repeat],
    (rows, width): (&[u8], usize),
    sums: bool,
) -> bool {
    let row = |index: u32| &rows[index as usize * width..][..width];
    let (step, is_finite) = (step(rows.len(), order.len()), AtomicBool::new(true));
    let pieces = values.chunks_mut(step * width.max(1)).enumerate();
    share(rows.len(), pieces, |(number, values)| {
        let first = number * step;
        for (value, own) in values.chunks_exact_mut(width).zip(&order[first..]) {
            value.copy_from_slice(row(own.index));
        }
        let later = &repeats[repeats.partition_point(|own| (own.of as usize) < first)..];
        for repeat in later
            .iter()
            .take_while(|own| (own.of as usize) < first + step)
        {
            let value = &mut values[(repeat.of as usize - first) * width..][..width];
            if sums {
                add(value, row(repeat.index));
            } else {
                value.copy_from_slice(row(repeat.index));
            }
        }
        if sums && !all_finite(Dtype::F32, values) {
            is_finite.store(false, Ordering::Relaxed);
        }
    });
    is_finite.into_inner()
}

/// Refuses the repeat of a key with another string id.
fn check_ids(ids: &[&str], order: &[KeyInOrder], repeats: &[Repeat]) -> Result<(), Refusal> {
    for repeat in repeats {
        let stored = ids[order[repeat.of as usize].index as usize];
        let pushed = ids[repeat.index as usize];
        if stored != pushed {
            let (stored, pushed) = (stored.into(), pushed.into());
            return Err(Refusal::IdCollision { stored, pushed });
        }
    }
    Ok(())
}

/// Cuts distinct keys into parts. Returns these, and the list of the keys' string ids.
fn cut(
    order: &[KeyInOrder],
    shards: usize,
    keys_max: usize,
    ids: Option<&[&str]>,
) -> (Vec<PartKeys>, Vec<u8>) {
    let mut parts = Vec::with_capacity(order.len().min(shards));
    let mut list = Vec::new();
    let mut start = 0;
    while let Some(&KeyInOrder { shard, .. }) = order.get(start) {
        let most = &order[start..order.len().min(start + keys_max)];
        let end = start + most.partition_point(|own| own.shard == shard);
        let list_start = list.len();
        if let Some(ids) = ids {
            for own in &order[start..end] {
                string_ids::append(&mut list, ids[own.index as usize]);
            }
        }
        parts.push(PartKeys {
            shard,
            keys: start..end,
            ids: list_start..list.len(),
            terms: 0..0,
        });
        start = end;
    }
    (parts, list)
}

/// Adds `row` to `sum`, both f32.
fn add(sum: &mut [u8], row: &[u8]) {
    let sum = sum.as_chunks_mut::<4>().0;
    for (to, from) in sum.iter_mut().zip(row.as_chunks::<4>().0) {
        *to = (f32::from_le_bytes(*to) + f32::from_le_bytes(*from)).to_le_bytes();
    }
}

/// For a sealed table, reports the state instead of `refusal`: no other push mode would work.
fn unless_sealed(router: &Router, refusal: Refusal) -> Refusal {
    match router.state {
        TableState::Sealed => Refusal::table_state(
            &router.name,
            router.state.word(),
            "it takes no pushes; train in a mutable table with an optimizer",
        ),
        _ => refusal,
    }
}

fn check_mode(spec: &TableSpec, mode: PushMode, step: u64) -> Result<(), Refusal> {
    let refused = |why: String| Err(Refusal::mode(mode.word(), why));
    match mode {
        PushMode::Gradient | PushMode::Add if !spec.schema.is_float() => refused(format!(
            "the table has {}: i8 and u8 take assign and delete only",
            spec.schema.words()
        )),
        PushMode::Gradient if spec.optimizer == Optimizer::None => {
            refused("the table has no optimizer: give it one with `table set --optimizer`".into())
        }
        PushMode::Gradient if spec.optimizer.wants_step() && step == 0 => {
            let by = if spec.optimizer.catches_up() {
                "catch_up"
            } else {
                "caller"
            };
            refused(format!(
                "the table's optimizer has step={by}: give the step's number (`--step N`), from 1"
            ))
        }
        _ if step != 0 && !(mode == PushMode::Gradient && spec.optimizer.wants_step()) => {
            refused(format!(
                "step {step} was given, but a step number is only for gradients of a table with \
                 step=caller"
            ))
        }
        _ => Ok(()),
    }
}

fn check_lr(spec: &TableSpec, mode: PushMode, lr: Option<f64>) -> Result<(), Refusal> {
    match lr {
        None => Ok(()),
        Some(lr) if mode == PushMode::Gradient => Ok(spec.optimizer.with_lr(lr).map(drop)?),
        Some(_) => Err(Refusal::mode(
            mode.word(),
            "a learning rate is for gradients",
        )),
    }
}

/// Returns the payload's bytes per key, and the payload.
fn payload<'a>(
    spec: &TableSpec,
    mode: PushMode,
    extras: &Extras<'_>,
    keys: &[u64],
    values: Values<'a>,
) -> Result<(usize, Cow<'a, [u8]>), ClientError> {
    match (extras.assigned, mode, values) {
        (Assigned::Rows, ..) => Ok((value_bytes(spec, mode), bytes_of(spec, mode, keys, values)?)),
        (Assigned::Initial, ..) => Ok((0, Cow::Borrowed(&[]))),
        (Assigned::RowsAndState, PushMode::Assign, Values::Rows(rows)) => {
            let stride = RowShape::of(spec, false)
                .with_usage(extras.with_usage)
                .record_bytes();
            let keys = keys.len();
            if keys > CALL_KEYS_MAX || rows.len() != keys * stride {
                let found = format!("{} B", rows.len());
                let wanted = format!("{keys} x {stride} B of rows with their state");
                return Err(ClientError::shape("the push", found, wanted));
            }
            Ok((stride, Cow::Borrowed(rows)))
        }
        (Assigned::RowsAndState, ..) => Err(ClientError::Refused(Refusal::mode(
            mode.word(),
            "optimizer state is set by an assign of Values::Rows",
        ))),
    }
}

fn value_bytes(spec: &TableSpec, mode: PushMode) -> usize {
    match mode {
        PushMode::Gradient | PushMode::Add => spec.schema.dim() as usize * 4,
        PushMode::Assign => spec.row_bytes() as usize,
        PushMode::Delete => 0,
    }
}

/// The values as bytes, [`value_bytes`] per key.
fn bytes_of<'a>(
    spec: &TableSpec,
    mode: PushMode,
    given: &[u64],
    values: Values<'a>,
) -> Result<Cow<'a, [u8]>, ClientError> {
    let keys = given.len();
    let shape = |found: String, wanted: String| ClientError::shape("the push", found, wanted);
    if keys > CALL_KEYS_MAX {
        let wanted = format!("at most {CALL_KEYS_MAX} a call");
        return Err(shape(format!("{keys} keys"), wanted));
    }
    let schema = &spec.schema;
    let value_bytes = value_bytes(spec, mode);
    let dim = schema.dim() as usize;
    let (dtype, bytes) = match values {
        Values::None if mode == PushMode::Delete || keys == 0 => return Ok(Cow::Borrowed(&[])),
        Values::None => {
            let wanted = format!("{keys} x {dim} numbers");
            return Err(shape("no values".into(), wanted));
        }
        Values::Rows(rows) if rows.len() != keys * value_bytes => {
            let wanted = format!("{keys} x {value_bytes} B ({})", schema.words());
            return Err(shape(format!("{} B", rows.len()), wanted));
        }
        Values::Rows(rows) => return Ok(Cow::Borrowed(rows)),
        Values::F32(numbers) => (Dtype::F32, numbers.as_bytes()),
        Values::Of(dtype, bytes) => (dtype, bytes),
    };
    // A delete must have no values: ignoring them would hide the caller's mistake.
    let dim = if mode == PushMode::Delete { 0 } else { dim };
    if bytes.len() != keys * dim * dtype.bytes() as usize {
        let found = match bytes.len() % dtype.bytes() as usize {
            0 => format!("{} numbers", bytes.len() / dtype.bytes() as usize),
            _ => format!("{} B of {dtype}", bytes.len()),
        };
        return Err(shape(found, format!("{keys} x {dim} numbers")));
    }
    let stored = match mode {
        PushMode::Assign => schema.dtype(),
        _ => Some(Dtype::F32),
    };
    if stored == Some(dtype) || bytes.is_empty() {
        return Ok(Cow::Borrowed(bytes));
    }
    if dtype == Dtype::F32 && schema.is_float() {
        return narrowed(schema, bytes, given).map(Cow::Owned);
    }
    let wanted = match stored {
        Some(stored) => format!("{stored} numbers"),
        None => format!("rows of {value_bytes} B ({})", schema.words()),
    };
    Err(shape(format!("{dtype} numbers"), wanted))
}

/// Converts rows of f32 to the table's dtypes. A finite value must stay finite.
fn narrowed(schema: &RowSchema, bytes: &[u8], keys: &[u64]) -> Result<Vec<u8>, ClientError> {
    let dim = schema.dim() as usize;
    let row_bytes = schema.row_bytes() as usize;
    check_room(keys.len(), row_bytes)?;
    let mut rows = vec![0; keys.len() * row_bytes];
    let mut values = vec![0.0; dim];
    let pairs = bytes
        .chunks_exact(dim * 4)
        .zip(rows.chunks_exact_mut(row_bytes));
    for (from, row) in pairs {
        widen(Dtype::F32, from, &mut values);
        schema.narrow_row(&values, row);
    }
    if schema.dtype().is_some_and(|dtype| all_finite(dtype, &rows)) {
        return Ok(rows);
    }
    let pairs = bytes
        .chunks_exact(dim * 4)
        .zip(rows.chunks_exact(row_bytes));
    for (index, (from, row)) in pairs.enumerate() {
        schema.widen_row(row, &mut values);
        let mut pairs = from.as_chunks().0.iter().zip(&values);
        if pairs.any(|(given, kept)| f32::from_le_bytes(*given).is_finite() && !kept.is_finite()) {
            return Err(ClientError::NonFinite {
                what: "the value, rounded to the table's dtype,",
                key: keys[index],
                index,
            });
        }
    }
    Ok(rows)
}

/// Checks that every number of the push is finite.
fn check_finite(
    mode: PushMode,
    keys: &[u64],
    bytes: &[u8],
    value_bytes: usize,
) -> Result<(), ClientError> {
    let infinite = |row: &[u8]| !all_finite(Dtype::F32, row);
    if !infinite(bytes) {
        return Ok(());
    }
    let mut rows = bytes.chunks_exact(value_bytes);
    let index = rows.position(infinite).unwrap_or_default();
    let what = if mode == PushMode::Gradient {
        "the gradient"
    } else {
        "the value"
    };
    Err(ClientError::NonFinite {
        what,
        key: keys[index],
        index,
    })
}

#[cfg(test)]
mod tests;
