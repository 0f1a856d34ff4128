//! An external merge sort, whose memory does not depend on the number of entries.

use std::cmp::Ordering;
use std::collections::binary_heap::{BinaryHeap, PeekMut};
use std::ops::Range;

use mneme_proto::dense::DenseLayout;
use mneme_proto::mix64::mix64;
use mneme_proto::string_ids::KeyType;

use crate::FileError;
use crate::limits::{SORT_RUN_BYTES, SORT_RUNS_MERGED};
use crate::spool::{Entry, Spool, SpoolReader};

/// How entries are sorted. Ties are broken by the string id, and then by the order of arrival.
#[derive(Debug, Clone, Copy)]
pub enum Order {
    /// By the integer key or the hash.
    Keys,
    /// By the string id alone.
    Ids,
    /// By the shard of a hashed table, for any number of shards.
    HashedShards,
    /// By the shard of a dense table, and then by the row id. The layout's rows are ignored.
    DenseShards(DenseLayout),
}

impl Order {
    /// The order of exported files.
    #[must_use]
    pub const fn ascending(key_type: KeyType) -> Self {
        match key_type {
            KeyType::U64 => Self::Keys,
            KeyType::String => Self::Ids,
        }
    }

    fn rank(self, key: u64) -> (u32, u64) {
        match self {
            Self::Keys => (0, key),
            Self::Ids => (0, 0),
            Self::HashedShards => (0, mix64(key)),
            Self::DenseShards(layout) => (layout.shard_of(key), key),
        }
    }
}

/// Sorts entries. Its temporary files take up to twice their size.
///
/// Its methods fail as those of a [`Spool`] do.
#[derive(Debug)]
pub struct Sorter {
    order: Order,
    /// The entries of the next run, and the rank and the offset of each.
    unsorted: Vec<u8>,
    ranks: Vec<((u32, u64), usize)>,
    spool: Spool,
    /// The parts of `spool`, each of which is sorted.
    runs: Vec<Range<u64>>,
}

fn id_at(bytes: &[u8]) -> Option<&[u8]> {
    Entry::split(bytes).map(|(_, id, _)| id)
}

#[allow(clippy::missing_errors_doc)]
impl Sorter {
    /// A sorter that keeps its runs in `spool`, which must be empty.
    #[must_use]
    pub const fn new(order: Order, spool: Spool) -> Self {
        Self {
            order,
            unsorted: Vec::new(),
            ranks: Vec::new(),
            spool,
            runs: Vec::new(),
        }
    }

    /// Adds an entry.
    pub fn push<'a>(&mut self, entry: impl Into<Entry<'a>>) -> Result<(), FileError> {
        let entry = entry.into();
        self.ranks
            .push((self.order.rank(entry.key), self.unsorted.len()));
        entry.encode(&mut self.unsorted);
        if self.unsorted.len() + size_of_val(&self.ranks[..]) >= SORT_RUN_BYTES {
            self.write_run()?;
        }
        Ok(())
    }

    /// The number of entries.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.spool.count() + self.ranks.len() as u64
    }

    fn write_run(&mut self) -> Result<(), FileError> {
        let rest = |at: usize| (id_at(&self.unsorted[at..]), at);
        self.ranks
            .sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| rest(a.1).cmp(&rest(b.1))));
        let start = self.spool.end();
        for (_, at) in self.ranks.drain(..) {
            self.spool
                .push(Entry::decode(&self.unsorted[at..]).expect("`push` has encoded it"))?;
        }
        self.unsorted.clear();
        self.runs.push(start..self.spool.end());
        Ok(())
    }

    /// Calls `each` with all entries in order.
    pub fn for_each<E: From<FileError>>(
        mut self,
        each: impl FnMut(Entry<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.write_run()?;
        self.unsorted = Vec::new();
        self.ranks = Vec::new();
        while self.runs.len() > SORT_RUNS_MERGED {
            let mut longer = Self::new(self.order, self.spool.sibling());
            for runs in self.runs.chunks(SORT_RUNS_MERGED) {
                let start = longer.spool.end();
                self.merge(runs, |entry| longer.spool.push(entry))?;
                longer.runs.push(start..longer.spool.end());
            }
            self = longer;
        }
        self.merge(&self.runs, each)
    }

    /// Returns the entries in order. Of those with one key, only the last to arrive is kept.
    pub fn last_of_each(self) -> Result<Spool, FileError> {
        let mut sorted = self.spool.sibling();
        let mut held = Vec::new();
        self.for_each(|next| {
            let last =
                Entry::decode(&held).filter(|last| last.key != next.key || last.id != next.id);
            let pushed = last.map_or(Ok(()), |last| sorted.push(last));
            held.clear();
            next.encode(&mut held);
            pushed
        })?;
        Entry::decode(&held).map_or(Ok(()), |last| sorted.push(last))?;
        Ok(sorted)
    }

    fn merge<E: From<FileError>>(
        &self,
        runs: &[Range<u64>],
        mut each: impl FnMut(Entry<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut heads = BinaryHeap::new();
        for (run, range) in runs.iter().enumerate() {
            let mut reader = Box::new(self.spool.reader_of(range.clone()));
            if let Some(first) = reader.advance()? {
                let rank = self.order.rank(first.key);
                heads.push(Head { rank, run, reader });
            }
        }
        while let Some(mut head) = heads.peek_mut() {
            each(Entry::decode(head.reader.rest()).expect("the reader has decoded it"))?;
            match head.reader.advance()?.map(|next| next.key) {
                Some(key) => head.rank = self.order.rank(key),
                None => drop(PeekMut::pop(head)),
            }
        }
        Ok(())
    }
}

/// The next entry of a run. The one that comes first is the greatest, and so on top of the heap.
struct Head<'a> {
    rank: (u32, u64),
    run: usize,
    reader: Box<SpoolReader<'a>>,
}

impl Ord for Head<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_id = || id_at(other.reader.rest()).cmp(&id_at(self.reader.rest()));
        other
            .rank
            .cmp(&self.rank)
            .then_with(by_id)
            .then(other.run.cmp(&self.run))
    }
}

impl PartialOrd for Head<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head<'_> {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The limits are small in tests, so the larger counts take several rounds of merging.
    #[test]
    fn the_last_entry_of_each_key_comes_out_in_order() {
        for count in [0, 1, 2, 90, 5000] {
            for key_type in [KeyType::U64, KeyType::String] {
                let mut sorter = Sorter::new(Order::ascending(key_type), Spool::new(key_type));
                let mut model = BTreeMap::new();
                for at in 0..count {
                    let key = mix64(at) % 1500;
                    let id = format!("é{key}");
                    let payload = at.to_le_bytes().repeat(at as usize % 40);
                    let entry = if key_type == KeyType::U64 {
                        key.into()
                    } else {
                        Entry::from(&*id)
                    };
                    sorter.push(entry.with(&payload)).unwrap();
                    model.insert((entry.id.to_owned(), entry.key), payload);
                }
                let (keys, payloads) = sorter.last_of_each().unwrap().reader().take(5000).unwrap();
                assert_eq!(
                    keys.numbers,
                    Vec::from_iter(model.keys().map(|(_, key)| *key))
                );
                assert_eq!(payloads, Vec::from_iter(model.into_values().flatten()));
            }
        }
    }
}
