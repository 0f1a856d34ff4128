//! The effects of a log entry: the new value of each row and of its optimizer state. Applying the
//! same effects twice gives the same result as applying them once.

use std::ops::Range;

use bytes::Bytes;
use mneme_memory::{Slot, StringIds};
use mneme_proto::retention::Usage;
use mneme_proto::string_ids::{self, IdList};
use zerocopy::IntoBytes;

use super::rows::Rows;
use crate::limits::{BLOCK_BYTES, EFFECTS_AHEAD, UNPREFETCHED_ROWS_MAX};

/// The rows that an entry sets or removes. The buffers are reused and grow to the largest part
/// seen.
#[derive(Debug, Default)]
pub struct Effects {
    /// The *local key* of each row, by which the store looks it up: its key, or its local row
    /// number in a dense table.
    pub(super) local_keys: Vec<u64>,
    /// The slot in which each row was found, or `None` if it did not exist. These are hints, which
    /// the store validates. They are not encoded with the entry, and are empty until this replica
    /// has looked the rows up.
    pub(super) slots: Vec<Option<Slot>>,
    /// Row, then state, of each local key, both rounded up to whole words. Never shrinks and is not
    /// cleared: every byte of an effect is written before it is read.
    pub(super) words: Vec<f32>,
    /// The same as a part of the encoded entry, in place of `words`. See [`Effects::share`].
    pub(super) shared: Option<Bytes>,
    pub(super) row_words: usize,
    state_words: usize,
    row_bytes: usize,
    state_bytes: usize,
    /// Whether the rows are removed rather than set. `words` is then unused.
    pub(super) removes: bool,
    /// The string id of each local key that is set, as an [`IdList`]; empty where keys are
    /// integers.
    ids: Vec<u8>,
    /// The offset of each id in `ids`.
    id_starts: Vec<u32>,
    /// The age and push count of each row that is set; empty if the table tracks neither.
    pub(super) usages: Vec<Usage>,
    /// The keys that get their row because they were pushed often enough.
    pub(super) admitted: u32,
    /// The keys of the push that were not pushed often enough, and have no effect.
    pub(super) refused: u32,
}

impl Effects {
    /// The key of each row, or its local row number in a dense table.
    pub(crate) fn local_keys(&self) -> &[u64] {
        &self.local_keys
    }

    /// How many rows change.
    #[must_use]
    pub fn len(&self) -> usize {
        self.local_keys.len()
    }

    /// Whether nothing changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.local_keys.is_empty()
    }

    /// Bytes of a row and of its state.
    #[must_use]
    pub fn shape(&self) -> (usize, usize) {
        (self.row_bytes, self.state_bytes)
    }

    /// Approximately how much memory the buffers hold.
    pub(super) fn held_bytes(&self) -> usize {
        let key_bytes = size_of::<u64>() + size_of::<Option<Slot>>();
        size_of::<Self>()
            + self.local_keys.capacity() * key_bytes
            + self.ids.capacity()
            + self.usages.capacity() * Usage::BYTES
            + self.words.capacity() * size_of::<f32>()
    }

    /// Clears the effects and sets the row and state sizes for the next ones.
    pub(super) fn begin(&mut self, row_bytes: usize, state_bytes: usize) {
        self.local_keys.clear();
        self.slots.clear();
        self.ids.clear();
        self.id_starts.clear();
        self.usages.clear();
        self.shared = None;
        self.admitted = 0;
        self.refused = 0;
        self.removes = false;
        self.row_bytes = row_bytes;
        self.state_bytes = state_bytes;
        self.row_words = row_bytes.div_ceil(4);
        self.state_words = state_bytes.div_ceil(4);
    }

    /// The words of one effect.
    pub(super) const fn stride(&self) -> usize {
        self.row_words + self.state_words
    }

    /// Where the effects in `block` are in `words`.
    pub(super) const fn words_of(&self, block: Range<usize>) -> Range<usize> {
        block.start * self.stride()..block.end * self.stride()
    }

    /// Splits the effects into blocks of about [`BLOCK_BYTES`].
    pub(super) fn blocks(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        let rows = BLOCK_BYTES.div_ceil(self.stride() * size_of::<f32>());
        let end = self.len();
        (0..end.div_ceil(rows)).map(move |block| block * rows..end.min((block + 1) * rows))
    }

    /// Grows `words` to hold a row and its state for every local key.
    pub(super) fn make_words(&mut self) {
        let words = self.len() * self.stride();
        if self.words.len() < words {
            self.words.resize(words, 0.0);
        }
    }

    /// Row and state of effect `at`, in whole words.
    #[inline(always)]
    pub(super) fn words_mut(&mut self, at: usize) -> (&mut [f32], &mut [f32]) {
        let stride = self.stride();
        self.words[at * stride..][..stride].split_at_mut(self.row_words)
    }

    /// Row and state of effect `at`, to be written.
    #[inline(always)]
    pub(super) fn get_mut(&mut self, at: usize) -> (&mut [u8], &mut [u8]) {
        let (row_bytes, state_bytes) = self.shape();
        let (row, state) = self.words_mut(at);
        (
            &mut row.as_mut_bytes()[..row_bytes],
            &mut state.as_mut_bytes()[..state_bytes],
        )
    }

    /// Row and state of effect `at`.
    #[inline(always)]
    pub(super) fn get(&self, at: usize) -> (&[u8], &[u8]) {
        let (row, state) = self
            .records(at..at + 1)
            .split_at(self.row_words * size_of::<f32>());
        (&row[..self.row_bytes], &state[..self.state_bytes])
    }

    /// Row and state of the effects in `block`, with their padding.
    #[inline(always)]
    pub(super) fn records(&self, block: Range<usize>) -> &[u8] {
        let all = self.shared.as_deref().unwrap_or(self.words.as_bytes());
        let words = self.words_of(block);
        &all[words.start * size_of::<f32>()..words.end * size_of::<f32>()]
    }

    /// Reads the rows from `encoded`, the bytes of their entry, from now on, and returns their
    /// buffer. Does nothing if they need padding.
    pub(super) fn share(&mut self, encoded: &Bytes) -> Option<Vec<f32>> {
        (self.is_packed() && !self.removes).then(|| {
            let end = encoded.len() - self.usages.len() * Usage::BYTES - self.ids.len();
            let bytes = self.records(0..self.len()).len();
            self.shared = Some(encoded.slice(end - bytes..end));
            std::mem::take(&mut self.words)
        })
    }

    /// Appends an effect that sets a row.
    pub(super) fn push(&mut self, local_key: u64, row: &[u8], state: &[u8]) {
        let at = self.local_keys.len();
        self.local_keys.push(local_key);
        self.make_words();
        let (to_row, to_state) = self.get_mut(at);
        to_row.copy_from_slice(row);
        to_state.copy_from_slice(state);
    }

    /// Gives `state` to each row of effects that have none.
    pub(super) fn add_state(&mut self, state: &[u8]) {
        self.state_bytes = state.len();
        self.state_words = state.len().div_ceil(4);
        if self.removes {
            return;
        }
        self.make_words();
        if let Some(rows) = self.shared.take() {
            self.words.as_mut_bytes()[..rows.len()].copy_from_slice(&rows);
        }
        let stride = self.stride();
        for at in (0..self.len()).rev() {
            self.words
                .copy_within(at * self.row_words..(at + 1) * self.row_words, at * stride);
            self.get_mut(at).1.copy_from_slice(state);
        }
    }

    /// Appends the string id of the first local key that has none yet.
    pub(super) fn push_id(&mut self, id: &str) {
        self.id_starts.push(self.ids.len() as u32);
        string_ids::append(&mut self.ids, id);
    }

    /// The string id of effect `at`.
    pub(super) fn id(&self, at: usize) -> Option<&str> {
        IdList(&self.ids[*self.id_starts.get(at)? as usize..]).next()
    }

    /// The memory needed for the string ids of rows that do not exist yet.
    pub(super) fn new_id_bytes(&self) -> u64 {
        let new = IdList(&self.ids)
            .zip(&self.slots)
            .filter(|(_, slot)| slot.is_none());
        new.map(|(id, _)| StringIds::cost(id)).sum()
    }

    /// Prefetches the rows that a loop over the effects does not prefetch as it goes.
    #[inline]
    pub(super) fn prefetch_first(&self, rows: &impl Rows) {
        if self.slots.len() > UNPREFETCHED_ROWS_MAX {
            let first = self.slots.iter().take(EFFECTS_AHEAD);
            first.flatten().for_each(|slot| rows.prefetch(*slot));
        }
    }

    /// Sets or removes the rows.
    pub(super) fn apply(&self, rows: &mut impl Rows) {
        if self.removes {
            return self.local_keys.iter().for_each(|local_key| {
                rows.remove(*local_key);
                rows.ids_mut().remove(*local_key);
            });
        }
        self.prefetch_first(rows);
        if !self.ids.is_empty() {
            for (id, local_key) in IdList(&self.ids).zip(&self.local_keys) {
                rows.ids_mut().set(*local_key, id);
            }
        }
        let has_usages = !self.usages.is_empty() || rows.usage_bytes() > 0;
        let mut next = 0;
        while next < self.len() {
            let overwritten = next..next + rows.overwrite(self, next);
            next = overwritten.end;
            let inserted = self.local_keys.get(next).map(|local_key| {
                let (row, state) = self.get(next);
                rows.set(*local_key, None, row, state)
            });
            next += 1;
            if has_usages {
                let usage = |at| self.usages.get(at).copied().unwrap_or_default();
                let slots = overwritten.clone().filter_map(|at| self.slots[at]);
                for (slot, at) in slots.chain(inserted).zip(overwritten.start..) {
                    rows.set_usage(slot, usage(at));
                }
            }
        }
    }

    /// Whether `words` has no padding, and so equals the encoded rows.
    const fn is_packed(&self) -> bool {
        self.stride() * size_of::<f32>() == self.row_bytes + self.state_bytes
    }

    /// Bytes that [`Effects::write`] writes.
    pub(super) fn encoded_bytes(&self) -> usize {
        let row = if self.removes {
            0
        } else {
            self.row_bytes + self.state_bytes
        };
        self.local_keys.len() * (8 + row) + self.usages.len() * Usage::BYTES + self.ids.len()
    }

    /// Writes local keys, then row and state of each without padding, then usages and string ids.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.local_keys.as_bytes());
        if self.removes {
            return;
        }
        if self.is_packed() {
            out.extend_from_slice(self.records(0..self.len()));
        } else {
            for at in 0..self.local_keys.len() {
                let (row, state) = self.get(at);
                out.extend_from_slice(row);
                out.extend_from_slice(state);
            }
        }
        out.extend(self.usages.iter().flat_map(|usage| usage.0.to_le_bytes()));
        out.extend_from_slice(&self.ids);
    }

    /// Decodes `count` rows that [`Effects::write`] encoded. Call [`Effects::begin`] first. `bytes`
    /// must have exactly the size of those rows.
    pub(super) fn read(&mut self, count: usize, removes: bool, bytes: &[u8]) {
        let (local_keys, rows) = bytes.split_at(count * 8);
        let (local_keys, _) = local_keys.as_chunks::<8>();
        let local_keys = local_keys.iter().map(|bytes| u64::from_le_bytes(*bytes));
        self.local_keys.extend(local_keys);
        self.removes = removes;
        if removes || rows.is_empty() {
            return;
        }
        self.make_words();
        if self.is_packed() {
            return self.words.as_mut_bytes()[..rows.len()].copy_from_slice(rows);
        }
        let row_bytes = self.row_bytes;
        let bytes_each = self.row_bytes + self.state_bytes;
        for (at, bytes) in rows.chunks_exact(bytes_each).enumerate() {
            let (row, state) = self.get_mut(at);
            row.copy_from_slice(&bytes[..row_bytes]);
            state.copy_from_slice(&bytes[row_bytes..]);
        }
    }
}
