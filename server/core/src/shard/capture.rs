//! Captures the rows of a shard at one point of its log, while later entries are applied (I-11).
//!
//! A capture has one bit for each slot, and a cursor that walks over the slots. Before an entry
//! changes or removes a row that the cursor has not reached, the row is saved and its bit is set. A
//! new row sets its bit too, because it may take a slot that was freed. The walk skips rows whose
//! bits are set, so each row of the point is taken exactly once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use mneme_memory::{MutableWriter, Slot};
use mneme_proto::snapshot::RowBatch;

use super::Shard;
use super::effects::Effects;
use super::rows::Rows;
use super::walk::rows_from;
use crate::contention::lock;
use crate::limits::{CAPTURED_BYTES_AT_ONCE, ROWS_PER_COPY, SCAN_IDLE_MS};

/// The rows that were saved from several shards and have not been taken yet.
#[derive(Debug, Default)]
pub(crate) struct SavedRows {
    /// The batches of each shard that has any. All but the last are full.
    batches: Mutex<BTreeMap<u32, Vec<RowBatch>>>,
    bytes: AtomicUsize,
    /// The bytes of the saved rows of all snapshots of the node.
    node_bytes: Arc<AtomicUsize>,
    is_closed: AtomicBool,
    /// Whether the rows of the captures come with their age and push count.
    with_usage: bool,
}

impl SavedRows {
    pub(crate) fn new(with_usage: bool, node_bytes: &Arc<AtomicUsize>) -> Self {
        Self {
            with_usage,
            node_bytes: Arc::clone(node_bytes),
            ..Self::default()
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn node_bytes(&self) -> usize {
        self.node_bytes.load(Ordering::Relaxed)
    }

    /// Takes a batch of `shard`, or with `None` of the shard that has saved the most bytes.
    pub(crate) fn take(&self, shard: Option<u32>) -> Option<(u32, RowBatch)> {
        let mut all = lock(&self.batches);
        let size = |batches: &[RowBatch]| batches.iter().map(RowBatch::bytes).sum::<usize>();
        let largest = || Some(*all.iter().max_by_key(|(_, batches)| size(batches))?.0);
        let shard = shard.or_else(largest)?;
        let batches = all.get_mut(&shard)?;
        let batch = batches.remove(0);
        if batches.is_empty() {
            all.remove(&shard);
        }
        self.bytes.fetch_sub(batch.bytes(), Ordering::Relaxed);
        self.node_bytes.fetch_sub(batch.bytes(), Ordering::Relaxed);
        Some((shard, batch))
    }

    /// Frees the rows. Each shard drops its capture with its next entry.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        let mut all = lock(&self.batches);
        all.clear();
        let freed = self.bytes.swap(0, Ordering::Relaxed);
        self.node_bytes.fetch_sub(freed, Ordering::Relaxed);
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}

/// What one snapshot has yet to take from a shard.
#[derive(Debug)]
pub(super) struct Capture {
    saved: Arc<SavedRows>,
    /// One bit for each slot that existed when the capture began. The walk skips set bits.
    skipped: Vec<u64>,
    /// The slots before this one have been walked.
    cursor: u64,
}

impl Capture {
    /// Returns whether the walk would still take the slot's row, and makes it skip the slot.
    fn claim(&mut self, slot: u64) -> bool {
        let word = self.skipped.get_mut((slot / 64) as usize);
        word.filter(|_| slot >= self.cursor).is_some_and(|word| {
            let bit = 1 << (slot % 64);
            std::mem::replace(word, *word | bit) & bit == 0
        })
    }
}

impl<R: Rows> Shard<R> {
    /// Whether a snapshot is still scanning the slots, so that rows must not change slots.
    pub fn is_captured(&self) -> bool {
        self.captures.iter().any(|c| !c.saved.is_closed())
    }

    /// Notes a page of a scan whose cursor is valid only in this copy.
    pub(crate) fn note_scan(&mut self, is_first: bool, is_last: bool, now_ms: u64) {
        let open = if self.is_scanned(now_ms) {
            self.scans.0
        } else {
            0
        };
        let open = (open + u32::from(is_first)).saturating_sub(is_last.into());
        self.scans = (open.max((!is_last).into()), now_ms);
    }

    /// Whether such a scan is under way. One that stays idle counts as abandoned.
    pub const fn is_scanned(&self, now_ms: u64) -> bool {
        self.scans.0 > 0 && now_ms < self.scans.1 + SCAN_IDLE_MS
    }

    /// Applies effects, after saving the rows that captures have yet to take.
    #[cold]
    pub(super) fn apply_captured(&mut self, effects: &Effects) {
        self.captures.retain(|capture| !capture.saved.is_closed());
        let mut slots = self.slots_of(&effects.local_keys);
        self.save(&effects.local_keys, &slots);
        effects.apply(&mut self.rows);
        if !effects.removes && slots.contains(&None) {
            self.rows.locate_each(&effects.local_keys, &mut slots);
            for slot in slots.iter().flatten() {
                for capture in &mut self.captures {
                    capture.claim(slot.number());
                }
            }
        }
    }

    fn save(&mut self, local_keys: &[u64], slots: &[Option<Slot>]) {
        let rules = &self.rules;
        let shard = self.shard;
        let mut row = vec![0; rules.row_bytes];
        let mut state = vec![0; rules.state_bytes];
        for capture in &mut self.captures {
            let saved = Arc::clone(&capture.saved);
            let mut all = lock(&saved.batches);
            // Checked again under the lock, because nothing frees rows after `close`.
            if saved.is_closed() {
                continue;
            }
            for (local_key, slot) in local_keys.iter().zip(slots) {
                let Some(slot) = slot.filter(|slot| capture.claim(slot.number())) else {
                    continue;
                };
                let batches = all.entry(shard).or_default();
                if batches.last().is_none_or(RowBatch::is_full) {
                    batches.push(RowBatch::default());
                }
                let batch = batches.last_mut().expect("one was just added");
                let before = batch.bytes();
                let id = self.rows.ids().get(*local_key);
                self.rows.read(slot, &mut row, &mut state);
                batch.push(rules.key_of(shard, *local_key), &row, &state, id);
                if saved.with_usage {
                    batch.push_usage(self.rows.usage(slot));
                }
                let added = batch.bytes() - before;
                saved.bytes.fetch_add(added, Ordering::Relaxed);
                saved.node_bytes.fetch_add(added, Ordering::Relaxed);
            }
        }
    }
}

impl Shard<MutableWriter> {
    /// Begins a capture of the current rows. Each row is later either copied to `saved` before an
    /// entry changes it, or returned unchanged by [`Shard::walk`].
    pub(crate) fn capture(&mut self, saved: &Arc<SavedRows>) {
        self.captures.retain(|capture| !capture.saved.is_closed());
        let slots = self.rows.iter().size_hint().1.unwrap_or_default();
        self.captures.push(Capture {
            saved: Arc::clone(saved),
            skipped: vec![0; slots.div_ceil(64)],
            cursor: 0,
        });
    }

    /// Appends some more unchanged rows of a capture to `batch`, and returns whether they were the
    /// last. Returns `None` if the capture is gone, because the copy has stopped serving.
    pub(crate) fn walk(&mut self, saved: &Arc<SavedRows>, batch: &mut RowBatch) -> Option<bool> {
        let is_own = |capture: &Capture| Arc::ptr_eq(&capture.saved, saved);
        let at = self.captures.iter().position(is_own)?;
        let capture = &mut self.captures[at];
        let until = batch.bytes() + CAPTURED_BYTES_AT_ONCE;
        let end = capture.skipped.len() * 64;
        let mut rows = rows_from(&self.rows, capture.cursor);
        for _ in 0..ROWS_PER_COPY {
            if batch.is_full() || batch.bytes() >= until {
                break;
            }
            let Some(row) = rows.next().filter(|row| row.slot < end as u64) else {
                self.captures.swap_remove(at);
                return Some(true);
            };
            if capture.claim(row.slot) {
                let key = self.rules.key_of(self.shard, row.local_key);
                batch.push(key, row.values, row.state, row.string_id());
                if saved.with_usage {
                    batch.push_usage(row.usage());
                }
            }
            capture.cursor = row.slot + 1;
        }
        Some(false)
    }
}
