//! Membership changes: joining, leaving, and replacing a member's disk.
//!
//! The number of voters is kept odd, because an even number tolerates no more failures than the odd
//! number below it. A member that would make it even replicates as a standby until another joins.
//! Every change uses Raft's joint consensus, and a change that a crash interrupted is finished by
//! the next one. A member is admitted automatically only if its id is new. A known id on another
//! disk has lost its votes, so an operator must confirm that the old disk is gone. A member that
//! has emptied its own store confirms that itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_proto::control::{CatalogueResponse, MemberRole, MemberStatus};
use mneme_proto::refusal::Refusal;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Instant as _, ServerState};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::limits::{
    CATCH_UP_WAIT, LEAD_DOUBT_MS, LEAVE_PAUSE, OFFER_KEPT, PING_WAIT, TEND_INTERVAL, VOTES_MAX,
    VOTES_WAIT,
};
use crate::network::message::Content;
use crate::network::transport::Transport;
use crate::raft::{MemberId, MemberNode, Membership};
use crate::service::answer::Answer;
use crate::service::member::Declined;
use crate::service::rounds::write_with_quorum;
use crate::state_machine::Raft;

/// Join requests from known member ids on new disks, each with the time when it was last made.
type Offers = BTreeMap<MemberId, (MemberNode, Instant)>;

/// How many standbys to promote so that the number of voters is odd and at most five.
fn new_votes(voters: usize, standbys: usize) -> usize {
    let most = (voters + standbys).min(VOTES_MAX);
    let odd = most - usize::from(most.is_multiple_of(2));
    odd.saturating_sub(voters)
}

fn refusal(member: MemberId, why: impl Into<String>) -> Declined {
    Refusal::schema(format!("catalogue member {member}"), why).into()
}

/// A change of members.
#[derive(Debug)]
pub(super) enum Change {
    /// A member asks to join the group, or to rejoin it.
    Join(MemberId, MemberNode),
    /// An operator admits a member on a new disk, or finishes an interrupted change.
    Add(MemberId),
    /// An operator removes a member permanently.
    Remove(MemberId),
    /// The leader's periodic check, which promotes standbys where possible.
    PromoteStandbys,
}

/// Spawns the membership maintenance task, which ends when the member is dropped. On the leader it
/// finishes interrupted changes and promotes standbys that did not answer when they joined. On a
/// standby it detects that the member has been removed.
pub(super) fn maintain_membership(group: Weak<RaftGroup>) {
    tokio::spawn(boxed(async move {
        loop {
            sleep(TEND_INTERVAL).await;
            let Some(group) = group.upgrade() else {
                return;
            };
            if group.leads() && group.wants_change() {
                // A failed change is retried in the next round.
                let _ = group.change(Change::PromoteStandbys).await;
            }
            group.ask_if_member().await;
        }
    }));
}

/// The Raft group as one member sees it: its members, their addresses and its leader.
pub(super) struct RaftGroup {
    /// The id of this member.
    pub(super) id: MemberId,
    pub(super) transport: Transport,
    /// Serialises membership changes.
    pub(super) changing: tokio::sync::Mutex<()>,
    raft: Raft,
    offers: Mutex<Offers>,
    leads: watch::Receiver<bool>,
}

impl RaftGroup {
    pub(super) fn new(raft: Raft, transport: Transport) -> Self {
        Self {
            id: transport.me().0,
            transport,
            changing: tokio::sync::Mutex::default(),
            offers: Mutex::default(),
            leads: follow_lead(&raft),
            raft,
        }
    }

    /// Whether this member leads, as far as it can tell.
    pub(super) fn leads(&self) -> bool {
        *self.leads.borrow()
    }

    /// Runs `work`, and gives it up when this member leads no more, as far as it can tell.
    pub(super) async fn while_leading<F: Future>(&self, work: F) -> Result<F::Output, Declined> {
        // An error means that Raft has stopped, so this member does not lead either.
        let mut leads = self.leads.clone();
        let deposed = async { drop(leads.wait_for(|leads| !leads).await) };
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = deposed => Err(Declined::NotLeader(self.leader().map(|(id, _)| id))),
        }
    }

    pub(super) fn address(&self, member: MemberId) -> Option<String> {
        let membership = self.membership();
        let node = membership.get_node(&member)?;
        Some(self.transport.address_of(member, node))
    }

    /// The leader as this member knows it: id and address.
    pub(super) fn leader(&self) -> Option<(MemberId, String)> {
        let leader = self.raft.metrics().borrow_watched().current_leader?;
        Some((leader, self.address(leader).unwrap_or_default()))
    }

    /// All members: id and address.
    pub(super) fn members(&self) -> Vec<(MemberId, String)> {
        let membership = self.membership();
        let nodes = membership.nodes();
        nodes
            .map(|(id, node)| (*id, self.transport.address_of(*id, node)))
            .collect()
    }

    fn wants_change(&self) -> bool {
        let membership = self.membership();
        let voters = membership.voter_ids().count();
        let standbys = membership.non_write_voter_ids().count();
        membership.get_joint_config().len() > 1 || new_votes(voters, standbys) > 0
    }

    /// Waits, up to `VOTES_WAIT`, until every standby that should vote has become a voter. Until
    /// then a new group of three does not survive the loss of member 1. The timeout is needed
    /// because an unreachable standby is never promoted.
    pub(super) async fn until_votes_are_given(&self) {
        let mut metrics = self.raft.metrics();
        let given = async { while self.wants_change() && metrics.changed().await.is_ok() {} };
        let _ = timeout(VOTES_WAIT, given).await;
    }

    /// On a standby, pings the other members, whose replies reveal whether it has been removed. A
    /// standby that was removed while it was down would not find out otherwise: no leader
    /// replicates to it, and it starts no election.
    async fn ask_if_member(&self) {
        let membership = self.membership();
        if !membership.voter_ids().any(|id| id == self.id) {
            self.answering(&membership).await;
        }
    }

    /// Finishes any interrupted membership change, then applies `change`. The work runs in its own
    /// task, so it completes even if the caller stops waiting.
    pub(super) async fn change(self: &Arc<Self>, change: Change) -> Answer {
        let group = Arc::clone(self);
        let changed = tokio::spawn(boxed(async move {
            let _one = group.changing.lock().await;
            group.finish_change().await?;
            let leaves = matches!(change, Change::Remove(id) if id == group.id);
            match change {
                Change::Join(id, node) => group.join(id, node).await?,
                Change::Add(id) => group.add(id).await?,
                Change::Remove(id) => group.remove(id).await?,
                Change::PromoteStandbys => group.give_votes().await?,
            }
            let list = group.member_list(true).await;
            if leaves {
                // Send the answer before leaving: a retry at another member would be refused,
                // because this one is not a member any more.
                let transport = group.transport.clone();
                tokio::spawn(boxed(async move {
                    sleep(LEAVE_PAUSE).await;
                    transport.leave();
                }));
            }
            list
        }));
        changed.await.unwrap_or_else(|error| {
            Err(Refusal::internal(format!("a change of members: {error}")).into())
        })
    }

    async fn join(&self, id: MemberId, node: MemberNode) -> Result<(), Declined> {
        match self.membership().get_node(&id) {
            Some(known) if known.disk == node.disk => self.transport.learn(id, &node),
            Some(_) => {
                let mut offers = lock(&self.offers);
                offers.insert(id, (node, Instant::now()));
                let why = format!(
                    "it has joined with another data directory: if that is lost for good, admit \
                     this one with `mneme meta add {id}`"
                );
                return Err(refusal(id, why));
            }
            None => self.admit(id, node).await?,
        }
        self.give_votes().await
    }

    async fn add(&self, id: MemberId) -> Result<(), Declined> {
        let known = self.membership().get_node(&id).cloned();
        match self.take_offer(id) {
            // A repeated request: this disk is already admitted.
            Some(new) if known.as_ref().is_some_and(|old| old.disk == new.disk) => {}
            Some(new) => {
                if let Some(old) = known {
                    if self.transport.ping(id, &old, PING_WAIT).await {
                        let why = "it answers from its old disk: stop that process first, or give \
                                   the new one another --id";
                        return Err(refusal(id, why));
                    }
                    self.dismiss(id).await?;
                }
                self.admit(id, new).await?;
            }
            None if known.is_some() => {}
            None => {
                let why = format!(
                    "no process has asked to join with this id: start one with `mneme meta --id \
                     {id} --join ADDR`"
                );
                return Err(refusal(id, why));
            }
        }
        self.give_votes().await
    }

    async fn remove(&self, id: MemberId) -> Result<(), Declined> {
        let Some(node) = self.membership().get_node(&id).cloned() else {
            return Err(refusal(
                id,
                "there is no such member: see `mneme meta list`",
            ));
        };
        self.dismiss(id).await?;
        if id == self.id {
            return Ok(());
        }
        // A member that misses this message learns of its removal when it asks for votes.
        let told = self.transport.send(id, &node, Content::Removed, PING_WAIT);
        let _ = told.await;
        self.give_votes().await
    }

    /// Lists the members and whether each answers a ping. `leads` says whether this member is the
    /// leader.
    pub(super) async fn member_list(&self, leads: bool) -> Answer {
        let membership = self.membership();
        let answering = self.answering(&membership).await;
        let voters: BTreeSet<_> = membership.voter_ids().collect();
        let status = |(id, node): (&MemberId, &MemberNode)| MemberStatus {
            member: *id,
            address: self.transport.address_of(*id, node),
            role: if !voters.contains(id) {
                MemberRole::Standby
            } else if *id == self.id && leads {
                MemberRole::Leader
            } else {
                MemberRole::Voter
            },
            answers: answering.contains(id),
        };
        let mut members = Vec::from_iter(membership.nodes().map(status));
        let offers = lock(&self.offers);
        let fresh = offers.iter().filter(|(_, (_, at))| is_fresh(*at));
        members.extend(fresh.map(|(id, (node, _))| MemberStatus {
            member: *id,
            address: node.address.clone(),
            role: MemberRole::Waiting,
            answers: true,
        }));
        Ok(CatalogueResponse::Members(members))
    }

    pub(super) fn membership(&self) -> Membership {
        let metrics = self.raft.metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        stored.membership().clone()
    }

    /// Leaves the joint configuration, which needs two majorities, if a crash interrupted a change.
    async fn finish_change(&self) -> Result<(), Declined> {
        let membership = self.membership();
        if let [_, .., last] = &membership.get_joint_config()[..] {
            let last = ChangeMembers::ReplaceAllVoters(last.clone());
            self.change_raft(last).await?;
        }
        Ok(())
    }

    pub(super) async fn change_raft(
        &self,
        change: ChangeMembers<MemberId, MemberNode>,
    ) -> Result<(), Declined> {
        let write = || self.raft.change_membership(change.clone(), false);
        let changed = write_with_quorum(&self.raft, write);
        let Ok(changed) = timeout(CATCH_UP_WAIT, changed).await else {
            let why = "the membership change needs a majority of the old and of the new members";
            return Err(Refusal::unavailable(why).into());
        };
        changed.map(drop)
    }

    /// Adds a member as a learner and waits until it has caught up.
    async fn admit(&self, id: MemberId, node: MemberNode) -> Result<(), Declined> {
        self.transport.learn(id, &node);
        let added = write_with_quorum(&self.raft, || self.raft.add_learner(id, node.clone(), true));
        match timeout(CATCH_UP_WAIT, added).await {
            Ok(added) => added.map(drop),
            Err(_) => Err(refusal(id, "it did not catch up: check its network")),
        }
    }

    /// Removes a member. A voter is removed only if a majority of the remaining voters answers.
    async fn dismiss(&self, id: MemberId) -> Result<(), Declined> {
        let membership = self.membership();
        let mut stay: BTreeSet<_> = membership.voter_ids().collect();
        if !stay.remove(&id) {
            let gone = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
            return self.change_raft(gone).await;
        }
        if stay.is_empty() {
            return Err(refusal(id, "the last voter cannot be removed"));
        }
        let answering = self.answering(&membership).await;
        let there = stay.intersection(&answering).count();
        if there * 2 <= stay.len() {
            let voters = stay.len();
            let why = format!("only {there} of the other {voters} voters answer, not a majority");
            return Err(refusal(id, why));
        }
        self.change_raft(ChangeMembers::ReplaceAllVoters(stay))
            .await
    }

    /// Promotes reachable standbys to voters.
    async fn give_votes(&self) -> Result<(), Declined> {
        let membership = self.membership();
        let answering = self.answering(&membership).await;
        let voters = membership.voter_ids().count();
        let standbys = Vec::from_iter(
            membership
                .non_write_voter_ids()
                .filter(|id| answering.contains(id)),
        );
        let new = new_votes(voters, standbys.len());
        if new == 0 {
            return Ok(());
        }
        let new = standbys.into_iter().take(new).collect();
        self.change_raft(ChangeMembers::AddVoterIds(new)).await
    }

    /// The members that answer a ping.
    async fn answering(&self, membership: &Membership) -> BTreeSet<MemberId> {
        let mut asked = JoinSet::new();
        for (&id, node) in membership.nodes() {
            let transport = self.transport.clone();
            let node = node.clone();
            asked.spawn(async move { transport.ping(id, &node, PING_WAIT).await.then_some(id) });
        }
        asked.join_all().await.into_iter().flatten().collect()
    }

    fn take_offer(&self, id: MemberId) -> Option<MemberNode> {
        let mut offers = lock(&self.offers);
        let (node, at) = offers.remove(&id)?;
        is_fresh(at).then_some(node)
    }

    /// The liveness check: fails with the reason if Raft has stopped. Only a restart helps then.
    pub(super) fn liveness(&self) -> Result<(), String> {
        let running = self.raft.metrics().borrow_watched().running_state.clone();
        running.map_err(|error| format!("stopped: {error}"))
    }
}

/// Returns a channel that says whether this member leads and has recently heard from a quorum. One
/// task follows Raft's metrics on behalf of thousands of watchers.
fn follow_lead(raft: &Raft) -> watch::Receiver<bool> {
    let (sender, leads) = watch::channel(false);
    let mut metrics = raft.metrics();
    tokio::spawn(boxed(async move {
        let doubt = Duration::from_millis(LEAD_DOUBT_MS);
        let mut elected = None;
        loop {
            let now = {
                let metrics = metrics.borrow_and_update();
                let alone = metrics.membership_config.voter_ids().count() < 2;
                let is_leader = metrics.state == ServerState::Leader;
                elected = is_leader.then(|| elected.unwrap_or_else(Instant::now));
                // A new leader may lose its followers before they have confirmed anything.
                let since_election = elected.map_or(Duration::ZERO, |at| at.elapsed());
                let acknowledged = metrics.last_quorum_acked;
                let unheard = acknowledged.map_or(since_election, |at| at.elapsed());
                is_leader && (alone || unheard < doubt)
            };
            sender.send_if_modified(|leads| std::mem::replace(leads, now) != now);
            let changed = timeout(doubt, metrics.changed());
            if matches!(changed.await, Ok(Err(_))) || sender.is_closed() {
                return;
            }
        }
    }));
    leads
}

fn is_fresh(offered: Instant) -> bool {
    offered.elapsed() < OFFER_KEPT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_voters_is_odd() {
        let cases = [
            ((1, 0), 0),
            ((1, 1), 0),
            ((1, 2), 2),
            ((2, 0), 0),
            ((2, 1), 1),
            ((3, 0), 0),
            ((3, 1), 0),
            ((3, 2), 2),
            ((2, 2), 1),
            ((5, 1), 0),
            ((4, 3), 1),
        ];
        for ((voters, standbys), new) in cases {
            assert_eq!(new_votes(voters, standbys), new, "{voters} and {standbys}");
        }
    }
}
