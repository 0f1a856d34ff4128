//! The directory of one shard of a cache: which pieces hold which value. It does no I/O, reads no
//! clock and keeps no value's bytes. A *piece* is one row, and a *ticket* identifies one put.
//!
//! A piece belongs to at most one ticket, and is written only while that ticket is being filled. A
//! ticket that has ended never returns. So if a ticket exists after its pieces were read, they
//! held its value all the time (I-14).
//!
//! `disk` adds the values that have a copy in the shard's file, and `files` does the I/O for that.

mod disk;
pub mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;

use mneme_host::random::HashMap;
use mneme_proto::cache::{
    CacheGeometry, CacheUsage, Digest, Fetched, Filled, Located, Reservation, Reserved, Ticket,
};
use mneme_proto::ids::Generation;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use crate::limits::RESERVATION_IDLE_MS;
use disk::Copies;
pub use disk::{Extent, Transfer};

/// The values of one region.
#[derive(Debug)]
pub struct Directory {
    geometry: CacheGeometry,
    generation: Generation,
    /// The ticket number of each name. Clients choose digests, so the hash is keyed.
    names: HashMap<Digest, u64>,
    /// By ticket number.
    entries: FxHashMap<u64, Entry>,
    /// The ticket numbers of complete values, by the time of their last use.
    by_use: BTreeMap<u64, u64>,
    /// The oldest values, taken out of `by_use` once they have a copy on disk, and their pieces.
    cold: BTreeMap<u64, u64>,
    cold_pieces: u64,
    copies: Copies,
    /// When each reservation ends, with its ticket number.
    expiries: BTreeSet<(u64, u64)>,
    /// Pieces that no ticket has. The last is taken first.
    free: Vec<u32>,
    /// The pieces of reservations, which cannot be evicted.
    reserved: u64,
    /// A logical clock that numbers tickets and orders the uses of values.
    counter: u64,
    usage: CacheUsage,
}

#[derive(Debug)]
struct Entry {
    digest: Digest,
    length: u64,
    pieces: Box<[u32]>,
    /// `counter` at the value's last use. A put counts as used when it is reserved, because its
    /// frames arrive in any order.
    used: u64,
    state: State,
}

#[derive(Debug)]
enum State {
    Reserved {
        by: Filler,
        is_written: Box<[bool]>,
        missing: usize,
        until_ms: u64,
    },
    Published,
}

/// What fills the pieces of a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Filler {
    /// A client's put, with its random number.
    Put(u64),
    Load,
}

impl Directory {
    /// The empty directory of the region of this `generation`.
    #[must_use]
    pub fn new(geometry: CacheGeometry, generation: Generation) -> Self {
        Self {
            geometry,
            generation,
            names: HashMap::default(),
            entries: FxHashMap::default(),
            by_use: BTreeMap::new(),
            cold: BTreeMap::new(),
            cold_pieces: 0,
            copies: Copies::in_file(geometry.shard_blocks()),
            expiries: BTreeSet::new(),
            free: (0..geometry.shard_pieces() as u32).rev().collect(),
            reserved: 0,
            counter: 0,
            usage: CacheUsage::default(),
        }
    }

    /// Allocates the pieces of a new value, evicting the least recently used values if necessary.
    /// Nothing is evicted unless the answer is a new ticket.
    pub fn reserve(&mut self, wanted: &Reservation, now_ms: u64) -> Reserved {
        self.expire(now_ms);
        let number = self.mark_used(&wanted.digest);
        if self.copies.has(&wanted.digest) {
            return Reserved::Present;
        }
        let put = Filler::Put(wanted.put);
        if let Some(number) = number {
            let entry = &self.entries[&number];
            return match entry.state {
                State::Reserved { by, .. } if (by, entry.length) == (put, wanted.length) => {
                    Reserved::Ticket(self.ticket(number))
                }
                State::Reserved { .. } => Reserved::Busy,
                State::Published => Reserved::Present,
            };
        }
        // A copy that cannot be read at present must not come back beside the new value.
        self.copies.remove(&wanted.digest);
        let ticket = self.allocate(&wanted.digest, wanted.length, put, now_ms);
        ticket.map_or(Reserved::Full, Reserved::Ticket)
    }

    /// Makes a reservation for a name that has no ticket.
    fn allocate(
        &mut self,
        digest: &Digest,
        length: u64,
        by: Filler,
        now_ms: u64,
    ) -> Option<Ticket> {
        let count = self.geometry.pieces_of(length);
        if length > self.geometry.value_bytes_max()
            || self.reserved + count > self.geometry.shard_pieces()
        {
            return None;
        }
        while self.free.len() < count as usize {
            let oldest = (self.cold.first_key_value()).or_else(|| self.by_use.first_key_value());
            let (_, &oldest) = oldest.expect("pieces that are not free or reserved have a value");
            let is_unwritten =
                self.geometry.has_disk() && !self.copies.has(&self.entries[&oldest].digest);
            self.usage.evicted_unwritten += u64::from(is_unwritten);
            self.usage.evictions += 1;
            self.remove(oldest);
        }
        let pieces = self.free.drain(self.free.len() - count as usize..);
        let pieces: Box<[u32]> = pieces.rev().collect();
        self.counter += 1;
        let number = self.counter;
        let until_ms = now_ms + RESERVATION_IDLE_MS;
        let entry = Entry {
            digest: *digest,
            length,
            used: number,
            state: State::Reserved {
                by,
                is_written: vec![false; pieces.len()].into(),
                missing: pieces.len(),
                until_ms,
            },
            pieces,
        };
        self.names.insert(*digest, number);
        self.entries.insert(number, entry);
        self.expiries.insert((until_ms, number));
        self.reserved += count;
        Some(self.ticket(number))
    }

    /// Accepts piece number `position` of a value, which is `bytes` long. Calls `write` with the
    /// row that must store it, unless the ticket has ended or the piece was written before.
    ///
    /// # Errors
    /// [`Refusal::Malformed`] if the value has no such piece, or one of another size.
    pub fn fill(
        &mut self,
        ticket: Ticket,
        (position, bytes): (u64, usize),
        now_ms: u64,
        write: impl FnOnce(u32),
    ) -> Result<Filled, Refusal> {
        self.expire(now_ms);
        let entry = self.entries.get_mut(&ticket.number);
        let Some(entry) = entry.filter(|_| ticket.generation == self.generation) else {
            return Ok(Filled::Gone);
        };
        let piece_bytes = self.geometry.piece_bytes() as u64;
        if position >= entry.pieces.len() as u64
            || bytes as u64 != piece_bytes.min(entry.length - position * piece_bytes)
        {
            let length = entry.length;
            let why = format!("a value of {length} B has no piece {position} of {bytes} B");
            return Err(Refusal::malformed(why));
        }
        let State::Reserved {
            by,
            is_written,
            missing,
            until_ms,
        } = &mut entry.state
        else {
            return Ok(Filled::Published);
        };
        if replace(&mut is_written[position as usize], true) {
            return Ok(Filled::Partly);
        }
        write(entry.pieces[position as usize]);
        *missing -= 1;
        // A load is published only when its checksum is known.
        if *missing > 0 || *by == Filler::Load {
            self.expiries.remove(&(*until_ms, ticket.number));
            *until_ms = now_ms + RESERVATION_IDLE_MS;
            self.expiries.insert((*until_ms, ticket.number));
            return Ok(Filled::Partly);
        }
        self.publish(ticket.number);
        self.usage.puts += 1;
        Ok(Filled::Published)
    }

    fn publish(&mut self, number: u64) {
        let entry = self.entries.get_mut(&number);
        let entry = entry.expect("every list names existing entries");
        if let State::Reserved { until_ms, .. } = replace(&mut entry.state, State::Published) {
            self.expiries.remove(&(until_ms, number));
            self.by_use.insert(entry.used, number);
            self.reserved -= entry.pieces.len() as u64;
        }
    }

    /// Looks up a complete value and marks it as recently used. The result lists the value's pieces
    /// only if the value is at most `room` bytes long. Such a value is found only in memory.
    pub fn locate(&mut self, digest: &Digest, room: u64) -> Option<Located> {
        let number = self.names.get(digest).copied();
        let found = match number.filter(|number| self.is_published(*number)) {
            Some(number) => Some(self.located(number, room)),
            None => self.locate_copy(digest, room),
        };
        if found.is_none() {
            self.usage.misses += 1;
            return None;
        }
        self.usage.hits += 1;
        self.mark_used(digest);
        found
    }

    fn located(&self, number: u64, room: u64) -> Located {
        let entry = &self.entries[&number];
        let pieces = (entry.length <= room).then(|| entry.pieces.to_vec());
        Located {
            length: entry.length,
            ticket: self.ticket(number),
            pieces: pieces.unwrap_or_default(),
            is_on_disk: false,
        }
    }

    /// Like [`Directory::locate`], but copies a value of at most `inline_bytes` out of its pieces,
    /// which `piece` returns. No piece changes its owner meanwhile (I-14).
    pub fn fetch<'a>(
        &mut self,
        digest: &Digest,
        room: u64,
        inline_bytes: u64,
        piece: impl Fn(u32) -> &'a [u8],
    ) -> Option<Fetched> {
        let value = self.locate(digest, room)?;
        if value.length > room.min(inline_bytes) {
            return Some(Fetched::Located(value));
        }
        let mut bytes = vec![0; value.length as usize];
        let parts = bytes.chunks_mut(self.geometry.piece_bytes());
        for (part, slot) in parts.zip(value.pieces) {
            part.copy_from_slice(&piece(slot)[..part.len()]);
        }
        Some(Fetched::Inline(bytes))
    }

    /// Marks a name as recently used, counting no hit or miss. Returns whether it has a complete
    /// value.
    pub fn touch(&mut self, digest: &Digest) -> bool {
        let number = self.mark_used(digest);
        number.is_some_and(|number| self.is_published(number)) || self.copies.has(digest)
    }

    /// Whether the value of a ticket is complete and has not been dropped.
    #[must_use]
    pub fn confirm(&self, ticket: Ticket) -> bool {
        ticket.generation == self.generation && self.is_published(ticket.number)
    }

    /// Drops a name's value and copy, or ends its put or load. Returns whether it had a complete
    /// value. The bytes stay until they are overwritten.
    pub fn forget(&mut self, digest: &Digest) -> bool {
        let had_copy = self.copies.remove(digest);
        let Some(&number) = self.names.get(digest) else {
            return had_copy;
        };
        let was_published = self.is_published(number);
        self.remove(number);
        was_published || had_copy
    }

    /// Ends expired reservations, and returns the shard's occupancy and counters.
    pub fn usage(&mut self, now_ms: u64) -> CacheUsage {
        self.expire(now_ms);
        let used = self.geometry.shard_pieces() - self.free.len() as u64;
        let used_blocks = self.geometry.shard_blocks() - self.copies.free_blocks() as u64;
        let piece_bytes = self.geometry.piece_bytes() as u64;
        self.usage.values = (self.cold.len() + self.by_use.len()) as u64;
        self.usage.used_bytes = used * piece_bytes;
        self.usage.disk_values = self.copies.count() as u64;
        self.usage.disk_used_bytes = used_blocks * piece_bytes;
        self.usage
    }

    const fn ticket(&self, number: u64) -> Ticket {
        let generation = self.generation;
        Ticket { generation, number }
    }

    fn is_published(&self, number: u64) -> bool {
        let entry = self.entries.get(&number);
        entry.is_some_and(|entry| matches!(entry.state, State::Published))
    }

    /// Makes a name's value, copy or reservation the most recently used one. Returns its ticket's
    /// number.
    fn mark_used(&mut self, digest: &Digest) -> Option<u64> {
        self.counter += 1;
        self.copies.mark_used(digest, self.counter);
        let number = *self.names.get(digest)?;
        let entry = self.entries.get_mut(&number);
        let entry = entry.expect("every list names existing entries");
        let before = replace(&mut entry.used, self.counter);
        let pieces = entry.pieces.len();
        if self.unlist(before, pieces) {
            self.by_use.insert(self.counter, number);
        }
        Some(number)
    }

    /// Takes a value out of the order of use. Returns false for a reservation, which is not in it.
    fn unlist(&mut self, used: u64, pieces: usize) -> bool {
        let was_cold = self.cold.remove(&used).is_some();
        self.cold_pieces -= u64::from(was_cold) * pieces as u64;
        was_cold || self.by_use.remove(&used).is_some()
    }

    /// Ends the reservations that have made no progress for too long.
    fn expire(&mut self, now_ms: u64) {
        while let Some(&(until_ms, number)) = self.expiries.first()
            && until_ms <= now_ms
        {
            self.remove(number);
        }
    }

    /// Ends a ticket, and frees its pieces.
    fn remove(&mut self, number: u64) {
        let entry = self.entries.remove(&number);
        let entry = entry.expect("every list names existing entries");
        self.names.remove(&entry.digest);
        match entry.state {
            State::Published => _ = self.unlist(entry.used, entry.pieces.len()),
            State::Reserved { until_ms, .. } => {
                self.expiries.remove(&(until_ms, number));
                self.reserved -= entry.pieces.len() as u64;
            }
        }
        self.free.extend(entry.pieces.iter().rev());
    }
}
