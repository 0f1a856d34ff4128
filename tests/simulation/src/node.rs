//! Storage nodes as the catalogue knows them: registration, lease, and serving.
//!
//! A node's process may be killed, frozen, or replaced by another one on an empty disk while it is
//! frozen. Two incarnations of the node then exist, of which only one may serve at a time (I-3).
//!
//! * [`assigned`]: the shards that lease renewals assign to a node.
//! * [`follow`]: the regions that a node must hold according to the catalogue's maps.
//! * [`push`]: pushes to its mutable shards.

mod assigned;
mod follow;
mod push;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mneme_net::{Principal, Role};
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, Held, HeldShard, NodeRegistration, PoolReport,
};
use mneme_proto::heartbeat::Vitals;
use mneme_proto::ids::{Epoch, Incarnation, NodeId, ShardId, TableId};
use mneme_proto::map::{Coherence, Medium, Tier};
use mneme_proto::refusal::Refusal;
use mneme_server::clock::Lease;
use mneme_server::limits::{HEARTBEAT_INTERVAL, NODE_LEASE_HELD};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::Fault;
use crate::caller::Caller;
use crate::group::Group;
use crate::links::{Links, Process};
use crate::regions::{MUTABLE, Moment, Regions, Rows};
use crate::world::{Dice, Host, World};

pub use push::Answer;

/// How many nodes there are.
const NODES: usize = 2;

const PATIENCE: Duration = Duration::from_secs(4);

/// What a node's data directory remembers.
#[derive(Debug, Clone, Default)]
struct Kept {
    incarnation: Option<Incarnation>,
    /// The next generation of its last block, and the block's end.
    generations: (u64, u64),
    /// Sealed rows, with their digests.
    sealed: BTreeMap<Rows, u64>,
    /// Mutable shards that never took a push.
    untouched: BTreeSet<ShardId>,
}

impl Kept {
    fn forget(&mut self, gone: impl Fn(&Rows) -> bool) {
        self.sealed.retain(|rows, _| !gone(rows));
        self.untouched.retain(|shard| !gone(&Rows::mutable(*shard)));
    }

    fn held(&self) -> Vec<HeldShard> {
        let sealed = self.sealed.iter().map(|(rows, digest)| HeldShard {
            shard: rows.shard,
            held: Held::Sealed {
                generation: rows.generation,
                digest: *digest,
            },
        });
        let untouched = self.untouched.iter().map(|shard| HeldShard {
            shard: *shard,
            held: Held::Untouched,
        });
        sealed.chain(untouched).collect()
    }
}

/// One node name, with its data directory and the processes started under it.
struct NodeSlot {
    name: String,
    kept: Arc<Mutex<Kept>>,
    host: Host,
    /// The host of the newest process. Older processes do not restart when they are told to stop.
    newest: Arc<AtomicU64>,
    tasks: Vec<AbortHandle>,
    followed: Followed,
}

/// The tables that one incarnation of a node follows.
type Followed = Arc<Mutex<BTreeSet<TableId>>>;

/// All nodes.
pub struct Nodes {
    world: Arc<World>,
    group: Group,
    links: Links,
    slots: Mutex<Vec<NodeSlot>>,
    hosts: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Nodes {
    /// Starts the nodes.
    #[must_use]
    pub fn start(world: &Arc<World>) -> Self {
        let nodes = Self {
            world: world.clone(),
            group: world.oracle.group(),
            links: Links::new(world),
            slots: Mutex::default(),
            hosts: AtomicU64::new(20),
        };
        for number in 0..NODES {
            let place = NodeSlot {
                name: format!("n{number}"),
                kept: Arc::default(),
                host: 0,
                newest: Arc::default(),
                tasks: vec![],
                followed: Arc::default(),
            };
            lock(&nodes.slots).push(place);
            nodes.begin_life(number);
        }
        nodes
    }

    fn begin_life(&self, number: usize) {
        let mut slots = lock(&self.slots);
        let place = &mut slots[number];
        place.host = self.hosts.fetch_add(1, Ordering::Relaxed);
        place.newest.store(place.host, Ordering::Relaxed);
        place.followed = Arc::default();
        let life = NodeProcess {
            newest: place.newest.clone(),
            dice: self.world.dice(("node", place.host)),
            world: self.world.clone(),
            group: self.group.clone(),
            links: self.links.clone(),
            name: place.name.clone(),
            host: place.host,
            kept: place.kept.clone(),
            followed: place.followed.clone(),
        };
        place.tasks.push(tokio::spawn(life.live()).abort_handle());
    }

    /// Kills a node's process and starts another over its directory.
    pub fn restart(&self, number: usize) {
        for task in lock(&self.slots)[number].tasks.drain(..) {
            task.abort();
        }
        self.begin_life(number);
    }

    /// Starts another process of the name on an empty disk; the old one is not known to have ended.
    pub fn replace(&self, number: usize) {
        lock(&self.slots)[number].kept = Arc::default();
        self.begin_life(number);
    }

    /// Kills the processes for which replacements were started, leaving the newest of each node.
    pub fn end_replaced(&self) {
        for place in lock(&self.slots).iter_mut() {
            let replaced = place.tasks.len().saturating_sub(1);
            place.tasks.drain(..replaced).for_each(|task| task.abort());
        }
    }

    /// The links to the nodes' processes.
    #[must_use]
    pub const fn links(&self) -> &Links {
        &self.links
    }

    /// The host of a node's newest process.
    #[must_use]
    pub fn host(&self, number: usize) -> Host {
        lock(&self.slots)[number].host
    }

    /// Picks a node at random.
    #[must_use]
    pub fn any(&self, dice: &Dice) -> usize {
        dice.below(NODES as u64) as usize
    }

    /// Each node's name and the tables that it follows.
    #[must_use]
    pub fn followed(&self) -> Vec<(String, BTreeSet<TableId>)> {
        let slots = lock(&self.slots);
        let each = slots.iter();
        each.map(|place| (place.name.clone(), lock(&place.followed).clone()))
            .collect()
    }
}

/// One process of a node.
#[derive(Clone)]
struct NodeProcess {
    newest: Arc<AtomicU64>,
    dice: Dice,
    world: Arc<World>,
    group: Group,
    links: Links,
    name: String,
    host: Host,
    kept: Arc<Mutex<Kept>>,
    followed: Followed,
}

/// A process that has registered.
pub struct Registered {
    life: NodeProcess,
    node: NodeId,
    incarnation: Incarnation,
    /// The node's lease, measured by its own clock.
    lease: Lease,
    /// When the lease was last seen to be over.
    lapsed: Mutex<Instant>,
    regions: Mutex<Regions>,
    assigned: Mutex<assigned::Assigned>,
}

impl NodeProcess {
    fn caller(&self, purpose: &str) -> Caller {
        let principal = Principal {
            role: Role::Node,
            name: self.name.clone(),
        };
        Caller::new(&self.world, &self.group, self.host, principal, purpose)
    }

    /// Runs the process, and restarts it whenever it is told to stop, unless it has been replaced.
    async fn live(self) {
        while self.newest.load(Ordering::Relaxed) == self.host {
            self.clone().live_once().await;
        }
    }

    async fn live_once(self) {
        let mut caller = self.caller("register");
        let last = lock(&self.kept).clone();
        let started_ms = self.world.clock(self.host).as_millis() as u64;
        let registration = NodeRegistration {
            name: self.name.clone(),
            address: format!("h{}:1", self.host),
            domain: String::new(),
            pools: vec![pool()],
            media: vec![medium()],
            held: last.held(),
            succeeds: last.incarnation,
        };
        let registered = loop {
            let register = CatalogueRequest::Register(registration.clone());
            if let Some(CatalogueResponse::Registered {
                node,
                incarnation,
                first_generation,
                generations,
                ..
            }) = caller.ask(register, PATIENCE).await
            {
                break (node, incarnation, first_generation.0, generations);
            }
            sleep(Duration::from_millis(500)).await;
        };
        let (node, incarnation, first, count) = registered;
        self.world.oracle.incarnation(incarnation);
        let mut generations = (first, first + u64::from(count));
        if self.world.fault == Some(Fault::GenerationReused) && last.generations.1 > 0 {
            // The planted bug: the node remembers its block of generations, but not how much of it
            // is used.
            generations = (last.generations.0.saturating_sub(1), last.generations.1);
        }
        let last_life = last.incarnation;
        *lock(&self.kept) = Kept {
            incarnation: Some(incarnation),
            generations,
            ..last
        };
        let links = self.links.clone();
        let process = Process {
            host: self.host,
            incarnation,
        };
        let registered = Arc::new(Registered {
            life: self,
            node,
            incarnation,
            lease: match last_life {
                Some(_) => Lease::after_readers(started_ms),
                None => Lease::default(),
            },
            lapsed: Mutex::new(Instant::now()),
            regions: Mutex::default(),
            assigned: Mutex::default(),
        });
        let _reachable = links.open(process, &registered);
        tokio::select! {
            biased;
            () = registered.renew() => {}
            () = registered.serve() => {}
            () = registered.follow() => {}
        }
    }
}

impl Registered {
    fn now_ms(&self) -> u64 {
        self.life.world.clock(self.life.host).as_millis() as u64
    }

    /// Calls `work` with the node's regions, the current time and the remaining lease.
    pub fn with<T>(&self, work: impl FnOnce(&mut Regions, Moment) -> T) -> T {
        let now_ms = self.now_ms();
        let moment = Moment {
            now_ms,
            own_ms: self.lease.left_ms(now_ms),
        };
        if moment.own_ms == 0 {
            *lock(&self.lapsed) = Instant::now();
        }
        work(&mut lock(&self.regions), moment)
    }

    /// Whether `rows` have been served in `epoch` without interruption since `since`.
    #[must_use]
    pub fn served_since(&self, rows: Rows, epoch: Epoch, since: Instant) -> bool {
        let stood = rows.generation != MUTABLE || *lock(&self.lapsed) < since;
        stood
            && self.with(|regions, moment| {
                let region = regions.source(rows, epoch, moment);
                region.is_some_and(|r| r.served.is_some_and(|served| served < since))
            })
    }

    /// Renews the lease until the catalogue says that this incarnation is stale.
    async fn renew(&self) {
        let mut caller = self.life.caller("renew");
        loop {
            let sent_ms = self.now_ms();
            let beat = CatalogueRequest::Heartbeat {
                node: self.node,
                incarnation: self.incarnation,
                pools: vec![pool()],
                disk: Default::default(),
                vitals: Vitals {
                    assigned: lock(&self.assigned).revision,
                    ..Vitals::default()
                },
            };
            match caller.ask(beat, NODE_LEASE_HELD).await {
                Some(CatalogueResponse::Alive {
                    revision,
                    assignments,
                    ..
                }) => {
                    lock(&self.assigned).hear(revision, assignments);
                    self.release_reassigned();
                    self.lease.renewed(sent_ms);
                }
                Some(CatalogueResponse::Refused(Refusal::StaleIncarnation { .. })) => return,
                _ => {}
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Serves mutable rows whenever the lease allows it, and releases what nobody reads any more.
    async fn serve(&self) {
        let world = &self.life.world;
        loop {
            let was_live = self.lease.is_live(self.now_ms());
            sleep(self.life.dice.millis(20, 60)).await;
            world.awake(self.life.host).await;
            let is_live = self.lease.is_live(self.now_ms());
            self.with(|regions, moment| regions.release(moment.now_ms));
            self.commit();
            let serves = match world.fault {
                Some(Fault::LeaseNotChecked) => was_live,
                _ => is_live,
            };
            if serves {
                world.oracle.serves(&self.life.name, self.incarnation);
                for (shard, region) in lock(&self.regions).newly_served() {
                    world.oracle.owns(shard, region);
                }
            }
        }
    }
}

fn pool() -> PoolReport {
    PoolReport {
        spec: "dram:1GiB".into(),
        tier: Tier::Dram,
        limit_bytes: 1 << 30,
        used_bytes: 0,
        damaged_regions: 0,
    }
}

fn medium() -> Medium {
    Medium {
        tier: Tier::Dram,
        coherence: Coherence::Host,
        page_bytes: 4096,
        numa: -1,
        paths: vec![],
    }
}
