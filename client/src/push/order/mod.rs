//! The order of pushes: parts with a key in common take effect in the order in which they were
//! made, and other parts never wait for each other.
//!
//! A part depends on the earlier, unfinished parts that share a key with it. It may be sent when
//! these are finished, or behind them in the same frame, because a node applies a frame's parts in
//! order. Pushes of a popular key therefore travel in groups instead of one per round trip.
//!
//! This module only keeps the dependency graph. It knows parts by their numbers.

use bytes::Bytes;
use rustc_hash::FxHashMap;
use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

use crate::limits::{ORDER_KEYS_KEPT, ORDER_KEYS_SLACK};

/// The dependencies between the unfinished parts of all pushes to one table.
#[derive(Debug)]
pub(crate) struct Order {
    /// Parts added so far: the number of the next one.
    added: u64,
    unfinished: FxHashMap<u64, Unfinished>,
    /// For each key, the number of the last part that has it.
    last: FxHashMap<u64, u64>,
    /// The number of keys in unfinished parts.
    keys: usize,
    /// Parts not yet indexed in `last`. Indexing is deferred while only one push is unfinished.
    alone: Vec<(u64, Bytes)>,
    /// Creates no dependency, because nodes ignore it.
    padding_key: Option<u64>,
}

#[derive(Debug)]
struct Unfinished {
    /// Unfinished parts that this part depends on.
    depends_on: usize,
    dependents: Vec<u64>,
    keys: usize,
    /// Whether the part finished before its dependencies did. It then stays in the graph so that
    /// its dependents keep waiting for those dependencies.
    finished_early: bool,
}

impl Order {
    pub(crate) fn new(padding_key: Option<u64>) -> Self {
        Self {
            added: 0,
            unfinished: FxHashMap::default(),
            last: FxHashMap::default(),
            keys: 0,
            alone: Vec::new(),
            padding_key,
        }
    }

    /// Adds the parts of one push, given by their disjoint keys. Returns the first part's number;
    /// the others are numbered consecutively.
    pub(crate) fn add(&mut self, parts: impl IntoIterator<Item = Bytes>) -> u64 {
        let first = self.added;
        let alone = self.unfinished.is_empty();
        if !alone {
            for (number, keys) in std::mem::take(&mut self.alone) {
                self.index(number, &keys);
            }
        }
        for keys in parts {
            let number = self.added;
            self.added += 1;
            self.keys += keys.len() / size_of::<U64>();
            let entry = Unfinished {
                depends_on: 0,
                dependents: Vec::new(),
                keys: keys.len() / size_of::<U64>(),
                finished_early: false,
            };
            self.unfinished.insert(number, entry);
            if alone {
                self.alone.push((number, keys));
            } else {
                self.index(number, &keys);
            }
        }
        first
    }

    /// Records the dependencies of a part, and makes it the last part of each of its keys.
    fn index(&mut self, number: u64, keys: &[u8]) {
        let keys = <[U64]>::ref_from_bytes(keys).expect("keys are whole");
        if self.last.len() > 2 * self.keys + ORDER_KEYS_SLACK {
            self.last
                .retain(|_, part| self.unfinished.contains_key(part));
        }
        let mut earlier = Vec::new();
        for key in keys.iter().map(|key| key.get()) {
            if Some(key) != self.padding_key
                && let Some(part) = self.last.insert(key, number)
                && earlier.last() != Some(&part)
            {
                earlier.push(part);
            }
        }
        earlier.sort_unstable();
        earlier.dedup();
        let mut depends_on = 0;
        for part in earlier {
            if let Some(entry) = self.unfinished.get_mut(&part) {
                entry.dependents.push(number);
                depends_on += 1;
            }
        }
        if let Some(entry) = self.unfinished.get_mut(&number) {
            entry.depends_on = depends_on;
        }
    }

    /// Whether a part depends on unfinished ones.
    pub(crate) fn must_wait(&self, number: u64) -> bool {
        self.unfinished
            .get(&number)
            .is_some_and(|entry| entry.depends_on > 0)
    }

    /// Removes a part that can no longer take effect. Returns the parts that this unblocks.
    pub(crate) fn finish(&mut self, number: u64) -> Vec<u64> {
        let mut unblocked = Vec::new();
        let mut finished = Vec::new();
        let mut first = Some(number);
        while let Some(number) = first.take().or_else(|| finished.pop()) {
            let Some(entry) = self.unfinished.get_mut(&number) else {
                continue;
            };
            if entry.depends_on > 0 {
                entry.finished_early = true;
                continue;
            }
            self.keys -= entry.keys;
            let dependents = std::mem::take(&mut entry.dependents);
            self.unfinished.remove(&number);
            for dependent in dependents {
                let entry = self.unfinished.get_mut(&dependent);
                let entry = entry.expect("a part that depends on others is kept");
                entry.depends_on -= 1;
                if entry.depends_on == 0 {
                    if entry.finished_early {
                        finished.push(dependent);
                    } else {
                        unblocked.push(dependent);
                    }
                }
            }
        }
        if self.unfinished.is_empty() {
            self.forget_keys();
        }
        unblocked
    }

    fn forget_keys(&mut self) {
        self.alone.clear();
        if self.last.capacity() > ORDER_KEYS_KEPT {
            self.last = FxHashMap::default();
        } else {
            self.last.clear();
        }
    }

    /// Notes that a part was put into `frame`. Returns the parts that may follow it there: those
    /// whose dependencies are now all in the frame.
    pub(crate) fn followers(&self, number: u64, frame: &mut FrameDependents) -> Vec<u64> {
        let mut is_complete = |dependent: &u64| {
            let count = frame.0.entry(*dependent).or_default();
            *count += 1;
            *count == self.unfinished[dependent].depends_on
        };
        let dependents = self.unfinished[&number].dependents.iter().copied();
        dependents
            .filter(|dependent| is_complete(dependent))
            .collect()
    }
}

/// For each dependent of a frame's parts, how many of its dependencies are in that frame.
#[derive(Debug, Default)]
pub(crate) struct FrameDependents(FxHashMap<u64, usize>);

#[cfg(test)]
mod tests;
