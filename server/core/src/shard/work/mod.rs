//! Computes the effects of a push. All of them are computed before any is written, so that a part
//! is applied whole or not at all. The buffers are reused. A row's *local key* is its key, or its
//! local row number in a dense shard.

mod arithmetic;
mod usage;

use std::ops::Range;

use bytes::Bytes;
use mneme_proto::frame::{Assigned, PushMode};
use mneme_proto::refusal::Refusal;
use mneme_proto::string_ids::IdList;
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

use super::Shard;
use super::entry::Entry;
use super::memory_rows::reserve;
use super::narrow::Salt;
use super::rows::{Capacity, Rows};
use super::rules::TableRules;
use super::sketch::Sketch;
use super::waiting::{PendingEffect, Waiting};
use crate::limits::SPARE_ENTRIES_BYTES;

/// The keys and values of one push part, as they stand in its frame.
#[derive(Debug, Clone, Copy)]
pub struct PartData<'a> {
    /// What to do.
    pub mode: PushMode,
    /// Strictly ascending keys.
    pub keys: &'a [U64],
    /// Payload, equally many bytes per key; sizes were checked by [`TableRules::check_push`].
    pub payload: &'a [u8],
    /// The step's number, where the caller counts them; else 0.
    pub step: u64,
    /// The optional fields of the push.
    pub extras: Extras<'a>,
}

/// What a push part has beside integer keys and their values; by default nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct Extras<'a> {
    /// What the payload of an `assign` is.
    pub assigned: Assigned,
    /// The string id of each key.
    pub ids: IdList<'a>,
    /// The learning rate of a gradient, in place of the table's.
    pub lr: Option<f64>,
    /// Whether the outcome of a delete tells which keys had no row, instead of how many.
    pub by_key: bool,
}

/// The state that a part is computed on: the applied rows, overlaid by the uncommitted entries.
#[derive(Debug)]
pub(super) struct ShardView<'a, R> {
    pub(super) rules: &'a TableRules,
    pub(super) shard: u32,
    pub(super) rows: &'a mut R,
    pub(super) waiting: &'a Waiting,
    pub(super) sketch: &'a mut Option<Sketch>,
    /// The timestamp that pushed rows get, if the table tracks row ages.
    pub(super) stamp: u64,
}

/// The entry under construction and the scratch buffers for building it. There is one per serving
/// thread, not per shard. It grows to the largest part seen, at most a few times the size of a
/// frame.
#[derive(Debug, Default)]
pub struct Work {
    /// The entry.
    pub entry: Entry,
    /// The number of new rows that the entry inserts.
    pub(super) inserts: u64,
    /// Which key of the part each effect comes from.
    sources: Vec<u32>,
    /// What the uncommitted entries do to each row; empty if there are none.
    earlier: Vec<PendingEffect>,
    /// The keys that were dropped because they are not admitted yet.
    refused: Vec<u64>,
    /// A new row with its state, or a block of narrow rows, as f32.
    values: Vec<f32>,
    /// Applied entries whose buffers can be reused.
    spare: Vec<Entry>,
    spare_bytes: usize,
}

impl Work {
    /// The number of new rows that the entry inserts.
    #[must_use]
    pub const fn inserts(&self) -> u64 {
        self.inserts
    }

    /// The memory that the entry's new rows take.
    pub(crate) fn room(&self) -> Capacity {
        Capacity {
            rows: self.inserts,
            id_bytes: self.entry.effects.new_id_bytes(),
        }
    }

    /// Takes the entry out, leaving a spare one in its place.
    pub(super) fn take(&mut self) -> Entry {
        let next = self.spare.pop();
        self.spare_bytes -= next.as_ref().map_or(0, |next| next.effects.held_bytes());
        std::mem::replace(&mut self.entry, next.unwrap_or_default())
    }

    /// Takes the entry out, whose bytes are `encoded`. If it can share its rows with them, their
    /// buffer stays here for the next part, which finds it in the processor's cache.
    pub(super) fn take_encoded(&mut self, encoded: &Bytes) -> Entry {
        let Some(words) = self.entry.effects.share(encoded) else {
            return self.take();
        };
        let entry = std::mem::take(&mut self.entry);
        self.entry.effects.words = words;
        entry
    }

    /// Keeps the memory of an entry that was applied.
    pub(super) fn give_back(&mut self, entry: Entry) {
        if entry.effects.shared.is_none() && self.spare_bytes < SPARE_ENTRIES_BYTES {
            self.spare_bytes += entry.effects.held_bytes();
            self.spare.push(entry);
        }
    }

    /// Empties the entry's effects, for rows of a table's shape.
    pub(super) fn begin(&mut self, rules: &TableRules) {
        self.entry.effects.begin(rules.row_bytes, rules.state_bytes);
        self.entry.committed = None;
        self.inserts = 0;
        self.sources.clear();
        self.refused.clear();
        self.earlier.clear();
    }

    /// Computes the effects of a push part and reserves memory for them, without changing any row.
    /// Returns how many keys have no effect: those of a delete without a row, and those that are
    /// not admitted. With [`Extras::by_key`] it returns a bit for each such key instead.
    ///
    /// # Errors
    /// The part's refusal: its keys are not strictly ascending or not this shard's, a gradient
    /// or a result is not finite, or memory is short. Nothing of it is applied.
    pub(super) fn of_push<R: Rows>(
        &mut self,
        view: &mut ShardView<'_, R>,
        part: PartData<'_>,
        salt: Salt,
    ) -> Result<u32, Refusal> {
        self.begin(view.rules);
        self.locate(view, part.keys)?;
        let has_ids = !part.extras.ids.0.is_empty();
        if has_ids {
            self.check_ids(view, part.extras.ids)?;
        }
        let asked = self.entry.effects.len();
        if view.rules.filters(part.mode) {
            self.filter(view)?;
        }
        match part.mode {
            PushMode::Gradient => self.step(view, part, salt)?,
            PushMode::Add => self.add(view, part, salt)?,
            PushMode::Assign => match part.extras.assigned {
                Assigned::Rows => self.assign(view, part.payload),
                Assigned::RowsAndState => self.restore(view.rules, part),
                Assigned::Initial => self.initialize(view),
            },
            PushMode::Delete => self.delete(view),
        }
        if has_ids {
            self.keep_ids(part);
        }
        self.stamp(view, Some(part));
        self.reserve(view)?;
        if part.extras.by_key {
            let all = ((1_u64 << part.keys.len()) - 1) as u32;
            return Ok(self.sources.iter().fold(all, |left, at| left & !(1 << at)));
        }
        Ok((asked - self.entry.effects.len()) as u32)
    }

    /// Works out the initial rows of those of `keys` that have none (`missing = init`). The keys
    /// come in any order and may repeat; the padding key is skipped.
    ///
    /// # Errors
    /// [`Refusal::Limit`] when memory is short, or a key that is not this shard's.
    pub(super) fn of_init<R: Rows>(
        &mut self,
        view: &mut ShardView<'_, R>,
        keys: &[U64],
    ) -> Result<(), Refusal> {
        let rules = view.rules;
        rules.check_ids(false)?;
        self.begin(rules);
        let local_keys = &mut self.entry.effects.local_keys;
        for key in keys.iter().map(|k| k.get()) {
            rules.place(key, view.shard)?;
            if rules.padding_key != Some(key) && rules.dense.is_none() {
                local_keys.push(key);
            }
        }
        local_keys.sort_unstable();
        local_keys.dedup();
        self.look_up(view);
        self.initialize(view);
        self.stamp(view, None);
        self.reserve(view)
    }

    /// Keeps the local keys without a row, and gives each its initial row. A table that admits keys
    /// only after several pushes creates none.
    fn initialize<R>(&mut self, view: &ShardView<'_, R>) {
        self.retain(|work, at| !work.has_row(at) && !view.rules.retention.filters_keys());
        self.entry.effects.make_words();
        for at in 0..self.entry.effects.len() {
            self.fresh(view, at);
        }
    }

    /// Sets rows and their state as they come, bit for bit.
    fn restore(&mut self, rules: &TableRules, part: PartData<'_>) {
        self.entry.effects.make_words();
        let stride = part.payload.len() / part.keys.len().max(1);
        for (at, source) in self.sources.iter().enumerate() {
            let given = &part.payload[*source as usize * stride..][..stride];
            let (row, state) = self.entry.effects.get_mut(at);
            row.copy_from_slice(&given[..rules.row_bytes]);
            state.copy_from_slice(&given[rules.row_bytes..][..rules.state_bytes]);
        }
    }

    /// Refuses a string id whose key already belongs to another id, counting uncommitted entries.
    /// Tables with string ids have no padding key, so ids and local keys correspond one to one.
    fn check_ids<R: Rows>(&self, view: &ShardView<'_, R>, ids: IdList<'_>) -> Result<(), Refusal> {
        for (at, (pushed, key)) in ids.zip(&self.entry.effects.local_keys).enumerate() {
            let stored = match self.earlier.get(at) {
                None | Some(PendingEffect::Untouched) => view.rows.ids().get(*key),
                Some(PendingEffect::Removed) => None,
                Some(PendingEffect::Set { index, effect }) => {
                    let entry = view.waiting.entry(*index);
                    entry.and_then(|entry| entry.effects.id(*effect as usize))
                }
            };
            if let Some(stored) = stored.filter(|stored| *stored != pushed) {
                let stored = stored.into();
                let pushed = pushed.into();
                return Err(Refusal::IdCollision { stored, pushed });
            }
        }
        Ok(())
    }

    /// Puts the string ids of the rows that are set into the entry.
    fn keep_ids(&mut self, part: PartData<'_>) {
        let effects = &mut self.entry.effects;
        let mut kept = 0;
        for (id, key) in part.extras.ids.zip(part.keys) {
            if !effects.removes && effects.local_keys.get(kept) == Some(&key.get()) {
                effects.push_id(id);
                kept += 1;
            }
        }
    }

    /// Looks the local keys up in the store and in the uncommitted entries.
    fn look_up<R: Rows>(&mut self, view: &ShardView<'_, R>) {
        let effects = &mut self.entry.effects;
        view.rows
            .locate_each(&effects.local_keys, &mut effects.slots);
        if !view.waiting.is_empty() {
            self.look_up_in(view.waiting);
        }
    }

    /// Looks the local keys up in the uncommitted entries. A row that one of them removes loses its
    /// slot here, because it needs memory again.
    fn look_up_in(&mut self, waiting: &Waiting) {
        let effects = &mut self.entry.effects;
        for (local_key, slot) in effects.local_keys.iter().zip(&mut effects.slots) {
            let earlier = waiting.row(*local_key);
            slot.take_if(|_| earlier == PendingEffect::Removed);
            self.earlier.push(earlier);
        }
    }

    /// Looks up the rows of an entry that came from elsewhere, and reserves the memory that it
    /// takes.
    ///
    /// # Errors
    /// [`Refusal::Limit`] when memory is short.
    pub(super) fn admit<R: Rows>(&mut self, shard: &mut Shard<R>) -> Result<(), Refusal> {
        self.inserts = 0;
        self.earlier.clear();
        let effects = &mut self.entry.effects;
        shard
            .rows
            .locate_each(&effects.local_keys, &mut effects.slots);
        let may_insert = effects.slots.contains(&None) || shard.waiting.removals() > 0;
        if !shard.waiting.is_empty() && may_insert {
            // A new row that several uncommitted entries set must count once, as at the primary.
            shard.waiting.map();
            self.look_up_in(&shard.waiting);
        }
        self.reserve(&mut shard.view())
    }

    /// Whether the row of effect `at` exists once all uncommitted entries are applied.
    fn has_row(&self, at: usize) -> bool {
        match self.earlier.get(at) {
            None | Some(PendingEffect::Untouched) => self.entry.effects.slots[at].is_some(),
            Some(PendingEffect::Set { .. }) => true,
            Some(PendingEffect::Removed) => false,
        }
    }

    /// Keeps the local keys of a hashed shard for which `is_kept` holds, before they have values.
    fn retain(&mut self, mut is_kept: impl FnMut(&mut Self, usize) -> bool) {
        let mut kept = 0;
        for at in 0..self.entry.effects.len() {
            if !is_kept(self, at) {
                continue;
            }
            let effects = &mut self.entry.effects;
            effects.local_keys[kept] = effects.local_keys[at];
            effects.slots[kept] = effects.slots[at];
            if let Some(earlier) = self.earlier.get(at).copied() {
                self.earlier[kept] = earlier;
            }
            if let Some(source) = self.sources.get(at).copied() {
                self.sources[kept] = source;
            }
            kept += 1;
        }
        self.sources.truncate(kept);
        self.entry.effects.local_keys.truncate(kept);
        self.entry.effects.slots.truncate(kept);
        self.earlier.truncate(kept);
    }

    fn locate<R: Rows>(&mut self, view: &ShardView<'_, R>, keys: &[U64]) -> Result<(), Refusal> {
        let rules = view.rules;
        let local_keys = &mut self.entry.effects.local_keys;
        local_keys.extend(keys.iter().map(|key| key.get()));
        if !rules.make_local(local_keys, view.shard) {
            return check_keys(rules, view.shard, keys);
        }
        self.sources.extend(0..keys.len() as u32);
        if let Some(padding) = rules.padding_key
            && let Ok(at) = keys.binary_search_by_key(&padding, |key| key.get())
        {
            local_keys.remove(at);
            self.sources.remove(at);
        }
        self.look_up(view);
        Ok(())
    }

    /// Sets rows to the payload. Values that are not finite are stored as they are.
    fn assign<R: Rows>(&mut self, view: &ShardView<'_, R>, payload: &[u8]) {
        let rules = view.rules;
        self.entry.effects.make_words();
        if rules.state_bytes > 0 {
            self.load(view, 0..self.entry.effects.len());
        }
        for at in 0..self.entry.effects.len() {
            let source = self.sources[at] as usize * rules.row_bytes;
            let (row, _) = self.entry.effects.get_mut(at);
            row.copy_from_slice(&payload[source..][..rules.row_bytes]);
            if rules.state_bytes > 0 {
                self.assigned(rules, at);
            }
        }
    }

    /// Updates the state that is derived from an assigned row: the master copy, and FTRL's z.
    fn assigned(&mut self, rules: &TableRules, at: usize) {
        if let Some(narrow) = &rules.narrow
            && narrow.master
        {
            let (row, state) = self.entry.effects.words_mut(at);
            let master = &mut state[rules.optimizer_words()..];
            let row = &row.as_bytes()[..rules.row_bytes];
            rules.schema.widen_row(row, master);
        }
        self.agree(rules, at);
    }

    /// Deletes rows. In a dense table, where every row always exists, this resets them to their
    /// initial values.
    fn delete<R>(&mut self, view: &ShardView<'_, R>) {
        if view.rules.dense.is_some() {
            self.entry.effects.make_words();
            for at in 0..self.entry.effects.len() {
                self.fresh(view, at);
            }
            return;
        }
        self.entry.effects.removes = true;
        self.retain(|work, at| work.has_row(at));
    }

    /// Reserves memory for the new rows, on top of the reservations of uncommitted entries. A row
    /// that such an entry removes is not counted as free, because its memory is released too late.
    fn reserve<R: Rows>(&mut self, view: &mut ShardView<'_, R>) -> Result<(), Refusal> {
        if view.rules.dense.is_some() {
            return Ok(());
        }
        let effects = &self.entry.effects;
        let slots = effects.slots.iter().enumerate();
        let is_new = |(at, slot): &(usize, &Option<_>)| {
            slot.is_none() && !matches!(self.earlier.get(*at), Some(PendingEffect::Set { .. }))
        };
        let inserts = slots.filter(is_new).count() as u64;
        if inserts == 0 || effects.removes {
            return Ok(());
        }
        self.inserts = inserts;
        let id_bytes = view.waiting.promised_id_bytes() + effects.new_id_bytes();
        reserve(&mut *view.rows, view.waiting.promised() + inserts, id_bytes)
    }

    /// Loads the rows and state that the effects in `block` start from: their values after all
    /// earlier entries, or those of new rows.
    fn load<R: Rows>(&mut self, view: &ShardView<'_, R>, block: Range<usize>) {
        if block.start == 0 {
            self.entry.effects.prefetch_first(view.rows);
        }
        let are_stored = view.rows.read_block(&mut self.entry.effects, block.clone());
        if are_stored && self.earlier.is_empty() {
            return;
        }
        for at in block {
            if let Some(PendingEffect::Set { index, effect }) = self.earlier.get(at) {
                let (from_row, from_state) = view.waiting.set_by(*index, *effect);
                let (row, state) = self.entry.effects.get_mut(at);
                row.copy_from_slice(from_row);
                state.copy_from_slice(from_state);
            } else if self.entry.effects.slots[at].is_none() {
                self.fresh(view, at);
            }
        }
    }

    fn fresh<R>(&mut self, view: &ShardView<'_, R>, at: usize) {
        let effects = &mut self.entry.effects;
        let key = view.rules.key_of(view.shard, effects.local_keys[at]);
        let (row, state) = effects.get_mut(at);
        view.rules.fresh(key, row, state, &mut self.values);
    }
}

/// Refuses the first key that does not ascend or is not the shard's.
#[cold]
fn check_keys(rules: &TableRules, shard: u32, keys: &[U64]) -> Result<(), Refusal> {
    let mut last = None;
    for key in keys.iter().map(|key| key.get()) {
        if last.replace(key) >= Some(key) {
            let why = format!("keys of a push part must ascend strictly; {key} does not");
            return Err(Refusal::malformed(why));
        }
        rules.place(key, shard)?;
    }
    Ok(())
}
