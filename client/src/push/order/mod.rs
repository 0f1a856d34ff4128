//! The order of pushes: parts with a key in common take effect in the order in which they were
//! made, and other parts never wait for each other.
//!
//! A part depends on the earlier, unfinished parts that share a key with it. It may be sent when
//! these are finished, or behind them in the same frame, because a node applies a frame's parts in
//! order. Pushes of a popular key therefore travel in groups instead of one per round trip.
//!
//! This module only keeps the dependency graph. It knows parts by their numbers, which are never
//! reused.

use rustc_hash::FxHashMap;

use crate::limits::{ORDER_KEYS_KEPT, ORDER_KEYS_SLACK};

/// The dependencies between the unfinished parts of all pushes to one table.
#[derive(Debug)]
pub(crate) struct Order {
    unfinished: FxHashMap<u64, Unfinished>,
    /// For each key, the number of the last part that has it.
    last: FxHashMap<u64, u64>,
    /// The number of keys in unfinished parts.
    keys: usize,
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
            unfinished: FxHashMap::default(),
            last: FxHashMap::default(),
            keys: 0,
            padding_key,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.unfinished.is_empty()
    }

    /// Records the dependencies of a new part, and makes it the last part of each of its keys.
    pub(crate) fn add(&mut self, number: u64, keys: impl ExactSizeIterator<Item = u64>) {
        let count = keys.len();
        self.keys += count;
        if self.last.len() > 2 * self.keys + ORDER_KEYS_SLACK {
            self.last
                .retain(|_, part| self.unfinished.contains_key(part));
        }
        let mut earlier = Vec::new();
        for key in keys {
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
        let entry = Unfinished {
            depends_on,
            dependents: Vec::new(),
            keys: count,
            finished_early: false,
        };
        self.unfinished.insert(number, entry);
    }

    /// Whether a part depends on unfinished ones.
    #[inline]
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
        if self.last.capacity() > ORDER_KEYS_KEPT {
            self.last = FxHashMap::default();
        } else {
            self.last.clear();
        }
    }

    /// Notes that a part was put into `frame`.
    #[inline]
    pub(crate) fn enter_frame(&self, number: u64, frame: &mut FrameDependents) {
        let Some(entry) = self.unfinished.get(&number) else {
            return;
        };
        for dependent in &entry.dependents {
            let count = frame.counts.entry(*dependent).or_default();
            *count += 1;
            if *count == self.unfinished[dependent].depends_on {
                frame.followers.push(*dependent);
            }
        }
    }
}

/// The parts that depend on those of a frame.
#[derive(Debug, Default)]
pub(crate) struct FrameDependents {
    /// How many of each one's dependencies are in the frame.
    counts: FxHashMap<u64, usize>,
    followers: Vec<u64>,
}

impl FrameDependents {
    /// Takes a part that may follow in the frame, because all its dependencies are there.
    pub(crate) fn next_follower(&mut self) -> Option<u64> {
        self.followers.pop()
    }
}

#[cfg(test)]
mod tests;
