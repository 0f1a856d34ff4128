//! Pre-vote: decides when this member starts an election, and answers other members' pre-votes.
//!
//! Raft's own timer starts an election without asking anyone. A member that was paused for a second
//! would then depose a leader that all others still hear, and so would a leader's slow disk. Here a
//! member that hears no leader asks the others first, and starts an election only if a majority
//! would vote for it. A leader that is alive but busy says so and is given more time. A dead leader
//! does not answer, and is replaced at once.
//!
//! A leader whose disk is full cannot accept commands. It stops its heartbeats for a while, so that
//! a member with free space is elected. If there is none it resumes, because renewing leases needs
//! no disk.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_proto::mix64::mix64;
use openraft::{LogId, Membership, ServerState};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::limits::{
    ELECTION_ASK, ELECTION_MAX_MS, ELECTION_MIN_MS, LEAD_BUSY, LEAD_DOUBT_MS, LEAD_LEASE,
};
use crate::log_store::LogStore;
use crate::network::message::{Content, Reply};
use crate::network::transport::Transport;
use crate::raft::{DiskId, MemberId, MemberNode, Raft};

/// A member's last contact with a leader or candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LastContact {
    /// The time since the member last heard a leader or voted.
    quiet: Duration,
    /// Whether that contact was with a leader. Otherwise it voted for a candidate, possibly itself.
    leader: bool,
}

/// The id of a log's last entry.
type LogEnd = Option<LogId<MemberId>>;

/// Whether a member would vote for a candidate at this moment, by the rules that Raft applies.
fn would_vote(heard: LastContact, mine: LogEnd, candidate: LogEnd) -> bool {
    // A member that has just voted waits for the outcome of that election.
    let wait = if heard.leader {
        LEAD_LEASE
    } else {
        ELECTION_ASK
    };
    heard.quiet > wait && mine <= candidate
}

/// Whether `group` lists `member` as a voter on this `disk`. The disk must match because a member
/// that lost its disk replays the log from the start. It then sees old memberships in which it was
/// a voter, perhaps the only one, and must not act on them.
fn has_vote(group: &Membership<MemberId, MemberNode>, member: MemberId, disk: DiskId) -> bool {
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

/// A member's pre-vote state and election timer.
pub struct Elections {
    raft: Raft,
    log: LogStore,
    transport: Transport,
    started: Instant,
    /// Since when this member's disk has been full.
    full: Mutex<Option<Instant>>,
    /// Whether this member has heard no leader for longer than an election takes.
    alone: AtomicBool,
}

impl Elections {
    /// Starts the election timer of the member that owns `raft`, `log` and `transport`. The timer
    /// runs until the returned value is dropped.
    pub fn start(raft: Raft, log: LogStore, transport: Transport) -> Arc<Self> {
        let disk = transport.me().1.disk;
        let elections = Arc::new(Self {
            raft,
            log,
            transport,
            started: Instant::now(),
            full: Mutex::default(),
            alone: AtomicBool::new(false),
        });
        tokio::spawn(boxed(run(Arc::downgrade(&elections), disk)));
        elections
    }

    /// Answers the pre-vote of a member whose log ends at `candidate`.
    pub async fn advise(&self, candidate: LogEnd) -> Reply {
        // Use the metrics instead of asking Raft's core, which may be waiting for the disk.
        if self.leads() {
            return if self.gives_way() {
                Reply::Votes(true)
            } else {
                Reply::Leads
            };
        }
        // Refuse the vote if Raft has stopped or the log cannot be read.
        Reply::Votes(match (self.last_contact().await, self.log.end()) {
            (Some(heard), Ok(mine)) => would_vote(heard, mine, candidate),
            _ => false,
        })
    }

    fn leads(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.state == ServerState::Leader && metrics.running_state.is_ok()
    }

    /// Whether this member has heard no leader for longer than an election takes.
    pub fn hears_nobody(&self) -> bool {
        self.alone.load(Ordering::Relaxed) && !self.leads()
    }

    /// Whether this member's disk has room for entries.
    pub fn has_room(&self) -> bool {
        self.log.has_room().is_ok()
    }

    /// Whether this member's disk has recently become full, so that it lets another member lead.
    pub fn gives_way(&self) -> bool {
        let full = lock(&self.full);
        full.is_some_and(|since| since.elapsed() < LEAD_BUSY)
    }

    /// Checks the disk for free space and records the result. Returns whether there is enough.
    fn check_disk(&self) -> bool {
        let room = self.log.has_room();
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

    /// This member's last contact, or `None` if Raft has stopped.
    async fn last_contact(&self) -> Option<LastContact> {
        let started = self.started;
        let heard = self.raft.with_raft_state(move |state| LastContact {
            quiet: state.vote_last_modified().unwrap_or(started).elapsed(),
            leader: state.vote_ref().is_committed(),
        });
        heard.await.ok()
    }

    /// Runs a pre-vote, and returns whether a majority would elect this member. `quiet` is how long
    /// it has heard no leader.
    async fn wins_pre_vote(&self, quiet: Duration) -> bool {
        let membership = self.raft.metrics().borrow().membership_config.clone();
        let membership = membership.membership();
        let Ok(end) = self.log.end() else {
            return false;
        };
        let me = self.transport.me().0;
        let mut asked = JoinSet::new();
        for (&id, node) in membership.nodes().filter(|(id, _)| **id != me) {
            let transport = self.transport.clone();
            let node = node.clone();
            let ask = Content::Election(end);
            asked.spawn(async move { (id, transport.send(id, &node, ask, ELECTION_ASK).await) });
        }
        let mut votes = BTreeSet::from([me]);
        while let Some(answer) = asked.join_next().await {
            match answer {
                Ok((_, Ok(Reply::Leads))) if quiet < LEAD_BUSY => return false,
                Ok((id, Ok(Reply::Votes(true)))) => drop(votes.insert(id)),
                _ => {}
            }
        }
        let mut majorities = membership.get_joint_config().iter();
        majorities.all(|voters| voters.intersection(&votes).count() * 2 > voters.len())
    }

    /// Starts an election if this member is a voter, its election timeout has expired, and it wins
    /// the pre-vote. Returns the time until the next check, or `None` if Raft has stopped.
    async fn elect_if_due(&self, timeout: &mut ElectionTimeout) -> Option<Duration> {
        let group = {
            let metrics = self.raft.metrics().borrow().clone();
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
        let quiet = self.last_contact().await?.quiet;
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
        // Check again: a leader may have been elected during the pre-vote.
        if self.wins_pre_vote(quiet).await && self.last_contact().await?.quiet >= quiet {
            self.raft.trigger().elect().await.ok()?;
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

    use openraft::CommittedLeaderId;

    use super::*;

    fn end(term: u64, index: u64) -> LogEnd {
        Some(LogId::new(CommittedLeaderId::new(term, 1), index))
    }

    fn silence(after: Duration, leader: bool) -> LastContact {
        let quiet = after + Duration::from_millis(1);
        LastContact { quiet, leader }
    }

    #[test]
    fn votes_are_refused_while_the_leader_is_heard() {
        let votes = |heard| would_vote(heard, end(1, 5), end(1, 5));
        assert!(!votes(silence(LEAD_LEASE / 2, true)));
        assert!(votes(silence(LEAD_LEASE, true)));
        // After a vote, a member also waits, but for a shorter time.
        assert!(!votes(silence(ELECTION_ASK / 2, false)));
        assert!(votes(silence(ELECTION_ASK, false)));
    }

    #[test]
    fn a_log_that_ends_earlier_is_not_elected() {
        let votes = |candidate| would_vote(silence(LEAD_LEASE, true), end(2, 5), candidate);
        assert!(!votes(end(1, 9)) && !votes(end(2, 4)));
        assert!(votes(end(2, 5)) && votes(end(3, 1)));
    }

    #[test]
    fn a_member_votes_only_with_the_disk_that_the_group_knows() {
        let node = |disk| {
            let address = "m1:7400".into();
            let disk = DiskId(disk);
            MemberNode { address, disk }
        };
        let nodes = BTreeMap::from([(1, node(10)), (2, node(20))]);
        let group = Membership::new(vec![BTreeSet::from([1])], nodes);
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
