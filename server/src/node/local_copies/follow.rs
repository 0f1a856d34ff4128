//! Follows the catalogue's map of a table. The node creates, replaces and drops its shards, reports
//! them, and then serves them.
//!
//! A new mutable shard serves only after the catalogue has acknowledged its report: from then on
//! the catalogue knows that there are rows that can be lost.
//!
//! Some maps need long work, which `preparing` does while the table is not locked. A mutable table
//! follows further maps meanwhile, so that no promotion waits for another shard's rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_host::sync::lock;
use mneme_memory::plan::mutable_stride;
use mneme_proto::ids::{NodeId, Revision, ShardIndex, TableGeneration};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::optimizer::Optimizer;
use mneme_proto::records::TableRecord;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Durability, TierChoice};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::LocalCopies;
use super::added_state::{add_state, has_no_state, lacking_state};
use super::preparing::{Prepared, Work};
use super::unexplained::loses_rows;
use crate::clock::now_ms;
use crate::log::LogError;
use crate::node::directory::DataError;
use crate::node::error::internal;
use crate::node::storage::{Event, Failures, HeldTable, State};
use crate::shard::rules::{TableRules, check_spec};
use crate::tables::access::Grants;
use crate::tables::row_limit::{Allowance, share};
use crate::tables::{LocalShard, Outage, Table};

/// How far a map is applied.
pub(super) enum Applied {
    Wholly(Arc<Table>),
    /// The table, without its rows, needs this work first.
    Partly(Box<Table>, Work),
}

impl LocalCopies {
    /// Applies `map`, unless a newer one was applied already. Returns when its shards are created,
    /// reported and served.
    ///
    /// # Errors
    /// [`Refusal`]; the map may be followed again.
    pub(crate) async fn follow(&self, map: TableMap) -> Result<Arc<Table>, Refusal> {
        if self.held.cell(map.table).try_lock().is_err() {
            // The lock's holder may be reading a version, which a revocation must not wait for
            // (I-13).
            self.catalogue.apply_grants(&map);
        }
        let map = Arc::new(map);
        if let Applied::Wholly(table) = self.apply(&map, &mut Prepared::default()).await? {
            return Ok(table);
        }
        self.catalogue.apply_grants(&map);
        self.finish(map).await
    }

    /// Applies as much of `map`, or of a newer one that is partly applied, as `prepared` allows.
    pub(super) async fn apply(
        &self,
        map: &Arc<TableMap>,
        prepared: &mut Prepared,
    ) -> Result<Applied, Refusal> {
        let mut held = self.held.lock(map.table).await;
        let newer = held.unfinished.as_ref();
        let mut map = Arc::clone(newer.filter(|m| m.revision > map.revision).unwrap_or(map));
        let served = || self.engine.tables.get(map.table);
        if map.revision < held.revision {
            let table = map.spec.name.clone();
            return (served().map(Applied::Wholly)).ok_or(Refusal::UnknownTable { table });
        }
        let mut table = self.table_of(&map)?;
        let is_in_service = table.is_mutable() && served().is_some_and(|t| t.is_mutable());
        self.engine.given_away.follow(served(), &table);
        let is_here = |local: &LocalShard| local.mine || local.joins() || local.kept.is_some();
        let may_be_last = loses_rows(&map, &table, &held);
        if !table.places.iter().any(is_here) {
            block_in_place(|| self.drop_held(map.table, &mut held, map.revision, may_be_last));
            return Ok(Applied::Wholly(Arc::new(table)));
        }
        held.unfinished = Some(Arc::clone(&map));
        if may_be_last {
            block_in_place(|| self.storage.copy_aside(map.table, &mut held, map.revision))?;
        }
        block_in_place(|| {
            self.storage.follow_membership(&table, &mut held);
            self.take_made(&table, &mut held, prepared);
        });
        self.catalogue.skip_numbers_below(table.regions_from).await;
        if map.state == TableState::Creating && held.promised.is_none() {
            match self.can_make(&table, &held) {
                Ok(promised) => held.promised = promised,
                Err(why) => return Err(self.report_unmade(&table, why).await),
            }
        }
        let mut work = None;
        let lacking = lacking_state(&table, &held);
        if !prepared.has_state_for(&lacking) {
            let adding = Work::AddState(Arc::clone(&table.rules), lacking);
            if !has_no_state(&held) {
                return Ok(Applied::Partly(table.into(), adding));
            }
            // The rows stay in service. After a failure, the next map or gradient tries again.
            work = (!prepared.is_state_refused).then_some(adding);
            Arc::make_mut(&mut map).spec.optimizer = Optimizer::None;
            table = self.table_of(&map)?;
        }
        block_in_place(|| {
            self.put_record(&map, &table, &mut held)?;
            add_state(&table, &held, std::mem::take(&mut prepared.state))?;
            self.drop_unwanted_loads(&map, &mut held);
            (held.versions).find_staged(&map.loads, table.own_shards().count());
            // Old versions go first, because the new shards may need their memory.
            self.storage.drop_superseded(&table, &mut held.versions);
            self.storage.reconcile_mutable(&table, &mut held);
            self.storage.reconcile_journals(&table, &mut held)
        })?;
        let Some(work) = work.or_else(|| self.due_work(&table, &held, prepared)) else {
            let served = self.serve(&map, table, &mut held, prepared, None).await?;
            held.unfinished = None;
            held.promised = None;
            return Ok(Applied::Wholly(served));
        };
        if is_in_service {
            (self.serve(&map, table.clone(), &mut held, prepared, Some(&work))).await?;
        }
        Ok(Applied::Partly(table.into(), work))
    }

    /// Gives the copies their roles, reports them and publishes the table. Requests for the shards
    /// that need `work` wait for it.
    async fn serve(
        &self,
        map: &TableMap,
        mut table: Table,
        held: &mut HeldTable,
        prepared: &Prepared,
        work: Option<&Work>,
    ) -> Result<Arc<Table>, Refusal> {
        // A file may need a number for each attempt: to adopt a kept region, to load the file, and
        // to open it on disk.
        let files: usize = held.versions.files.values().map(BTreeMap::len).sum();
        let mut numbers = self.catalogue.numbers(3 * files as u64).await?;
        held.put_rows_into(&mut table);
        let mut ready = Vec::new();
        let is_mutable = table.is_mutable();
        let places = (0..).map(ShardIndex).zip(&mut table.places);
        for (index, local) in places.filter(|(_, local)| is_mutable && local.mine) {
            match held.copies.state(index) {
                State::Listed(_) => {}
                State::Ready(rows) if self.awaited_checkpoint(held, index).is_none() => {
                    local.mutable = Some(Arc::clone(rows));
                    ready.push(index);
                }
                State::Unmade(_, error) => local.outage = Some(Outage::Failed(Arc::clone(error))),
                other => {
                    local.outage = other.outage();
                    local.is_ahead_of_map = local.outage.is_none() && !local.lost;
                }
            }
        }
        let share = table.spec.rows_max().map(|max| share(&table, max));
        table.allowance.set(share.unwrap_or(u64::MAX)).await;
        // A shard's only copy that fails is out of service: a report would make the catalogue mark
        // the table as lost. One of several copies is reported, so that another serves.
        let mut failures = match map.state {
            TableState::Creating => prepared.failures.clone(),
            _ => failed_copies(&table),
        };
        block_in_place(|| {
            self.storage.assign_roles(&table);
            (self.storage).load_sealed(&mut table, held, &mut numbers, &mut failures);
            // Shards that are yet to be made return to the pools on record.
            if work.is_none() {
                self.storage.record_pools(table.id, held);
            }
            end_unwanted_seals(map, &table);
        });
        if held.revision == Revision::default() {
            self.log_lost_shards(&table);
        }
        if !ready.is_empty() {
            self.outwait_readers().await;
        }
        self.delete_replaced(&table, held).await?;
        self.report(&table, held, &failures).await?;
        for index in ready {
            self.storage.change(table.id, held, index, Event::Reported);
        }
        // A joiner would be made without the state that its primary sends.
        if !matches!(work, Some(Work::AddState(..))) {
            self.begin_joins(&table, held);
        }
        held.revision = map.revision;
        let table = self.publish(table, held);
        self.replication.follow(&table);
        if table.is_sealed() || table.regions_from.0 > 0 || table.spec.tier != TierChoice::Auto {
            self.relocation_due.notify_one();
        }
        table.allowance.recount();
        Ok(table)
    }

    /// Whether a dense shard that could not be created for lack of memory would fit by now.
    pub(crate) fn has_room_for_unmade(&self, table: &Table) -> bool {
        let rules = &table.rules;
        table.own_shards().any(|(index, local)| {
            let (Some(layout), Some(Outage::Failed(error))) = (&rules.dense, &local.outage) else {
                return false;
            };
            let strides = [
                mutable_stride(rules.row_bytes as u32),
                rules.state_bytes as u64,
            ];
            let parts = strides.map(|stride| stride * layout.rows_of_shard(index.0));
            let choice = self.storage.pools.choice(table.spec.tier);
            let cell = self.held.cell(table.id);
            let is_unmade =
                |held: &HeldTable| matches!(held.copies.state(index), State::Unmade(..));
            matches!(**error, LogError::Memory(_))
                && choice.iter().any(|pool| choice.admits(pool, &parts))
                && cell.try_lock().is_ok_and(|held| is_unmade(&held))
        })
    }

    /// Sleeps until clients can no longer be reading the memory of the node's previous process.
    /// This must precede the report of new shards, since a table's creator then pushes at once.
    async fn outwait_readers(&self) {
        let left = self.engine.lease.begins_in(now_ms());
        if !left.is_zero() {
            // A stopped node has no timers, so its tasks must end here before they sleep.
            yield_now().await;
            sleep(left).await;
        }
    }

    /// Builds the `Table` that a map describes, without rows yet.
    pub(super) fn table_of(&self, map: &TableMap) -> Result<Table, Refusal> {
        check_spec(&map.spec)?;
        let places = self.catalogue.registration.local_shards_of(map)?;
        let before = self.engine.tables.get(map.table);
        let allowance = before.as_ref().map(|table| Arc::clone(&table.allowance));
        let quota = || self.engine.byte_quota(&map.spec.tenant);
        let new_allowance = || Arc::new(Allowance::within(quota()));
        let unchanged = before
            .as_ref()
            .filter(|table| table.generation == map.generation);
        let published_ms = unchanged.map_or_else(now_ms, |table| table.published_ms);
        let completed_ms = match &before {
            Some(table) if table.rules.is_restoring => now_ms(),
            Some(table) => table.completed_ms,
            None => 0,
        };
        let rules = match before {
            Some(table)
                if *table.spec == map.spec && table.rules.are_those_of(&map.spec, &map.options) =>
            {
                Arc::clone(&table.rules)
            }
            _ => {
                let rules = TableRules::with_options(map.table, &map.spec, &map.options);
                Arc::new(rules)
            }
        };
        Ok(Table {
            id: map.table,
            spec: Arc::new(map.spec.clone()),
            rules,
            grants: Arc::new(Grants::new(&map.grants)),
            allowance: allowance.unwrap_or_else(new_allowance),
            generation: map.generation,
            loading: map.state == TableState::Loading,
            previous: map.previous,
            revision: map.revision,
            published_ms,
            completed_ms,
            lapsed_ms: Arc::new(u64::MAX.into()),
            is_lost: map.state == TableState::Lost,
            is_replicated: map.options.is_replicated(),
            lacks_copies: map.copies().under_replicated_shards > 0,
            is_moving: places.iter().any(|local| local.moving.is_some()),
            regions_from: map.moves.regions_from,
            copies: map.options.copies(),
            min_copies: map.options.min_copies(),
            places,
            sealed: BTreeMap::new(),
        })
    }

    /// Checks that there are enough disk space, files and mappings for a new table.
    fn can_make(&self, table: &Table, held: &HeldTable) -> Result<Option<Arc<u64>>, String> {
        let own = || table.own_shards().filter(|(_, local)| !local.lost);
        let recorded = |at| held.copies.record(at).map(|record| record.began);
        if !table.is_mutable() || own().all(|(at, local)| recorded(at) == Some(local.began)) {
            return Ok(None);
        }
        // The shards of a reset take the places of those before.
        let shards = own().count().saturating_sub(held.copies.loaded().count()) as u64;
        let regions = 1 + u64::from(table.rules.state_bytes > 0);
        self.check_resources(shards * regions).map(Some)
    }

    /// Logs how many shards the catalogue expects here that the data directory lacks.
    fn log_lost_shards(&self, table: &Table) {
        let lost = table.places.iter().filter(|p| p.lost && p.outage.is_none());
        let shards = lost.count();
        if shards == 0 {
            return;
        }
        let folder = self.storage.directory.table_dir(table.id);
        let folder = folder.display();
        if table.is_replicated && !table.is_lost {
            let name = &table.spec.full_name();
            tracing::warn!("{folder} lacks {shards} copies of '{name}'; other nodes serve them");
        } else if table.is_sealed() || table.spec.durability == Durability::Disk {
            let lost = table.lost();
            tracing::error!("{folder} lacks {shards} shards, or is an older copy: {lost}");
        }
    }

    /// Stores the table's record, from which a lost catalogue can be rebuilt. A full disk is
    /// tolerated if an older record exists, unless the map removes a replica. A rebuild from the
    /// older record would then restore a replica that lacks acknowledged pushes (I-1).
    fn put_record(
        &self,
        map: &TableMap,
        table: &Table,
        held: &mut HeldTable,
    ) -> Result<(), Refusal> {
        let record = TableRecord::from(map);
        let directory = &self.storage.directory;
        // A stored revision above the map's is from another history, before `node rejoin`.
        let is_stored = |r: &TableRecord| r.says_the_same(&record) && r.revision <= record.revision;
        if held.record.as_ref().is_some_and(is_stored) {
            return Ok(());
        }
        let written = if self.engine.disk_health.borrow().hangs() {
            Err(DataError::record(directory.root(), "its disk hangs"))
        } else {
            Ok(())
        };
        // Store the catalogue's history first, so that no record on disk is newer than it.
        let written = written.and_then(|()| self.catalogue.follower.store());
        if let Err(error) = written.and_then(|()| directory.put_table(&record)) {
            let removes = held.record.as_ref().is_some_and(|known| {
                let mut led = (0..).zip(&table.places).filter(|(_, p)| p.is_primary());
                led.any(|(at, _)| !members(known, at).is_subset(&members(&record, at)))
            });
            // A recovery could not read entries with state that the record lacks.
            let known_state = held.record.as_ref().map(|known| known.spec.state_bytes());
            let adds_state = known_state.is_some_and(|bytes| bytes != map.spec.state_bytes());
            if !directory.has_table(map.table) || adds_state || removes && table.is_mutable() {
                return Err(internal(error));
            }
            tracing::warn!("{error}: the record will be written when the disk works");
            lock(&self.unwritten).insert(map.table);
        }
        held.record = Some(record);
        Ok(())
    }

    /// Retries writing the table records that failed on a full disk. It stops at the first write
    /// that fails again.
    pub(crate) async fn write_pending_records(&self) {
        let unwritten = || lock(&self.unwritten);
        let mut tables = unwritten().clone();
        tables.retain(|_| !self.engine.disk_health.borrow().hangs());
        for table in tables {
            let held = self.held.lock(table).await;
            let write = |record| block_in_place(|| self.storage.directory.put_table(record));
            if held.record.as_ref().map_or(Ok(()), write).is_err() {
                return;
            }
            unwritten().remove(&table);
        }
    }

    /// Drops the loads that the catalogue has aborted or never knew. Loads newer than the map are
    /// kept, because their loaders may reach the node before the next map does.
    pub(crate) fn drop_unwanted_loads(&self, map: &TableMap, held: &mut HeldTable) {
        held.versions.staged.retain(|load| is_wanted(map, *load));
        self.open_loads.keep(map.table, |load| is_wanted(map, load));
    }
}

/// Returns the nodes that hold a replica of `shard` according to `record`.
fn members(record: &TableRecord, shard: usize) -> BTreeSet<NodeId> {
    let entry = record.shards.get(shard);
    let copies = entry.into_iter().flat_map(|entry| &entry.replicas);
    let nodes = copies.filter_map(|copy| record.nodes.get(copy.node as usize));
    nodes.map(|entry| entry.node).collect()
}

/// Lets the primaries that were sealed for a dropped load take pushes again.
fn end_unwanted_seals(map: &TableMap, table: &Table) {
    for (_, shard) in table.primaries() {
        let mut core = shard.core();
        let seals = core.pending_seals().into_iter();
        for load in seals.filter(|load| !is_wanted(map, *load)) {
            core.seal(load, false, now_ms());
        }
    }
}

/// Whether a generation is published, kept for a rollback, or may still be published.
pub(super) fn is_wanted(map: &TableMap, generation: TableGeneration) -> bool {
    generation > map.allocated
        || [map.generation, map.previous].contains(&generation)
        || map.loads.contains(&generation)
}

/// The mutable copies of a replicated table that this node cannot serve, each with the reason.
fn failed_copies(table: &Table) -> Failures {
    let places = (0..).map(ShardIndex).zip(&table.places);
    let listed = places.filter(|(_, p)| table.is_replicated && table.is_mutable() && !p.lost);
    let failed = listed.filter_map(|(shard, local)| match &local.outage {
        Some(Outage::Failed(error)) => Some(((TableGeneration(0), shard), error.to_string())),
        Some(Outage::Recovering) | None => None,
    });
    failed.collect()
}
