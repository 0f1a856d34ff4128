//! Following the catalogue's maps: making, replacing and dropping regions, and reporting them.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use mneme_proto::codec;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, Change, SealedReplica, ShardReport, ShardStatus, TableRef,
};
use mneme_proto::ids::{
    Epoch, Generation, RegionId, Revision, ShardId, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::map::{Descriptor, RegionState, ReplicaEntry, ShardEntry, TableMap, TableState};
use mneme_proto::schema::TableSpec;
use tokio::time::Instant;

use super::{PATIENCE, Registered, lock};
use crate::Fault;
use crate::caller::Caller;
use crate::pushes::Log;
use crate::regions::{MUTABLE, Region, Regions, Rows};

impl Registered {
    /// Follows all tables of this node, then every change.
    pub(super) async fn follow(&self) {
        let mut caller = self.life.caller("follow");
        loop {
            // All tables of a simulation fit into one answer.
            let all = CatalogueRequest::NodeTables {
                node: self.node,
                after: TableId(0),
            };
            let Some(CatalogueResponse::Maps { revision, maps }) = caller.ask(all, PATIENCE).await
            else {
                continue;
            };
            let maps: Vec<TableMap> = maps.iter().filter_map(|m| codec::decode(m).ok()).collect();
            let known: BTreeSet<TableId> = maps.iter().map(|map| map.table).collect();
            let held = lock(&self.regions).tables();
            let gone = held.into_iter().filter(|table| !known.contains(table));
            gone.for_each(|table| self.forget(table));
            lock(&self.life.followed).clear();
            let mut told = true;
            for map in &maps {
                told &= self.take(&mut caller, map).await;
            }
            if told {
                self.watch(&mut caller, revision).await;
            }
        }
    }

    /// Follows changes until the catalogue has compacted them, or a report to it fails.
    async fn watch(&self, caller: &mut Caller, mut from: Revision) {
        loop {
            let wait_ms = 1000;
            let watch = CatalogueRequest::Watch { from, wait_ms };
            let (revision, changes) = match caller.ask(watch, PATIENCE).await {
                Some(CatalogueResponse::Changes { revision, changes }) => (revision, changes),
                Some(_) => return,
                None => continue,
            };
            for change in changes {
                let world = &self.life.world;
                if world.fault == Some(Fault::ChangeDropped) && self.life.dice.once_in(8) {
                    continue;
                }
                match change {
                    Change::Table(table) => {
                        if !self.look(caller, table).await {
                            return;
                        }
                    }
                    Change::Dropped(table) => self.forget(table),
                    Change::Node(_) => {}
                }
            }
            from = revision;
        }
    }

    async fn look(&self, caller: &mut Caller, table: TableId) -> bool {
        loop {
            let table_ref = TableRef::Id(table);
            let get = CatalogueRequest::GetMap { table: table_ref };
            match caller.ask(get, PATIENCE).await {
                Some(CatalogueResponse::Map(map)) => match codec::decode::<TableMap>(&map) {
                    Ok(map) => return self.take(caller, &map).await,
                    Err(_) => return false,
                },
                Some(_) => {
                    self.forget(table);
                    return true;
                }
                None => {}
            }
        }
    }

    /// Drops the rows of a table that was dropped or has no shard on this node.
    fn forget(&self, table: TableId) {
        lock(&self.life.followed).remove(&table);
        let held: Vec<Rows> = lock(&self.regions).of(table).collect();
        held.into_iter().for_each(|rows| self.retire(rows));
        lock(&self.life.kept).forget(|rows| rows.shard.table == table);
    }

    /// Stops serving the mutable shards that renewals have taken away.
    pub(super) fn release_reassigned(&self) {
        let taken: Vec<Rows> = {
            let (regions, assigned) = (lock(&self.regions), lock(&self.assigned));
            let is_taken = |rows: &Rows| {
                let region = regions.get(*rows).filter(|_| rows.generation == MUTABLE);
                region.is_some_and(|region| !assigned.keeps(rows.shard, region.began))
            };
            let held = regions.tables().into_iter().flat_map(|t| regions.of(t));
            held.filter(is_taken).collect()
        };
        taken.into_iter().for_each(|rows| self.retire(rows));
    }

    fn retire(&self, rows: Rows) {
        let at_once = self.life.world.fault == Some(Fault::ReadersNotAwaited);
        self.with(|regions, moment| regions.retire(rows, moment.now_ms, at_once));
    }

    /// The shards that a map puts on this node.
    fn mine<'a>(&self, map: &'a TableMap) -> Vec<(ShardId, &'a ShardEntry, &'a ReplicaEntry)> {
        let mut mine = Vec::new();
        for (shard, index) in map.shards.iter().zip(0..) {
            let of = |replica: &&ReplicaEntry| map.nodes[replica.node as usize].node == self.node;
            let id = ShardId {
                table: map.table,
                shard: ShardIndex(index),
            };
            let replica = shard.replicas.iter().find(of);
            mine.extend(replica.map(|replica| (id, shard, replica)));
        }
        mine
    }

    /// Creates the regions that a map assigns to this node, and drops the others. Returns false if
    /// reporting them to the catalogue failed.
    async fn take(&self, caller: &mut Caller, map: &TableMap) -> bool {
        let mine = self.mine(map);
        if mine.is_empty() {
            self.forget(map.table);
            return true;
        }
        // Ignore a map that refers to another incarnation of this node.
        if mine
            .iter()
            .any(|(_, _, r)| r.incarnation != self.incarnation)
        {
            return true;
        }
        lock(&self.life.followed).insert(map.table);
        self.drop_unwanted(map, &mine);
        lock(&self.assigned).served.insert(map.table, map.revision);
        for (shard, entry, replica) in mine {
            for generation in wanted(map) {
                let rows = Rows { shard, generation };
                if let Some(region) = lock(&self.regions).get_mut(rows) {
                    region.enter(entry.epoch);
                    continue;
                }
                let has_rows = match generation {
                    MUTABLE => !replica.lost,
                    _ => lock(&self.life.kept).sealed.contains_key(&rows),
                };
                if has_rows {
                    let region = self.generation(caller).await;
                    let epochs = (entry.epoch, entry.began);
                    self.life.world.oracle.begins(region, entry.began);
                    lock(&self.regions).add(rows, region, epochs);
                    self.begin_log(rows, entry.epoch, &map.spec);
                }
            }
        }
        self.release_reassigned();
        self.report(caller, map).await
    }

    /// Starts a mutable shard's log. At random, half of the shards are marked untouched and are
    /// recreated after a restart; the others count as pushed to and are lost with their process.
    fn begin_log(&self, rows: Rows, epoch: Epoch, spec: &TableSpec) {
        if rows.generation == MUTABLE {
            lock(&self.regions).begin_log(Log::new(rows.shard, epoch, spec));
            let mut kept = lock(&self.life.kept);
            kept.untouched.remove(&rows.shard);
            if self.life.dice.once_in(2) {
                kept.untouched.insert(rows.shard);
            }
        }
    }

    /// Drops mutable rows that were reset or sealed, and generations that are not current, previous
    /// or staged.
    fn drop_unwanted(&self, map: &TableMap, mine: &[(ShardId, &ShardEntry, &ReplicaEntry)]) {
        let wanted = wanted(map);
        let stays = |rows: &Rows, region: Option<&Region>| {
            let Some((_, entry, _)) = mine.iter().find(|(shard, _, _)| *shard == rows.shard) else {
                return false;
            };
            let generation = rows.generation;
            if generation == MUTABLE {
                let same = region.is_none_or(|region| region.began == entry.began);
                return wanted.contains(&MUTABLE) && same;
            }
            // A node may hear of a load before the catalogue's map names it.
            let may_come = map.loads.contains(&generation) || generation > map.allocated;
            wanted.contains(&generation) || may_come
        };
        let unwanted: Vec<Rows> = {
            let regions = lock(&self.regions);
            let held = regions.of(map.table);
            held.filter(|rows| !stays(rows, regions.get(*rows)))
                .collect()
        };
        unwanted.into_iter().for_each(|rows| self.retire(rows));
        let gone = |rows: &Rows| rows.shard.table == map.table && !stays(rows, None);
        lock(&self.life.kept).forget(gone);
    }

    /// Reports new or changed regions to the catalogue. A region is served once it has been
    /// reported.
    async fn report(&self, caller: &mut Caller, map: &TableMap) -> bool {
        let wanted = wanted(map);
        let news = |regions: &Regions| {
            let served = regions
                .of(map.table)
                .filter(|r| wanted.contains(&r.generation));
            let report = served.filter_map(|rows| {
                let region = regions.get(rows)?;
                (region.reported != Some(region.epoch)).then(|| ShardReport {
                    shard: rows.shard,
                    epoch: region.epoch,
                    generation: rows.generation,
                    status: ShardStatus::Serving(descriptor(rows, region.id)),
                })
            });
            report.collect::<Vec<_>>()
        };
        let shards = news(&lock(&self.regions));
        if shards.is_empty() {
            return true;
        }
        let report = CatalogueRequest::Report {
            node: self.node,
            incarnation: self.incarnation,
            shards: shards.clone(),
        };
        let Some(CatalogueResponse::Done { .. }) = caller.ask(report, PATIENCE).await else {
            return false;
        };
        let mut regions = lock(&self.regions);
        for report in shards {
            let rows = Rows {
                shard: report.shard,
                generation: report.generation,
            };
            if let Some(region) = regions.get_mut(rows) {
                region.reported = Some(report.epoch);
                region.served.get_or_insert_with(Instant::now);
            }
        }
        true
    }

    /// Seals loaded rows and keeps them on disk. Returns `None` if the node does not follow the
    /// table or has no region generation left.
    pub fn seal(&self, rows: Rows) -> Option<SealedReplica> {
        if !lock(&self.life.followed).contains(&rows.shard.table) {
            return None;
        }
        let region = self.next_generation()?;
        let epochs = Default::default();
        lock(&self.regions).add(rows, region, epochs);
        lock(&self.life.kept).sealed.insert(rows, digest(rows));
        Some(SealedReplica {
            shard: rows.shard.shard,
            node: self.node,
            incarnation: self.incarnation,
            region: descriptor(rows, region),
        })
    }

    /// The next generation of this block.
    fn next_generation(&self) -> Option<RegionId> {
        let mut kept = lock(&self.life.kept);
        let (next, end) = kept.generations;
        let left = next < end;
        kept.generations.0 += u64::from(left);
        drop(kept);
        left.then(|| {
            self.life.world.oracle.generation(Generation(next));
            RegionId(next)
        })
    }

    /// Takes a generation for a new region, fetching a new block of them if needed.
    async fn generation(&self, caller: &mut Caller) -> RegionId {
        loop {
            // Some blocks are left early, so that new ones are asked for.
            let stays = !self.life.dice.once_in(6);
            if let Some(region) = stays.then(|| self.next_generation()).flatten() {
                return region;
            }
            let take = CatalogueRequest::TakeGenerations {
                node: self.node,
                incarnation: self.incarnation,
                count: 8,
            };
            if let Some(CatalogueResponse::Generations { first, count }) =
                caller.ask(take, PATIENCE).await
            {
                lock(&self.life.kept).generations = (first.0, first.0 + u64::from(count));
            }
        }
    }
}

/// The generations that a map has its nodes serve.
fn wanted(map: &TableMap) -> Vec<TableGeneration> {
    if map.state == TableState::Loading {
        return Vec::new();
    }
    let previous = Some(map.previous).filter(|previous| *previous != MUTABLE);
    [map.generation].into_iter().chain(previous).collect()
}

/// A digest that stands in for the contents of sealed rows.
fn digest(rows: Rows) -> u64 {
    let mut hasher = DefaultHasher::new();
    rows.hash(&mut hasher);
    hasher.finish()
}

fn descriptor(rows: Rows, region: RegionId) -> Descriptor {
    let (state, digest) = match rows.generation {
        MUTABLE => (RegionState::Mutable, 0),
        _ => (RegionState::Sealed, digest(rows)),
    };
    Descriptor {
        region,
        generation: Generation(region.0),
        state,
        medium: 0,
        rows: 0,
        bytes: 4096,
        digest,
    }
}
