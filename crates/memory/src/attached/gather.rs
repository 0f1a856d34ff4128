//! Reads a batch of rows from many attached shards straight into the caller's buffer, with
//! prefetching. Every row is validated (I-5), and every region's header is checked after the copies
//! (I-6).

use std::sync::atomic::{AtomicU64, Ordering};

use mneme_proto::frame::Status;
use mneme_proto::pooling::ROWS_AHEAD;

use super::view::View;
use super::{Attached, Inner, Shape, refetch_headers};
use crate::layout::buckets::{CandidateBuckets, Probe};
use crate::layout::header::LayoutKind;
use crate::layout::slot::{SLOT_HEADER_BYTES, SlotHeader, SlotRead};
use crate::layout::{plan, words};
use crate::limits::{ATTACHED_TRIES, PREFETCH_ROWS, READ_SPINS_MAX};

/// The status of a key that could not be read in place, so the client must ask the node. Causes:
/// the key may be in the node's private overflow map, the index is growing, every read raced with a
/// write, or the shard is not mapped or was released.
pub const UNSETTLED: u8 = 0;

const _: () = assert!(Status::Found as u8 != UNSETTLED && Status::Missing as u8 != UNSETTLED);

/// Bytes of the key before a sealed hashed row.
const KEY_BYTES: usize = 8;

/// The rows of a batch. Each is a shard index with a key (hashed tables) or a local row (dense).
pub trait BatchKeys {
    /// The number of rows in the batch.
    fn count(&self) -> usize;

    /// The shard index and the key at `index < count()`.
    fn place(&self, index: usize) -> (u32, u64);
}

impl BatchKeys for [(u32, u64)] {
    #[inline(always)]
    fn count(&self) -> usize {
        self.len()
    }

    #[inline(always)]
    fn place(&self, index: usize) -> (u32, u64) {
        self[index]
    }
}

/// The number of keys with each outcome of a [`gather`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Gathered {
    /// Keys whose row was copied.
    pub found: usize,
    /// Keys that have no row.
    pub missing: usize,
    /// Keys to ask the node for.
    pub unsettled: usize,
}

/// Reads a batch of rows into `out`, `row_bytes` each, in the order of `keys`.
///
/// `status` receives one byte per key: [`Status::Found`], [`Status::Missing`] or [`UNSETTLED`]. For
/// keys that were not found, the contents of `out` are unspecified. `shards` holds one table's
/// shards by index. Each row is read atomically, but the batch as a whole is not.
///
/// # Panics
/// If `out` or `status` does not have the size that `keys` needs.
pub fn gather<P: BatchKeys + ?Sized>(
    shards: &[Option<Attached>],
    keys: &P,
    row_bytes: usize,
    out: &mut [u8],
    status: &mut [u8],
) -> Gathered {
    let count = keys.count();
    assert_eq!(out.len(), count * row_bytes, "bytes of the row buffer");
    assert_eq!(status.len(), count, "bytes of the status buffer");
    let mut batch = Batch {
        shards,
        keys,
        out,
        status,
        shape: Shape {
            kind: LayoutKind::State,
            row_bytes: row_bytes as u32,
        },
    };
    let first = shards.iter().flatten().next();
    let kind = first.map_or(LayoutKind::State, |shard| shard.inner.shape.kind);
    batch.shape.kind = kind;
    let found = match kind {
        LayoutKind::SealedDense => batch.dense::<SealedDenseSlots>(),
        LayoutKind::SealedHashed => batch.hashed::<SealedHashedSlots>(),
        LayoutKind::MutableDense => batch.dense::<MutableSlots>(),
        LayoutKind::MutableHashed => batch.hashed::<MutableSlots>(),
        LayoutKind::State => {
            batch.status.fill(UNSETTLED);
            0
        }
    };
    // Fast path: if all regions are still live, no row needs a check of its own.
    let is_live = batch.all(|shard| shard.inner.coherent && shard.seems_live()) || {
        batch.refetch_headers();
        batch.all(Attached::seems_live)
    };
    if !is_live {
        batch.withdraw_dead();
    } else if found == count {
        return Gathered {
            found,
            ..Gathered::default()
        };
    }
    let of = |wanted: u8| status.iter().filter(|status| **status == wanted).count();
    Gathered {
        found: of(Status::Found as u8),
        missing: of(Status::Missing as u8),
        unsettled: of(UNSETTLED),
    }
}

/// [`gather`] for one key of a shard, which needs no prefetching. Returns its status.
#[inline]
pub fn gather_one(shard: &Attached, key: u64, out: &mut [u8]) -> u8 {
    #[inline(always)]
    fn dense<S: Slots>(region: &Inner, row: u64, out: &mut [u8]) -> u8 {
        let slot = region.slot(region.views.current(), row);
        match slot.map(|slot| read_retrying::<S>(slot, row, out)) {
            Some(SlotRead::Whole) => Status::Found as u8,
            _ => UNSETTLED,
        }
    }
    let region = &*shard.inner;
    let status = match region.shape.kind {
        _ if region.shape.row_bytes as usize != out.len() => UNSETTLED,
        LayoutKind::SealedDense => dense::<SealedDenseSlots>(region, key, out),
        LayoutKind::MutableDense => dense::<MutableSlots>(region, key, out),
        LayoutKind::SealedHashed => region.look_up::<SealedHashedSlots>(key, out),
        LayoutKind::MutableHashed => region.look_up::<MutableSlots>(key, out),
        LayoutKind::State => UNSETTLED,
    };
    if !region.coherent {
        refetch_headers(std::iter::once(shard));
    }
    if shard.seems_live() {
        status
    } else {
        UNSETTLED
    }
}

/// Gives `take` the rows of a sealed dense table where they lie, if all of them are mapped. Each
/// place is a shard index and a local row. Unless it returns true, the caller must discard what
/// `take` has made of the rows.
#[inline]
pub fn lend(
    shards: &[Option<Attached>],
    places: impl ExactSizeIterator<Item = (u32, u64)>,
    row_bytes: u32,
    take: impl FnOnce(&mut [&[u8]]),
) -> bool {
    let kind = LayoutKind::SealedDense;
    // A sealed region keeps its first view, so each shard is looked at once.
    let slab = |shard: &Option<Attached>| {
        let region = &*shard.as_ref()?.inner;
        let view = region.views.current();
        let fits = region.shape == Shape { kind, row_bytes };
        Some((view.slot(0, 0).filter(|_| fits)?, view.slots))
    };
    let absent = (std::ptr::null(), 0);
    let slabs = Vec::from_iter((shards.iter()).map(|own| slab(own).unwrap_or(absent)));
    let stride = plan::sealed_stride(row_bytes, false);
    let mut rows: Vec<&[u8]> = vec![&[]; places.len()];
    for (lent, (shard, row)) in rows.iter_mut().zip(places) {
        let Some((first, _)) = slabs.get(shard as usize).filter(|(_, slots)| row < *slots) else {
            return false;
        };
        let slot = first.wrapping_add((row * stride) as usize);
        // SAFETY: the slot has `row_bytes`, and stays mapped as long as `shards`. Nobody writes a
        // sealed region (I-8). Its owner may free it once the reader's lease has ended, but any
        // bytes are valid, and the check below then discards them (I-6).
        *lent = unsafe { std::slice::from_raw_parts(slot, row_bytes as usize) };
    }
    for row in rows.iter().take(ROWS_AHEAD) {
        words::prefetch(row.as_ptr(), row.len());
    }
    take(&mut rows);
    let mapped = || shards.iter().flatten();
    if mapped().any(|shard| !shard.inner.coherent) {
        refetch_headers(mapped());
    }
    mapped().all(Attached::seems_live)
}

/// Reads the slots of one layout.
trait Slots {
    /// Bytes before the row.
    const ROW_AT: usize;

    /// Copies the row at `slot` if it is `key`'s.
    ///
    /// # Safety
    /// The slot is mapped, aligned to 8, and `out` is one row.
    unsafe fn read(slot: *const u8, key: u64, out: &mut [u8]) -> SlotRead;
}

/// The layout of a sealed dense table. Slots hold no key, because the position identifies the row.
struct SealedDenseSlots;

impl Slots for SealedDenseSlots {
    const ROW_AT: usize = 0;

    #[inline(always)]
    unsafe fn read(slot: *const u8, _key: u64, out: &mut [u8]) -> SlotRead {
        // SAFETY: the caller's contract; rows are padded to whole words.
        unsafe { words::copy_out(slot, out) };
        SlotRead::Whole
    }
}

/// The layout of a sealed hashed table: the key, then the row.
struct SealedHashedSlots;

impl Slots for SealedHashedSlots {
    const ROW_AT: usize = KEY_BYTES;

    #[inline(always)]
    unsafe fn read(slot: *const u8, key: u64, out: &mut [u8]) -> SlotRead {
        // SAFETY: the caller's contract: the slot's first word is its key. Relaxed loads work on
        // memory that is mapped read-only.
        let own = unsafe { &*slot.cast::<AtomicU64>() }.load(Ordering::Relaxed);
        if u64::from_le(own) != key {
            return SlotRead::Other;
        }
        // SAFETY: as above; the row follows, padded to whole words.
        unsafe { words::copy_out(slot.add(KEY_BYTES), out) };
        SlotRead::Whole
    }
}

/// The layout of a mutable table: a seqlock header, then the row.
struct MutableSlots;

impl Slots for MutableSlots {
    const ROW_AT: usize = SLOT_HEADER_BYTES;

    #[inline(always)]
    unsafe fn read(slot: *const u8, key: u64, out: &mut [u8]) -> SlotRead {
        // SAFETY: the caller's contract: the slot starts with its header, which is atomics.
        let header = unsafe { &*slot.cast::<SlotHeader>() };
        header.read(key, || {
            // SAFETY: as above; the row follows, padded to whole words.
            unsafe { words::copy_out(slot.add(SLOT_HEADER_BYTES), out) };
        })
    }
}

/// Reads a slot, and retries a bounded number of times while it is being written.
#[inline(always)]
fn read_retrying<S: Slots>(slot: *const u8, key: u64, out: &mut [u8]) -> SlotRead {
    for _ in 0..ATTACHED_TRIES * READ_SPINS_MAX {
        // SAFETY: `slot` is a mapped slot of a region whose rows have the bytes of `out`.
        match unsafe { S::read(slot, key, out) } {
            SlotRead::Torn => std::hint::spin_loop(),
            read => return read,
        }
    }
    SlotRead::Torn
}

struct Batch<'a, P: ?Sized> {
    shards: &'a [Option<Attached>],
    keys: &'a P,
    out: &'a mut [u8],
    status: &'a mut [u8],
    shape: Shape,
}

impl<'a, P: BatchKeys + ?Sized> Batch<'a, P> {
    /// The region of a shard, if it is attached and has the batch's layout.
    #[inline(always)]
    fn region(&self, shard: u32) -> Option<&'a Inner> {
        let shard = self.shards.get(shard as usize)?.as_ref()?;
        (shard.inner.shape == self.shape).then_some(&*shard.inner)
    }

    /// Copies the rows of a dense table, where the key is the slot number. Returns how many it
    /// found.
    fn dense<S: Slots>(&mut self) -> usize {
        let count = self.keys.count();
        let row_bytes = self.shape.row_bytes as usize;
        let mut ring = [(std::ptr::null(), 0); PREFETCH_ROWS];
        let mut found = 0;
        for turn in 0..count + PREFETCH_ROWS {
            let due = turn.wrapping_sub(PREFETCH_ROWS);
            if due < count {
                let (slot, key): (*const u8, u64) = ring[due % PREFETCH_ROWS];
                let out = &mut self.out[due * row_bytes..][..row_bytes];
                let whole =
                    !slot.is_null() && read_retrying::<S>(slot, key, out) == SlotRead::Whole;
                self.status[due] = if whole {
                    Status::Found as u8
                } else {
                    UNSETTLED
                };
                found += usize::from(whole);
            }
            if turn < count {
                let (shard, key) = self.keys.place(turn);
                let region = self.region(shard);
                let slot = region.and_then(|region| region.slot(region.views.current(), key));
                let slot = slot.unwrap_or(std::ptr::null());
                words::prefetch(slot, S::ROW_AT + row_bytes);
                ring[turn % PREFETCH_ROWS] = (slot, key);
            }
        }
        found
    }

    /// Copies the rows of a hashed table and returns how many it found. The pipeline has three
    /// stages, [`PREFETCH_ROWS`] keys apart: prefetch the buckets, prefetch the likely slot, copy
    /// the row.
    fn hashed<S: Slots>(&mut self) -> usize {
        const RING: usize = 2 * PREFETCH_ROWS;
        let count = self.keys.count();
        let row_bytes = self.shape.row_bytes as usize;
        let mut ring: [Option<PendingLookup<'a>>; RING] = [const { None }; RING];
        let mut found = 0;
        for turn in 0..count + RING {
            let due = turn.wrapping_sub(RING);
            if due < count {
                let out = &mut self.out[due * row_bytes..][..row_bytes];
                let sought = ring[due % RING].as_ref();
                let status = sought.map_or(UNSETTLED, |sought| sought.read::<S>(out));
                self.status[due] = status;
                found += usize::from(status == Status::Found as u8);
            }
            let middle = turn.wrapping_sub(PREFETCH_ROWS);
            if middle < count
                && let Some(sought) = &mut ring[middle % RING]
            {
                sought.guess(S::ROW_AT + row_bytes);
            }
            if turn < count {
                let (shard, key) = self.keys.place(turn);
                let region = self.region(shard);
                ring[turn % RING] = region.and_then(|region| PendingLookup::new(region, key));
            }
        }
        found
    }

    /// Whether `holds` is true for every region that the batch may have read.
    #[inline(always)]
    fn all(&self, holds: impl Fn(&Attached) -> bool) -> bool {
        match self.keys.count() {
            few if few < self.shards.len() => (0..few).filter_map(|at| self.shard(at)).all(holds),
            _ => self.shards.iter().flatten().all(holds),
        }
    }

    /// Refetches all headers together, so that a batch waits for the device once, not per shard.
    fn refetch_headers(&self) {
        match self.keys.count() {
            few if few < self.shards.len() => {
                refetch_headers((0..few).filter_map(|at| self.shard(at)))
            }
            _ => refetch_headers(self.shards.iter().flatten()),
        }
    }

    fn shard(&self, index: usize) -> Option<&'a Attached> {
        self.shards.get(self.keys.place(index).0 as usize)?.as_ref()
    }

    /// Marks the keys of regions that are not live as unsettled.
    fn withdraw_dead(&mut self) {
        for index in 0..self.keys.count() {
            if !self.shard(index).is_some_and(Attached::seems_live) {
                self.status[index] = UNSETTLED;
            }
        }
    }
}

impl Inner {
    #[inline(always)]
    fn slot(&self, view: &View, slot: u64) -> Option<*const u8> {
        view.slot(slot, self.stride)
    }
}

/// The state of one key in the pipeline of a hashed read.
struct PendingLookup<'a> {
    region: &'a Inner,
    view: &'a View,
    candidates: CandidateBuckets,
    key: u64,
    guess: Option<*const u8>,
}

impl<'a> PendingLookup<'a> {
    #[inline(always)]
    fn new(region: &'a Inner, key: u64) -> Option<Self> {
        let view = region.views.current();
        let buckets = &view.index.as_ref()?.buckets;
        let candidates = buckets.candidates(key);
        buckets.prefetch(&candidates);
        Some(Self {
            region,
            view,
            candidates,
            key,
            guess: None,
        })
    }

    #[inline(always)]
    fn guess(&mut self, bytes: usize) {
        let index = self.view.index.as_ref();
        let slot = index.and_then(|index| index.buckets.guess(&self.candidates));
        self.guess = slot.and_then(|slot| self.region.slot(self.view, slot));
        if let Some(slot) = self.guess {
            words::prefetch(slot, bytes);
        }
    }

    #[inline(always)]
    fn read<S: Slots>(&self, out: &mut [u8]) -> u8 {
        if let Some(slot) = self.guess
            && read_retrying::<S>(slot, self.key, out) == SlotRead::Whole
        {
            return Status::Found as u8;
        }
        self.region.look_up::<S>(self.key, out)
    }
}

impl Inner {
    /// Searches the index for a key that was not in the prefetched slot, copies its row, and
    /// returns its status. A miss gives `UNSETTLED` unless the index is still live and both buckets
    /// were stable and not flagged as moved or overflowed.
    #[inline(never)]
    fn look_up<S: Slots>(&self, key: u64, out: &mut [u8]) -> u8 {
        let mut spins = 0;
        while spins < ATTACHED_TRIES * READ_SPINS_MAX {
            let view = self.views.current();
            let Some(index) = &view.index else {
                return UNSETTLED;
            };
            // Set if a candidate slot was torn or is not mapped yet, and so may hold the key.
            let mut doubt = false;
            let mut check = |slot| {
                let read = match self.slot(view, slot) {
                    Some(slot) => read_retrying::<S>(slot, key, out),
                    None => SlotRead::Torn,
                };
                doubt |= read == SlotRead::Torn;
                (read == SlotRead::Whole).then_some(())
            };
            match index
                .buckets
                .probe(&index.buckets.candidates(key), &mut check)
            {
                Probe::Hit(()) => return Status::Found as u8,
                // A freed index may look permanently mid-write, so switch to its successor.
                Probe::Changing if self.views.renew(view) => spins += READ_SPINS_MAX,
                Probe::Changing => {
                    spins += 1;
                    std::hint::spin_loop();
                }
                Probe::Absent { moved, spilled } => {
                    if !(moved || spilled || doubt) && index.is_live(self.views.page()) {
                        return Status::Missing as u8;
                    }
                    if !self.views.renew(view) {
                        return UNSETTLED;
                    }
                    spins += READ_SPINS_MAX;
                }
            }
        }
        UNSETTLED
    }
}
