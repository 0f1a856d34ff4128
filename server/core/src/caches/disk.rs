//! The part of a [`Directory`] that knows the shard's file. It does no I/O: it returns the
//! [`Transfer`]s to make. A *block* is a piece's room in the file. A *spill* gives a cold value a
//! copy there, and a *load* brings a copy back into memory.
//!
//! If a name is in memory and has a copy, both have the same bytes: no put of the name begins while
//! it has a copy, and a spill counts only if its ticket still exists. A load is a put by the node
//! itself, which is published only if the copy still exists and its checksum matches (I-14).

use std::collections::BTreeMap;
use std::ops::Range;

use mneme_host::random::HashMap;
use mneme_proto::cache::{Digest, Located, Ticket};

use super::{Directory, Entry, Filler, State};
use crate::limits::{CACHE_COPY_INDEX_BYTES, CACHE_EVICTABLE_PART};

/// The copies in a shard's file. They are evicted by the least recent use of their values.
#[derive(Debug, Default)]
pub(super) struct Copies {
    by_name: HashMap<Digest, DiskCopy>,
    by_use: BTreeMap<u64, Digest>,
    /// Blocks that have been used and are free. The last is taken first.
    free: Vec<u32>,
    /// Blocks that have never been used.
    unused: Range<u32>,
    /// The memory that this index takes, and its limit (I-12). The copies of cold values that are
    /// still in memory may exceed the limit.
    index_bytes: u64,
    index_bytes_max: u64,
    /// While it is false, the directory behaves as if there were no copies.
    is_usable: bool,
}

#[derive(Debug)]
struct DiskCopy {
    /// The number of the ticket under which it was written.
    number: u64,
    length: u64,
    blocks: Box<[u32]>,
    checksum: u32,
    used: u64,
}

/// A value on its way between memory and the file.
#[derive(Debug)]
pub struct Transfer {
    /// The value's ticket in memory.
    pub ticket: Ticket,
    digest: Digest,
    length: u64,
    blocks: Box<[u32]>,
    piece_bytes: usize,
    /// The `number` of the copy.
    copy: u64,
}

/// Consecutive pieces of a value that are also consecutive in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The position of the first piece in the value.
    pub first: u32,
    /// Where it is in the file.
    pub offset: u64,
    /// The value's bytes in these pieces.
    pub bytes: usize,
}

impl Transfer {
    /// The value's extents in order, each of at most `bytes_max`, which is at least one piece.
    #[must_use]
    pub fn extents(&self, bytes_max: usize) -> Vec<Extent> {
        let piece_bytes = self.piece_bytes;
        let runs = self.blocks.chunk_by(|block, next| block + 1 == *next);
        let runs = runs.flat_map(|run| run.chunks(bytes_max / piece_bytes));
        let mut first = 0;
        let extent = |run: &[u32]| {
            let left = self.length as usize - first * piece_bytes;
            first += run.len();
            Extent {
                first: (first - run.len()) as u32,
                offset: u64::from(run[0]) * piece_bytes as u64,
                bytes: left.min(run.len() * piece_bytes),
            }
        };
        runs.map(extent).collect()
    }
}

const fn index_bytes(blocks: usize) -> u64 {
    CACHE_COPY_INDEX_BYTES + (blocks * size_of::<u32>()) as u64
}

impl Copies {
    pub(super) fn in_file(blocks: u64) -> Self {
        Self {
            unused: 0..blocks as u32,
            ..Self::default()
        }
    }

    fn get(&self, digest: &Digest) -> Option<&DiskCopy> {
        self.by_name.get(digest).filter(|_| self.is_usable)
    }

    /// Whether the name has a copy that can be read.
    pub(super) fn has(&self, digest: &Digest) -> bool {
        self.get(digest).is_some()
    }

    pub(super) fn count(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn free_blocks(&self) -> usize {
        self.free.len() + self.unused.len()
    }

    pub(super) fn mark_used(&mut self, digest: &Digest, now: u64) {
        if let Some(copy) = self.by_name.get_mut(digest) {
            self.by_use.remove(&copy.used);
            self.by_use.insert(now, *digest);
            copy.used = now;
        }
    }

    /// Drops a name's copy, even while the disk is unusable. Returns whether there was one.
    pub(super) fn remove(&mut self, digest: &Digest) -> bool {
        let Some(copy) = self.by_name.remove(digest) else {
            return false;
        };
        self.by_use.remove(&copy.used);
        self.index_bytes -= index_bytes(copy.blocks.len());
        self.free.extend(copy.blocks.iter().rev());
        true
    }

    /// Takes `count` blocks, and evicts copies if necessary.
    /// An index that is over its limit shrinks a little each time, so that no lock is held long.
    fn allocate(&mut self, count: usize, cold_max: u64) -> Option<Box<[u32]>> {
        let limit = self.index_bytes_max + cold_max * index_bytes(1);
        let limit = limit.max(self.index_bytes.saturating_sub(2 * index_bytes(count)));
        while self.free_blocks() < count || self.index_bytes > limit {
            let oldest = *self.by_use.first_key_value()?.1;
            self.remove(&oldest);
        }
        let block = |_| self.free.pop().or_else(|| self.unused.next());
        (0..count).map(block).collect()
    }
}

impl Directory {
    /// Sets the memory that the index of the file may take.
    pub const fn limit_index(&mut self, bytes: u64) {
        self.copies.index_bytes_max = bytes;
    }

    /// Says whether the file can be read and written at present. Copies are kept while it cannot.
    pub const fn set_file_usable(&mut self, is_usable: bool) {
        self.copies.is_usable = is_usable;
    }

    /// The values that were evicted from memory before they had a copy.
    #[must_use]
    pub const fn evicted_unwritten(&self) -> u64 {
        self.usage.evicted_unwritten
    }

    /// Whether [`Directory::begin_spill`] has work.
    pub fn wants_spill(&mut self) -> bool {
        self.next_to_spill().is_some()
    }

    /// The least recently used value without a copy on disk. Returns `None` while enough memory is
    /// free or holds values that have a copy.
    fn next_to_spill(&mut self) -> Option<u64> {
        let enough = self.geometry.shard_pieces() / CACHE_EVICTABLE_PART;
        while self.copies.is_usable && self.free.len() as u64 + self.cold_pieces < enough {
            let oldest = self.by_use.first_entry()?;
            let entry = &self.entries[oldest.get()];
            if !self.copies.has(&entry.digest) {
                return Some(*oldest.get());
            }
            self.cold_pieces += entry.pieces.len() as u64;
            self.cold.insert(entry.used, oldest.remove());
        }
        None
    }

    /// Whether taking this many pieces would evict a value that the writer has yet to save.
    pub fn would_lose_values(&mut self, pieces: u64) -> bool {
        self.wants_spill() && self.free.len() as u64 + self.cold_pieces < pieces
    }

    /// Chooses a value to write, and its blocks. The spill must end before the next one begins.
    pub fn begin_spill(&mut self) -> Option<Transfer> {
        let number = self.next_to_spill()?;
        let entry = &self.entries[&number];
        let cold_max = self.geometry.shard_pieces() / CACHE_EVICTABLE_PART;
        Some(Transfer {
            ticket: self.ticket(number),
            digest: entry.digest,
            length: entry.length,
            blocks: self.copies.allocate(entry.pieces.len(), cold_max)?,
            piece_bytes: self.geometry.piece_bytes(),
            copy: number,
        })
    }

    /// The row that holds piece number `position` of a spill's value, unless its ticket has ended.
    #[must_use]
    pub fn piece_of(&self, spill: &Transfer, position: u32) -> Option<u32> {
        Some(self.entries.get(&spill.ticket.number)?.pieces[position as usize])
    }

    /// Ends a spill. `checksum` is that of the value, if all of it was written.
    pub fn end_spill(&mut self, spill: Transfer, checksum: Option<u32>) {
        let Some((entry, checksum)) = self.entries.get(&spill.ticket.number).zip(checksum) else {
            return self.copies.free.extend(spill.blocks.iter().rev());
        };
        let copy = DiskCopy {
            number: spill.copy,
            length: spill.length,
            blocks: spill.blocks,
            checksum,
            used: entry.used,
        };
        self.copies.index_bytes += index_bytes(copy.blocks.len());
        self.copies.by_use.insert(entry.used, spill.digest);
        self.copies.by_name.insert(spill.digest, copy);
    }

    /// Counts a failed write.
    pub const fn count_disk_error(&mut self) {
        self.usage.disk_errors += 1;
    }

    /// Marks a name as recently used. If a get with this much `room` needs it loaded first, returns
    /// the number of its pieces.
    pub fn pieces_to_load(&mut self, digest: &Digest, room: u64) -> Option<u64> {
        let number = self.mark_used(digest);
        if number.is_some_and(|number| self.is_published(number)) {
            return None;
        }
        let length = self.copies.get(digest)?.length;
        (room > 0 && length <= room).then(|| self.geometry.pieces_of(length))
    }

    /// The answer about a value that is only on disk, to a request that reads none of its bytes.
    pub(super) fn locate_copy(&self, digest: &Digest, room: u64) -> Option<Located> {
        let copy = self.copies.get(digest)?;
        (room == 0 || copy.length > room).then(|| Located {
            length: copy.length,
            ticket: self.ticket(copy.number),
            pieces: Vec::new(),
            is_on_disk: true,
        })
    }

    /// Reserves memory for a name's copy, whose bytes then go to [`Directory::fill`]. Returns
    /// `None` if the name has no copy or is being loaded, or if there is no room.
    pub fn begin_load(&mut self, digest: &Digest, now_ms: u64) -> Option<Transfer> {
        self.expire(now_ms);
        let copy = self.copies.get(digest);
        let copy = copy.filter(|_| !self.names.contains_key(digest))?;
        let (number, length, blocks) = (copy.number, copy.length, copy.blocks.clone());
        Some(Transfer {
            ticket: self.allocate(digest, length, Filler::Load, now_ms)?,
            digest: *digest,
            length,
            blocks,
            piece_bytes: self.geometry.piece_bytes(),
            copy: number,
        })
    }

    /// Whether a get should wait for the load of this name.
    pub fn is_loading(&mut self, digest: &Digest, now_ms: u64) -> bool {
        self.expire(now_ms);
        let entry = self.names.get(digest).map(|number| &self.entries[number]);
        let is_load =
            |entry: &Entry| matches!(entry.state, State::Reserved { by, .. } if by == Filler::Load);
        self.copies.is_usable && entry.is_some_and(is_load)
    }

    /// Ends a load. `checksum` is that of the bytes that were filled in, if all could be read.
    /// Returns whether the copy was good, or `None` if the load or the copy was given up before.
    pub fn end_load(&mut self, load: &Transfer, checksum: Option<u32>) -> Option<bool> {
        let number = load.ticket.number;
        self.entries.get(&number)?;
        let copy = self.copies.by_name.get(&load.digest);
        let copy = copy.filter(|copy| copy.number == load.copy);
        let is_good = copy.map(|copy| Some(copy.checksum) == checksum);
        if is_good == Some(true) {
            self.usage.disk_hits += 1;
            self.publish(number);
            return is_good;
        }
        self.remove(number);
        if is_good.is_some() {
            self.usage.disk_errors += 1;
            self.copies.remove(&load.digest);
        }
        is_good
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::cache::{CacheGeometry, Reservation, Reserved};
    use mneme_proto::dense::DenseLayout;
    use mneme_proto::ids::Generation;

    use super::*;

    /// Puts and spills 1,000 values of `pieces` each. Returns how many have a copy afterwards.
    fn copies_kept(pieces: u64, index_bytes_max: u64) -> u64 {
        let geometry = CacheGeometry::new(DenseLayout::new(512, 1 << 16, 1), 1, 8);
        let mut directory = Directory::new(geometry.with_disk(1 << 20), Generation(1));
        directory.set_file_usable(true);
        directory.limit_index(index_bytes_max);
        for put in 0..1000_u64 {
            let (mut digest, length) = ([0; 32], 8 * pieces);
            digest[..8].copy_from_slice(&put.to_le_bytes());
            let reserved = directory.reserve(
                &Reservation {
                    digest,
                    length,
                    put,
                },
                0,
            );
            let Reserved::Ticket(ticket) = reserved else {
                panic!("{reserved:?}")
            };
            (0..pieces).for_each(|at| _ = directory.fill(ticket, (at, 8), 0, drop).unwrap());
            while let Some(spill) = directory.begin_spill() {
                directory.end_spill(spill, Some(0));
            }
        }
        assert_eq!(directory.evicted_unwritten(), 0);
        directory.usage(0).disk_values
    }

    #[test]
    fn a_load_can_tell_that_it_would_evict_a_value_without_a_copy() {
        let geometry = CacheGeometry::new(DenseLayout::new(8, 8, 1), 1, 8);
        let mut directory = Directory::new(geometry.with_disk(1 << 10), Generation(1));
        directory.set_file_usable(true);
        for name in 0..8 {
            let ticket = directory
                .allocate(&[name; 32], 8, Filler::Put(0), 0)
                .unwrap();
            directory.fill(ticket, (0, 8), 0, drop).unwrap();
        }
        assert!(directory.would_lose_values(1));
        let spill = directory.begin_spill().unwrap();
        directory.end_spill(spill, Some(0));
        assert!(!directory.would_lose_values(1) && directory.would_lose_values(2));
        directory.set_file_usable(false);
        assert!(!directory.would_lose_values(2), "nobody would write it");
    }

    /// I-12.
    #[test]
    fn the_index_counts_blocks_and_has_room_beyond_the_values_in_memory() {
        assert_eq!(copies_kept(1, 100 * 260), 256 + 100 + 1);
        assert_eq!(copies_kept(64, 100 * 512), 130 + 100 + 1);
    }
}
