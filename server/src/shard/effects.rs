//! Effects: what each row and its state become. An entry owns them; a store that is given the same
//! ones twice is as it was after the first time.

use mneme_memory::{Slot, StringIds};
use mneme_proto::string_ids::{self, IdList};
use zerocopy::IntoBytes;

use super::rows::Rows;

/// What an entry sets or removes. Its memory is used again: it grows to the largest part seen.
#[derive(Debug, Default)]
pub struct Effects {
    /// What the store looks each row up by: the key, or a dense table's local row.
    pub(super) places: Vec<u64>,
    /// Where each row stood when it was looked up, `None` where there was none. A hint that the
    /// store checks, and no part of the entry: empty until the rows were looked up here.
    pub(super) slots: Vec<Option<Slot>>,
    /// Row, then state, of each place, both rounded up to whole words. Never shrinks and is not
    /// cleared: every byte of an effect is written before it is read.
    words: Vec<f32>,
    row_words: usize,
    state_words: usize,
    row_bytes: usize,
    state_bytes: usize,
    /// Whether the rows are removed: then there are no words.
    pub(super) removes: bool,
    /// The string id of each place that is set, as an [`IdList`]; empty where keys are integers.
    ids: Vec<u8>,
    /// Where each of them starts.
    id_starts: Vec<u32>,
}

impl Effects {
    /// How many rows change.
    #[must_use]
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether nothing changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Bytes of a row and of its state.
    #[must_use]
    pub fn shape(&self) -> (usize, usize) {
        (self.row_bytes, self.state_bytes)
    }

    /// About the memory that it holds.
    pub(super) fn held_bytes(&self) -> usize {
        let place = size_of::<u64>() + size_of::<Option<Slot>>();
        size_of::<Self>()
            + self.places.capacity() * place
            + self.ids.capacity()
            + self.words.capacity() * size_of::<f32>()
    }

    /// Empties it, for rows of this shape.
    pub(super) fn begin(&mut self, (row_bytes, state_bytes): (usize, usize)) {
        self.places.clear();
        self.slots.clear();
        self.ids.clear();
        self.id_starts.clear();
        self.removes = false;
        self.row_bytes = row_bytes;
        self.state_bytes = state_bytes;
        self.row_words = row_bytes.div_ceil(4);
        self.state_words = state_bytes.div_ceil(4);
    }

    /// Makes place for the row and state of every place.
    pub(super) fn make_words(&mut self) {
        let words = self.places.len() * (self.row_words + self.state_words);
        if self.words.len() < words {
            self.words.resize(words, 0.0);
        }
    }

    /// Row and state of effect `at`, in whole words.
    #[inline(always)]
    pub(super) fn words_mut(&mut self, at: usize) -> (&mut [f32], &mut [f32]) {
        let stride = self.row_words + self.state_words;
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
        let stride = self.row_words + self.state_words;
        let (row, state) = self.words[at * stride..][..stride].split_at(self.row_words);
        (
            &row.as_bytes()[..self.row_bytes],
            &state.as_bytes()[..self.state_bytes],
        )
    }

    /// One more row that is set.
    pub(super) fn push(&mut self, place: u64, row: &[u8], state: &[u8]) {
        let at = self.places.len();
        self.places.push(place);
        self.make_words();
        let (to_row, to_state) = self.get_mut(at);
        to_row.copy_from_slice(row);
        to_state.copy_from_slice(state);
    }

    /// The string id of the next place that has none yet.
    pub(super) fn push_id(&mut self, id: &str) {
        self.id_starts.push(self.ids.len() as u32);
        string_ids::append(&mut self.ids, id);
    }

    /// The string id of effect `at`.
    pub(super) fn id(&self, at: usize) -> Option<&str> {
        IdList(&self.ids[*self.id_starts.get(at)? as usize..]).next()
    }

    /// What the string ids of places without a row cost.
    pub(super) fn new_id_bytes(&self) -> u64 {
        let new = IdList(&self.ids)
            .zip(&self.slots)
            .filter(|(_, slot)| slot.is_none());
        new.map(|(id, _)| StringIds::cost(id)).sum()
    }

    /// Sets or removes the rows.
    pub(super) fn apply(&self, rows: &mut impl Rows) {
        if self.removes {
            return self.places.iter().for_each(|place| {
                rows.remove(*place);
                rows.ids_mut().remove(*place);
            });
        }
        for (id, place) in IdList(&self.ids).zip(&self.places) {
            rows.ids_mut().set(*place, id);
        }
        for (at, place) in self.places.iter().enumerate() {
            let hint = self.slots.get(at).copied().flatten();
            let (row, state) = self.get(at);
            rows.set(*place, hint, row, state);
        }
    }

    /// Bytes that [`Effects::write`] writes.
    pub(super) fn encoded_bytes(&self) -> usize {
        let row = if self.removes {
            0
        } else {
            self.row_bytes + self.state_bytes
        };
        self.places.len() * (8 + row) + self.ids.len()
    }

    /// Writes places, then row and state of each without padding, then string ids.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.places.iter().flat_map(|place| place.to_le_bytes()));
        if self.removes {
            return;
        }
        let stride = self.row_words + self.state_words;
        if stride * 4 == self.row_bytes + self.state_bytes {
            out.extend_from_slice(self.words[..self.places.len() * stride].as_bytes());
        } else {
            for at in 0..self.places.len() {
                let (row, state) = self.get(at);
                out.extend_from_slice(row);
                out.extend_from_slice(state);
            }
        }
        out.extend_from_slice(&self.ids);
    }

    /// Reads what [`Effects::write`] wrote of `count` rows, after [`Effects::begin`]. `bytes` are
    /// as many as these take.
    pub(super) fn read(&mut self, count: usize, removes: bool, bytes: &[u8]) {
        let (places, rows) = bytes.split_at(count * 8);
        let (places, _) = places.as_chunks::<8>();
        self.places
            .extend(places.iter().map(|place| u64::from_le_bytes(*place)));
        self.removes = removes;
        if removes || rows.is_empty() {
            return;
        }
        self.make_words();
        let (row_bytes, bytes_each) = (self.row_bytes, self.row_bytes + self.state_bytes);
        for (at, bytes) in rows.chunks_exact(bytes_each).enumerate() {
            let (row, state) = self.get_mut(at);
            row.copy_from_slice(&bytes[..row_bytes]);
            state.copy_from_slice(&bytes[row_bytes..]);
        }
    }
}
