//! A running member: its Raft instance, its view of the state, and the leases that it grants.

use std::sync::{Arc, Mutex, MutexGuard};

use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_net::batcher::Batcher;
use mneme_net::pacer::Pacer;
use mneme_proto::control::CatalogueResponse;
use mneme_proto::refusal::Refusal;
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, ServerState};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::elections::Elections;
use crate::limits::{ANNOUNCEMENTS_BURST, CLIENT_LINKS_MAX, REMOVALS_PER_ENTRY, WRITE_WAIT};
use crate::log_store::LogStore;
use crate::log_store::database::CatalogueStore;
use crate::log_store::format;
use crate::metrics::Metrics;
use crate::network::transport::Transport;
use crate::network::{Peers, Wire};
use crate::raft::{DiskId, MemberId, MemberNode};
use crate::service::clock::Clock;
use crate::service::controller::control;
use crate::service::inbox::PartialSnapshot;
use crate::service::leader::LeaderState;
use crate::service::member_health::Findings;
use crate::service::membership::{RaftGroup, maintain_membership};
use crate::service::mover::move_copies;
use crate::service::old_cluster::{is_current, is_old};
use crate::service::rebuild::RebuildRecords;
use crate::service::rounds::{Rounds, write_with_quorum};
use crate::service::shared_maps::SharedMaps;
use crate::service::watches::Watches;
use crate::state::command::{Command, Outcome};
use crate::state_machine::{Raft, StateMachine, StateView};

/// Everything that a member needs to start, except its transport to the other members.
#[derive(Debug)]
pub struct MemberSetup {
    /// The member's id.
    pub id: MemberId,
    /// The store for its log and state.
    pub store: CatalogueStore,
    /// The address at which other members reach it.
    pub address: String,
    /// Raft's timing.
    pub config: Arc<Config>,
    /// The clock for node leases.
    pub clock: Clock,
}

/// A catalogue member, which answers requests. It opens neither sockets nor files itself, so that a
/// simulation can run many members.
pub struct Member {
    pub(super) id: MemberId,
    pub(super) raft: Raft,
    pub(super) view: StateView,
    pub(super) transport: Transport,
    pub(super) metrics: Metrics,
    pub(super) maps: SharedMaps,
    pub(super) watches: Watches,
    /// Paces the answers to clients' watches, each of which brings further requests.
    pub(super) announcements: Pacer,
    /// The removals of copies that wait for the next entry of the log.
    pub(super) removals: Batcher<Command, Outcome>,
    pub(super) group: Arc<RaftGroup>,
    pub(super) leader: LeaderState,
    /// Serialises table creation, so that each placement takes the previous table into account.
    pub(super) placing: tokio::sync::Mutex<()>,
    /// Serialises the recording of the leader's id.
    pub(super) recording: tokio::sync::Mutex<()>,
    /// Serialises the raising of an old cluster's version.
    pub(super) raising: tokio::sync::Mutex<()>,
    /// True once the member has been removed from its group and has recorded that on disk.
    pub(super) removed: watch::Sender<bool>,
    /// Wakes the control loop.
    pub(super) controller: Arc<Notify>,
    /// Wakes the task that begins moves.
    pub(super) mover: Arc<Notify>,
    pub(super) findings: Mutex<Findings>,
    pub(super) store: CatalogueStore,
    pub(super) elections: Arc<Elections>,
    pub(super) partial_snapshot: Mutex<Option<PartialSnapshot>>,
    rebuild_records: Mutex<RebuildRecords>,
    rounds: Rounds,
}

/// Why a request was not carried out.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Declined {
    /// The request is refused.
    Refused(Refusal),
    /// This member is not the leader. Holds the leader's id if it is known.
    NotLeader(Option<MemberId>),
}

impl From<Refusal> for Declined {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Member {
    /// Starts a member on its store. It then answers Raft messages and requests.
    ///
    /// # Errors
    /// A message if the store cannot be read or written, or Raft fails to start.
    pub async fn start(setup: MemberSetup, wire: Box<dyn Wire>) -> Result<Arc<Self>, String> {
        let node = MemberNode {
            address: setup.address,
            disk: setup.store.disk(),
        };
        let transport = Transport::new(setup.id, node, wire);
        let machine = StateMachine::open(setup.store.clone()).map_err(|e| e.to_string())?;
        let view = machine.view();
        let peers = Peers(transport.clone());
        let log = LogStore::open(setup.store.clone()).map_err(|e| e.to_string())?;
        let raft = Raft::new(setup.id, setup.config, peers, log, machine);
        let raft = raft.await.map_err(|e| e.to_string())?;
        let elections = Elections::start(raft.clone(), setup.store.clone(), transport.clone());
        let leader = LeaderState::new(view.clone(), setup.clock);
        let member = Arc::new(Self {
            id: setup.id,
            partial_snapshot: Mutex::default(),
            elections,
            store: setup.store,
            rounds: Rounds::new(raft.clone()),
            group: Arc::new(RaftGroup::new(raft.clone(), transport.clone())),
            view,
            transport,
            metrics: Metrics::default(),
            maps: SharedMaps::default(),
            watches: Watches::default(),
            announcements: Pacer::new(ANNOUNCEMENTS_BURST, 2 * CLIENT_LINKS_MAX),
            removals: Batcher::new(REMOVALS_PER_ENTRY),
            placing: tokio::sync::Mutex::default(),
            recording: tokio::sync::Mutex::default(),
            raising: tokio::sync::Mutex::default(),
            removed: watch::Sender::new(false),
            controller: Arc::default(),
            mover: Arc::default(),
            leader,
            rebuild_records: Mutex::default(),
            findings: Mutex::default(),
            raft,
        });
        retire(&member);
        maintain_membership(Arc::downgrade(&member.group));
        control(Arc::downgrade(&member), member.controller.clone());
        move_copies(Arc::downgrade(&member), member.mover.clone());
        Ok(member)
    }

    /// The identity of the member's disk.
    #[must_use]
    pub fn disk(&self) -> DiskId {
        self.transport.me().1.disk
    }

    /// Whether the member's store was ever emptied because of a gap in its log. Such a member
    /// founds no cluster, and rejoins its own without an operator.
    pub(super) fn was_emptied(&self) -> bool {
        self.store.former_disk().is_some()
    }

    /// The state as this member has applied it.
    #[must_use]
    pub fn view(&self) -> &StateView {
        &self.view
    }

    /// The member's Raft instance, for watching its metrics and shutting it down.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Locks the records that nodes have sent for rebuilding a lost catalogue. Never hold the guard
    /// across an await.
    pub(super) fn rebuild_records(&self) -> MutexGuard<'_, RebuildRecords> {
        lock(&self.rebuild_records)
    }

    /// Proposes a command and waits, up to `WRITE_WAIT`, until it is committed and applied.
    pub(super) async fn write(&self, command: Command) -> Result<Outcome, Declined> {
        // After a timeout the command may still be committed. A retry is recognised by its request
        // number.
        let written = timeout(WRITE_WAIT, self.commit(command)).await;
        written.unwrap_or(Err(Declined::NotLeader(None)))
    }

    /// Like `write`, but without a timeout: waits until Raft reports the command's outcome.
    pub(super) async fn commit(&self, command: Command) -> Result<Outcome, Declined> {
        self.record_leader().await?;
        self.propose(command).await
    }

    /// Like `commit`, but does not first record this leader in the catalogue's history.
    pub(super) async fn propose(&self, command: Command) -> Result<Outcome, Declined> {
        let room = if command.may_use_reserve() {
            self.store.has_reserve()
        } else {
            self.store.has_room().map_err(|full| {
                format!("{full}: make room, for example with `mneme table release` or `table drop`")
            })
        };
        room.map_err(Refusal::unavailable)?;
        let version = format::cluster_version(&command);
        self.view
            .read(|state| state.upkeep().check_version("this change", version))?;
        let write = || self.raft.client_write(command.clone());
        match write_with_quorum(&self.raft, write).await?.data {
            Outcome::Refused(refusal) => Err(refusal.into()),
            outcome => Ok(outcome),
        }
    }

    /// Prepares a linearizable read with one quorum round: waits until this member has applied
    /// every change that was acknowledged before the call. No request is answered without it, so an
    /// old cluster's version is raised here.
    pub(super) async fn linearizable(&self) -> Result<(), Declined> {
        // This leader is stepping down, and followers would take a quorum round for a heartbeat.
        if self.elections.gives_way() && self.group.members().len() > 1 {
            return Err(Declined::NotLeader(None));
        }
        let term = self.rounds.next().await?;
        {
            let (mut leases, now) = self.leader.leases();
            leases.lead(term, now);
        }
        if self.view.read(is_old) {
            Box::pin(self.raise_version()).await?;
        }
        Ok(())
    }

    pub(super) fn response(&self, declined: Declined) -> CatalogueResponse {
        match declined {
            // A catalogue that awaits a rebuild cannot know yet whether the table exists.
            Declined::Refused(
                refusal @ (Refusal::UnknownTable { .. }
                | Refusal::UnknownBundle { .. }
                | Refusal::NotPermitted { .. }),
            ) => {
                CatalogueResponse::Refused(self.check_no_rebuild_pending().err().unwrap_or(refusal))
            }
            Declined::Refused(refusal) => CatalogueResponse::Refused(refusal),
            Declined::NotLeader(leader) => {
                let other = leader.filter(|id| *id != self.id);
                let leader = other.and_then(|id| Some((id, self.group.address(id)?)));
                CatalogueResponse::NotLeader { leader }
            }
        }
    }

    /// The readiness check: fails with the reason if the member cannot serve.
    pub(super) fn health(&self) -> Result<(), String> {
        self.group.liveness()?;
        self.check_storage()?;
        let (state, leader) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.current_leader)
        };
        if leader.is_none() || self.elections.hears_nobody() {
            return Err("no leader is known".into());
        }
        if state == ServerState::Leader && !self.group.leads() {
            return Err("it leads, but no majority of the members answers it".into());
        }
        if !self.view.read(is_current) {
            return Err("the log is not applied yet".into());
        }
        Ok(())
    }
}

/// Spawns a task that records this member's removal on disk before it signals `removed`, so that
/// the member does not rejoin by itself after a restart.
fn retire(member: &Arc<Member>) {
    let mut dismissed = member.transport.dismissed();
    let member = Arc::downgrade(member);
    tokio::spawn(boxed(async move {
        if dismissed.wait_for(|dismissed| *dismissed).await.is_err() {
            return;
        }
        let Some(member) = member.upgrade() else {
            return;
        };
        if let Err(error) = member.store.blocking(CatalogueStore::retire).await {
            tracing::error!(%error, "cannot record this member's removal on its disk");
        }
        member.removed.send_replace(true);
    }));
}

/// The refusal of a member whose Raft instance has stopped after a storage or internal fault.
pub(super) fn stopped(error: &dyn std::error::Error) -> Declined {
    let why = format!("this catalogue member has stopped: {error}; restart it");
    Refusal::unavailable(why).into()
}
