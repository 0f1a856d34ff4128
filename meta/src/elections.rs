//! The election timer: decides when this member starts a pre-vote, and answers those of others.
//!
//! A member that hears no leader asks that leader first. A leader that is alive but waits for its
//! disk says so, and is given more time. Otherwise openraft runs a pre-vote, and starts an election
//! only if a majority would vote for the member. So a member that was paused deposes nobody.
//!
//! A leader whose disk is full cannot accept commands. It stops its heartbeats for a while, so that
//! a member with free space is elected. If there is none it resumes, because renewing leases needs
//! no disk.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::future::join_all;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_proto::mix64::mix64;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use openraft::{Instant as _, ServerState};
use tokio::time::{Instant, sleep};

use crate::limits::{ELECTION_ASK, ELECTION_MAX_MS, ELECTION_MIN_MS, LEAD_BUSY, LEAD_DOUBT_MS};
use crate::log_store::database::CatalogueStore;
use crate::network::message::{Content, Reply};
use crate::network::transport::Transport;
use crate::raft::{DiskId, MemberId, Membership, Vote};
use crate::records::LogId;
use crate::state_machine::Raft;

/// Whether `group` lists `member` as a voter on this `disk`. The disk must match because a member
/// that lost its disk replays the log from the start. It then sees old memberships in which it was
/// a voter, perhaps the only one, and must not act on them.
fn has_vote(group: &Membership, member: MemberId, disk: DiskId) -> bool {
    let votes = group.voter_ids().any(|voter| voter == member);
    votes && group.get_node(&member).is_some_and(|n| n.disk == disk)
}

/// A member's randomized election timeout. It is drawn again each time it expires, seeded by the
/// disk's id, so that two members do not keep choosing the same timeout.
#[derive(Debug)]
struct ElectionTimeout {
    drawn: u64,
    duration: Duration,
}

impl ElectionTimeout {
    fn new(disk: DiskId) -> Self {
        let mut timeout = Self {
            drawn: disk.0,
            duration: Duration::ZERO,
        };
        timeout.draw();
        timeout
    }

    fn draw(&mut self) {
        self.drawn = mix64(self.drawn.wrapping_add(1));
        let spread = ELECTION_MAX_MS - ELECTION_MIN_MS;
        self.duration = Duration::from_millis(ELECTION_MIN_MS + self.drawn % spread);
    }
}

/// A member's election timer.
pub struct Elections {
    raft: Raft,
    store: CatalogueStore,
    transport: Transport,
    /// Since when this member's disk has been full.
    full: Mutex<Option<Instant>>,
    /// Whether this member has heard no leader for longer than an election takes.
    alone: AtomicBool,
}

impl Elections {
    /// Starts the election timer of the member that owns `raft`, `store` and `transport`. The timer
    /// runs until the returned value is dropped.
    pub fn start(raft: Raft, store: CatalogueStore, transport: Transport) -> Arc<Self> {
        let disk = transport.me().1.disk;
        let elections = Arc::new(Self {
            raft,
            store,
            transport,
            full: Mutex::default(),
            alone: AtomicBool::new(false),
        });
        tokio::spawn(boxed(run(Arc::downgrade(&elections), disk)));
        elections
    }

    /// Answers the pre-vote of `candidate`, whose log ends at `log_end`.
    pub async fn advise(&self, candidate: MemberId, log_end: Option<LogId>) -> Reply {
        // Use the metrics instead of asking Raft's core, which may be waiting for the disk.
        if self.leads() {
            return if self.gives_way() {
                Reply::Votes(true)
            } else {
                Reply::Leads
            };
        }
        // A member that has just voted waits for the outcome of that election.
        if self.quiet().await.is_none_or(|quiet| quiet <= ELECTION_ASK) {
            return Reply::Votes(false);
        }
        // The message has no term. With the highest, only the leader's lease and the logs decide.
        let request = VoteRequest::new(Vote::new(u64::MAX, candidate), log_end.map(Into::into));
        let response = self.raft.pre_vote(request).await;
        Reply::Votes(response.is_ok_and(|response| response.vote_granted))
    }

    fn leads(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state == ServerState::Leader && metrics.running_state.is_ok()
    }

    /// Whether this member has heard no leader for longer than an election takes.
    pub fn hears_nobody(&self) -> bool {
        self.alone.load(Ordering::Relaxed) && !self.leads()
    }

    /// Whether this member's disk has recently become full, so that it lets another member lead.
    pub fn gives_way(&self) -> bool {
        let full = lock(&self.full);
        full.is_some_and(|since| since.elapsed() < LEAD_BUSY)
    }

    /// Checks the disk for free space and records the result. Returns whether there is enough.
    fn check_disk(&self) -> bool {
        let room = self.store.has_room();
        let mut full = lock(&self.full);
        match &room {
            Ok(()) if full.take().is_some() => tracing::info!("the disk has room again"),
            Err(why) if full.is_none() => {
                tracing::error!(
                    %why,
                    "this member accepts only drops, releases and fail-overs until its disk has \
                     room"
                );
                *full = Some(Instant::now());
            }
            _ => {}
        }
        room.is_ok()
    }

    /// The time since this member has started, heard a leader or voted. `None` if Raft has stopped.
    async fn quiet(&self) -> Option<Duration> {
        let heard = self
            .raft
            .with_raft_state(|state| state.vote_last_modified());
        Some(heard.await.ok()?.map_or(Duration::MAX, |at| at.elapsed()))
    }

    /// Whether a leader answers. Asks the member that this one has last followed or voted for, and
    /// the standbys: openraft does not ask those, although one may have been promoted and elected.
    async fn leader_answers(&self, group: &Membership) -> bool {
        let leader = self.raft.metrics().borrow_watched().vote.leader_id.node_id;
        let ids = group.non_write_voter_ids().chain([leader]);
        let others = ids.filter(|id| *id != self.transport.me().0);
        let asked = Vec::from_iter(others.filter_map(|id| {
            let question = Content::PreVote(None);
            Some((self.transport).send(id, group.get_node(&id)?, question, ELECTION_ASK))
        }));
        let replies = join_all(asked).await;
        replies
            .iter()
            .any(|reply| matches!(reply, Ok(Reply::Leads)))
    }

    /// Starts a pre-vote if this member is a voter, its election timeout has expired, and no leader
    /// answers. Returns the time until the next check, or `None` if Raft has stopped.
    async fn elect_if_due(&self, timeout: &mut ElectionTimeout) -> Option<Duration> {
        let group = {
            let metrics = self.raft.metrics().borrow_watched().clone();
            metrics.running_state.ok()?;
            metrics.membership_config.membership().clone()
        };
        let has_room = self.check_disk();
        let alone = group.voter_ids().count() == 1;
        let sends_heartbeats = alone || !self.gives_way();
        self.raft.runtime_config().heartbeat(sends_heartbeats);
        let (me, node) = self.transport.me();
        let is_listed = group.get_node(&me).is_some_and(|n| n.disk == node.disk);
        if self.leads() || !is_listed {
            return Some(timeout.duration);
        }
        let quiet = self.quiet().await?;
        let unheard = quiet.as_millis() as u64 >= LEAD_DOUBT_MS;
        self.alone.store(unheard, Ordering::Relaxed);
        if !has_vote(&group, me, node.disk) {
            return Some(timeout.duration);
        }
        if !alone && quiet < timeout.duration {
            return Some(timeout.duration - quiet);
        }
        if !alone && !has_room && quiet < LEAD_BUSY {
            return Some(timeout.duration);
        }
        let is_busy = self.leader_answers(&group).await && quiet < LEAD_BUSY;
        // Check again: this member may have voted or heard a leader meanwhile.
        if !is_busy && self.quiet().await? >= quiet {
            let with_pre_vote = !alone;
            self.raft.trigger().elect(with_pre_vote).await.ok()?;
        }
        timeout.draw();
        Some(ELECTION_ASK / 2)
    }
}

/// Runs the election timer until `elections` is dropped or Raft stops.
async fn run(elections: Weak<Elections>, disk: DiskId) {
    let mut timeout = ElectionTimeout::new(disk);
    while let Some(member) = elections.upgrade() {
        let Some(wait) = member.elect_if_due(&mut timeout).await else {
            return;
        };
        drop(member);
        sleep(wait).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::MemberNode;

    #[test]
    fn a_member_votes_only_with_the_disk_that_the_group_knows() {
        let node = |disk| {
            let address = "m1:7400".into();
            let disk = DiskId(disk);
            MemberNode { address, disk }
        };
        let nodes = BTreeMap::from([(1, node(10)), (2, node(20))]);
        let group = Membership::new(vec![[1].into()], nodes).unwrap();
        assert!(has_vote(&group, 1, DiskId(10)));
        // Neither the same member on a new disk nor a learner has a vote.
        assert!(!has_vote(&group, 1, DiskId(11)));
        assert!(!has_vote(&group, 2, DiskId(20)));
    }

    #[test]
    fn election_timeouts_differ_between_members_and_stay_in_bounds() {
        let draws = |disk| {
            let mut timeout = ElectionTimeout::new(DiskId(disk));
            let draw = |_| {
                timeout.draw();
                timeout.duration.as_millis() as u64
            };
            (0..50).map(draw).collect::<Vec<_>>()
        };
        let one = draws(1);
        let two = draws(2);
        assert!(one.iter().zip(&two).filter(|(a, b)| a == b).count() < 5);
        let bounds = ELECTION_MIN_MS..ELECTION_MAX_MS;
        assert!(one.iter().chain(&two).all(|ms| bounds.contains(ms)));
    }
}
