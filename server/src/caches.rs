//! The directory of one shard of a cache: which pieces hold which value. It does no I/O, reads no
//! clock and keeps no value's bytes. A *piece* is one row, and a *ticket* identifies one put.
//!
//! A piece belongs to at most one ticket, and is written only while that ticket is being filled. A
//! ticket that has ended never returns. So if a ticket exists after its pieces were read, they
//! held its value all the time (I-14).

use std::collections::{BTreeMap, BTreeSet};

use mneme_host::random::HashMap;
use mneme_proto::cache::{
    CacheGeometry, CacheUsage, Digest, Fetched, Filled, Located, Reservation, Reserved, Ticket,
};
use mneme_proto::ids::Generation;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use crate::limits::RESERVATION_IDLE_MS;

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
        put: u64,
        is_written: Box<[bool]>,
        missing: usize,
        until_ms: u64,
    },
    Published,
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
        if let Some(&number) = self.names.get(&wanted.digest) {
            self.mark_used(number);
            let entry = &self.entries[&number];
            return match entry.state {
                State::Reserved { put, .. }
                    if (put, entry.length) == (wanted.put, wanted.length) =>
                {
                    Reserved::Ticket(self.ticket(number))
                }
                State::Reserved { .. } => Reserved::Busy,
                State::Published => Reserved::Present,
            };
        }
        let count = self.geometry.pieces_of(wanted.length);
        if wanted.length > self.geometry.value_bytes_max()
            || self.reserved + count > self.geometry.shard_pieces()
        {
            return Reserved::Full;
        }
        while self.free.len() < count as usize {
            let oldest = self.by_use.first_key_value();
            let (_, &oldest) = oldest.expect("pieces that are not free or reserved have a value");
            self.remove(oldest);
            self.usage.evictions += 1;
        }
        let pieces = self.free.drain(self.free.len() - count as usize..);
        let pieces: Box<[u32]> = pieces.rev().collect();
        self.counter += 1;
        let number = self.counter;
        let until_ms = now_ms + RESERVATION_IDLE_MS;
        let entry = Entry {
            digest: wanted.digest,
            length: wanted.length,
            used: number,
            state: State::Reserved {
                put: wanted.put,
                is_written: vec![false; pieces.len()].into(),
                missing: pieces.len(),
                until_ms,
            },
            pieces,
        };
        self.names.insert(wanted.digest, number);
        self.entries.insert(number, entry);
        self.expiries.insert((until_ms, number));
        self.reserved += count;
        Reserved::Ticket(self.ticket(number))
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
            is_written,
            missing,
            until_ms,
            ..
        } = &mut entry.state
        else {
            return Ok(Filled::Published);
        };
        if std::mem::replace(&mut is_written[position as usize], true) {
            return Ok(Filled::Partly);
        }
        write(entry.pieces[position as usize]);
        self.expiries.remove(&(*until_ms, ticket.number));
        *missing -= 1;
        if *missing > 0 {
            *until_ms = now_ms + RESERVATION_IDLE_MS;
            self.expiries.insert((*until_ms, ticket.number));
            return Ok(Filled::Partly);
        }
        entry.state = State::Published;
        self.by_use.insert(entry.used, ticket.number);
        self.reserved -= entry.pieces.len() as u64;
        self.usage.puts += 1;
        Ok(Filled::Published)
    }

    /// Looks up a complete value and marks it as recently used. The result lists the value's pieces
    /// only if the value is at most `room` bytes long.
    pub fn locate(&mut self, digest: &Digest, room: u64) -> Option<Located> {
        let number = self.names.get(digest).copied();
        let Some(number) = number.filter(|number| self.is_published(*number)) else {
            self.usage.misses += 1;
            return None;
        };
        self.usage.hits += 1;
        self.mark_used(number);
        let entry = &self.entries[&number];
        Some(Located {
            length: entry.length,
            ticket: self.ticket(number),
            pieces: match entry.length <= room {
                true => entry.pieces.to_vec(),
                false => Vec::new(),
            },
        })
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
        for (part, slot) in bytes
            .chunks_mut(self.geometry.piece_bytes())
            .zip(value.pieces)
        {
            part.copy_from_slice(&piece(slot)[..part.len()]);
        }
        Some(Fetched::Inline(bytes))
    }

    /// Marks a name as recently used, counting no hit or miss. Returns whether it has a complete
    /// value.
    pub fn touch(&mut self, digest: &Digest) -> bool {
        let Some(&number) = self.names.get(digest) else {
            return false;
        };
        self.mark_used(number);
        self.is_published(number)
    }

    /// Whether the value of a ticket is complete and has not been dropped.
    #[must_use]
    pub fn confirm(&self, ticket: Ticket) -> bool {
        ticket.generation == self.generation && self.is_published(ticket.number)
    }

    /// Drops a name's value, or ends its put. Returns whether it had a complete value. The bytes
    /// stay until they are overwritten.
    pub fn forget(&mut self, digest: &Digest) -> bool {
        let Some(&number) = self.names.get(digest) else {
            return false;
        };
        let was_published = self.is_published(number);
        self.remove(number);
        was_published
    }

    /// Ends expired reservations, and returns the shard's occupancy and counters.
    pub fn usage(&mut self, now_ms: u64) -> CacheUsage {
        self.expire(now_ms);
        let used = self.geometry.shard_pieces() - self.free.len() as u64;
        self.usage.values = self.by_use.len() as u64;
        self.usage.used_bytes = used * self.geometry.piece_bytes() as u64;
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

    /// Makes a value, or a put under way, the most recently used one.
    fn mark_used(&mut self, number: u64) {
        let entry = self.entries.get_mut(&number);
        let entry = entry.expect("every list names existing entries");
        self.counter += 1;
        if self.by_use.remove(&entry.used).is_some() {
            self.by_use.insert(self.counter, number);
        }
        entry.used = self.counter;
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
            State::Published => drop(self.by_use.remove(&entry.used)),
            State::Reserved { until_ms, .. } => {
                self.expiries.remove(&(until_ms, number));
                self.reserved -= entry.pieces.len() as u64;
            }
        }
        self.free.extend(entry.pieces.iter().rev());
    }
}
