//! Commands on tables: create, drop, reset, change settings, and begin a load.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::cache;
use mneme_proto::control::{Change, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::ids::{Generation, NodeId, TableGeneration, TableId};
use mneme_proto::map::TableState;
use mneme_proto::optimizer::Optimizer;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::{Retention, Tightening};
use mneme_proto::schema::{Durability, Initializer, SchemaError, TableKind, TableSpec, TierChoice};
use mneme_proto::table_options::{RowSeed, TableOptions};
use mneme_proto::version::{CLUSTER_VERSION_FIFTH, CLUSTER_VERSION_FOURTH, CLUSTER_VERSION_THIRD};

use crate::limits::{LOADS_OPEN_MAX, TERM_NUMBERS_BITS};
use crate::state::State;
use crate::state::command::{Candidate, Move, Outcome};
use crate::state::even_placement::place_evenly;
use crate::state::moves::SetChanges;
use crate::state::record::{MUTABLE, ReplicaRecord, ShardRecord, TableRecord, Tally};
use crate::state::table_registry::{Creation, name_of};

/// The settings that a dense table's initial rows and their state depend on, and that can be
/// changed. No log entry has those rows, so a recovery or a new copy computes them again (I-10).
fn filled_from(
    id: TableId,
    spec: &TableSpec,
    options: &TableOptions,
) -> Option<(RowSeed, Option<u64>)> {
    let lr = match spec.optimizer {
        Optimizer::Ftrl { lr, .. } => Some(lr.to_bits()),
        _ => None,
    };
    let matters = spec.kind != TableKind::Hashed && spec.init != Initializer::Zeros;
    matters.then(|| (options.row_seed_of(id, spec), lr))
}

impl State {
    /// Creates a table, with the creator as its admin. One command both checks and takes the name,
    /// so only one of two concurrent creators succeeds. A retry by that creator gets the table, not
    /// `TableExists`.
    pub(super) fn create_table(
        &mut self,
        creation: Creation,
        mut spec: TableSpec,
        options: TableOptions,
        loading: bool,
        candidates: &[Candidate],
        mut placed: Vec<NodeId>,
    ) -> Result<Outcome, Refusal> {
        if let Some(made) = self.tables.created_by(&creation) {
            let table = self.table(&TableRef::Id(made))?.id;
            return Ok(self.table_outcome(table));
        }
        self.check_optimizer(&spec)?;
        spec.validate()?;
        options.validate()?;
        options.check_meaning(&spec)?;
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
        if self.is_name_taken(&spec) {
            return Err(Refusal::TableExists { table: spec.name });
        }
        let is_admins_restore = options.restoring && creation.creator.is_none();
        let inherited = self.bundles.admit(&spec, is_admins_restore)?;
        if placed.is_empty() && copies == 1 {
            placed = place_evenly(&self.nodes, spec.shards, candidates)?;
        }
        if placed.len() < copies {
            return Err(Refusal::NoNodes);
        }
        if !placed.iter().all(|node| self.node(*node).is_some()) {
            let why = "a node was removed while the table was placed";
            return Err(Refusal::unavailable(why));
        }
        spec.shards = (placed.len() / copies) as u32;
        self.tenants
            .check_max_tables(&spec.tenant, self.tables_of(&spec.tenant))?;
        self.tables.check_limits(&spec)?;

        self.advance();
        let id = self.next_table_id();
        let process = |node: &NodeId| (*node, self.nodes[*node].entry.incarnation);
        let shards = placed
            .chunks_exact(copies)
            .map(|set| ShardRecord::new(set.iter().map(process)))
            .collect();
        let awaited = self.awaited_grants.take(&name_of(&spec), options.restoring);
        let awaited = awaited
            .into_iter()
            .map(|grant| (grant.principal, grant.level));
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
                .chain(inherited)
                .chain(creation.creator.iter().map(|c| (c.clone(), Level::Admin)))
                .collect(),
            options,
            changes: SetChanges::default(),
        };
        self.dropped_erasures.pass_to(&mut record);
        record.count();
        self.nodes.count_replicas(&record, 1);
        self.tables.insert(record, creation);
        self.note(Change::Table(id));
        Ok(self.table_outcome(id))
    }

    /// Frames name a table by its id alone, and a client may outlive its cluster. So the ids of a
    /// term begin at a random point in its lower half, which the cluster's id decides.
    fn next_table_id(&mut self) -> TableId {
        let is_first = self.given.table.0 == self.term << TERM_NUMBERS_BITS;
        if is_first && self.upkeep.version >= CLUSTER_VERSION_THIRD {
            self.given.table.0 +=
                self.cluster.unwrap_or_default().0 % (1 << (TERM_NUMBERS_BITS - 1));
        }
        self.given.table.0 += 1;
        self.given.table
    }

    pub(super) fn table_outcome(&self, table: TableId) -> Outcome {
        Outcome::Table {
            table,
            revision: self.revision,
        }
    }

    /// Undoes a creation whose shards could not be made; its request number may be tried again.
    pub(super) fn abandon_table(&mut self, table: TableId) -> Result<Outcome, Refusal> {
        let may_go = |record: &TableRecord| {
            self.bundles.check_droppable(record).is_ok() && record.state() == TableState::Creating
        };
        if self.tables.get(table).is_some_and(may_go) {
            self.tables.forget_creation(table);
            self.remove_table(table);
        }
        Ok(self.done())
    }

    pub(super) fn drop_table(&mut self, table: &TableRef) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        self.bundles.check_droppable(record)?;
        record.check_unprotected("dropped", false)?;
        self.remove_table(record.id);
        Ok(self.done())
    }

    fn remove_table(&mut self, id: TableId) {
        self.advance();
        self.forget_table(id);
    }

    /// Removes a table at the current revision.
    pub(super) fn forget_table(&mut self, id: TableId) {
        self.note(Change::Dropped(id));
        self.nodes.count_replicas(&self.tables[id], -1);
        self.dropped_erasures.keep(&self.tables[id]);
        self.tables.remove(id);
        self.nodes.forget_removed();
    }

    /// Empties a table by starting a new epoch, which makes nodes recreate the shards and fences
    /// pushes meant for the old rows. A table that is being created is left alone: it is already
    /// empty, and a retried reset must not make its nodes start over. The replica sets of a
    /// replicated table lose their copies on dead nodes, and are filled from `moves`. Rows that
    /// are kept for a rollback outlast further resets, if those mark the table too.
    pub(super) fn reset_table(
        &mut self,
        table: &TableRef,
        moves: &[Move],
        restore_id: u64,
        keeps_rows: bool,
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        record.check_unprotected("emptied", record.options.restoring || restore_id != 0)?;
        record.spec.check_not_quantized()?;
        if record.state() == TableState::Sealed {
            let remedy = "its rows never change; import a new version, or drop it";
            return Err(record.wrong_state(remedy));
        }
        record.check_in_memory()?;
        let mut shards = 0..record.shards.len();
        if restore_id != 0 && shards.any(|shard| self.lacks_kept_rows(record, shard)) {
            return Err(record.wrong_state(
                "dead nodes have its earlier rows: start the nodes that `mneme status` names, or \
                 give those rows up with `mneme table reset`",
            ));
        }
        let id = record.id;
        let mark = |record: &mut TableRecord| {
            if restore_id != 0 {
                (record.options.restoring, record.options.restore_id) = (true, restore_id);
            } else {
                record.options.kept = None;
            }
        };
        if record.state() == TableState::Creating {
            if restore_id != 0 || record.options.kept.is_some() {
                self.advance();
                self.reshape(id, mark);
            }
            return Ok(self.table_outcome(id));
        }
        let all = (0..record.shards.len()).filter(|_| record.is_replicated());
        let sets = record.refilled(all, moves, &self.nodes);
        self.advance();
        let is_noted = self.upkeep.version >= CLUSTER_VERSION_FIFTH;
        let revision = self.revision.0;
        self.reshape(id, |record| {
            if keeps_rows && record.state() == TableState::Mutable && !record.options.restoring {
                record.options.kept = Some(record.rows_to_keep().into());
            }
            record.reset(sets);
            if is_noted {
                let options = &mut record.options;
                options.reset_at = revision.max(options.reset_at + 1);
                if options.restoring {
                    // The command that has marked the table must not complete it now.
                    options.restore_id = options.reset_at;
                }
            }
            mark(record);
        });
        Ok(self.table_outcome(id))
    }

    /// Changes a table's settings, such as learning rate, limits and durability. The optimizer's
    /// other parameters are fixed once it has one, because rows and state were computed with them.
    pub(super) fn set_table(
        &mut self,
        table: &TableRef,
        options: &[(String, String)],
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        let names_optimizer = options.iter().any(|(name, _)| name == Optimizer::OPTION);
        if names_optimizer {
            self.upkeep
                .check_version(Optimizer::OPTION, CLUSTER_VERSION_THIRD)?;
            if record.state() != TableState::Mutable {
                return Err(record.wrong_state("only a mutable table can be given an optimizer"));
            }
            // During a restore, the ages appended to rows could be mistaken for optimizer state.
            if record.options.restoring && record.options.retention.keeps_usage() {
                return Err(Refusal::half_restored(&record.spec));
            }
        }
        let first = |is_new: fn(&(String, String)) -> bool| options.iter().find(|o| is_new(o));
        if let Some((name, _)) = first(TableOptions::is_of_fourth_version) {
            self.upkeep.check_version(name, CLUSTER_VERSION_FOURTH)?;
        }
        if let Some((name, _)) = first(TableOptions::is_of_fifth_version) {
            self.upkeep.check_version(name, CLUSTER_VERSION_FIFTH)?;
        }
        let mut spec = record.spec.with_optimizer_of(options)?;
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
                Optimizer::OPTION => {}
                // A table without a mark passes, so that the request can be repeated.
                TableOptions::IF_RESTORE_ID => {
                    if record.options.restoring && value.parse() != Ok(record.options.restore_id) {
                        return Err(Refusal::taken_over(&record.spec));
                    }
                }
                "rdma_reads" => spec.rdma_reads = flag()?,
                _ if spec.limits.set(name, value)? || settings.set(name, value)? => {}
                _ => {
                    spec.optimizer.set(name, value)?;
                    if name != "lr" && !names_optimizer {
                        let why =
                            "it cannot change after the table is created; only lr can be changed";
                        return Err(SchemaError::new(name, why).into());
                    }
                }
            }
        }
        self.check_optimizer(&spec)?;
        spec.validate()?;
        settings.validate()?;
        settings.check_meaning(&spec)?;
        cache::validate(&spec, &settings)?;
        settings.check_disk_tier(record.takes_pushes())?;
        record.follow_retention(&spec, &mut settings, is_confirmed)?;
        let is_strict = |own: &TableOptions| own.protected && !own.protected_from_drop;
        if is_strict(&record.options)
            && !is_strict(&settings)
            && !is_confirmed
            && !record.takes_pushes()
        {
            self.bundles.check_unprotectable(record)?;
        }
        let before = filled_from(record.id, &record.spec, &record.options);
        if before != filled_from(record.id, &spec, &settings)
            && self.upkeep.version >= CLUSTER_VERSION_FOURTH
        {
            settings.filled_from = settings.filled_from.or(before);
        }
        // A move's new copy is made for one durability, tier and state, so a change ends moves.
        let ends_moves = spec.durability != record.spec.durability
            || spec.state_bytes() != record.spec.state_bytes()
            || settings.tier_of(&spec) != record.tier()
            || settings.copies() != record.options.copies();
        let is_relocated = regions_from != record.changes.regions_from;
        if spec != record.spec || settings != record.options || is_relocated {
            let id = record.id;
            if !settings.restoring {
                // Forget the backup's grants: the table received them when it was created.
                self.awaited_grants.remove(&name_of(&spec));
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

    /// Refuses a rule that older nodes would run wrongly.
    fn check_optimizer(&self, spec: &TableSpec) -> Result<(), Refusal> {
        if spec.optimizer.catches_up() {
            (self.upkeep).check_version("step=catch_up", CLUSTER_VERSION_FOURTH)
        } else {
            Ok(())
        }
    }

    pub(super) fn release_previous(&mut self, table: &TableRef) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        if record.previous != MUTABLE {
            record.check_unprotected("left without its previous version", true)?;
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
            return Err(record.wrong_state("try again when its nodes have made its shards"));
        }
        Ok(self.open_load(record.id, stand_ins))
    }

    pub(super) fn open_load(&mut self, id: TableId, stand_ins: &[Move]) -> Outcome {
        let revision = self.advance();
        let record = &mut self.tables[id];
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
        Outcome::Load {
            table: id,
            generation,
            revision,
        }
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
        let remedy = format!(
            "only sealed rows can be on disk: run `mneme table set {name} --tier auto` first"
        );
        Err(Refusal::table_state(&self.spec.name, "on disk", remedy))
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

    /// Makes the table mutable and empty, with `sets` as the replicas of their shards.
    fn reset(&mut self, sets: BTreeMap<usize, Vec<ReplicaRecord>>) {
        for (index, set) in sets {
            self.shards[index].replicas = set;
        }
        self.made = false;
        self.loading = false;
        self.generation = MUTABLE;
        self.previous = MUTABLE;
        self.loads.clear();
        self.options.replaced = None;
        self.options.filled_from = None;
        self.changes.removed.clear();
        self.shards.iter_mut().for_each(ShardRecord::begin);
    }
}
