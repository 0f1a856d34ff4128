//! Counts the pushes of keys that have no row yet, in memory of a fixed size.
//!
//! A key belongs to one bucket, which is a cache line of 16 words. A word has 24 bits of a key's
//! hash and its count. The words stand in the order of their last pushes, and a new key displaces
//! the last one: that is the ageing. Unlike a count-min sketch, this one can forget a key that was
//! admitted, and its counts are exact unless two keys of a bucket agree in those 24 bits.

use mneme_memory::Charge;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::{POOL_BYTES, Refusal};

use super::rows::Rows;
use super::rules::TableRules;

/// The words of one bucket. Unused ones are 0, and come last.
type Bucket = [u32; 16];

/// The low bits of a word, which hold the count.
const COUNT: u32 = 0xFF;

/// The sketch of one shard. Only a primary has one, and it is neither logged nor replicated.
#[derive(Debug)]
pub(super) struct Sketch {
    /// Zeroed memory takes no pages before it is written. The buckets begin at `first`.
    words: Vec<u32>,
    first: usize,
    buckets: usize,
    keys: u64,
    _charge: Charge,
}

impl Sketch {
    /// A shard's part of the table's sketch, in bytes.
    pub(super) fn bytes_for(rules: &TableRules) -> u64 {
        let bucket = size_of::<Bucket>() as u64;
        let own = rules.retention.effective_sketch_bytes() / u64::from(rules.shards.max(1));
        (own / bucket).max(1) * bucket
    }

    /// An empty sketch, which counts against the pool of `rows`.
    ///
    /// # Errors
    /// [`Refusal::Limit`] if the pool has no room.
    pub(super) fn new(rules: &TableRules, rows: &impl Rows) -> Result<Self, Refusal> {
        let bytes = Self::bytes_for(rules);
        let _charge = rows.charge(bytes).map_err(|mut refusal| {
            if let Refusal::Limit { what, .. } = &mut refusal {
                *what = format!("{POOL_BYTES} for the table's sketch (lower its --sketch-bytes)");
            }
            refusal
        })?;
        let words = vec![0; (bytes as usize + size_of::<Bucket>()) / size_of::<u32>()];
        Ok(Self {
            first: words.as_ptr().addr().wrapping_neg() % size_of::<Bucket>() / size_of::<u32>(),
            words,
            buckets: bytes as usize / size_of::<Bucket>(),
            keys: 0,
            _charge,
        })
    }

    pub(super) const fn bytes(&self) -> u64 {
        (self.buckets * size_of::<Bucket>()) as u64
    }

    /// The number of keys that have a count.
    pub(super) const fn keys(&self) -> u64 {
        self.keys
    }

    /// The words of a key's bucket, the key's word without a count, and its position if it has one.
    fn find(&self, key: u64) -> (std::ops::Range<usize>, u32, Option<usize>) {
        // The upper bits of `mix64(key)` are the same for all keys of a shard.
        let hash = mix64(mix64(key));
        let bucket = ((u128::from(hash) * self.buckets as u128) >> u64::BITS) as usize;
        let words = self.first + bucket * 16..self.first + (bucket + 1) * 16;
        let tag = (hash as u32) << COUNT.count_ones();
        let is_own = |word: &u32| *word != 0 && word & !COUNT == tag;
        let at = self.words[words.clone()].iter().position(is_own);
        (words, tag, at)
    }

    fn count(&self, key: u64) -> u32 {
        let (words, _, at) = self.find(key);
        at.map_or(0, |at| self.words[words.start + at] & COUNT)
    }

    /// Counts a push.
    pub(super) fn add(&mut self, key: u64) {
        let (words, tag, at) = self.find(key);
        let bucket = &mut self.words[words];
        let count = at.map_or(0, |at| bucket[at] & COUNT);
        let last = at.unwrap_or(bucket.len() - 1);
        self.keys += u64::from(bucket[last] == 0);
        bucket.copy_within(..last, 1);
        bucket[0] = tag | (count + 1).min(COUNT);
    }

    /// Forgets a key, so that it must be pushed as often again if its row is removed.
    pub(super) fn remove(&mut self, key: u64) {
        if let (words, _, Some(at)) = self.find(key) {
            let bucket = &mut self.words[words];
            bucket.copy_within(at + 1.., at);
            bucket[bucket.len() - 1] = 0;
            self.keys -= 1;
        }
    }
}

/// Whether the next push of a key without a row gives it one.
pub(super) fn is_admitted(rules: &TableRules, sketch: Option<&Sketch>, key: u64) -> bool {
    sketch.map_or(0, |sketch| sketch.count(key)) + 1 >= rules.retention.admit_after
}
