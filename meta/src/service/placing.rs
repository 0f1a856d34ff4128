//! Commands that place shards. Which nodes are alive and how full they are is known to the leader
//! alone, so it writes its choice into the command.

use std::collections::BTreeMap;

use mneme_net::Role;
use mneme_proto::cache::{self, CacheGeometry, DISK_BYTES};
use mneme_proto::control::TableRef;
use mneme_proto::health::Sickness;
use mneme_proto::ids::{NodeId, ShardIndex, TableId};
use mneme_proto::map::TableState;
use mneme_proto::readable::bytes;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{SchemaError, TableSpec, TierChoice};
use mneme_proto::table_options::{RowSeed, TableOptions};

use crate::limits::UNSIZED_NODES_MAX;
use crate::placement::{
    Target, check_tier, free_bytes, place_again, place_with, refill, too_few_nodes,
};
use crate::service::access;
use crate::service::answer::{Answer, unexpected};
use crate::service::caller::Caller;
use crate::service::leader::LeaderView;
use crate::service::leases::Leases;
use crate::service::member::{Declined, Member};
use crate::state::State;
use crate::state::command::{Command, Move, Outcome};
use crate::state::record::{ShardRecord, TableRecord};

/// Selects the shards of a table whose replica sets get new copies.
type Choose = fn(&State, &TableRecord) -> Vec<ShardIndex>;

/// Refuses options that would load a table from disk onto a node with too little free memory.
fn check_fits_memory(
    state: &State,
    leases: &Leases,
    table: &TableRecord,
    options: &[(String, String)],
) -> Result<(), SchemaError> {
    let mut tier = table.tier();
    let mut settings = table.options.clone();
    // Invalid options are ignored here; applying the command refuses them.
    for (name, value) in options {
        match name.as_str() {
            TableOptions::TIER => tier = value.parse().unwrap_or(tier),
            _ => drop(settings.set(name, value)),
        }
    }
    let loads_previous = table.options.previous_on_disk && !settings.previous_on_disk;
    if tier == TierChoice::Disk || !(table.options.on_disk || loads_previous) {
        return Ok(());
    }
    let mut needs = BTreeMap::<NodeId, u64>::new();
    for copy in table.shards.iter().flat_map(|set| set.members()) {
        let Some(node) = state.node(copy.node).filter(|_| state.is_live(copy)) else {
            continue;
        };
        let previous = copy
            .region(table.previous)
            .filter(|_| !settings.previous_on_disk);
        let regions = copy.region(table.generation).into_iter().chain(previous);
        let on_disk = regions.filter(|region| node.entry.has_on_disk(region));
        let need = needs.entry(copy.node).or_default();
        *need = on_disk.fold(*need, |sum, region| sum.saturating_add(region.bytes));
        // The refusal omits the free bytes, which would reveal other tenants' usage (I-13).
        let free = leases.free_bytes(node, tier);
        if free.is_some_and(|free| free < *need) {
            let why = format!(
                "the table needs at least {} of memory on node '{}', which has less free: add \
                 memory or nodes, or leave it on disk",
                bytes(*need),
                node.entry.name
            );
            return Err(SchemaError::new(TableOptions::TIER, why));
        }
    }
    Ok(())
}

/// Refuses to load a new version if all live copies of some shard are on hung disks.
pub(super) fn check_loadable(state: &State, table: &TableRef) -> Result<(), Refusal> {
    let table = state.table(table)?;
    let hangs = |node| state.node_registry().sickness(node) == Some(Sickness::DiskHung);
    for (set, index) in table.shards.iter().zip(0..) {
        let live = || set.members().filter(|copy| state.is_live(copy));
        let hung = live()
            .next()
            .filter(|_| live().all(|copy| hangs(copy.node)));
        if let Some(node) = hung.and_then(|copy| state.node(copy.node)) {
            return Err(Refusal::ShardFailed {
                why: "its disk hangs: mend it, or stop the node and try again".into(),
                table: table.spec.full_name(),
                shard: ShardIndex(index),
                node: node.entry.name.clone(),
            });
        }
    }
    Ok(())
}

impl Member {
    pub(super) async fn create_table(
        &self,
        peer: &Caller,
        request: u64,
        mut spec: TableSpec,
        mut options: TableOptions,
        loading: bool,
        expected_rows: Option<u64>,
    ) -> Answer {
        self.check_no_rebuild_pending()?;
        spec.validate().map_err(Refusal::from)?;
        options.validate().map_err(Refusal::from)?;
        cache::validate(&spec, &options).map_err(Refusal::from)?;
        let tier = options.tier_of(&spec);
        options.set_tier(&mut spec, tier);
        if options.padded {
            TableOptions::check_paddable(&spec).map_err(Refusal::from)?;
        }
        let name = (spec.tenant.clone(), spec.name.clone());
        let copies = options.copies();
        options.replaced = None;
        options.kept = None;
        options.was_replicated = false;
        options.version_notes.clear();
        options.filled_from = None;
        (options.erased_ms, options.reset_at, options.restore_id) = (0, 0, 0);
        options.switched_at = 0;
        options.sources.clear();
        options.erasure_loads.clear();
        options.erased_from.clear();
        options.row_seed.get_or_insert(RowSeed::of_new_table(&spec));
        let turn = self.placing.lock().await;
        let placed = self.leader.read(|view| {
            let choose = |targets: &[Target<'_>]| {
                Ok(place_with(&spec, &options, expected_rows, targets)?.concat())
            };
            let placed = match view.place(&spec, &options, choose) {
                // The request is a retry, or it is refused because the name is taken.
                Err(_) if view.state.is_name_taken(&spec) => Vec::new(),
                placed => placed?,
            };
            view.check_creation(&spec, &options, loading, &placed)?;
            Ok::<_, Refusal>(placed)
        })?;
        options.nodes_max = 0;
        let command = Command::CreateTable {
            creator: (peer.role == Role::Client).then(|| peer.recorded().name),
            request,
            spec,
            loading,
            candidates: Vec::new(),
            placed,
            options,
        };
        let written = self.write(command).await;
        drop(turn);
        match written {
            Ok(Outcome::Table { table, .. }) => {
                self.view
                    .read(|state| access::check_made(peer, table, &name, state))?;
                self.until_served(peer, table, true).await
            }
            Ok(other) => Err(unexpected(&other)),
            Err(Declined::Refused(Refusal::NoNodes)) => {
                let why = self.leader.read(|v| v.no_nodes(&name.1, tier, copies));
                Err(why.into())
            }
            Err(declined) => Err(declined),
        }
    }

    /// Moves the copies of a table that is being created from dead nodes to live ones. A replica
    /// set with other copies drops a dead node's copy if no node can replace it.
    pub(super) async fn move_off_dead_nodes(&self, table: TableId) -> Result<(), Declined> {
        let id = TableRef::Id(table);
        let waits = |state: &State| {
            let table = state.table(&id);
            table.map(|table| !state.shards_awaiting_dead_nodes(table).is_empty())
        };
        if !self.view.read(waits)? {
            return Ok(());
        }
        let choose: Choose = State::shards_awaiting_dead_nodes;
        let moves = self.leader.read(|view| view.replacements(&id, choose))?;
        self.write(Command::MoveShards { table, moves }).await?;
        Ok(())
    }
}

impl LeaderView<'_> {
    /// Lets `choose` pick the nodes of a table's shards among those that may take them. A cache
    /// with a disk goes only where its files have room.
    fn place(
        &self,
        spec: &TableSpec,
        options: &TableOptions,
        choose: impl FnOnce(&[Target<'_>]) -> Result<Vec<NodeId>, Refusal>,
    ) -> Result<Vec<NodeId>, Refusal> {
        let Self { state, leases, now } = *self;
        let mut targets = leases.targets(state, options.tier_of(spec), now);
        let cache = CacheGeometry::of(spec, options).filter(CacheGeometry::has_disk);
        let Some(cache) = cache.filter(|_| !targets.is_empty()) else {
            return choose(&targets);
        };
        let is_unheard = |target: &Target<'_>| leases.health_of(target.node).is_none();
        if targets.iter().any(is_unheard) {
            let why = "a node has not reported its disks yet";
            return Err(Refusal::unavailable(why));
        }
        let mut free = leases.free_cache_dirs(state);
        targets.retain(|target| free.contains_key(&target.node));
        if targets.is_empty() {
            let why = "no node that takes shards has a --cache-dir: start one with it, or create \
                       the cache without a disk";
            return Err(Refusal::schema(DISK_BYTES, why));
        }
        let file_bytes = (cache.disk_bytes() / u64::from(spec.shards)).max(1);
        for target in &mut targets {
            let files = free[&target.node] / file_bytes;
            let for_these = files.saturating_mul(cache.bytes() / u64::from(spec.shards));
            target.free_bytes = target.free_bytes.min(for_these);
        }
        let nodes = choose(&targets)?;
        for node in &nodes {
            // The refusal omits the free bytes, which would reveal other tenants' usage (I-13).
            let lacks_room = || {
                let why = format!(
                    "the nodes' --cache-dir have no room for {}, in one file of {} for each shard: \
                     give less, or add disks",
                    bytes(file_bytes * nodes.len() as u64),
                    bytes(file_bytes)
                );
                Refusal::schema(DISK_BYTES, why)
            };
            let free = free.entry(*node).or_default();
            *free = free.checked_sub(file_bytes).ok_or_else(lacks_room)?;
        }
        Ok(nodes)
    }

    /// Explains why a table's shards cannot be placed: there are fewer nodes than copies, no node
    /// has the tier, or a live node has a disk fault, in which case the refusal names it.
    fn no_nodes(&self, table: &str, tier: TierChoice, copies: u32) -> Refusal {
        let Self { state, leases, now } = *self;
        let fit = leases.targets(state, tier, now).len();
        if (1..copies as usize).contains(&fit) {
            return too_few_nodes(copies, fit).into();
        }
        let live = state.nodes().filter(|node| !node.entry.dead);
        if let Err(error) = check_tier(tier, live.map(|node| leases.pools(node))) {
            return error.into();
        }
        let nodes = state.nodes().map(|node| &node.entry);
        let faulty = nodes.filter(|node| !node.dead).find_map(|node| {
            Some(Refusal::ShardFailed {
                why: leases.fault(node.node)?.into(),
                table: table.into(),
                shard: 0.into(),
                node: node.name.clone(),
            })
        });
        faulty.unwrap_or(Refusal::NoNodes)
    }

    /// Refuses more replicas than there are nodes, and a tier that no node has.
    pub(super) fn check_placeable(
        &self,
        table: &TableRef,
        options: &[(String, String)],
    ) -> Result<(), Refusal> {
        let value = |wanted| options.iter().rfind(|(name, _)| name == wanted);
        let tier = value(TableOptions::TIER).and_then(|(_, tier)| tier.parse().ok());
        let copies = value(TableOptions::REPLICAS).and_then(|(_, copies)| copies.parse().ok());
        let Self { state, leases, .. } = *self;
        let table = state.table(table)?;
        if value(TableOptions::PADDED).is_some() {
            TableOptions::check_paddable(&table.spec)?;
        }
        if table.state() == TableState::Sealed {
            check_fits_memory(state, leases, table, options)?;
        }
        let tier: TierChoice = tier.unwrap_or(table.spec.tier);
        let copies: u32 = copies.unwrap_or(table.options.copies());
        if tier == table.spec.tier && copies <= table.options.copies() {
            return Ok(());
        }
        // Nodes that are away count: the moves wait for them.
        let pools = || state.nodes().map(|node| leases.pools(node));
        check_tier(tier, pools())?;
        let fit = pools().filter_map(|pools| free_bytes(pools, tier)).count();
        if fit < copies as usize {
            return Err(too_few_nodes(copies, fit).into());
        }
        Ok(())
    }

    /// Chooses a live node for each shard of the table whose copies are all on dead nodes.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`Refusal::NoNodes`] if there are such shards and no such nodes.
    pub(super) fn moves(&self, table: &TableRef) -> Result<Vec<Move>, Refusal> {
        let table = self.state.table(table)?;
        let shards = self.state.shards_on_dead_nodes(table);
        let bytes = table.tally.bytes / table.shards.len().max(1) as u64 * shards.len() as u64;
        if shards.is_empty() {
            return Ok(Vec::new());
        }
        let choose = |targets: &[Target<'_>]| Ok(place_again(shards.len(), bytes, targets));
        let nodes = self.place(&table.spec, &table.options, choose)?;
        if nodes.len() < shards.len() {
            return Err(Refusal::NoNodes);
        }
        Ok(shards.into_iter().zip(nodes).collect())
    }

    /// Chooses live nodes to fill the replica sets that `choose` selects, in place of dead or
    /// removed copies. Returns `None` if the table is not replicated.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`Refusal::NoNodes`] if a replica set would be empty.
    fn new_members(&self, table: &TableRef, choose: Choose) -> Result<Option<Vec<Move>>, Refusal> {
        let Self { state, leases, now } = *self;
        let table = state.table(table)?;
        if !table.is_replicated() {
            return Ok(None);
        }
        let staying = |shard: &ShardRecord| -> Vec<NodeId> {
            let copies = shard.staying(state.node_registry());
            copies.map(|copy| copy.node).collect()
        };
        let before: Vec<_> = table.shards.iter().map(staying).collect();
        let mut sets = before.clone();
        let targets = leases.targets(state, table.tier(), now);
        // The table may have had more nodes before copies were removed.
        let all_copies = table.shards.len() * table.options.copies() as usize;
        let nodes = table.nodes().len().max(all_copies.min(UNSIZED_NODES_MAX));
        refill(&mut sets, table.options.copies(), nodes, &targets);
        let mut moves = Vec::new();
        for index in choose(state, table) {
            let at = index.0 as usize;
            if sets[at].is_empty() {
                return Err(Refusal::NoNodes);
            }
            let added = &sets[at][before[at].len()..];
            moves.extend(added.iter().map(|node| (index, *node)));
        }
        Ok(Some(moves))
    }

    /// The command that empties a table and, if it is replicated, refills its replica sets.
    pub(super) fn reset_command(
        &self,
        table: TableRef,
        restore_id: u64,
        keeps_rows: bool,
    ) -> Result<Command, Refusal> {
        let all: Choose = |_, table| (0..table.spec.shards).map(ShardIndex).collect();
        let moves = self.new_members(&table, all)?.unwrap_or_default();
        Ok(Command::ResetTable {
            table,
            moves,
            restore_id,
            keeps_rows,
        })
    }

    /// Chooses live nodes in place of dead ones. In a replicated table `choose` selects the shards.
    pub(super) fn replacements(
        &self,
        table: &TableRef,
        choose: Choose,
    ) -> Result<Vec<Move>, Refusal> {
        match self.new_members(table, choose)? {
            Some(moves) => Ok(moves),
            None => self.moves(table),
        }
    }
}
