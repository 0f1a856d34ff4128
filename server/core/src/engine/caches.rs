//! Answers the requests about caches. The [`Directory`] of each shard decides; this module checks
//! lease and epoch, and writes the pieces (the rows that hold a value).
//!
//! A shard that is not in memory answers as one that is empty and full, so that it costs only its
//! own values.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_memory::Slot;
use mneme_proto::cache::{
    self, CacheGeometry, CacheRequest, CacheResponse, CacheUsage, Digest, Fetched, FillPart,
    FillView, Filled, Reserved, ShardAt,
};
use mneme_proto::limits::{CACHE_LOCATED_PIECES_MAX, CACHE_NAMES_MAX};
use mneme_proto::refusal::Refusal;

use super::Engine;
use super::cache_transfers::Mover;
use crate::caches::Directory;
use crate::caches::files::ShardFile;
use crate::clock::now_ms;
use crate::limits::{INLINE_ANSWER_BYTES_MAX, INLINE_VALUE_BYTES_MAX, check_limit};
use crate::log::Primary;
use crate::tables::{MutableShard, Table};

/// A shard of a cache that this node serves.
#[derive(Clone, Copy)]
pub(super) struct CacheShard<'a> {
    pub(super) rows: &'a Arc<MutableShard>,
    pub(super) geometry: CacheGeometry,
    /// `None` if the cache has no disk.
    pub(super) file: Option<&'a Arc<ShardFile>>,
}

impl CacheShard<'_> {
    /// Calls `work` with the directory and the rows, under the shard's lock. Returns `None` if the
    /// shard was dropped or has moved to another region, of which this directory knows nothing.
    /// Starts the writer of the shard's file if that has work afterwards.
    pub(super) fn locked<T>(
        self,
        work: impl FnOnce(&mut Directory, &mut Primary) -> T,
    ) -> Option<T> {
        let mut core = self.rows.core();
        let generation = self.rows.generation;
        if core.is_replaced() || core.rows().header().generation != generation {
            return None;
        }
        let mut guard = self.rows.directory();
        let new = || Box::new(Directory::new(self.geometry, generation));
        let directory = guard.get_or_insert_with(new);
        let Some(file) = self.file else {
            return Some(work(directory, &mut core));
        };
        let is_usable = file.is_usable(now_ms());
        directory.set_file_usable(is_usable && file.exists());
        directory.limit_index(file.index_bytes_max());
        let before = directory.evicted_unwritten();
        let outcome = work(directory, &mut core);
        let unwritten = directory.evicted_unwritten() - before;
        let has_work = is_usable && !file.exists() || directory.wants_spill();
        let starts = has_work && !file.has_writer.swap(true, Ordering::Relaxed);
        drop((guard, core));
        if unwritten > 0 {
            file.dir.metrics.evicted_unwritten.inc_by(unwritten);
        }
        if starts {
            Mover::of(self, file).start_writer();
        }
        Some(outcome)
    }

    /// Writes part of a value, locking the shard once per piece. The writer's reservation (ticket)
    /// is rechecked each time, so a piece reassigned to another value is never overwritten (I-14).
    pub(super) fn fill(
        self,
        part: &FillPart,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<Filled, Refusal> {
        let piece_bytes = self.geometry.piece_bytes();
        let mut filled = Filled::Gone;
        for (position, row) in part.pieces(bytes, piece_bytes) {
            let piece = (position, row.len());
            let mut row = Cow::Borrowed(row);
            if row.len() < piece_bytes {
                row.to_mut().resize(piece_bytes, 0);
            }
            let written = self.locked(|directory, core| {
                let write = |slot: u32| core.unlogged().write_piece(slot.into(), &row);
                directory.fill(part.ticket(), piece, now_ms, write)
            });
            filled = written.transpose()?.unwrap_or(Filled::Gone);
            if filled != Filled::Partly {
                break;
            }
        }
        Ok(filled)
    }
}

impl Engine {
    /// Answers a request about the values of a cache.
    ///
    /// # Errors
    /// As [`Engine::cache_shards`]; [`Refusal::Limit`] if the answer may be too large.
    pub(crate) fn answer_cache(
        &self,
        table: &Table,
        request: &CacheRequest,
    ) -> Result<CacheResponse, Refusal> {
        let shards = self.cache_shards(table, &request.shards())?;
        let now_ms = self.moment().now_ms;
        Ok(match request {
            CacheRequest::Reserve(items) => {
                let reserved = each(&shards, items, |d, (_, new)| Some(d.reserve(new, now_ms)));
                CacheResponse::Reserved(reserved.map(|r| r.unwrap_or(Reserved::Full)).collect())
            }
            CacheRequest::Locate(items) => {
                check_located(table, items.iter().map(|(_, _, room)| *room))?;
                let located = each(&shards, items, |d, (_, name, room)| d.locate(name, *room));
                CacheResponse::Located(located.collect())
            }
            CacheRequest::Fetch(items) => {
                check_located(table, items.iter().map(|(_, _, room)| *room))?;
                CacheResponse::Fetched(fetch(&shards, items))
            }
            CacheRequest::Touch(items) => {
                CacheResponse::Existed(each(&shards, items, |d, (_, name)| d.touch(name)).collect())
            }
            CacheRequest::Confirm(items) => CacheResponse::Existed(
                each(&shards, items, |d, (_, ticket)| d.confirm(*ticket)).collect(),
            ),
            CacheRequest::Forget(items) => CacheResponse::Existed(
                each(&shards, items, |d, (_, name)| d.forget(name)).collect(),
            ),
            CacheRequest::Usage(items) => {
                let mut sum = CacheUsage::default();
                each(&shards, items, |d, _| d.usage(now_ms)).for_each(|usage| sum += usage);
                CacheResponse::Usage(sum)
            }
        })
    }

    /// Answers a `Fill` frame.
    ///
    /// # Errors
    /// As [`Engine::cache_shards`] and [`Directory::fill`].
    pub(crate) fn fill(
        &self,
        table: &Table,
        view: &FillView<'_>,
    ) -> Result<CacheResponse, Refusal> {
        let targets = Vec::from_iter(view.parts.iter().map(FillPart::at));
        let shards = self.cache_shards(table, &targets)?;
        let now_ms = self.moment().now_ms;
        let mut filled = Vec::new();
        for (shard, (part, bytes)) in shards.into_iter().zip(view.contents()) {
            filled.push(shard.map_or(Ok(Filled::Gone), |s| s.fill(part, bytes, now_ms))?);
            self.metrics.pushed_bytes.inc_by(part.bytes.get());
        }
        Ok(CacheResponse::Filled(filled))
    }

    /// The shard of each item of a request, or `None` if it is not in memory.
    ///
    /// # Errors
    /// The table is no cache, the node has no lease, or the client's map is outdated (I-3).
    pub(super) fn cache_shards<'a>(
        &self,
        table: &'a Table,
        targets: &[ShardAt],
    ) -> Result<Vec<Option<CacheShard<'a>>>, Refusal> {
        let geometry = table.rules.cache;
        let geometry = geometry.ok_or_else(|| cache::no_cache(&table.spec.full_name()))?;
        let what = "names in one request to a cache";
        check_limit(what, targets.len() as u64, 0, CACHE_NAMES_MAX as u64)?;
        self.moment().check_lease()?;
        let new_file = || {
            let bytes = geometry.shard_blocks() * geometry.piece_bytes() as u64;
            let indexes_bytes = self.budget.cache_indexes();
            Arc::new(ShardFile::new(&self.cache_dir, bytes, indexes_bytes))
        };
        let shard = |at: &ShardAt| match table.shared_mutable(at.shard.0, at.epoch) {
            Ok(rows) => Ok(Some(CacheShard {
                rows,
                geometry,
                file: (geometry.has_disk()).then(|| rows.cache_file.get_or_init(new_file)),
            })),
            Err(refusal) if refusal.is_transient() => Ok(None),
            Err(refusal) => Err(refusal),
        };
        targets.iter().map(shard).collect()
    }
}

/// Calls `answer` for each item with its shard's directory. A missing shard gives `T::default()`.
fn each<I, T: Default>(
    shards: &[Option<CacheShard<'_>>],
    items: &[I],
    answer: impl Fn(&mut Directory, &I) -> T,
) -> impl Iterator<Item = T> {
    shards.iter().zip(items).map(move |(shard, item)| {
        let answered = shard.and_then(|s| s.locked(|directory, _| answer(directory, item)));
        answered.unwrap_or_default()
    })
}

/// Finds values, and copies the small ones for as long as the answer has room (I-12).
fn fetch(
    shards: &[Option<CacheShard<'_>>],
    items: &[(ShardAt, Digest, u64)],
) -> Vec<Option<Fetched>> {
    let mut left_bytes = INLINE_ANSWER_BYTES_MAX;
    let answers = shards.iter().zip(items).map(|(shard, (_, name, room))| {
        let inline_bytes = left_bytes.min(INLINE_VALUE_BYTES_MAX);
        let found = (*shard)?.locked(|directory, core| {
            let rows = core.rows();
            let piece = |slot: u32| rows.row(Slot::hint(slot.into()));
            directory.fetch(name, *room, inline_bytes, piece)
        })?;
        if let Some(Fetched::Inline(bytes)) = &found {
            left_bytes -= bytes.len() as u64;
        }
        found
    });
    answers.collect()
}

/// Checks that values of up to these lengths have no more pieces than an answer can list (I-12).
fn check_located(table: &Table, rooms: impl Iterator<Item = u64>) -> Result<(), Refusal> {
    let pieces = |room: u64| {
        let geometry = table.rules.cache?;
        Some(geometry.pieces_of(room.min(geometry.value_bytes_max())))
    };
    let what = "pieces in one request to a cache";
    let asked = rooms.filter_map(pieces).sum();
    check_limit(what, asked, 0, CACHE_LOCATED_PIECES_MAX)
}
