//! Moves the values of caches between memory and their shards' files, on threads of their own. The
//! [`Directory`] decides what moves. No lock is held while the disk is awaited.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use crc32c::crc32c_append;
use mneme_host::blocking::spawn_blocking;
use mneme_memory::Slot;
use mneme_net::background::boxed;
use mneme_proto::cache::{CacheGeometry, Digest, FillPart, Filled, ShardAt};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::time::timeout;

use super::Engine;
use super::caches::CacheShard;
use super::tenants::Tenant;
use crate::caches::files::ShardFile;
use crate::caches::{Directory, Transfer};
use crate::clock::now_ms;
use crate::limits::{CACHE_EXTENT_BYTES, CACHE_LOADED_PART, DISK_READ_STALL};
use crate::log::Primary;
use crate::tables::{MutableShard, Table};

/// A disk thread's handle to a shard. It is weak, so that a hung thread does not keep the memory.
pub(super) struct Mover {
    rows: Weak<MutableShard>,
    geometry: CacheGeometry,
    file: Arc<ShardFile>,
}

impl Mover {
    pub(super) fn of(shard: CacheShard<'_>, file: &Arc<ShardFile>) -> Self {
        Self {
            rows: Arc::downgrade(shard.rows),
            geometry: shard.geometry,
            file: Arc::clone(file),
        }
    }

    fn with_shard<T>(&self, work: impl FnOnce(CacheShard<'_>) -> Option<T>) -> Option<T> {
        work(CacheShard {
            rows: &self.rows.upgrade()?,
            geometry: self.geometry,
            file: Some(&self.file),
        })
    }

    fn locked<T>(&self, work: impl FnOnce(&mut Directory, &mut Primary) -> T) -> Option<T> {
        self.with_shard(|shard| shard.locked(work))
    }

    /// Starts the shard's only writer. The caller has set [`ShardFile::has_writer`].
    pub(super) fn start_writer(self) {
        if let Some(threads) = Arc::clone(&self.file.dir).threads() {
            threads.spawn_blocking(move || self.write_cold_values());
        }
    }

    fn write_cold_values(&self) {
        if let Err(error) = self.file.create() {
            self.fail(&error);
        }
        let next = |directory: &mut Directory, _: &mut Primary| {
            let spill = directory.begin_spill();
            (self.file.has_writer).store(spill.is_some(), Ordering::Relaxed);
            spill
        };
        let mut buffer = Vec::new();
        while let Some(spill) = self.locked(next).flatten() {
            let written = self.write(&spill, &mut buffer);
            let checksum = written.inspect_err(|error| self.fail(error));
            self.locked(|directory, _| directory.end_spill(spill, checksum.ok().flatten()));
            self.file.moved.notify_waiters();
        }
    }

    fn fail(&self, error: &io::Error) {
        self.file.fail(error);
        self.file.dir.metrics.errors.inc();
        self.locked(|directory, _| directory.count_disk_error());
    }

    /// Returns the value's checksum, or `None` if it has left memory meanwhile.
    fn write(&self, spill: &Transfer, buffer: &mut Vec<u8>) -> io::Result<Option<u32>> {
        let mut checksum = 0;
        for extent in spill.extents(CACHE_EXTENT_BYTES) {
            buffer.clear();
            let mut position = extent.first;
            while buffer.len() < extent.bytes {
                let copied = self.locked(|directory, core| {
                    let slot = Slot::hint(directory.piece_of(spill, position)?.into());
                    let row = core.rows().row(slot);
                    buffer.extend_from_slice(&row[..row.len().min(extent.bytes - buffer.len())]);
                    Some(())
                });
                if copied.flatten().is_none() {
                    return Ok(None);
                }
                position += 1;
            }
            checksum = crc32c_append(checksum, buffer);
            self.file.write(extent.offset, buffer)?;
        }
        Ok(Some(checksum))
    }

    fn load(&self, at: ShardAt, load: &Transfer) {
        let mut checksum = Some(0);
        for extent in load.extents(CACHE_EXTENT_BYTES) {
            // Piece by piece, so that all passes over its bytes find them in the processor's cache.
            let fill = |bytes: &[u8]| {
                let mut pieces = (extent.first..).zip(bytes.chunks(self.geometry.piece_bytes()));
                pieces.try_fold(checksum?, |before, (position, piece)| {
                    let part = FillPart::new(at, load.ticket, position, piece.len() as u64);
                    let filled = self.with_shard(|shard| shard.fill(&part, piece, now_ms()).ok());
                    (filled == Some(Filled::Partly)).then(|| crc32c_append(before, piece))
                })
            };
            let read = self.file.read(extent.offset, extent.bytes, fill);
            checksum = read.ok().flatten();
            if checksum.is_none() {
                break;
            }
        }
        let metrics = &self.file.dir.metrics;
        let is_good = self.locked(|directory, _| directory.end_load(load, checksum));
        match is_good.flatten() {
            Some(true) => _ = metrics.hits.inc(),
            Some(false) => _ = metrics.errors.inc(),
            None => {}
        }
        self.file.moved.notify_waiters();
    }
}

/// Reserves memory for a load. It first waits until that evicts no value without a copy on disk,
/// unless puts evict such values anyway: they would take all the room that the writer frees.
async fn begin_load(
    shard: CacheShard<'_>,
    file: &ShardFile,
    name: &Digest,
    pieces: u64,
) -> Option<Transfer> {
    let mut lost = None;
    loop {
        let moved = file.moved.notified();
        let begun = shard.locked(|own, _| {
            let is_calm = *lost.get_or_insert(own.evicted_unwritten()) == own.evicted_unwritten();
            let waits = is_calm && own.would_lose_values(pieces);
            (!waits).then(|| own.begin_load(name, now_ms()))
        });
        match begun? {
            Some(load) => return load,
            None => drop(timeout(DISK_READ_STALL / 8, moved).await),
        }
    }
}

impl Engine {
    /// Brings the values that a lookup wants from disk into memory, and waits for them unless the
    /// disk hangs. The loads go on if this future is dropped, so that a retry finds the values.
    ///
    /// # Errors
    /// As [`Engine::cache_shards`].
    pub(crate) async fn load_values(
        &self,
        table: &Table,
        items: &[(ShardAt, Digest, u64)],
        tenant: &Tenant,
    ) -> Result<(), Refusal> {
        let targets = Vec::from_iter(items.iter().map(|item| item.0));
        let shards = self.cache_shards(table, &targets)?;
        // All names count as used first, so that no load evicts another value of the request.
        let on_disk = shards.iter().zip(items).filter_map(|(shard, item)| {
            let shard = (*shard)?;
            let pieces = shard.locked(|directory, _| directory.pieces_to_load(&item.1, item.2))?;
            Some((shard, shard.file?, item, pieces?))
        });
        let on_disk = Vec::from_iter(on_disk);
        let mut loaded = FxHashMap::<_, u64>::default();
        // A request has the caller's first names last.
        for &(shard, file, &(at, name, _), pieces) in on_disk.iter().rev() {
            let loaded = loaded.entry(at.shard).or_default();
            *loaded += pieces;
            if *loaded <= shard.geometry.shard_pieces() / CACHE_LOADED_PART
                && let Some(threads) = file.dir.threads()
                && let Some(load) = begin_load(shard, file, &name, pieces).await
            {
                let mover = Mover::of(shard, file);
                let turns = Arc::clone(&tenant.cache_threads);
                threads.spawn(boxed(async move {
                    let _turn = turns.acquire_owned().await;
                    // If the load has panicked, the panic hook has printed that already.
                    let _ = spawn_blocking(move || mover.load(at, &load)).await;
                }));
            }
        }
        for &(shard, file, (_, name, _), _) in on_disk.iter().rev() {
            while let ended = file.moved.notified()
                && shard.locked(|own, _| own.is_loading(name, now_ms())) == Some(true)
            {
                // A disk that hangs notifies nobody.
                let _ = timeout(DISK_READ_STALL / 8, ended).await;
            }
        }
        Ok(())
    }
}
