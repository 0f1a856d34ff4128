//! A simulation of one replica set: up to four nodes, the catalogue and three clients, on a
//! network that loses, delays and repeats messages. Nodes are killed, paused, cut off and lose
//! their disks.
//!
//! The copies are the [`Replica`](mneme_server::replica::Replica) that a node runs, and the
//! catalogue is the real state machine with the real leases and controller. Raft is left to the
//! cluster's simulation, so a *history* (one run) takes milliseconds. In half of the histories the
//! real planner repairs the set, and an operator drains and stops nodes. In a third, the table
//! admits keys at their second push, and removes rows by age and at a limit.
//!
//! * `catalogue`, `node`, `client`: the actors.
//! * `moves`: a node's part in joins and hand-overs.
//! * `files`: a copy's log and checkpoint.
//! * `network`: the clock, and the messages in flight.
//! * `chaos`, `sickness`: the faults. A fifth of the histories have sick nodes.
//! * `rules`: what must hold after every step and at the end.
//! * `loose`: wrong readings of the protocol, which can be planted.

mod catalogue;
mod chaos;
mod client;
mod files;
mod loose;
mod moves;
mod network;
mod node;
mod rules;
mod sickness;

use std::sync::Arc;
use std::time::Duration;

use catalogue::Catalogue;
use client::Client;
use mneme_proto::ids::{Epoch, NodeId, TableId};
use mneme_proto::retention::{Eviction, Retention};
use mneme_proto::schema::{Dtype, Durability, RowSchema, TableKind, TableSpec};
use mneme_proto::table_options::TableOptions;
use mneme_server::shard::rules::TableRules;
use network::{Host, Message, Network};
use node::Node;
use rand::RngExt;
use rules::Rules;
use sickness::Plague;

pub use loose::Loose;

/// How long faults are injected, in virtual milliseconds.
const STORM_MS: u64 = 12_000;

/// The time after the last fault within which pushes must resume and all copies must agree.
const RECOVERY_MS: u64 = 30_000;

/// Every actor acts at this interval.
const TICK_MS: u64 = 50;

/// The rows of a table that evicts, and their time to live.
const ROWS_MAX: u64 = 12;
const TTL: Duration = Duration::from_secs(1);

/// The only table.
const TABLE: TableId = TableId(1);

/// What happened in a history that broke no rule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Pushes that were acknowledged.
    pub pushes: u64,
    /// Promotions that a node carried out.
    pub fail_overs: u64,
    /// Fail-overs in which the new primary held uncommitted entries.
    pub fail_overs_with_uncommitted: u64,
    /// Uncommitted entries that a later primary replaced.
    pub truncations: u64,
    /// Copies that were removed from the set.
    pub removals: u64,
    /// New copies that were added to the replica set.
    pub joins: u64,
    /// New copies that took log entries while their rows were being copied.
    pub joins_with_pushes: u64,
    /// Removed copies that caught up.
    pub catch_ups: u64,
    /// Catch-ups whose move ended halfway.
    pub interrupted_catch_ups: u64,
    /// Primaries that handed over in a move.
    pub hand_overs: u64,
    /// Sick primaries that were deposed.
    pub depositions: u64,
    /// Rows that were removed for their age.
    pub expired: u64,
    /// Rows that were removed at the limit.
    pub evicted: u64,
}

impl std::ops::AddAssign for Summary {
    fn add_assign(&mut self, other: Self) {
        self.pushes += other.pushes;
        self.fail_overs += other.fail_overs;
        self.fail_overs_with_uncommitted += other.fail_overs_with_uncommitted;
        self.truncations += other.truncations;
        self.removals += other.removals;
        self.joins += other.joins;
        self.catch_ups += other.catch_ups;
        self.interrupted_catch_ups += other.interrupted_catch_ups;
        self.joins_with_pushes += other.joins_with_pushes;
        self.hand_overs += other.hand_overs;
        self.depositions += other.depositions;
        self.expired += other.expired;
        self.evicted += other.evicted;
    }
}

/// What all actors share.
struct World {
    network: Network,
    rules: Rules,
    table: Arc<TableRules>,
    durability: Durability,
    /// Whether primaries keep their backups until the faults are over, which makes for many
    /// fail-overs.
    is_patient: bool,
    /// Whether the history begins with prepared faults instead of random ones.
    has_scene: bool,
    /// Whether copies are made again and moved. There is a spare node then.
    heals: bool,
    /// The sick nodes. With them the cluster has version 2.
    plague: Option<Plague>,
    loose: Option<Loose>,
    summary: Summary,
}

impl World {
    fn now_ms(&self) -> u64 {
        self.network.now_ms
    }

    fn is(&self, loose: Loose) -> bool {
        self.loose == Some(loose)
    }

    fn is_calm(&self) -> bool {
        self.now_ms() >= STORM_MS
    }
}

/// One history.
struct History {
    world: World,
    catalogue: Catalogue,
    nodes: Vec<Node>,
    clients: Vec<Client>,
    /// The pushes that were acknowledged shortly before the end of the storm.
    pushes_before: u64,
}

/// Runs the history of `seed`, with `loose` planted if given.
///
/// # Errors
/// The broken rule, with the virtual time.
pub fn run(seed: u64, loose: Option<Loose>) -> Result<Summary, String> {
    let mut history = History::new(seed, loose);
    let ended = history.run();
    let now_ms = history.world.now_ms();
    ended.map_err(|rule| format!("at {now_ms} ms: {rule}"))?;
    Ok(history.world.summary)
}

impl History {
    fn new(seed: u64, loose: Option<Loose>) -> Self {
        let mut network = Network::new(seed);
        let plague = match loose {
            Some(Loose::DeposedPrimaryNotAwaited) => Some(Plague::Random),
            Some(_) => None,
            None => Plague::of(seed),
        };
        let is_prepared = plague.is_some_and(Plague::is_prepared);
        network.is_reliable = is_prepared;
        let durability = if network.rng.random_bool(0.75) || is_prepared {
            Durability::Disk
        } else {
            Durability::Memory
        };
        let spec = TableSpec {
            shards: 1,
            tenant: "default".into(),
            durability,
            ..TableSpec::new("t", TableKind::Hashed, RowSchema::single(Dtype::F32, 1))
        };
        let heals = loose.map_or(seed % 2 == 1, Loose::is_about_moves);
        let copies = if is_prepared {
            3
        } else {
            network.rng.random_range(2 - u64::from(heals)..=3)
        };
        let is_patient = !heals && !is_prepared && network.rng.random();
        let has_scene = copies == 3 && is_patient && network.rng.random_bool(0.25);
        let mut options = TableOptions::default();
        if loose.is_none() && seed % 3 == 2 {
            let policy = if heals { Eviction::Lfu } else { Eviction::Lru };
            let admission = Retention::default()
                .with_admit_after(2)
                .with_sketch_bytes(4096);
            options.retention = admission.with_ttl(TTL).with_eviction(policy);
        }
        let world = World {
            network,
            rules: Rules::default(),
            table: Arc::new(TableRules::with_options(TABLE, &spec, &options)),
            durability,
            is_patient,
            has_scene,
            heals,
            plague,
            loose,
            summary: Summary::default(),
        };
        Self::start(world, spec, copies)
    }

    /// Starts the nodes, and creates the table.
    fn start(mut world: World, spec: TableSpec, copies: u64) -> Self {
        let mut catalogue = Catalogue::new(1 + u32::from(world.plague.is_some()));
        let ids = 1..=copies + u64::from(world.heals);
        let mut nodes: Vec<_> = ids.map(|id| Node::new(NodeId(id))).collect();
        for node in &mut nodes {
            node.start(&mut world, &mut catalogue);
        }
        catalogue.create(spec, (1..=copies).map(NodeId).collect());
        catalogue.note_members(&mut world);
        for node in &mut nodes {
            node.follow(&mut world, &catalogue.map_on(node.id));
            catalogue.report(node.id, (node.incarnation(), Epoch(1)), true);
        }
        Self {
            world,
            catalogue,
            nodes,
            clients: (0..3).map(Client::new).collect(),
            pushes_before: 0,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for tick_ms in (0..STORM_MS + RECOVERY_MS).step_by(TICK_MS as usize) {
            while let Some((from, to, message)) = self.world.network.next_until(tick_ms) {
                let world = &mut self.world;
                match to {
                    Host::Catalogue => self.catalogue.receive(world, from, message),
                    Host::Node(id) => {
                        let is_reply = matches!(message, Message::Reply(_));
                        self.nodes[id.0 as usize - 1].receive(world, from, message);
                        if let (Host::Node(backup), true) = (from, is_reply) {
                            self.interrupt_catching_up(backup.0 as usize - 1);
                        }
                    }
                    Host::Client(id) => self.clients[id].receive(world, message),
                }
                self.check_step()?;
            }
            self.check_plague()?;
            if let Some(plague) = self.world.plague {
                self.infect(plague);
            }
            if !self.world.network.is_reliable {
                self.disturb();
            }
            self.catalogue.tick(&mut self.world);
            for node in &mut self.nodes {
                node.tick(&mut self.world, &mut self.catalogue);
            }
            for client in &mut self.clients {
                client.tick(&mut self.world, &self.catalogue);
            }
            self.check_step()?;
            if self.has_ended()? {
                self.count_removals();
                return Ok(());
            }
        }
        Err("pushes do not resume, or the copies do not agree".into())
    }
}
