//! The catalogue: the real state machine, leases and controller, without Raft. A promotion commits
//! after a delay.

use std::time::Duration;

use mneme_meta::service::{Leases, died, promotions};
use mneme_meta::state::State;
use mneme_meta::state::command::{Command, Outcome};
use mneme_meta::state::record::{ShardRecord, TableRecord};
use mneme_meta::state::replica_set::{SetChange, SetStep};
use mneme_proto::control::{Held, HeldShard, NodeRegistration, ShardReport, ShardStatus, TableRef};
use mneme_proto::ids::{
    ClusterId, Epoch, Incarnation, NodeId, RegionId, ShardId, ShardIndex, TableGeneration,
};
use mneme_proto::map::{Coherence, Descriptor, Medium, RegionState, TableMap, Tier};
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

impl Catalogue {
    pub(super) fn new() -> Self {
        let (mut state, cluster) = (State::default(), ClusterId(1));
        state.apply(Command::Found { cluster });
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
        has_rows: bool,
    ) -> Option<Incarnation> {
        let held = HeldShard {
            shard: SHARD,
            held: Held::Rows { began: Epoch(1) },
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
            held: Vec::from_iter(has_rows.then_some(held)),
            succeeds,
        }));
        let Outcome::Registered { incarnation, .. } = registered else {
            return None;
        };
        self.leases.hear(node, incarnation, now(world), Vec::new());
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

    /// Changes the set in the name of its first copy, which only a planted fault does.
    fn force(&mut self, step: SetStep) {
        let change = SetChange {
            shard: SHARD,
            epoch: self.set().epoch,
            primary: self.set().replicas[0].incarnation,
            step,
        };
        self.state.apply(Command::ChangeSet(change));
    }

    pub(super) fn report(&mut self, node: NodeId, incarnation: Incarnation, serves: bool) {
        let generation = self.state.node(node).expect("a node").generations_from;
        let status = match serves {
            true => ShardStatus::Serving(Descriptor {
                region: RegionId(generation.0),
                generation,
                state: RegionState::Mutable,
                medium: 0,
                rows: 0,
                bytes: 0,
                digest: 0,
            }),
            false => ShardStatus::Failed("it is out of service".into()),
        };
        let report = ShardReport {
            shard: SHARD,
            epoch: self.set().epoch,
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
        let chosen = promotions(&self.state, &self.leases, now(world));
        if !chosen.is_empty() {
            let command = Message::Command(Command::Promote(chosen).into());
            world
                .network
                .send(Host::Catalogue, Host::Catalogue, command);
        }
    }

    pub(super) fn receive(&mut self, world: &mut World, from: Host, message: Message) {
        let answer = match (from, message) {
            (_, Message::Command(command)) => {
                let before = self.set().replicas.len();
                self.state.apply(*command);
                world.summary.removals += (before - self.set().replicas.len()) as u64;
                return;
            }
            (Host::Node(node), Message::Report(incarnation, serves)) => {
                return self.report(node, incarnation, serves);
            }
            (Host::Node(node), Message::GetMap) => Message::Map(self.map_on(node).into()),
            (
                Host::Node(node),
                Message::Heartbeat {
                    incarnation,
                    assigned,
                    sent_ms,
                },
            ) if self.renew(world, node, incarnation) => Message::Alive {
                incarnation,
                revision: self.state.revision(),
                assignments: self.state.assignments(node, assigned),
                sent_ms,
            },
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
            self.state
                .apply(Command::NodeReturned { node, incarnation });
        }
        self.leases.hear(node, incarnation, now(world), Vec::new());
        true
    }
}
