//! Publishing: one command flips tables to sealed generations, whole or not at all (I-8). A
//! *stand-in* is a replica that receives a load in place of a copy on a dead node.
//!
//! Every copy of a shard must hold the generation with the same digest. A copy of a replicated
//! table is excused from that if it is gone or its node was away, and is then removed from its set.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::control::{SealedReplica, SealedVersion, TableRef, TableVersions};
use mneme_proto::ids::{NodeId, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::RegionState;
use mneme_proto::publish::{Source, Switch, VersionNote, check_published};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_proto::table_options::ReplacedTable;
use mneme_proto::version::CLUSTER_VERSION_FIFTH;

use crate::limits::TABLE_SOURCES_KEPT;
use crate::state::State;
use crate::state::command::Outcome;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{Contents, MUTABLE, ReplicaRecord, ShardRecord, TableRecord};
use crate::state::report::check_region;

type Named = BTreeMap<(ShardIndex, NodeId), SealedReplica>;

/// A version that has passed all checks.
struct Checked {
    table: TableId,
    generation: TableGeneration,
    /// The table's spec once the version is published.
    spec: TableSpec,
    named: Named,
}

impl State {
    /// Checks every replica and then switches the table to `generation`, so a refusal changes
    /// nothing. Publishing the current generation again succeeds without effect. Publishing the
    /// previous generation rolls back.
    pub(super) fn publish(
        &mut self,
        table: TableId,
        generation: TableGeneration,
        replicas: Vec<SealedReplica>,
        keep_mutable: bool,
        now_ms: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let checked = self.check_publish(table, generation, replicas, false)?;
        Ok(self.flip_all(Vec::from_iter(checked), keep_mutable, now_ms))
    }

    /// As [`State::publish`] for several tables, all or none. Each must have the expected version,
    /// or its new one already.
    pub(super) fn publish_all(
        &mut self,
        switches: Vec<Switch>,
        now_ms: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let mut seen = BTreeSet::new();
        let mut checked = Vec::new();
        for switch in switches {
            let record = self.table(&TableRef::Id(switch.table))?;
            if !seen.insert(switch.table) {
                let name = record.spec.full_name();
                return Err(Refusal::malformed(format!("table '{name}' is named twice")));
            }
            if switch.to == MUTABLE || record.generation != switch.to {
                for known in &switch.erasures {
                    if let Ok(now) = self.table(&TableRef::Id(known.table)) {
                        known.check(&now.spec, &now.options)?;
                    }
                }
                check_published(&record.spec, record.generation, switch.from)?;
                let new = self.check_publish(switch.table, switch.to, switch.replicas, false)?;
                checked.extend(new);
            }
        }
        Ok(self.flip_all(checked, true, now_ms))
    }

    /// Puts a load in the place of the published version, whose age it takes over. The previous
    /// version stays.
    pub(super) fn replace_published(&mut self, id: TableId, switch: Switch) -> Result<(), Refusal> {
        let record = self.table(&TableRef::Id(id))?;
        if record.generation == switch.to {
            return Ok(());
        }
        check_published(&record.spec, record.generation, switch.from)?;
        if !record.loads.contains(&switch.to) {
            return Err(record.given_up(switch.to));
        }
        if let Some(checked) = self.check_publish(id, switch.to, switch.replicas, true)? {
            self.advance();
            self.reshape(id, |record| {
                record.pass_notes(switch.from, switch.to);
                record.spec = checked.spec;
                record.flip(switch.to, record.previous, checked.named);
            });
        }
        Ok(())
    }

    /// Puts a load in the place of the previous version, whose age it takes over.
    pub(super) fn replace_previous(&mut self, id: TableId, switch: Switch) -> Result<(), Refusal> {
        let record = self.table(&TableRef::Id(id))?;
        let what = || {
            format!(
                "the previous version of table '{}'",
                record.spec.full_name()
            )
        };
        if record.previous == switch.to && switch.to != MUTABLE {
            return Ok(());
        } else if record.previous != switch.from || switch.from == MUTABLE {
            let why = format!("it is no longer version {}", switch.from);
            return Err(Refusal::conflict(what(), why));
        } else if !record.loads.contains(&switch.to) {
            return Err(record.given_up(switch.to));
        }
        let Some(checked) = self.check_publish(id, switch.to, switch.replicas, true)? else {
            return Ok(());
        };
        let is_served = |&(shard, node): &(ShardIndex, NodeId)| {
            let copy = record.replica_set(shard).and_then(|set| set.replica(node));
            copy.is_some_and(|copy| !copy.stand_in && !copy.gone)
        };
        if !checked.named.keys().all(is_served) {
            return Err(Refusal::conflict(what(), "the table has lost a copy"));
        }
        self.advance();
        self.reshape(id, |record| {
            record.pass_notes(switch.from, switch.to);
            record.forget_previous();
            record.forget_load(switch.to);
            record.previous = switch.to;
            for ((shard, node), sealed) in checked.named {
                let copy = record.shards[shard.0 as usize].replica_mut(node);
                let copy = copy.expect("check_named found every named replica");
                let contents = Contents::reported(sealed.region.digest, sealed.region);
                copy.contents.insert(switch.to, contents);
            }
        });
        Ok(())
    }

    /// Returns `None` if the version is published already.
    fn check_publish(
        &self,
        table: TableId,
        generation: TableGeneration,
        replicas: Vec<SealedReplica>,
        is_erasure: bool,
    ) -> Result<Option<Checked>, Refusal> {
        let mut named = by_replica(replicas)?;
        let record = self.table(&TableRef::Id(table))?;
        record.check_publishable(generation)?;
        record.update_named(generation, &mut named);
        if self.upkeep.has_second_version() {
            record.follow_relocations(generation, &mut named);
        }
        for ((_, node), replica) in &named {
            let node = self.check_incarnation(*node, replica.incarnation)?;
            check_region(node, &replica.region, self.given.generation.0)?;
        }
        record.check_named(generation, &named, &self.nodes)?;
        if record.generation == generation {
            return Ok(None);
        }
        if !is_erasure {
            record.check_replaceable()?;
            if record.options.erasure_loads.contains(&generation) {
                return Err(record.wrong_state(&format!(
                    "its staged version {generation} belongs to an erasure: wait for that, or run \
                     it again if it was killed"
                )));
            }
        }
        let note = record.options.version_notes.get(&generation);
        if let Some(base) = note.and_then(|note| note.base) {
            check_published(&record.spec, record.generation, base)?;
        }
        Ok(Some(Checked {
            table,
            generation,
            spec: record.spec_of_version(&named)?,
            named,
        }))
    }

    fn flip_all(&mut self, all: Vec<Checked>, keep_mutable: bool, now_ms: Option<u64>) -> Outcome {
        if !all.is_empty() {
            self.advance();
        }
        let notes_mark = self.upkeep.version >= CLUSTER_VERSION_FIFTH;
        for checked in all {
            self.reshape(checked.table, |record| {
                if keep_mutable && record.takes_pushes() && record.made {
                    let kind = record.spec.kind;
                    let was_marked = notes_mark && record.options.restoring;
                    record.options.replaced = Some(ReplacedTable { kind, was_marked });
                }
                // A rollback keeps the version's time, so that its age stays true.
                if record.loads.contains(&checked.generation) {
                    let notes = &mut record.options.version_notes;
                    notes.entry(checked.generation).or_default().published_ms = now_ms;
                }
                record.spec = checked.spec;
                record.flip(checked.generation, record.generation, checked.named);
            });
        }
        self.done()
    }

    pub(super) fn note_version(
        &mut self,
        table: TableId,
        generation: TableGeneration,
        note: VersionNote,
        sources: Vec<Source>,
    ) -> Result<Outcome, Refusal> {
        let record = self.table(&TableRef::Id(table))?;
        if !record.loads.contains(&generation) {
            return Err(record.given_up(generation));
        }
        self.advance();
        self.reshape(table, |record| {
            record.options.version_notes.insert(generation, note);
            // The sources of earlier versions stay, because a merge or a rollback keeps their rows.
            let all = &mut record.options.sources;
            for source in sources {
                all.retain(|own| *own != source);
                all.push(source);
                all.drain(..all.len().saturating_sub(TABLE_SOURCES_KEPT));
            }
        });
        Ok(self.done())
    }

    /// A table's published generation, and its previous and staged ones that are complete.
    #[must_use]
    pub fn versions(&self, table: &TableRecord) -> TableVersions {
        let version = |generation: &TableGeneration| table.version(*generation, &self.nodes);
        let previous = Some(&table.previous).filter(|previous| **previous != MUTABLE);
        TableVersions {
            table: table.id,
            published: table.generation,
            previous: previous.and_then(version),
            staged: table.loads.iter().filter_map(version).collect(),
        }
    }
}

fn by_replica(replicas: Vec<SealedReplica>) -> Result<Named, Refusal> {
    let mut named = Named::new();
    for replica in replicas {
        let key = (replica.shard, replica.node);
        if named.insert(key, replica).is_some() {
            let (shard, node) = key;
            return Err(Refusal::malformed(format!(
                "shard {shard} on node {node} is named twice"
            )));
        }
    }
    Ok(named)
}

impl TableRecord {
    /// Updates `named`, a publish request's list of sealed copies, for a replicated table. Drops
    /// copies that were removed or whose node restarted since the seal, and unneeded stand-ins.
    /// Adds copies whose node was away during the load but has returned with the generation.
    fn update_named(&self, generation: TableGeneration, named: &mut Named) {
        if !self.is_replicated() {
            return;
        }
        let copy = |index: ShardIndex, node| self.replica_set(index)?.replica(node);
        named.retain(|&(index, node), sealed| {
            copy(index, node).is_some_and(|copy| copy.incarnation == sealed.incarnation)
        });
        for (shard, index) in self.shards.iter().zip(0..) {
            let key = |copy: &ReplicaRecord| (ShardIndex(index), copy.node);
            let was_away = |copy: &&ReplicaRecord| generation <= copy.loads_missed && !copy.gone;
            for copy in shard.members().filter(was_away) {
                if let Some(sealed) = copy.sealed(ShardIndex(index), generation) {
                    named.entry(key(copy)).or_insert(sealed);
                }
            }
            if let Some(stand_in) = shard.replicas.iter().find(|copy| copy.stand_in)
                && shard.members().any(|copy| named.contains_key(&key(copy)))
            {
                named.remove(&key(stand_in));
            }
        }
    }

    /// Replaces the regions in `named` by those that the same rows have moved to since. Directly
    /// after a publish, nodes may be moving the version that a rollback names to their disks.
    fn follow_relocations(&self, generation: TableGeneration, named: &mut Named) {
        if self.loads.contains(&generation) {
            return;
        }
        for (&(shard, node), sealed) in named {
            let copy = self.replica_set(shard).and_then(|set| set.replica(node));
            if let Some(now) = copy.and_then(|copy| copy.region(generation))
                && now.digest == sealed.region.digest
                && now.generation > sealed.region.generation
            {
                sealed.region = now.clone();
            }
        }
    }

    fn check_publishable(&self, generation: TableGeneration) -> Result<(), Refusal> {
        let known = self.loads.contains(&generation)
            || generation == self.generation
            || generation == self.previous;
        if generation != MUTABLE && known {
            Ok(())
        } else {
            Err(self.given_up(generation))
        }
    }

    fn given_up(&self, generation: TableGeneration) -> Refusal {
        let name = self.spec.full_name();
        let what = format!("generation {generation} of table '{name}'");
        Refusal::conflict(what, "its load was given up; load it again")
    }

    /// Makes the version `to` of an erasure count as the version `from` that it replaces.
    fn pass_notes(&mut self, from: TableGeneration, to: TableGeneration) {
        // Erasures mark their loads from cluster version 6 on, which this note needs too.
        if self.options.erasure_loads.contains(&to) {
            let first = self.options.first_number(from);
            self.options.erased_from.insert(to, first);
        }
        let notes = &mut self.options.version_notes;
        let published_ms = notes.get(&from).and_then(|note| note.published_ms);
        notes.entry(to).or_default().published_ms = published_ms;
        // A staged version that may replace the old one may replace its successor.
        for base in notes.values_mut().filter_map(|note| note.base.as_mut()) {
            if *base == from {
                *base = to;
            }
        }
    }

    /// Keeps only the notes that say something about a version that the table has.
    pub(super) fn forget_notes_of_ended_versions(&mut self) {
        (self.options.erasure_loads).retain(|load| self.loads.contains(load));
        let served = [self.generation, self.previous];
        (self.options.erased_from)
            .retain(|version, _| served.contains(version) || self.loads.contains(version));
        self.options.version_notes.retain(|version, note| {
            let is_loaded = self.loads.contains(version);
            note.base = note.base.filter(|_| is_loaded);
            let is_kept = is_loaded || served.contains(version);
            is_kept && *note != VersionNote::default()
        });
    }

    /// The table's spec once this version is published: a dense table takes its row count from the
    /// version's shards. The rows of an Engram table are fixed by its geometry, which nodes check.
    fn spec_of_version(&self, named: &Named) -> Result<TableSpec, Refusal> {
        let mut spec = self.spec.clone();
        if spec.kind == TableKind::Hashed || spec.engram.is_some() {
            return Ok(spec);
        }
        let by_shard: BTreeMap<_, _> = named.values().map(|r| (r.shard, r.region.rows)).collect();
        let rows = by_shard.into_values().fold(0, u64::saturating_add);
        spec.kind = TableKind::Dense { rows };
        spec.validate()?;
        let layout = spec.dense_layout().expect("the table is dense");
        for replica in named.values() {
            let found = replica.region.rows;
            let wanted = layout.rows_of_shard(replica.shard.0);
            if found != wanted {
                return Err(Refusal::Shape {
                    what: format!("shard {} of a version of {rows} rows", replica.shard),
                    found: format!("{found} rows"),
                    wanted: format!("{wanted} rows"),
                });
            }
        }
        Ok(spec)
    }

    /// Publishes `generation`, and keeps `previous` for a rollback.
    fn flip(&mut self, generation: TableGeneration, previous: TableGeneration, named: Named) {
        for (shard, index) in self.shards.iter_mut().zip(0..) {
            let is_named = |r: &ReplicaRecord| named.contains_key(&(ShardIndex(index), r.node));
            if shard.has_several_copies() && !shard.members().all(is_named) {
                shard.epoch.0 += 1;
                if !shard.primary().is_some_and(is_named) {
                    shard.vacancy.get_or_insert_default();
                }
            }
            shard.replicas.retain(is_named);
            if let [only] = &mut shard.replicas[..]
                && only.stand_in
            {
                only.stand_in = false;
                shard.epoch.0 += 1;
            }
        }
        let took_pushes = self.takes_pushes();
        self.changes.removed.clear();
        let whole = self.generation != MUTABLE && !self.shards.iter().any(ShardRecord::is_lost);
        self.previous = if whole { previous } else { MUTABLE };
        self.generation = generation;
        self.loading = false;
        self.loads.remove(&generation);
        let previous = self.previous;
        let loads = self.loads.clone();
        for ((shard, node), sealed) in named {
            let shard = &mut self.shards[shard.0 as usize];
            let replica = shard
                .replica_mut(node)
                .expect("check_named found every named replica");
            if took_pushes {
                replica.lacks_mutable = replica.gone;
            }
            let has_previous = !std::mem::take(&mut replica.gone) && previous != MUTABLE;
            replica.failed = None;
            replica
                .contents
                .retain(|held, _| loads.contains(held) || (*held == previous && has_previous));
            let contents = Contents::reported(sealed.region.digest, sealed.region);
            replica.contents.insert(generation, contents);
        }
    }

    /// The replicas of a generation, as `Publish` lists them. `None` if any has not been reported.
    fn version(&self, generation: TableGeneration, nodes: &NodeRegistry) -> Option<SealedVersion> {
        let mut replicas = Vec::new();
        for (shard, index) in self.shards.iter().zip(0..) {
            let holds = |replica: &ReplicaRecord| replica.region(generation).is_some();
            for replica in self.holders(shard, generation, nodes, holds) {
                replicas.push(replica.sealed(ShardIndex(index), generation)?);
            }
        }
        Some(SealedVersion {
            generation,
            replicas,
        })
    }

    /// Returns the shard's replicas that must hold `generation` for a publish, at least one. That
    /// is the stand-in if it `holds` the generation and is needed, or else all copies not excused.
    fn holders<'a>(
        &self,
        shard: &'a ShardRecord,
        generation: TableGeneration,
        nodes: &NodeRegistry,
        holds: impl Fn(&ReplicaRecord) -> bool,
    ) -> Vec<&'a ReplicaRecord> {
        let is_held = shard.members().any(&holds);
        if let Some(stand_in) = shard.replicas.iter().find(|r| r.stand_in && holds(r))
            && !(is_held && self.is_replicated())
        {
            return vec![stand_in];
        }
        let may_lack =
            |r: &ReplicaRecord| generation <= r.loads_missed || generation == self.previous;
        let is_excused = |r: &ReplicaRecord| {
            !nodes.is_live(r) || may_lack(r) && !r.contents.contains_key(&generation)
        };
        let must_hold = |r: &&ReplicaRecord| !is_held || holds(r) || !is_excused(r);
        shard.members().filter(must_hold).collect()
    }

    /// Checks that `named` lists exactly the replicas that must hold the generation, that those of
    /// one shard agree, and that none has changed since it was sealed.
    fn check_named(
        &self,
        generation: TableGeneration,
        named: &Named,
        nodes: &NodeRegistry,
    ) -> Result<(), Refusal> {
        let mut replicas = 0;
        for (shard, index) in self.shards.iter().zip(0..) {
            let of = |replica: &ReplicaRecord| named.get(&(ShardIndex(index), replica.node));
            let mut digest = None;
            for replica in self.holders(shard, generation, nodes, |r| of(r).is_some()) {
                replicas += 1;
                let what = || format!("shard {index} on node {}", replica.node);
                let sealed = of(replica)
                    .ok_or_else(|| Refusal::conflict(what(), "the request omits this copy"))?;
                replica
                    .check_sealed(generation, sealed)
                    .map_err(|why| Refusal::conflict(what(), why))?;
                if *digest.get_or_insert(sealed.region.digest) != sealed.region.digest {
                    let why = "its rows differ from those of another copy: load them again";
                    return Err(Refusal::conflict(what(), why));
                }
            }
        }
        if replicas == named.len() {
            return Ok(());
        }
        let why = format!("{} replicas are named, it has {replicas}", named.len());
        let what = format!("table '{}'", self.spec.full_name());
        Err(Refusal::conflict(what, why))
    }
}

impl ReplicaRecord {
    /// The copy as `Publish` lists it, if its node has reported the generation.
    fn sealed(&self, shard: ShardIndex, generation: TableGeneration) -> Option<SealedReplica> {
        Some(SealedReplica {
            shard,
            node: self.node,
            incarnation: self.incarnation,
            region: self.region(generation)?.clone(),
        })
    }

    /// Checks `named` against what was reported or published for this generation. A region that the
    /// node has not reported yet is accepted as the command describes it. If the node had withdrawn
    /// the region, the load would already have ended.
    fn check_sealed(
        &self,
        generation: TableGeneration,
        named: &SealedReplica,
    ) -> Result<(), String> {
        if named.incarnation != self.incarnation {
            let now = self.incarnation;
            let asked = named.incarnation;
            return Err(format!("its node is in incarnation {now}, not {asked}"));
        }
        if named.region.state != RegionState::Sealed {
            return Err("its region is not sealed".into());
        }
        let Some(known) = self.contents.get(&generation) else {
            return Ok(());
        };
        if known.digest != named.region.digest {
            let found = known.digest;
            let asked = named.region.digest;
            return Err(format!("its digest is {found:016x}, not {asked:016x}"));
        }
        match &known.region {
            Some(region) if region.generation != named.region.generation => {
                let found = region.generation;
                let asked = named.region.generation;
                Err(format!("its region is of generation {found}, not {asked}"))
            }
            Some(region) if region.rows != named.region.rows => {
                let found = region.rows;
                let asked = named.region.rows;
                Err(format!("its region has {found} rows, not {asked}"))
            }
            _ => Ok(()),
        }
    }
}
