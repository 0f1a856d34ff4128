//! What is done to a push before anything is sent: shapes and values are checked as a whole,
//! repeated keys merged, and the rest put in order by shard and key.
//!
//! Pure: what comes out depends on the push's bytes alone (I-10).

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use mneme_proto::frame::{Assigned, PushMode};
use mneme_proto::limits::FRAME_KEYS_MAX;
use mneme_proto::map::TableState;
use mneme_proto::numeric::{all_finite, widen};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, KeyType, Optimizer, RowSchema, TableSpec};
use mneme_proto::snapshot::RowShape;
use mneme_proto::string_ids::{self, listed_bytes};
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

use crate::error::ClientError;
use crate::limits::{CALL_KEYS_MAX, PART_BYTES_MAX};
use crate::options::Values;
use crate::router::{OutOfRange, Router};

/// A push ready to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Merged {
    /// The keys as u64, strictly ascending within a part.
    pub(crate) keys: Bytes,
    /// `value_bytes` per key.
    pub(crate) values: Bytes,
    pub(crate) value_bytes: usize,
    pub(crate) assigned: Assigned,
    /// Whether nodes must tell which keys of each part had a row.
    pub(crate) by_key: bool,
    /// The string id of each key, as a list.
    pub(crate) ids: Bytes,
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
        let width = self.value_bytes;
        self.values
            .slice(part.keys.start * width..part.keys.end * width)
    }
}

/// The keys of one part: an atomic unit of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartKeys {
    pub(crate) shard: u32,
    pub(crate) keys: Range<usize>,
    /// The byte range of these keys' string ids in `Merged::ids`.
    pub(crate) ids: Range<usize>,
}

/// The parameters of a push other than its mode, keys and values.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Extras<'a> {
    pub(crate) step: u64,
    pub(crate) lr: Option<f64>,
    pub(crate) assigned: Assigned,
    pub(crate) with_usage: bool,
    /// The string ids that were hashed to the keys. Their lengths are already checked.
    pub(crate) ids: Option<&'a [&'a str]>,
    /// For a delete that reports for each key whether it had a row: the most keys of a part.
    pub(crate) by_key: Option<u32>,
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
    let (value_bytes, bytes) = payload(spec, mode, &extras, keys.len(), values)?;
    let id_bytes = ids.and_then(|ids| ids.iter().copied().map(listed_bytes).max());
    let key_bytes = 8 + value_bytes + id_bytes.unwrap_or(0);
    let bytes = &*bytes;
    let sums = matches!(mode, PushMode::Gradient | PushMode::Add);
    if sums {
        check_finite(mode, keys, bytes, value_bytes)?;
    }
    let order = order(router, keys)?;
    let mut merged = Gather {
        keys: Vec::with_capacity(order.len()),
        values: Vec::with_capacity(order.len() * value_bytes),
        parts: Vec::new(),
        ids: Vec::new(),
        part_keys_max: (PART_BYTES_MAX / key_bytes).min(by_key.unwrap_or(FRAME_KEYS_MAX) as usize),
    };
    let row = |index: u32| &bytes[index as usize * value_bytes..][..value_bytes];
    for run in order.chunk_by(|a, b| a.key == b.key) {
        let first = run[0];
        let last = run[run.len() - 1];
        merged.key(first.shard, first.key);
        if let Some(ids) = ids {
            merged.id(ids, run)?;
        }
        if !sums || run.len() == 1 {
            // A repeated key's last value wins; for `delete` there is nothing to copy.
            merged.values.extend_from_slice(row(last.index));
            continue;
        }
        let at = merged.values.len();
        merged.values.extend_from_slice(row(first.index));
        let sum = &mut merged.values[at..];
        for next in &run[1..] {
            add(sum, row(next.index));
        }
        if !all_finite(Dtype::F32, sum) {
            let index = first.index as usize;
            return Err(ClientError::NonFinite {
                what: "the sum",
                key: first.key,
                index,
            });
        }
    }
    Ok(Merged {
        keys: Bytes::from_owner(KeyBytes(merged.keys)),
        values: merged.values.into(),
        value_bytes,
        // If each part has one key, its count of deleted rows already answers for that key.
        by_key: by_key.is_some() && merged.parts.iter().any(|part| part.keys.len() > 1),
        parts: merged.parts,
        assigned: extras.assigned,
        ids: merged.ids.into(),
    })
}

/// A key with its shard and its index in the push.
#[derive(Debug, Clone, Copy)]
struct KeyInOrder {
    shard: u32,
    key: u64,
    index: u32,
}

/// Sorts keys by shard, then by key, then by their index.
fn order(router: &Router, keys: &[u64]) -> Result<Vec<KeyInOrder>, ClientError> {
    let entry = |(index, &key): (usize, &u64)| {
        Ok(KeyInOrder {
            shard: router.shard(key)?,
            key,
            index: index as u32,
        })
    };
    let entries: Result<Vec<KeyInOrder>, OutOfRange> = keys.iter().enumerate().map(entry).collect();
    let mut entries = by_shard(entries.map_err(Refusal::from)?, router.shards() as usize);
    for own in entries.chunk_by_mut(|a, b| a.shard == b.shard) {
        // This takes linear time if the caller's keys ascend.
        own.sort_unstable_by_key(|entry| u128::from(entry.key) << 32 | u128::from(entry.index));
    }
    Ok(entries)
}

/// A stable sort by shard. It is a counting sort, unless there are fewer keys than shards.
fn by_shard(mut entries: Vec<KeyInOrder>, shards: usize) -> Vec<KeyInOrder> {
    if entries.len() < shards {
        entries.sort_by_key(|entry| entry.shard);
        return entries;
    }
    let mut next = vec![0; shards];
    for entry in &entries {
        next[entry.shard as usize] += 1;
    }
    let mut start = 0;
    for next in &mut next {
        start += std::mem::replace(next, start);
    }
    let mut sorted = entries.clone();
    for entry in entries {
        let at = &mut next[entry.shard as usize];
        sorted[*at] = entry;
        *at += 1;
    }
    sorted
}

struct Gather {
    keys: Vec<U64>,
    values: Vec<u8>,
    ids: Vec<u8>,
    parts: Vec<PartKeys>,
    part_keys_max: usize,
}

impl Gather {
    /// Appends the string id of the key just added. Refuses repeats of the key with another id.
    fn id(&mut self, ids: &[&str], run: &[KeyInOrder]) -> Result<(), Refusal> {
        let id = ids[run[0].index as usize];
        let mut repeats = run[1..].iter().map(|key| ids[key.index as usize]);
        if let Some(other) = repeats.find(|other| *other != id) {
            let stored = id.into();
            let pushed = other.into();
            return Err(Refusal::IdCollision { stored, pushed });
        }
        string_ids::append(&mut self.ids, id);
        let part = self.parts.last_mut().expect("the key is in a part");
        part.ids.end = self.ids.len();
        Ok(())
    }

    fn key(&mut self, shard: u32, key: u64) {
        let at = self.keys.len();
        self.keys.push(key.into());
        match self.parts.last_mut() {
            Some(part) if part.shard == shard && part.keys.len() < self.part_keys_max => {
                part.keys.end += 1;
            }
            _ => self.parts.push(PartKeys {
                shard,
                keys: at..at + 1,
                ids: self.ids.len()..self.ids.len(),
            }),
        }
    }
}

/// Keys as the bytes of a frame.
struct KeyBytes(Vec<U64>);

impl AsRef<[u8]> for KeyBytes {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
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
                "step {step} has no place in it: a number is for gradients of a table with \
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
    keys: usize,
    values: Values<'a>,
) -> Result<(usize, Cow<'a, [u8]>), ClientError> {
    match (extras.assigned, mode, values) {
        (Assigned::Rows, ..) => Ok((value_bytes(spec, mode), bytes_of(spec, mode, keys, values)?)),
        (Assigned::Initial, ..) => Ok((0, Cow::Borrowed(&[]))),
        (Assigned::RowsAndState, PushMode::Assign, Values::Rows(rows)) => {
            let stride = RowShape::of(spec, false)
                .with_usage(extras.with_usage)
                .record_bytes();
            if keys > CALL_KEYS_MAX || rows.len() != keys * stride {
                let wanted = format!("{keys} x {stride} B of rows with their state");
                return Err(ClientError::shape(
                    "the push",
                    format!("{} B", rows.len()),
                    wanted,
                ));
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
    keys: usize,
    values: Values<'a>,
) -> Result<Cow<'a, [u8]>, ClientError> {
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
        return Ok(Cow::Owned(narrowed(schema, bytes, keys)));
    }
    let wanted = match stored {
        Some(stored) => format!("{stored} numbers"),
        None => format!("rows of {value_bytes} B ({})", schema.words()),
    };
    Err(shape(format!("{dtype} numbers"), wanted))
}

/// Converts rows of f32 to the table's dtypes.
fn narrowed(schema: &RowSchema, bytes: &[u8], keys: usize) -> Vec<u8> {
    let dim = schema.dim() as usize;
    let row_bytes = schema.row_bytes() as usize;
    let mut rows = vec![0; keys * row_bytes];
    let mut values = vec![0.0; dim];
    for (from, row) in bytes
        .chunks_exact(dim * 4)
        .zip(rows.chunks_exact_mut(row_bytes))
    {
        widen(Dtype::F32, from, &mut values);
        schema.narrow_row(&values, row);
    }
    rows
}

/// Checks that every number of the push is finite, before any of it is sent.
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
    let index = bytes
        .chunks_exact(value_bytes)
        .position(infinite)
        .unwrap_or_default();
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
