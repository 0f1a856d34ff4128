//! The catalogue's state machine, without I/O: commands in, outcomes out.
//!
//! `apply` is a pure function of state and command: ordered maps, no clock, no randomness, so
//! every member that applies the same log holds the same state bit for bit. A refused command
//! changes nothing, and the revision moves exactly when the state does, log positions and versions
//! apart. Numbers of nodes, tables, incarnations and generations only grow: none is ever given
//! twice (I-6).

mod answers;
pub mod backup;
mod bundles;
mod caches;
pub mod command;
pub mod compact;
pub mod copy_health;
mod dead_nodes;
mod erase;
mod even_placement;
pub mod events;
pub mod fail_over;
mod feeds;
mod grants;
pub mod history;
mod indexed_table;
pub mod maintenance;
mod maps;
pub mod moves;
mod node_registry;
pub(crate) mod nodes;
mod positions;
mod publish;
pub mod rebuild;
pub mod record;
mod removed;
mod replaced;
pub mod replica_set;
mod report;
mod repositories;
mod revocations;
pub mod sickness;
pub mod snapshots;
mod stored_spec;
mod table_registry;
mod tables;
pub mod tenants;

use std::collections::BTreeSet;

use mneme_proto::control::{Change, TableRef};
use mneme_proto::ids::{ClusterId, Generation, Incarnation, NodeId, Revision, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::revocation::Revocations;
use mneme_proto::schema::TableSpec;
use mneme_proto::version::CLUSTER_VERSION_SIXTH;
use serde::{Deserialize, Serialize};

use crate::state::answers::Answers;
use crate::state::bundles::Bundles;
use crate::state::command::{Command, GenerationBlock, Outcome};
use crate::state::events::{Events, Since};
use crate::state::feeds::Feeds;
use crate::state::grants::AwaitedGrants;
use crate::state::history::History;
use crate::state::maintenance::Upkeep;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{NodeRecord, ReplicaRecord, TableRecord};
use crate::state::repositories::Repositories;
use crate::state::snapshots::SnapshotTimes;
use crate::state::table_registry::{Creation, TableRegistry, name_of};
use crate::state::tenants::Tenants;

/// The last number given out of each kind (I-6).
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct LastIds {
    node: NodeId,
    incarnation: Incarnation,
    table: TableId,
    generation: Generation,
}

impl LastIds {
    /// The only place that hands region generations out, each once (I-6).
    fn take_generations(&mut self, count: u32) -> GenerationBlock {
        let first = Generation(self.generation.0 + 1);
        self.generation.0 += u64::from(count);
        GenerationBlock { first, count }
    }
}

/// Everything that the catalogue knows. The parts own the data. `State` applies the commands,
/// which span the parts and move the revision.
///
/// The order of the fields, including those of the parts, is the stored format.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    cluster: Option<ClusterId>,
    revision: Revision,
    given: LastIds,
    nodes: NodeRegistry,
    tables: TableRegistry,
    answered: Answers,
    events: Events,
    /// How often the catalogue was rebuilt. Each rebuild starts a higher range of ids.
    term: u64,
    #[serde(deserialize_with = "mneme_proto::since::version::<2, _, _>")]
    revocations: Revocations,
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    repositories: Repositories,
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    upkeep: Upkeep,
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    tenants: Tenants,
    #[serde(
        deserialize_with = "mneme_proto::since::version::<5, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<5, _>"
    )]
    history: History,
    #[serde(
        deserialize_with = "mneme_proto::since::version::<5, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<5, _>"
    )]
    awaited_grants: AwaitedGrants,
    /// The names of the repositories whose files the nodes must not change.
    #[serde(
        deserialize_with = "mneme_proto::since::version::<5, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<5, _>"
    )]
    read_only: BTreeSet<String>,
    #[serde(
        deserialize_with = "mneme_proto::since::version::<5, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<5, _>"
    )]
    snapshot_times: SnapshotTimes,
    #[serde(
        deserialize_with = "mneme_proto::since::version::<7, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<7, _>"
    )]
    bundles: Bundles,
    #[serde(
        deserialize_with = "mneme_proto::since::version::<8, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<8, _>"
    )]
    dropped_erasures: erase::DroppedErasures,
    #[serde(skip)]
    feeds: Feeds,
}

impl State {
    /// Applies one committed command.
    pub fn apply(&mut self, command: Command) -> Outcome {
        self.decide(command, None).unwrap_or_else(Outcome::Refused)
    }

    /// A cheap copy with only the nodes, tables, tenants and settings, for planning.
    #[must_use]
    pub fn placement(&self) -> Self {
        Self {
            nodes: self.nodes.clone(),
            tables: self.tables.without_names(),
            upkeep: self.upkeep.clone(),
            tenants: self.tenants.clone(),
            ..Self::default()
        }
    }

    /// `now_ms` is the time of the [`Command::Dated`] around the command.
    fn decide(&mut self, command: Command, now_ms: Option<u64>) -> Result<Outcome, Refusal> {
        match command {
            Command::Dated(now_ms, command) => self.decide(*command, Some(now_ms)),
            Command::EditBundle(name, _, edit, seen) if seen != self.at_stake(&name, &edit) => {
                let what = format!("bundle '{name}'");
                Err(Refusal::conflict(what, "another client has edited it"))
            }
            Command::EditBundle(name, by, edit, _) => {
                self.edit_bundle(name, by, edit, now_ms.unwrap_or_default())
            }
            Command::Found { cluster } => Ok(self.found(cluster)),
            Command::ReplaceLostShards { table, moves } => self.replace_lost(&table, &moves),
            Command::CreateTable {
                creator,
                request,
                spec,
                loading,
                candidates,
                placed,
                options,
            } => {
                let creation = Creation { creator, request };
                self.create_table(creation, spec, options, loading, &candidates, placed)
            }
            Command::AbandonTable { table } => self.abandon_table(table),
            Command::DropTable { table } => self.drop_table(&table),
            Command::ResetTable {
                table,
                moves,
                restore_id,
                keeps_rows,
            } => self.reset_table(&table, &moves, restore_id, keeps_rows),
            Command::BeginLoad { table, stand_ins } => self.begin_load(&table, &stand_ins),
            Command::Publish {
                table,
                generation,
                replicas,
                keep_mutable,
            } => self.publish(table, generation, replicas, keep_mutable, now_ms),
            Command::PublishAll(switches) => self.publish_all(switches, now_ms),
            Command::NoteVersion(table, version, note, sources) => {
                self.note_version(table, version, note, sources)
            }
            Command::Erase(table, step, stand_ins) => self.erase(&table, step, &stand_ins, now_ms),
            Command::RestoreMutable { table } => self.restore_mutable(&table),
            Command::ReleaseMutable { table } => self.release_mutable(&table),
            Command::ReleasePrevious { table } => self.release_previous(&table),
            Command::SetTable { table, options } => self.set_table(&table, &options),
            Command::Grant {
                table,
                principal,
                level,
            } => self.grant(&table, &principal, level),
            Command::Rebuild(rebuilt) => self.rebuild(rebuilt),
            Command::Revoke { revocation, now_ms } => {
                let list = revocations::with(&self.revocations.list, revocation, now_ms)?;
                Ok(self.set_revocations(list))
            }
            Command::Unrevoke { name } => {
                let list = revocations::without(&self.revocations.list, &name)?;
                Ok(self.set_revocations(list))
            }
            Command::ChangeRepository(change) => self.change_repository(change),
            Command::SetReadOnly(name, read_only) => self.set_read_only(name, read_only),
            Command::EditTenant(edit) => self.edit_tenant(edit),
            Command::ChangeSet(change) => self.change_set(change),
            Command::Promote(promotions) => Ok(self.promote(&promotions)),
            Command::RemoveCopies { by, table, copies } => self.remove_copies(by, table, &copies),
            Command::MoveShards { table, moves } => self.move_shards(table, &moves),
            Command::StartMoves(plans) => Ok(self.start_moves(&plans)),
            Command::FinishMoves { by, table, moves } => self.finish_moves(by, table, &moves),
            Command::CancelMoves(moves) => Ok(self.cancel_moves(&moves)),
            Command::RestoreRemoved { table, copies } => self.restore_removed(&table, &copies),
            Command::NodeStopped { node, incarnation } => self.node_stopped(node, incarnation),
            Command::EvenPrimaries(evens) => Ok(self.set_even_primaries(evens)),
            Command::Maintain { change, members } => self.maintain(change, &members),
            Command::Announce { who, versions } => self.announce(who, versions),
            Command::Once {
                caller,
                number,
                command,
            } => self.once(caller, number, *command),
            Command::History(change) => self.change_history(change),
            Command::Restore(restoration) => self.restore(*restoration),
            Command::NoteSnapshot(noted) => Ok(self.note_snapshot(noted)),
            Command::RegisterV3(registration) => self.register(registration, false),
            Command::Register(registration) => self.register(registration, true),
            Command::ReportPositions {
                node,
                incarnation,
                positions,
            } => self.report_positions(node, incarnation, &positions),
            Command::TakeGenerations {
                node,
                incarnation,
                count,
            } => self.take_generations(node, incarnation, count),
            Command::Report {
                node,
                incarnation,
                shards,
            } => self.report(node, incarnation, shards),
            Command::NodeDied { node, incarnation } => self.node_died(node, incarnation),
            Command::NodeReturned { node, incarnation } => self.node_returned(node, incarnation),
            Command::RenameNode { from, to } => {
                let node = self.nodes.rename(&from, to)?;
                self.advance();
                self.note(Change::Node(node));
                Ok(self.done())
            }
            Command::RemoveNode { name } => self.remove_node(&name),
            Command::Diagnose(diagnosis) => self.diagnose(diagnosis),
            Command::Batch(all) => Ok(Outcome::Batch(
                all.into_iter().map(|one| self.apply(one)).collect(),
            )),
        }
    }

    /// Applies `command` unless it was applied before. A refusal is not remembered: it changed
    /// nothing, so the command may be tried again.
    fn once(&mut self, caller: String, number: u64, command: Command) -> Result<Outcome, Refusal> {
        if let Some(outcome) = self.answered(&caller, number) {
            return Ok(outcome.clone());
        }
        let outcome = self.decide(command, None)?;
        self.answered.push(caller, number, outcome.clone());
        Ok(outcome)
    }

    /// The outcome of a caller's command, if it was done already.
    #[must_use]
    pub fn answered(&self, caller: &str, number: u64) -> Option<&Outcome> {
        self.answered.get(caller, number)
    }

    fn found(&mut self, cluster: ClusterId) -> Outcome {
        if self.cluster.is_none() {
            self.cluster = Some(cluster);
            self.advance();
        }
        self.done()
    }

    /// Moves to the next revision. Called once by a command that changes something.
    fn advance(&mut self) -> Revision {
        self.feeds.advance_from(self.revision);
        self.revision.0 += 1;
        self.revision
    }

    /// Notes a change at the current revision, for clients and for the nodes that it is about.
    fn note(&mut self, change: Change) {
        let nodes = match change {
            Change::Table(id) | Change::Dropped(id) => self.tables.get(id).map(|t| t.followers()),
            Change::Node(node) => {
                self.feeds.restart(node, self.revision);
                self.feeds.notify_peers(node, self.revision, &self.tables);
                None
            }
        };
        self.note_to(nodes.unwrap_or_default(), change);
    }

    /// Like `note`, but for clients and for exactly `nodes`.
    fn note_to(&mut self, nodes: BTreeSet<NodeId>, change: Change) {
        self.feeds.push(nodes, self.revision, &change);
        self.events.push(self.revision, change);
    }

    /// Applies a change that may add or remove replicas of a table, and updates the nodes' shard
    /// counts. Notifies every node that needs the table's map before or after the change.
    fn reshape(&mut self, id: TableId, change: impl FnOnce(&mut TableRecord)) {
        let forgets_early = self.upkeep.forgets_removed_early();
        let table = &mut self.tables[id];
        let mut nodes = table.followers();
        self.nodes.count_replicas(table, -1);
        let generation = table.generation;
        change(table);
        if table.generation != generation && self.upkeep.version >= CLUSTER_VERSION_SIXTH {
            table.options.switched_at = self.revision.0.max(table.options.switched_at + 1);
        }
        table.forget_notes_of_ended_versions();
        if !(table.options.restoring && table.takes_pushes()) {
            table.options.kept = None;
        }
        if table.loads.is_empty() {
            let sets = table.shards.iter_mut().map(|shard| &mut shard.replicas);
            sets.for_each(|set| set.retain(|replica| !replica.stand_in));
        }
        table.forget_finished_changes(|set| forgets_early || set.has_rows_in(&self.nodes));
        table.count();
        self.nodes.count_replicas(table, 1);
        nodes.append(&mut table.followers());
        self.note_to(nodes, Change::Table(id));
        self.nodes.forget_removed();
    }

    fn done(&self) -> Outcome {
        Outcome::Done {
            revision: self.revision,
        }
    }

    /// The cluster's id, once founded.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// How often the catalogue was rebuilt.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Whether the catalogue has never had a table, and so may be the replacement of a lost one.
    #[must_use]
    pub fn is_young(&self) -> bool {
        self.term == 0 && self.given.table == TableId(0)
    }

    /// How many commands have changed the state.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The certificates that are revoked.
    #[must_use]
    pub fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    pub(crate) const fn node_registry(&self) -> &NodeRegistry {
        &self.nodes
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.all()
    }

    /// The node of this name.
    #[must_use]
    pub fn node_named(&self, name: &str) -> Option<&NodeRecord> {
        self.nodes.named(name)
    }

    /// A node.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(node)
    }

    /// All tables, by id.
    pub fn tables(&self) -> impl Iterator<Item = &TableRecord> {
        self.tables.all()
    }

    /// A table.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`].
    pub fn table(&self, table: &TableRef) -> Result<&TableRecord, Refusal> {
        self.tables.find(table)
    }

    /// Whether a table has the tenant and name of `spec`.
    pub(crate) fn is_name_taken(&self, spec: &TableSpec) -> bool {
        self.tables.names().contains_key(&name_of(spec))
    }

    /// Checks that `incarnation` is the node's running one.
    ///
    /// # Errors
    /// [`Refusal::StaleIncarnation`], also for a node that is not known.
    pub fn check_incarnation(
        &self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<&NodeRecord, Refusal> {
        self.nodes.check_incarnation(node, incarnation)
    }

    /// Returns the changes after revision `from`. A future revision must come from another copy of
    /// the catalogue, so that watcher is told to reload.
    #[must_use]
    pub fn since(&self, from: Revision) -> Since {
        if from > self.revision {
            return Since::Compacted;
        }
        self.events.since(from)
    }

    /// Whether a node is dead, or not known at all.
    #[must_use]
    pub fn is_dead(&self, node: NodeId) -> bool {
        self.nodes.is_dead(node)
    }

    /// Whether a copy is held by a node that is not dead.
    #[must_use]
    pub fn is_live(&self, copy: &ReplicaRecord) -> bool {
        self.nodes.is_live(copy)
    }

    /// Whether a copy may become the primary as far as the state knows: its node is not dead, and
    /// the running process has recovered the copy and reported its region.
    #[must_use]
    pub fn is_promotable(&self, copy: &ReplicaRecord) -> bool {
        self.nodes.is_promotable(copy)
    }
}

/// Refuses `asked` more of `what` if they and the `used` ones exceed `limit` (I-12).
fn check_limit(what: &str, asked: usize, used: usize, limit: usize) -> Result<(), Refusal> {
    if used + asked <= limit {
        return Ok(());
    }
    Err(over_limit(what, asked, used, limit))
}

/// The refusal of `asked` more of `what`, of which `used` exist and `limit` are allowed.
fn over_limit(what: &str, asked: usize, used: usize, limit: usize) -> Refusal {
    Refusal::Limit {
        what: what.into(),
        asked: asked as u64,
        used: used as u64,
        limit: limit as u64,
    }
}
