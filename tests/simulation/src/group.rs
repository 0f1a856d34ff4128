//! Three catalogue members on simulated disks, with the messages between them and the requests to
//! them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mneme_meta::log_store::database::CatalogueStore;
use mneme_meta::network::{Sent, Wire};
use mneme_meta::raft::{DiskId, config};
use mneme_meta::{Clock, Member, MemberSetup};
use mneme_net::{Principal, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use openraft::{Config, SnapshotPolicy};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::caller::Caller;
use crate::disk::Disk;
use crate::world::{Host, World};

/// The members' numbers.
pub const MEMBERS: [Host; 3] = [1, 2, 3];

/// Log entries between snapshots: few enough that a run of a few dozen commands takes one.
const SNAPSHOT_EVERY: u64 = 40;

/// A member's process.
struct Process {
    member: Arc<Member>,
    lives: Arc<AtomicBool>,
}

/// A member's machine: the disk, which outlives a process, and the process if one runs.
#[derive(Default)]
struct Machine {
    disk: Disk,
    process: Option<Process>,
}

/// The group of members. Clones share it.
#[derive(Clone)]
pub struct Group {
    world: Arc<World>,
    machines: Arc<Mutex<BTreeMap<Host, Machine>>>,
}

fn address(member: Host) -> String {
    format!("m{member}:7400")
}

fn member_at(address: &str) -> Option<Host> {
    address.strip_prefix('m')?.split(':').next()?.parse().ok()
}

impl Group {
    /// Founds a group of one, and lets the others join.
    pub async fn found(world: &Arc<World>) -> Self {
        let group = Self {
            world: world.clone(),
            machines: Arc::default(),
        };
        group.world.oracle.know(&group);
        let first = group.start(1).await;
        let founded = async {
            first.found(true).await?;
            first.until_ready().await
        };
        if let Err(why) = founded.await {
            world
                .oracle
                .broken(&format!("the group is not founded: {why}"));
        }
        for member in [2, 3] {
            group.start(member).await;
            group.join(member).await;
        }
        group
    }

    fn machines(&self) -> MutexGuard<'_, BTreeMap<Host, Machine>> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a member's process over its disk.
    pub async fn start(&self, id: Host) -> Arc<Member> {
        let disk = self.machines().entry(id).or_default().disk.clone();
        let dice = self.world.dice(("start", id));
        let identity = DiskId(dice.below(u64::MAX));
        let store = CatalogueStore::on(disk.open(), id, identity);
        let store = store.unwrap_or_else(|error| panic!("member {id}'s disk: {error}"));
        let lives = Arc::new(AtomicBool::new(true));
        let clock = self.world.clone();
        let setup = MemberSetup {
            id,
            store,
            address: address(id),
            config: Arc::new(Config {
                snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
                max_in_snapshot_log_to_keep: SNAPSHOT_EVERY / 4,
                ..(*config()).clone()
            }),
            clock: Clock::from_fn(move || clock.clock(id)),
        };
        let wire = SimulatedWire {
            from: id,
            group: self.clone(),
            lives: lives.clone(),
        };
        let member = Member::start(setup, Box::new(wire)).await;
        let member = member.unwrap_or_else(|error| panic!("member {id}: {error}"));
        let process = Process {
            member: member.clone(),
            lives,
        };
        self.machines().entry(id).or_default().process = Some(process);
        member
    }

    /// Sends join requests on behalf of a member, as its process would, until it is admitted.
    pub async fn join(&self, id: Host) {
        let principal = Principal {
            role: Role::Catalogue,
            name: address(id),
        };
        let mut caller = Caller::new(&self.world, self, id, principal, "join");
        loop {
            if let Some(member) = self.running(id) {
                let join = CatalogueRequest::Join {
                    member: id,
                    disk: member.disk().0,
                    address: address(id),
                };
                let joined = caller.ask(join, Duration::from_secs(5)).await;
                if matches!(joined, Some(CatalogueResponse::Members(_))) {
                    return;
                }
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Kills a member's process with its host: what its disk had not synced may be gone.
    pub fn kill(&self, id: Host) {
        let kept = self.world.dice(("kill", id)).below(20) as usize;
        let mut machines = self.machines();
        let Some(place) = machines.get_mut(&id) else {
            return;
        };
        place.disk.lose_power(kept);
        if let Some(process) = place.process.take() {
            process.lives.store(false, Ordering::Relaxed);
            // The process cannot reach its disk or another host any more, so it may shut down
            // slowly.
            tokio::spawn(async move { process.member.raft().shutdown().await });
        }
    }

    /// Replaces a dead member's disk with an empty one.
    pub fn wipe(&self, id: Host) {
        if let Some(place) = self.machines().get_mut(&id) {
            place.disk = Disk::default();
        }
    }

    /// The process of a member, if one runs.
    #[must_use]
    pub fn running(&self, id: Host) -> Option<Arc<Member>> {
        let machines = self.machines();
        let process = machines.get(&id)?.process.as_ref()?;
        Some(process.member.clone())
    }

    /// The number of voters in the newest membership. In a joint configuration the smaller set
    /// counts, because each set needs its own majority.
    #[must_use]
    pub fn votes(&self) -> usize {
        let running = MEMBERS.iter().filter_map(|id| self.running(*id));
        let known = running.map(|member| {
            let metrics = member.raft().metrics().borrow().clone();
            let sets = metrics.membership_config.membership().get_joint_config();
            let votes = sets.iter().map(|set| set.len()).min().unwrap_or(0);
            (metrics.membership_config.log_id().map(|id| id.index), votes)
        });
        known.max().map_or(0, |(_, votes)| votes)
    }

    /// Whether this very process still runs.
    fn is_running(&self, member: &Arc<Member>) -> bool {
        let machines = self.machines();
        let mut processes = machines.values().filter_map(|place| place.process.as_ref());
        processes.any(|process| Arc::ptr_eq(&process.member, member))
    }

    /// Ends all processes, which breaks the reference cycle between them and the group.
    pub fn close(&self) {
        self.machines().clear();
    }

    /// Ends all faults and restarts the members that are down.
    pub async fn heal(&self) {
        self.world.calm_down();
        for id in MEMBERS {
            if self.running(id).is_none() {
                self.start(id).await;
            }
        }
    }

    /// Sends a request to a member once. Returns `None` if no answer arrives within `within`.
    pub async fn ask(
        &self,
        from: Host,
        peer: &Principal,
        to: Host,
        number: u64,
        request: &CatalogueRequest,
        within: Duration,
    ) -> Option<CatalogueResponse> {
        let answer = self.exchange(from, to, number, within, |member| {
            let (peer, request) = (peer.clone(), request.clone());
            async move { Some(member.answer(&peer, number, request).await) }
        });
        answer.await
    }

    /// Delivers a message to a member, once or twice, and returns the first answer.
    async fn exchange<T, F>(
        &self,
        from: Host,
        to: Host,
        message: u64,
        within: Duration,
        deliver: impl Fn(Arc<Member>) -> F,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let (sender, answer) = oneshot::channel();
        let sender = Arc::new(Mutex::new(Some(sender)));
        for copy in 0..1 + u64::from(self.world.comes_twice(message)) {
            let message = message.wrapping_add(copy);
            let (group, sender) = (self.clone(), sender.clone());
            // Only a process that still runs when the message arrives may answer it.
            let arrival = self.world.clone();
            let member = self.running(to);
            let Some(member) = member else { continue };
            let answered = deliver(member.clone());
            tokio::spawn(async move {
                if !arrival.travel(from, to, message).await || !group.is_running(&member) {
                    return;
                }
                let Some(answer) = answered.await else { return };
                if !group.is_running(&member) || !arrival.travel(to, from, message).await {
                    return;
                }
                let first = sender.lock().unwrap_or_else(PoisonError::into_inner).take();
                if let Some(first) = first {
                    // The caller may have timed out.
                    let _ = first.send(answer);
                }
            });
        }
        drop(sender);
        let answered = async {
            match answer.await {
                Ok(answer) => answer,
                // A lost message shows only as a timeout.
                Err(_) => std::future::pending().await,
            }
        };
        timeout(within, answered).await.ok()
    }
}

/// The simulated transport of one member's process.
struct SimulatedWire {
    from: Host,
    group: Group,
    lives: Arc<AtomicBool>,
}

impl std::fmt::Debug for SimulatedWire {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SimulatedWire of {}", self.from)
    }
}

impl Wire for SimulatedWire {
    fn send(&self, address: &str, letter: Vec<u8>, within: Duration) -> Sent {
        let (from, group, to) = (self.from, self.group.clone(), member_at(address));
        let lives = self.lives.clone();
        Box::pin(async move {
            // A frozen host sends when it wakes.
            group.world.awake(from).await;
            let to = to.filter(|_| lives.load(Ordering::Relaxed));
            let Some(to) = to else {
                sleep(within).await;
                return Err("its process is dead".into());
            };
            // Let Raft's own timeout fire first.
            let within = within + Duration::from_millis(1);
            // Its length stands for it, because the id that a leader records is random.
            let reply = group.exchange(from, to, letter.len() as u64, within, |member| {
                let letter = letter.clone();
                async move { member.receive(&letter).await.ok() }
            });
            reply.await.ok_or_else(|| "no reply".into())
        })
    }
}
