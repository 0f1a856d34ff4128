//! The catalogue: the real state machine, leases and controller, without Raft. A promotion commits
//! after a delay.

use std::time::Duration;

use mneme_meta::planner;
use mneme_meta::service::{Leases, diagnose, died, promotions};
use mneme_meta::state::State;
use mneme_meta::state::command::{Command, Outcome};
use mneme_meta::state::history::HistoryChange;
use mneme_meta::state::moves::MovePlan;
use mneme_meta::state::record::{NodeRecord, ReplicaRecord};
use mneme_meta::state::record::{ShardRecord, TableRecord};
use mneme_meta::state::replica_set::{SetChange, SetStep};
use mneme_meta::state::sickness::Diagnosis;
use mneme_proto::control::PoolReport;
use mneme_proto::control::{Held, HeldShard, NodeRegistration, ShardReport, ShardStatus, TableRef};
use mneme_proto::ids::CopyId;
use mneme_proto::ids::{
    ClusterId, Epoch, Incarnation, NodeId, RegionId, Revision, ShardId, ShardIndex, TableGeneration,
};
use mneme_proto::maintenance::{Maintenance, MoveCause};
use mneme_proto::map::{Coherence, Descriptor, Medium, RegionState, TableMap, Tier};
use mneme_proto::moves::MoveEnd;
use mneme_proto::schema::TableSpec;
use mneme_proto::table_options::TableOptions;

use super::network::{Host, Message};
use super::{Loose, TABLE, World};

const SHARD: ShardId = ShardId {
    table: TABLE,
    shard: ShardIndex(0),
};

pub(super) struct Catalogue {
    state: State,
    leases: Leases,
}

fn now(world: &World) -> Duration {
    Duration::from_millis(world.now_ms())
}

fn pools() -> Vec<PoolReport> {
    vec![PoolReport {
        spec: String::new(),
        tier: Tier::Dram,
        limit_bytes: 1 << 30,
        used_bytes: 0,
        damaged_regions: 0,
    }]
}

impl Catalogue {
    /// The catalogue of a cluster of this version.
    pub(super) fn new(version: u32) -> Self {
        let mut state = State::default();
        state.apply(Command::History(HistoryChange::Found(
            ClusterId(1),
            version,
        )));
        let change = Maintenance::Set {
            repair_after_ms: Some(3000),
            copy_bytes_per_s: None,
        };
        state.apply(Command::Maintain {
            change,
            members: Vec::new(),
        });
        let leases = Leases::new(Duration::ZERO);
        Self { state, leases }
    }

    pub(super) fn create(&mut self, spec: TableSpec, placed: Vec<NodeId>) {
        let mut options = TableOptions::default();
        options.replicas = placed.len() as u32;
        let created = self.state.apply(Command::CreateTable {
            creator: None,
            request: 1,
            spec,
            loading: false,
            candidates: Vec::new(),
            placed,
            options,
        });
        assert!(
            matches!(created, Outcome::Table { table: TABLE, .. }),
            "{created:?}"
        );
    }

    pub(super) fn revision(&self) -> Revision {
        self.state.revision()
    }

    fn table(&self) -> &TableRecord {
        self.state.table(&TableRef::Id(TABLE)).expect("it is made")
    }

    pub(super) fn set(&self) -> &ShardRecord {
        &self.table().shards[0]
    }

    pub(super) fn map_on(&self, node: NodeId) -> TableMap {
        self.state.map_on(self.table(), node)
    }

    /// Registers a process. Returns `None` while the node's last process may still run.
    pub(super) fn register(
        &mut self,
        world: &World,
        node: NodeId,
        succeeds: Option<Incarnation>,
        rows: Option<Epoch>,
    ) -> Option<Incarnation> {
        let held = |began| HeldShard {
            shard: SHARD,
            held: Held::Rows { began },
        };
        let medium = Medium {
            tier: Tier::Dram,
            coherence: Coherence::Host,
            page_bytes: 4096,
            numa: -1,
            paths: Vec::new(),
        };
        let registered = self.state.apply(Command::Register(NodeRegistration {
            name: format!("n{}", node.0),
            address: format!("n{}.example:7401", node.0),
            domain: String::new(),
            pools: Vec::new(),
            media: vec![medium],
            held: Vec::from_iter(rows.map(held)),
            succeeds,
        }));
        let Outcome::Registered { incarnation, .. } = registered else {
            return None;
        };
        self.leases
            .record_heartbeat(node, incarnation, now(world), pools());
        if succeeds.is_some() {
            self.after_restart(world, node, incarnation);
        }
        Some(incarnation)
    }

    fn after_restart(&mut self, world: &World, node: NodeId, incarnation: Incarnation) {
        let mut others = self.set().replicas.iter().filter(|r| r.node != node);
        let other = others.find(|r| !r.gone).map(|r| (r.node, r.incarnation));
        let promoted = match world.loose {
            Some(Loose::LeaseEndsAtRegistration) if self.set().primary().is_none() => other,
            Some(Loose::ReturnedCopyLeadsAtOnce) => Some((node, incarnation)),
            _ => None,
        };
        if let Some((node, incarnation)) = promoted {
            self.force(SetStep::Promote { node, incarnation });
        }
    }

    /// Changes the replica set on behalf of its first copy. Only a planted bug does this.
    fn force(&mut self, step: SetStep) {
        let change = SetChange {
            shard: SHARD,
            epoch: self.set().epoch,
            primary: self.set().replicas[0].incarnation,
            step,
        };
        self.state.apply(Command::ChangeSet(change));
    }

    pub(super) fn report(
        &mut self,
        node: NodeId,
        (incarnation, epoch): (Incarnation, Epoch),
        serves: bool,
    ) {
        let generation = self.state.node(node).expect("a node").generations_from;
        let status = if serves {
            ShardStatus::Serving(Descriptor {
                region: RegionId(generation.0),
                generation,
                state: RegionState::Mutable,
                medium: 0,
                rows: 0,
                bytes: 0,
                digest: 0,
            })
        } else {
            ShardStatus::Failed("it is out of service".into())
        };
        let report = ShardReport {
            shard: SHARD,
            epoch,
            generation: TableGeneration(0),
            status,
        };
        self.state.apply(Command::Report {
            node,
            incarnation,
            shards: vec![report],
        });
    }

    /// Another member becomes the leader. It knows no lease.
    pub(super) fn change_leader(&mut self, world: &World) {
        self.leases.lead(self.leases.term() + 1, now(world));
    }

    pub(super) fn tick(&mut self, world: &mut World) {
        if world.network.is_paused(Host::Catalogue) {
            return;
        }
        let deaths = died(&self.state, &mut self.leases, now(world));
        for &(node, incarnation) in &deaths {
            self.state.apply(Command::NodeDied { node, incarnation });
            self.leases.acquit(self.leases.term(), node);
            if world.is(Loose::ControllerRemovesDeadCopies) {
                self.force(SetStep::Remove { node });
            }
        }
        if deaths.is_empty() && world.is(Loose::DeathHandledOnce) {
            return;
        }
        if world.heals {
            self.plan_moves(world);
        }
        let mut commands = diagnose(&self.state, &mut self.leases, now(world));
        let chosen = promotions(&self.state, &self.leases, now(world));
        commands.extend((!chosen.is_empty()).then_some(Command::Promote(chosen)));
        for command in commands {
            let command = Message::Command(command.into());
            world
                .network
                .send(Host::Catalogue, Host::Catalogue, command);
        }
    }

    /// Sends the planner's moves as commands, which take effect after a delay.
    fn plan_moves(&mut self, world: &mut World) {
        if world.is_calm() {
            self.drain_only(None);
        }
        let observed = self.leases.observe(&self.state, now(world));
        let started = planner::startable(&planner::plan(&self.state, &observed, false));
        let obsolete = planner::obsolete(&self.state);
        let start = (!started.is_empty()).then_some(Command::StartMoves(started));
        let cancel = (!obsolete.is_empty()).then_some(Command::CancelMoves(obsolete));
        for command in start.into_iter().chain(cancel) {
            let command = Message::Command(command.into());
            world
                .network
                .send(Host::Catalogue, Host::Catalogue, command);
        }
    }

    /// Drains one node or none, and ends the drains of the others.
    pub(super) fn drain_only(&mut self, drained: Option<NodeId>) {
        let change = |record: &NodeRecord| Maintenance::Drain {
            node: record.entry.name.clone(),
            drains: Some(record.entry.node) == drained,
        };
        for change in Vec::from_iter(self.state.nodes().map(change)) {
            self.state.apply(Command::Maintain {
                change,
                members: Vec::new(),
            });
        }
    }

    /// Begins a hand-over, as a rebalancing does.
    pub(super) fn hand_over_to(&mut self, node: NodeId) {
        let plan = MovePlan {
            cause: MoveCause::Trim,
            joiner: None,
            leaver: None,
            successor: Some(node),
        };
        if self.set().replicas[1..].iter().any(|r| r.node == node) {
            self.state
                .apply(Command::StartMoves(vec![(SHARD, self.set().epoch, plan)]));
        }
    }

    /// The node whose copy leaves the set when the running move ends.
    pub(super) fn leaver(&self) -> Option<NodeId> {
        self.table().move_of(SHARD.shard)?.plan.leaver
    }

    /// Whether the set is full, and nothing moves.
    pub(super) fn is_healed(&self) -> bool {
        let table = self.table();
        table.move_of(SHARD.shard).is_none()
            && self.set().replicas.len() == table.options.copies() as usize
    }

    pub(super) fn note_members(&self, world: &mut World) {
        let held = self.set().replicas.iter().filter(|r| !r.gone);
        world
            .rules
            .listed
            .extend(held.map(|r| (r.node, Epoch(r.copy.0))));
    }

    fn apply(&mut self, world: &mut World, command: Command) {
        let before = self.set().clone();
        let is_move = matches!(
            command,
            Command::StartMoves(_) | Command::FinishMoves { .. }
        );
        if let Command::FinishMoves { moves, .. } = &command
            && world.is(Loose::JoinerListedAfterItsEnd)
            && moves[0].epoch < before.epoch
            && moves[0].end == MoveEnd::Ready
            && let Some(&(node, incarnation)) = world.rules.joiners.get(&moves[0].epoch)
        {
            let copy = CopyId(moves[0].epoch.0);
            self.force(SetStep::Add {
                node,
                incarnation,
                copy,
            });
        }
        if let Command::RemoveCopies { by, copies, .. } = &command
            && !(self.leases).may_remove(&self.state, by.0, TABLE, &copies[0], now(world))
        {
            return;
        }
        let deposes = matches!(command, Command::Diagnose(Diagnosis::Depose(_)));
        self.state.apply(command);
        if deposes && self.set().epoch > before.epoch {
            world.summary.depositions += 1;
            if world.is(Loose::DeposedPrimaryNotAwaited) {
                let (node, incarnation) = (before.replicas[1].node, before.replicas[1].incarnation);
                self.force(SetStep::Promote { node, incarnation });
            }
        }
        let (after, summary) = (self.set(), &mut world.summary);
        let lacks =
            |set: &ShardRecord, copy: &ReplicaRecord| set.members().all(|r| r.node != copy.node);
        for removed in before.members().filter(|copy| lacks(after, copy)) {
            summary.removals += u64::from(!is_move);
            world
                .rules
                .given_up
                .insert((removed.node, Epoch(removed.copy.0)));
        }
        summary.joins += after.members().filter(|copy| lacks(&before, copy)).count() as u64;
        summary.hand_overs +=
            u64::from(is_move && before.replicas[0].node != after.replicas[0].node);
        self.note_members(world);
    }

    pub(super) fn receive(&mut self, world: &mut World, from: Host, message: Message) {
        let answer = match (from, message) {
            (_, Message::Command(command)) => {
                return self.apply(world, *command);
            }
            (Host::Node(node), Message::Report(by, serves)) => {
                return self.report(node, by, serves);
            }
            (Host::Node(node), Message::GetMap) => Message::Map(self.map_on(node).into()),
            (
                Host::Node(node),
                Message::Heartbeat {
                    incarnation,
                    assigned,
                    health,
                    sent_ms,
                },
            ) if self.renew(world, node, incarnation) => {
                (self.leases).record_health(node, incarnation, assigned, health, now(world));
                let probes = self.leases.probes(&self.state, node).into_iter();
                Message::Alive {
                    incarnation,
                    revision: self.state.revision(),
                    assignments: self.state.assignments(node, assigned),
                    probes: probes.map(|entry| entry.node).collect(),
                    sent_ms,
                }
            }
            _ => return,
        };
        world.network.send(Host::Catalogue, from, answer);
    }

    fn renew(&mut self, world: &World, node: NodeId, incarnation: Incarnation) -> bool {
        let Ok(record) = self.state.check_incarnation(node, incarnation) else {
            return false;
        };
        if record.entry.dead {
            if world.is(Loose::EndedLeaseNeverRenewed) {
                return false;
            }
            let returned = self
                .state
                .apply(Command::NodeReturned { node, incarnation });
            if matches!(returned, Outcome::Refused(_)) {
                return false;
            }
        }
        self.leases
            .record_heartbeat(node, incarnation, now(world), pools());
        true
    }
}
