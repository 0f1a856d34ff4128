//! One member at work: its Raft, its view of the state, and the leases it gives.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mneme_net::EndpointStats;
use mneme_proto::control::CatalogueResponse;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use openraft::error::{ClientWriteError, RaftError};
use openraft::{Config, ServerState};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::elections::Elections;
use crate::limits::{LEAD_DOUBT_MS, WRITE_WAIT};
use crate::log_store::LogStore;
use crate::log_store::database::CatalogueStore;
use crate::log_store::format::FormatError;
use crate::metrics::{Gauges, Metrics};
use crate::network::transport::Transport;
use crate::network::{Peers, Wire};
use crate::raft::{DiskId, MemberId, MemberNode, Raft};
use crate::service::clock::Clock;
use crate::service::controller::control;
use crate::service::inbox::Inbox;
use crate::service::leases::Leases;
use crate::service::membership::{Offers, tend};
use crate::service::rebuild::Memories;
use crate::service::rounds::Rounds;
use crate::service::shared_maps::SharedMaps;
use crate::state::command::{Command, Outcome};
use crate::state_machine::{StateMachine, StateView};

/// What a member is made of, beside the wire to the others.
#[derive(Debug)]
pub struct MemberSetup {
    /// Its number.
    pub id: MemberId,
    /// Its disk.
    pub store: CatalogueStore,
    /// Where others reach it.
    pub address: String,
    /// Raft's timing.
    pub config: Arc<Config>,
    /// Time, for leases.
    pub clock: Clock,
}

/// What requests are answered from. It knows neither sockets nor files, so that a simulation can
/// run many.
pub struct Member {
    pub(super) id: MemberId,
    pub(super) raft: Raft,
    pub(super) view: StateView,
    pub(super) transport: Transport,
    pub(super) metrics: Metrics,
    pub(super) maps: SharedMaps,
    /// One change of members at a time.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// One new table at a time, so that each is placed with the last one in sight.
    pub(super) placing: tokio::sync::Mutex<()>,
    pub(super) offers: Mutex<Offers>,
    /// Whether it was taken out of its group, and its disk knows it.
    pub(super) removed: watch::Sender<bool>,
    elections: Arc<Elections>,
    store: CatalogueStore,
    inbox: Inbox,
    clock: Clock,
    leases: Mutex<Leases>,
    memories: Mutex<Memories>,
    rounds: Rounds,
    leads: watch::Receiver<bool>,
}

/// Why a request has no answer of its own kind.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Declined {
    /// It is refused.
    Refused(Refusal),
    /// Another member leads, or none.
    NotLeader(Option<MemberId>),
}

impl Declined {
    /// Its word in metrics.
    pub const fn word(&self) -> &'static str {
        match self {
            Self::Refused(_) => "refused",
            Self::NotLeader(_) => "not_leader",
        }
    }
}

impl From<Refusal> for Declined {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Member {
    /// Starts a member over its disk. It answers messages from now on, and requests.
    ///
    /// # Errors
    /// A line: its disk cannot be used.
    pub async fn start(setup: MemberSetup, wire: Box<dyn Wire>) -> Result<Arc<Self>, String> {
        let node = MemberNode {
            address: setup.address,
            disk: setup.store.disk(),
        };
        let transport = Transport::new(setup.id, node, wire);
        let machine = StateMachine::open(setup.store.clone()).map_err(|e| e.to_string())?;
        let view = machine.view();
        let (peers, log) = (Peers(transport.clone()), LogStore::new(setup.store.clone()));
        log.resign(setup.id).map_err(|e| e.to_string())?;
        let raft = Raft::new(setup.id, setup.config, peers, log.clone(), machine)
            .await
            .map_err(|e| e.to_string())?;
        let elections = Elections::start(raft.clone(), log, transport.clone());
        let leases = Mutex::new(Leases::new(setup.clock.now()));
        let member = Arc::new(Self {
            id: setup.id,
            inbox: Inbox::new(raft.clone(), transport.clone(), elections.clone()),
            elections,
            store: setup.store,
            rounds: Rounds::new(raft.clone()),
            leads: follow_lead(&raft),
            view,
            transport,
            metrics: Metrics::default(),
            maps: SharedMaps::default(),
            changing: tokio::sync::Mutex::default(),
            placing: tokio::sync::Mutex::default(),
            offers: Mutex::default(),
            removed: watch::Sender::new(false),
            clock: setup.clock,
            leases,
            memories: Mutex::default(),
            raft,
        });
        retire(&member);
        tend(Arc::downgrade(&member));
        control(Arc::downgrade(&member));
        Ok(member)
    }

    /// Answers a message of another member.
    ///
    /// # Errors
    /// [`FormatError`]: the bytes are no message of this release.
    pub async fn receive(&self, message: &[u8]) -> Result<Vec<u8>, FormatError> {
        self.inbox.receive(message).await
    }

    /// The identity of its disk.
    #[must_use]
    pub fn disk(&self) -> DiskId {
        self.transport.me().1.disk
    }

    /// The state as this member has applied it.
    #[must_use]
    pub fn view(&self) -> &StateView {
        &self.view
    }

    /// Its Raft, to be watched and shut down.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The leases of this term, and the time. Held for a look, never across an await.
    pub(super) fn leases(&self) -> (MutexGuard<'_, Leases>, Duration) {
        let leases = self.leases.lock().unwrap_or_else(PoisonError::into_inner);
        (leases, self.clock.now())
    }

    /// What nodes remember of a catalogue that was lost. Held for a look, never across an await.
    pub(super) fn memories(&self) -> MutexGuard<'_, Memories> {
        self.memories.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Puts a command through Raft; back when it is on a quorum's disks and applied.
    pub(super) async fn write(&self, command: Command) -> Result<Outcome, Declined> {
        // Without a quorum it may still be committed later: callers that ask again are answered
        // by their number.
        let written = timeout(WRITE_WAIT, self.commit(command)).await;
        written.unwrap_or(Err(Declined::NotLeader(None)))
    }

    /// The same, however long it takes: until the command is applied, or never will be.
    pub(super) async fn commit(&self, command: Command) -> Result<Outcome, Declined> {
        let full = |why| Refusal::Unavailable { why };
        self.store.has_room().map_err(full)?;
        match self.raft.client_write(command).await {
            Ok(written) => match written.data {
                Outcome::Refused(refusal) => Err(refusal.into()),
                outcome => Ok(outcome),
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(Declined::NotLeader(forward.leader_id))
            }
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Waits until what this member shows is at least what any member had acknowledged when this
    /// was called: one quorum round.
    pub(super) async fn linearizable(&self) -> Result<(), Declined> {
        // A round would be heard as a sign of life.
        if self.elections.gives_way() && self.members().len() > 1 {
            return Err(Declined::NotLeader(None));
        }
        let term = self.rounds.next().await?;
        let (mut leases, now) = self.leases();
        leases.lead(term, now);
        Ok(())
    }

    /// Whether this member leads, as far as it can tell.
    pub(super) fn leads(&self) -> bool {
        *self.leads.borrow()
    }

    /// Resolves when this member leads no more, as far as it can tell.
    pub(super) async fn deposed(&self) -> Declined {
        // An error means that Raft has stopped, which is as good.
        let _ = self.leads.clone().wait_for(|leads| !leads).await;
        Declined::NotLeader(self.leader().map(|(id, _)| id))
    }

    pub(super) fn response(&self, declined: Declined) -> CatalogueResponse {
        match declined {
            // Whether a table is there this catalogue cannot know yet.
            Declined::Refused(Refusal::UnknownTable { .. } | Refusal::NotPermitted { .. })
                if let Err(awaits) = self.check_remembered() =>
            {
                CatalogueResponse::Refused(awaits)
            }
            Declined::Refused(refusal) => CatalogueResponse::Refused(refusal),
            Declined::NotLeader(leader) => {
                let other = leader.filter(|id| *id != self.id);
                let leader = other.and_then(|id| Some((id, self.address(id)?)));
                CatalogueResponse::NotLeader { leader }
            }
        }
    }

    fn address(&self, member: MemberId) -> Option<String> {
        let membership = self.raft.metrics().borrow().membership_config.clone();
        let node = membership.membership().get_node(&member)?;
        Some(self.transport.address_of(member, node))
    }

    /// The leader as this member knows it: id and address.
    pub(super) fn leader(&self) -> Option<(MemberId, String)> {
        let leader = self.raft.metrics().borrow().current_leader?;
        Some((leader, self.address(leader).unwrap_or_default()))
    }

    /// All members: id and address.
    pub(super) fn members(&self) -> Vec<(MemberId, String)> {
        let membership = self.raft.metrics().borrow().membership_config.clone();
        let nodes = membership.membership().nodes();
        nodes
            .map(|(id, node)| (*id, self.transport.address_of(*id, node)))
            .collect()
    }

    /// Whether its core runs; else a line that says why not. Only a restart helps then.
    pub(super) fn life(&self) -> Result<(), String> {
        let running = self.raft.metrics().borrow().running_state.clone();
        running.map_err(|error| format!("stopped: {error}"))
    }

    /// Whether it serves; else a line that says why not.
    pub(super) fn health(&self) -> Result<(), String> {
        self.life()?;
        let (state, leader) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.state, metrics.current_leader)
        };
        if leader.is_none() || self.elections.hears_nobody() {
            return Err("no leader is known".into());
        }
        if state == ServerState::Leader && !*self.leads.borrow() {
            return Err("it leads, but no majority of the members answers it".into());
        }
        self.store.has_room()?;
        if self.view.read(|state| state.cluster().is_none()) {
            return Err("the log is not applied yet".into());
        }
        Ok(())
    }

    pub(super) fn metrics_text(&self, endpoint: EndpointStats) -> String {
        let raft = self.raft.metrics().borrow().clone();
        let states = [
            TableState::Creating,
            TableState::Mutable,
            TableState::Sealed,
            TableState::Lost,
            TableState::Loading,
        ];
        let (leases, now) = self.leases();
        let (revision, alive, nodes, tables) = self.view.read(|state| {
            let alive = state
                .nodes()
                .filter(|n| leases.is_alive(n.entry.node, now))
                .count();
            let count = |wanted| state.tables().filter(|t| t.state() == wanted).count();
            let tables = states.map(|wanted| (wanted.word(), count(wanted)));
            (state.revision(), alive, state.nodes().count(), tables)
        });
        drop(leases);
        self.metrics.text(&Gauges {
            revision: revision.0,
            leads: raft.state == ServerState::Leader,
            term: raft.current_term,
            applied_index: raft.last_applied.map_or(0, |id| id.index),
            log_index: raft.last_log_index.unwrap_or(0),
            endpoint,
            nodes: (alive, nodes - alive),
            tables: tables.to_vec(),
        })
    }
}

/// Has the disk of a member that is taken out remember it, before anybody else hears: started
/// again, it must not come back by itself.
fn retire(member: &Arc<Member>) {
    let (mut dismissed, member) = (member.transport.dismissed(), Arc::downgrade(member));
    tokio::spawn(async move {
        if dismissed.wait_for(|dismissed| *dismissed).await.is_err() {
            return;
        }
        let Some(member) = member.upgrade() else {
            return;
        };
        if let Err(error) = member.store.blocking(CatalogueStore::retire).await {
            tracing::error!(%error, "that this member was taken out is not on its disk");
        }
        member.removed.send_replace(true);
    });
}

/// Whether this member leads and its followers say so, told as it changes: one task looks at
/// Raft's figures for thousands of watchers.
fn follow_lead(raft: &Raft) -> watch::Receiver<bool> {
    let (sender, leads) = watch::channel(false);
    let mut metrics = raft.metrics();
    tokio::spawn(async move {
        loop {
            let now = {
                let metrics = metrics.borrow_and_update();
                let alone = metrics.membership_config.voter_ids().count() < 2;
                let unheard_ms = metrics.millis_since_quorum_ack.unwrap_or(0);
                metrics.state == ServerState::Leader && (alone || unheard_ms < LEAD_DOUBT_MS)
            };
            sender.send_if_modified(|leads| std::mem::replace(leads, now) != now);
            if metrics.changed().await.is_err() || sender.is_closed() {
                return;
            }
        }
    });
    leads
}

/// After a fault of its storage or its core a member answers nothing any more.
pub(super) fn stopped(error: &dyn std::error::Error) -> Declined {
    Refusal::Unavailable {
        why: format!("this catalogue member has stopped: {error}; restart it"),
    }
    .into()
}
