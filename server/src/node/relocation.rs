//! Gives shards new regions on this node: in their table's tier, without the gaps of deleted rows,
//! and out of reach of clients that have mapped the old ones. Sealed shards also move between
//! memory and the disk in this way.
//!
//! One shard moves at a time, so the node needs free memory for its largest shard only. The old
//! region is drained like that of a dropped shard before its memory is released (I-6).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_host::sync::lock;
use mneme_host::yielding;
use mneme_memory::plan::mutable_stride;
use mneme_memory::sealed::disk::checksum_path;
use mneme_memory::{MutableWriter, Pool, SealedShard};
use mneme_proto::health::Sickness;
use mneme_proto::ids::{Generation, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::TierChoice;
use mneme_proto::moves::is_outdated;
use mneme_proto::readable::bytes;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::time::{sleep, sleep_until, timeout};

use super::catalogue::CatalogueConnection;
use super::directory::SealedFile;
use super::local_copies::{LocalCopies, without_rows};
use super::storage::{Event, HeldTable, Job, Rows, State, Storage, load_error};
use crate::bulk::steps;
use crate::engine::Engine;
use crate::limits::{RETRY_PAUSE, TICK_INTERVAL};
use crate::shard::refusal_of;
use crate::shard::work::Work;
use crate::sharing::Dropped;
use crate::tables::{MutableShard, Table};

/// Checks that the pool of a new store has room for `rows`. A hashed store would otherwise grow
/// until it takes the memory that pushes need.
fn check_room(table: &Table, store: &MutableWriter, rows: u64) -> Result<(), Refusal> {
    let row_bytes = mutable_stride(table.spec.row_bytes()) + u64::from(table.spec.state_bytes());
    // A quarter more, for the index and for rows that arrive meanwhile.
    let needed = rows * row_bytes / 4 * 5;
    let free = store.pool().free_bytes();
    if table.rules.dense.is_some() || needed <= free + store.bytes() {
        return Ok(());
    }
    let needed = bytes(needed);
    let free = bytes(free);
    let why = format!("a second copy of a shard needs {needed}, and {free} are free: add memory");
    Err(Refusal::Unavailable { why })
}

/// A sealed shard that is to be loaded or opened anew.
#[derive(Clone, Copy)]
struct SealedMove {
    generation: TableGeneration,
    index: ShardIndex,
    digest: u64,
    from_disk: bool,
    to_disk: bool,
}

/// Relocates a node's shards, one at a time.
pub(crate) struct Relocator {
    local_copies: Arc<LocalCopies>,
    catalogue: Arc<CatalogueConnection>,
    engine: Arc<Engine>,
    storage: Arc<Storage>,
    /// Serializes relocations of sealed shards, which a new load can also trigger.
    sealed_turn: tokio::sync::Mutex<()>,
    /// The sealed files that a relocation has found damaged. It does not read them again before a
    /// scrub has found them intact or mended them.
    unmovable: Mutex<FxHashMap<PathBuf, Refusal>>,
}

impl Relocator {
    pub(super) fn new(local_copies: &Arc<LocalCopies>) -> Self {
        Self {
            local_copies: Arc::clone(local_copies),
            catalogue: Arc::clone(&local_copies.catalogue),
            engine: Arc::clone(&local_copies.engine),
            storage: Arc::clone(&local_copies.storage),
            sealed_turn: tokio::sync::Mutex::default(),
            unmovable: Mutex::default(),
        }
    }

    /// Notes that a scrub has found a sealed file intact, or has mended it.
    pub(super) fn note_intact(&self, file: &Path) {
        lock(&self.unmovable).remove(file);
    }

    /// Relocates the shards that need it, until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut problems = BTreeMap::new();
        loop {
            let _ = timeout(TICK_INTERVAL, self.local_copies.relocation_due.notified()).await;
            let earlier = std::mem::take(&mut problems);
            for id in Vec::from_iter(self.engine.tables.all().iter().map(|table| table.id)) {
                let mut relocated = self.relocate_table(id).await;
                // A shard may have got its new region while the catalogue did not answer.
                if relocated.is_ok() && earlier.contains_key(&id) {
                    relocated = self.local_copies.report_again(id).await;
                }
                problems.extend(relocated.err().map(|refusal| (id, refusal.to_string())));
            }
            let has_failed = !problems.is_empty();
            self.catalogue.activity.set_problems(problems.clone());
            sleep(RETRY_PAUSE[usize::from(has_failed)]).await;
        }
    }

    /// Whether a region is outdated, or is in the wrong tier while this node has the right one.
    fn is_misplaced(&self, table: &Table, region: Generation, pool: &Pool) -> bool {
        let is_of_tier = |pool: &Pool| table.spec.tier.admits(pool.spec().tier);
        let has_tier = || self.storage.pools.iter().any(|pool| is_of_tier(pool));
        is_outdated(region, table.regions_from) || !is_of_tier(pool) && has_tier()
    }

    fn is_shard_misplaced(&self, table: &Table, shard: &MutableShard) -> bool {
        self.is_misplaced(table, shard.generation, shard.core().rows().pool())
    }

    /// Returns at most one shard of each version that needs a new region. Moves to disk come first,
    /// because they free memory that the other moves may need.
    fn misplaced_sealed(&self, table: &Table) -> Vec<SealedMove> {
        let is_misplaced = |shard: &SealedShard, to_disk: bool| match shard.disk() {
            Some(_) => !to_disk || is_outdated(shard.header().generation, table.regions_from),
            None => to_disk || self.is_misplaced(table, shard.header().generation, shard.pool()),
        };
        let moves = table.sealed.iter().filter_map(|(&generation, set)| {
            let to_disk = table.keeps_on_disk(generation);
            let (&index, shard) = set.iter().find(|(_, shard)| is_misplaced(shard, to_disk))?;
            Some(SealedMove {
                generation,
                index,
                digest: shard.digests().combined,
                from_disk: shard.disk().is_some(),
                to_disk,
            })
        });
        let mut moves = Vec::from_iter(moves);
        moves.shared_sort_by_key(|found| (!found.to_disk, found.generation != table.generation));
        moves
    }

    /// Frees the memory of a table's versions that belong on disk, for a load that may need it. A
    /// failure is left to [`Relocator::run`], which reports it.
    pub(crate) async fn move_versions_to_disk(&self, id: TableId) {
        let is_due = |table: Arc<Table>| {
            !table.rules.on_disk && self.misplaced_sealed(&table).iter().any(|m| m.to_disk)
        };
        while self.engine.tables.get(id).is_some_and(is_due) {
            if self.relocate_sealed(id).await.is_err() {
                return;
            }
        }
    }

    async fn relocate_table(&self, id: TableId) -> Result<(), Refusal> {
        while let Some(table) = self.engine.tables.get(id) {
            let may_move = table.regions_from.0 > 0 || table.spec.tier != TierChoice::Auto;
            let mutable = may_move.then(|| {
                let mut served = table.shards().filter(|(_, s)| !s.core().is_replaced());
                let found =
                    block_in_place(|| served.find(|s| self.is_shard_misplaced(&table, s.1)));
                found.map(|(index, _)| index)
            });
            let mutable = mutable.flatten();
            let sealed = self.misplaced_sealed(&table);
            if mutable.is_none() && sealed.is_empty() {
                break;
            }
            let served = table;
            let table = without_rows(&served);
            drop(served);
            // This shard may need the memory that the previously moved shard is releasing.
            if !sealed.first().is_some_and(|sealed| sealed.to_disk) {
                let bytes = self.largest_shard(id);
                self.storage.wait_for_memory(&table, bytes).await;
            }
            self.catalogue.skip_numbers_below(table.regions_from).await;
            if let Some(index) = mutable {
                let is_due = |at, state: &State| at == index && matches!(state, State::Listed(_));
                // A reset may have freed it during the wait.
                let Some((held, job)) = self.local_copies.held.begin_job(id, is_due).await else {
                    break;
                };
                let shard = Arc::clone(held.copies.state(index).open().expect("it is listed"));
                drop(held);
                let relocated = self.relocate_mutable(&table, &job, &shard).await;
                // A store that is left over is freed outside the shard's lock.
                let left = shard.core().unlogged().end_relocation();
                block_in_place(|| drop(left));
                relocated?;
            } else {
                self.relocate_sealed(id).await?;
            }
        }
        Ok(())
    }

    /// The memory that the table's largest shard on this node needs.
    fn largest_shard(&self, id: TableId) -> u64 {
        let Some(table) = self.engine.tables.get(id) else {
            return 0;
        };
        let mutable = table.shards().map(|(_, s)| s.core().rows().bytes());
        let sealed = table.sealed.values().flat_map(|set| set.values());
        let sealed = sealed.map(|s| s.disk().map_or(s.bytes(), |disk| disk.file_bytes()));
        mutable.chain(sealed).max().unwrap_or(0)
    }

    async fn relocate_mutable(
        &self,
        table: &Table,
        job: &Job,
        shard: &Rows,
    ) -> Result<(), Refusal> {
        let index = job.shard;
        let pacer = &self.engine.pacer;
        let mut numbers = self.catalogue.numbers(2).await?;
        let pools = self.local_copies.held.lock(table.id).await.pools.clone();
        let maker = self.storage.shard_maker(table).by_record(&pools);
        let store = block_in_place(|| maker.mutable_store(index, &mut numbers));
        let store = store.map_err(|error| refusal_of(&error))?;
        check_room(table, &store, shard.reader.rows())?;
        {
            let mut core = shard.core();
            core.check_state_of(&table.rules)?;
            core.unlogged().begin_relocation(store);
        }

        let id = table.rules.shard_id(index.0);
        let progress = self.catalogue.activity.copying(id);
        // A cache begins empty in its new region.
        let mut cursor = table.rules.cache.is_none().then_some(0);
        let mut copied = 0;
        let mut work = Work::default();
        while let Some(from) = cursor {
            if !self.is_still_wanted(table, job, shard) {
                return Ok(());
            }
            let began = clock::now();
            let piece_bytes = pacer.piece_bytes();
            cursor = block_in_place(|| steps::relocate_rows(shard, from, piece_bytes, &mut work))?;
            copied += work.entry.effects.len() as u64;
            progress.set(copied, shard.reader.rows());
            let bytes =
                work.entry.effects.len() * (table.rules.row_bytes + table.rules.state_bytes);
            sleep_until((began + pacer.receive(bytes, began)).into()).await;
        }
        loop {
            let mut held = self.local_copies.held.lock(table.id).await;
            if !self.is_still_wanted(table, job, shard) {
                return Ok(());
            }
            if let Some(old) = self.switch_region(table, &mut held, index, shard)? {
                let copies = &self.local_copies;
                return copies.publish_regions(table.id, &mut held, vec![old]).await;
            }
            drop(held);
            sleep(RETRY_PAUSE[0]).await;
        }
    }

    /// Whether the shard is still served, and its table still wants the same relocation.
    fn is_still_wanted(&self, before: &Table, job: &Job, shard: &Rows) -> bool {
        let wants = |table: &Table| (table.spec.tier, table.regions_from);
        let table = self.engine.tables.get(before.id);
        table.is_some_and(|table| wants(&table) == wants(before))
            && !job.is_cancelled()
            && !shard.core().is_replaced()
    }

    /// Switches a shard to the store that its rows were copied to, and returns the old one. Returns
    /// `None` while its slots are being scanned, because slot numbers differ in the new store.
    fn switch_region(
        &self,
        table: &Table,
        held: &mut HeldTable,
        index: ShardIndex,
        shard: &Rows,
    ) -> Result<Option<Dropped>, Refusal> {
        let mut core = shard.core();
        let is_walked = core.is_moving() || core.is_captured() || !core.pending_seals().is_empty();
        if is_walked || core.is_replaced() {
            return Ok(None);
        }
        let rows = core.unlogged().end_relocation()?;
        let (moved, old) = shard.exchange_rows(&mut core, rows, &table.rules, index);
        // RDMA READs ignore the region's header, so they must fail before the next push (I-4).
        let region = shard.reader.header().region;
        block_in_place(|| self.storage.sharing.rdma().deregister(table.id, region));
        drop(core);
        (self.storage).change(table.id, held, index, Event::Relocated(Arc::new(moved)));
        Ok(Some(Dropped::Mutable(Arc::new(old))))
    }

    /// Loads or opens the file of the table's next misplaced sealed shard, if it has one.
    async fn relocate_sealed(&self, id: TableId) -> Result<(), Refusal> {
        let turn = self.sealed_turn.lock().await;
        let find = |table: Arc<Table>| (self.misplaced_sealed(&table), without_rows(&table));
        let Some((moves, table)) = self.engine.tables.get(id).map(find) else {
            return Ok(());
        };
        let mut outcome = Ok(());
        // If one version's shard cannot move, try the next version's.
        for found in moves {
            match self.move_sealed(&table, found).await {
                Ok(next_at) => {
                    drop(turn);
                    sleep_until(next_at.into()).await;
                    return Ok(());
                }
                Err(refusal) => outcome = outcome.and(Err(refusal)),
            }
        }
        outcome
    }

    /// Moves a sealed shard to a new region. Returns the time at which the copy rate limit allows
    /// the next move.
    async fn move_sealed(&self, table: &Table, found: SealedMove) -> Result<Instant, Refusal> {
        let SealedMove {
            generation, index, ..
        } = found;
        // Rows that are served from memory must not come to depend on a disk that does not work.
        if let Some((Sickness::DiskHung | Sickness::DiskFailed, why)) =
            self.engine.disk_fault().filter(|_| found.to_disk)
        {
            return Err(Refusal::Unavailable { why });
        }
        let digest = found.digest;
        self.catalogue.skip_numbers_below(table.regions_from).await;
        let cell = self.local_copies.held.cell(table.id);
        let began = clock::now();
        let mut numbers = self.catalogue.numbers(1).await?;
        let pools = cell.lock().await.pools.clone();
        let maker = self.storage.shard_maker(table).by_record(&pools);
        let directory = &self.storage.directory;
        let path = directory.sealed_file(table.id, generation, index, digest);
        let file = SealedFile { digest, path };
        if let Some(refusal) = lock(&self.unmovable).get(&file.path) {
            return Err(refusal.clone());
        }
        // A shard that was never served from disk has no checksum file.
        let remove_checksums = || drop(std::fs::remove_file(checksum_path(&file.path)));
        if !found.from_disk {
            // Rebuilding the checksums verifies the file before the rows in memory are freed.
            block_in_place(remove_checksums);
        }
        let load = || maker.load(generation, index, &file, found.to_disk, &mut numbers);
        let loaded = block_in_place(|| yielding::scope(load));
        let loaded = loaded.map_err(|error| match load_error(&file.path, error) {
            error if error.is_damage() => {
                let why = format!("{error}: run `mneme table scrub {}`", table.rules.name);
                let refusal = Refusal::Unavailable { why };
                lock(&self.unmovable).insert(file.path.clone(), refusal.clone());
                refusal
            }
            error => error.into(),
        })?;
        let pause = self.engine.pacer.receive(loaded.bytes() as usize, began);

        let mut held = cell.lock().await;
        let set = held.versions.sealed.get_mut(&generation);
        let Some(own) = set.and_then(|set| set.get_mut(&index)) else {
            block_in_place(remove_checksums);
            return Err(Refusal::NotServed { shard: index });
        };
        let old = Dropped::Sealed(std::mem::replace(own, loaded));
        self.local_copies
            .publish_regions(table.id, &mut held, vec![old])
            .await?;
        Ok(began + pause)
    }
}
