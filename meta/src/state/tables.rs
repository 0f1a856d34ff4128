//! Commands on tables: create, drop, reset, change settings, and begin a load.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::cache;
use mneme_proto::control::{Change, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::ids::{Generation, NodeId, TableGeneration, TableId};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::{Retention, Tightening};
use mneme_proto::schema::{Durability, SchemaError, TableSpec, TierChoice};
use mneme_proto::table_options::TableOptions;

use crate::limits::{CREATES_KEPT, LOADS_OPEN_MAX, SHARDS_TOTAL_MAX, TABLES_MAX};
use crate::state::command::{Candidate, Move, Outcome};
use crate::state::even_placement::{NodeLoad, place, shards_default};
use crate::state::moves::SetChanges;
use crate::state::record::{MUTABLE, ShardRecord, TableRecord, Tally};
use crate::state::{Creation, State};

impl State {
    /// Creates a table, with the creator as its admin. One command both checks and takes the name,
    /// so only one of two concurrent creators succeeds. A retry by that creator gets the table, not
    /// `TableExists`.
    pub(super) fn create_table(
        &mut self,
        creator: Option<String>,
        request: u64,
        (mut spec, options): (TableSpec, TableOptions),
        loading: bool,
        candidates: &[Candidate],
        mut placed: Vec<NodeId>,
    ) -> Result<Outcome, Refusal> {
        let made = |c: &&Creation| c.request == request && c.creator == creator;
        if let Some(made) = self.creates.iter().rev().find(made) {
            let table = self.table(&TableRef::Id(made.table))?.id;
            return Ok(self.table_outcome(table));
        }
        spec.validate()?;
        options.validate()?;
        cache::validate(&spec, &options)?;
        options.check_disk_tier(!loading)?;
        if loading && options.cache_layout.is_some() {
            return Err(cache::not_for_caches("a sealed version", &spec.full_name()));
        }
        if !loading {
            spec.check_not_quantized()?;
        }
        options.retention.validate(&spec)?;
        let copies = options.copies() as usize;
        let name = (spec.tenant.clone(), spec.name.clone());
        if self.names.contains_key(&name) {
            return Err(Refusal::TableExists { table: spec.name });
        }
        if placed.is_empty() && copies == 1 {
            placed = self.place_evenly(spec.shards, candidates)?;
        }
        if placed.len() < copies {
            return Err(Refusal::NoNodes);
        }
        if !placed.iter().all(|node| self.nodes.contains_key(node)) {
            let why = "a node was removed while the table was placed";
            return Err(Refusal::unavailable(why));
        }
        spec.shards = (placed.len() / copies) as u32;
        self.check_room(&spec)?;

        self.advance();
        self.given.table.0 += 1;
        let id = self.given.table;
        let mut take = |node: &NodeId| {
            let record = self.nodes.get_mut(node).expect("it is a candidate");
            record.shards += 1;
            (*node, record.entry.incarnation)
        };
        let shards = placed
            .chunks_exact(copies)
            .map(|set| ShardRecord::new(set.iter().map(&mut take)))
            .collect();
        let awaited = self.take_awaited_grants(&name, options.restoring);
        let awaited = awaited
            .into_iter()
            .map(|grant| (grant.principal, grant.level));
        self.names.insert(name, id);
        let mut record = TableRecord {
            id,
            spec,
            made: false,
            loading,
            generation: MUTABLE,
            previous: MUTABLE,
            allocated: MUTABLE,
            loads: BTreeSet::new(),
            shards,
            tally: Tally::default(),
            grants: awaited
                .chain(creator.iter().map(|c| (c.clone(), Level::Admin)))
                .collect(),
            options,
            changes: SetChanges::default(),
        };
        record.count();
        self.tables.insert(id, record.into());
        self.remember_creation(creator, request, id);
        self.note(Change::Table(id));
        Ok(self.table_outcome(id))
    }

    /// Keeps a creation, so that a repeat of its request is answered with the same table.
    fn remember_creation(&mut self, creator: Option<String>, request: u64, table: TableId) {
        if self.creates.len() == CREATES_KEPT {
            self.creates.pop_front();
        }
        self.creates.push_back(Creation {
            creator,
            request,
            table,
        });
    }

    /// Spreads shards over the candidates that are registered and not dead.
    fn place_evenly(&self, shards: u32, candidates: &[Candidate]) -> Result<Vec<NodeId>, Refusal> {
        let living = |candidate: &Candidate| {
            let record = self.nodes.get(&candidate.node)?;
            let place = NodeLoad {
                domain: &record.entry.domain,
                held: record.shards,
                free_bytes: candidate.free_bytes,
            };
            (!record.entry.dead).then_some((record.entry.node, place))
        };
        let nodes: BTreeMap<_, _> = candidates.iter().filter_map(living).collect();
        match (nodes.len(), shards) {
            (0, _) => Err(Refusal::NoNodes),
            (count, 0) => Ok(place(shards_default(count), &nodes)),
            _ => Ok(place(shards, &nodes)),
        }
    }

    fn check_room(&self, spec: &TableSpec) -> Result<(), Refusal> {
        self.check_max_tables(&spec.tenant)?;
        let shards: usize = self.tables.values().map(|t| t.shards.len()).sum();
        let limits = [
            ("tables", 1, self.tables.len(), TABLES_MAX),
            (
                "shards of all tables",
                spec.shards as usize,
                shards,
                SHARDS_TOTAL_MAX,
            ),
        ];
        for (what, asked, used, limit) in limits {
            if used + asked > limit {
                return Err(Refusal::Limit {
                    what: what.into(),
                    asked: asked as u64,
                    used: used as u64,
                    limit: limit as u64,
                });
            }
        }
        Ok(())
    }

    fn table_outcome(&self, table: TableId) -> Outcome {
        Outcome::Table {
            table,
            revision: self.revision,
        }
    }

    /// Undoes a creation whose shards could not be made; its request number may be tried again.
    pub(super) fn abandon_table(&mut self, table: TableId) -> Result<Outcome, Refusal> {
        let record = self.tables.get(&table);
        if record.is_some_and(|t| t.state() == TableState::Creating) {
            self.creates.retain(|made| made.table != table);
            self.remove_table(table);
        }
        Ok(self.done())
    }

    pub(super) fn drop_table(&mut self, table: &TableRef) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        record.check_unprotected("dropped")?;
        self.remove_table(record.id);
        Ok(self.done())
    }

    fn remove_table(&mut self, id: TableId) {
        self.advance();
        self.note(Change::Dropped(id));
        if let Some(table) = self.tables.remove(&id) {
            for replica in table.replicas() {
                if let Some(node) = self.nodes.get_mut(&replica.node) {
                    node.shards -= 1;
                }
            }
            let spec = &table.spec;
            self.names.remove(&(spec.tenant.clone(), spec.name.clone()));
        }
        self.forget_removed();
    }

    /// Empties a table by starting a new epoch, which makes nodes recreate the shards and fences
    /// pushes meant for the old rows. A table that is being created is left alone: it is already
    /// empty, and a retried reset must not make its nodes start over. The replica sets of a
    /// replicated table lose their copies on dead nodes, and are filled from `moves`.
    pub(super) fn reset_table(
        &mut self,
        table: &TableRef,
        moves: &[Move],
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        record.check_unprotected("emptied")?;
        record.spec.check_not_quantized()?;
        if record.state() == TableState::Sealed {
            return Err(Refusal::table_state(
                record.spec.name.clone(),
                TableState::Sealed.word(),
                "its rows never change; import a new version, or drop it",
            ));
        }
        record.check_in_memory()?;
        let id = record.id;
        if record.state() == TableState::Creating {
            return Ok(self.table_outcome(id));
        }
        let all = (0..record.shards.len()).filter(|_| record.is_replicated());
        let sets = self.refilled(record, all, moves);
        self.advance();
        self.reshape(id, |record| {
            for (index, set) in sets {
                record.shards[index].replicas = set;
            }
            record.made = false;
            record.loading = false;
            record.generation = MUTABLE;
            record.previous = MUTABLE;
            record.loads.clear();
            record.options.replaced = None;
            record.changes.removed.clear();
            record.shards.iter_mut().for_each(ShardRecord::begin);
        });
        Ok(self.table_outcome(id))
    }

    /// Changes a table's settings, such as learning rate, limits and durability. The optimizer's
    /// other parameters are fixed, because the rows and their state were computed with them.
    pub(super) fn set_table(
        &mut self,
        table: &TableRef,
        options: &[(String, String)],
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        let mut spec = record.spec.clone();
        let mut settings = record.options.clone();
        let mut regions_from = record.changes.regions_from;
        let mut is_confirmed = false;
        for (name, value) in options {
            let flag = || mneme_proto::words::parse(name, &value.to_lowercase(), &[true, false]);
            match name.as_str() {
                Durability::OPTION => spec.durability = value.parse()?,
                TableOptions::TIER => settings.set_tier(&mut spec, value.parse()?),
                TableOptions::RELOCATE => {
                    regions_from = Generation(u64::from(flag()?) * (self.given.generation.0 + 1));
                }
                Retention::YES => is_confirmed = flag()?,
                "rdma_reads" => spec.rdma_reads = flag()?,
                _ if spec.limits.set(name, value)? || settings.set(name, value)? => {}
                _ => {
                    spec.optimizer.set(name, value)?;
                    if name != "lr" {
                        let why = "it is fixed since the table was made; only lr can be changed";
                        return Err(SchemaError::new(name, why).into());
                    }
                }
            }
        }
        spec.validate()?;
        settings.validate()?;
        cache::validate(&spec, &settings)?;
        settings.check_disk_tier(record.takes_pushes())?;
        record.follow_retention(&spec, &mut settings, is_confirmed)?;
        // A move's new copy is made for one durability and tier, so a change of these ends moves.
        let ends_moves = (spec.durability, settings.tier_of(&spec), settings.copies())
            != (
                record.spec.durability,
                record.tier(),
                record.options.copies(),
            );
        let is_relocated = regions_from != record.changes.regions_from;
        if spec != record.spec || settings != record.options || is_relocated {
            let id = record.id;
            if !settings.restoring {
                // Forget the backup's grants: the table received them when it was created.
                (self.awaited_grants).remove(&(spec.tenant.clone(), spec.name.clone()));
            }
            self.advance();
            self.reshape(id, |record| {
                record.spec = spec;
                record.options = settings;
                record.changes.regions_from = regions_from;
                if ends_moves {
                    record.end_moves();
                }
            });
        }
        Ok(self.done())
    }

    pub(super) fn release_previous(&mut self, table: &TableRef) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        if record.previous != MUTABLE {
            record.check_unprotected("left without its previous version")?;
            let id = record.id;
            self.advance();
            self.reshape(id, TableRecord::forget_previous);
        }
        Ok(self.done())
    }

    /// Opens a load under a table generation that was never used before (I-6). A loader that died
    /// leaves its load open, so the oldest load is dropped when too many are open.
    pub(super) fn begin_load(
        &mut self,
        table: &TableRef,
        stand_ins: &[Move],
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        record.check_not_cache("a sealed version")?;
        record.check_replaceable()?;
        if record.state() == TableState::Creating {
            return Err(Refusal::table_state(
                record.spec.name.clone(),
                TableState::Creating.word(),
                "try again when its nodes have made its shards",
            ));
        }
        let id = record.id;
        let revision = self.advance();
        let record = self.tables.get_mut(&id).expect("it was found above");
        let oldest = record.loads.first().copied();
        let oldest = oldest.filter(|_| record.loads.len() == LOADS_OPEN_MAX);
        if let Some(oldest) = oldest {
            record.forget_load(oldest);
        }
        let generation = TableGeneration(record.allocated.0 + 1);
        record.allocated = generation;
        record.loads.insert(generation);
        if oldest.is_some() {
            self.note(Change::Table(id));
        }
        self.add_stand_ins(id, stand_ins);
        self.leave_out_sick_copies(id);
        Ok(Outcome::Load {
            table: id,
            generation,
            revision,
        })
    }
}

impl TableRecord {
    /// The table's tier, which may be the disk.
    pub(crate) const fn tier(&self) -> TierChoice {
        self.options.tier_of(&self.spec)
    }

    /// Refuses to make a table of the disk tier mutable.
    pub(super) fn check_in_memory(&self) -> Result<(), Refusal> {
        if !self.options.on_disk {
            return Ok(());
        }
        let name = self.spec.full_name();
        Err(Refusal::table_state(
            self.spec.name.clone(),
            "on disk",
            format!(
                "only sealed rows can be; for mutable ones run `mneme table set {name} --tier auto`"
            ),
        ))
    }

    /// Validates new settings for admission, expiry and eviction, and records in `settings` whether
    /// row ages restart. A change that may remove rows needs `is_confirmed`, which a client sets by
    /// itself if it finds that no row would be removed.
    fn follow_retention(
        &self,
        spec: &TableSpec,
        settings: &mut TableOptions,
        is_confirmed: bool,
    ) -> Result<(), SchemaError> {
        let before = &self.options.retention;
        let after = &settings.retention;
        after.validate(spec)?;
        let may_remove = Tightening::of((&self.spec, before), (spec, after)).is_some();
        let begins_ttl = after.ttl_ms.is_some() && before.ttl_ms.is_none();
        if (may_remove || begins_ttl) && self.options.protected && settings.protected {
            let why = "it may remove rows, and the table is protected: set --no-protect first";
            return Err(SchemaError::new("the change", why));
        }
        if may_remove && !is_confirmed {
            let why = "it may remove rows: confirm it with --yes, which clients after 0.2.0 have";
            return Err(SchemaError::new("the change", why));
        }
        settings.age_resets += u32::from(after.restarts_ages(before));
        Ok(())
    }
}
