//! One member's pre-votes and elections, among other members that the test plays.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_meta::limits::{LEAD_BUSY, LEAD_LEASE};
use mneme_meta::log_store::database::CatalogueStore;
use mneme_meta::log_store::{LogStore, format};
use mneme_meta::network::message::{Append, Content, Message, Reply};
use mneme_meta::network::{Sent, Wire};
use mneme_meta::raft::{self, DiskId, MemberNode, config};
use mneme_meta::records::{Entry, LogId, Membership, Payload, Vote};
use mneme_meta::{Clock, Member, MemberSetup};
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftLogStorage;
use redb::backends::InMemoryBackend;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::site::PATIENCE;

const LEADER: u64 = 1;
const ME: u64 = 2;
const VOTER: u64 = 3;
const STANDBY: u64 = 4;

/// Answers pre-votes by the recipient's id, and reports all messages.
#[derive(Debug)]
struct Others {
    answer: fn(u64) -> Option<Reply>,
    sent: mpsc::UnboundedSender<Message>,
}

impl Wire for Others {
    fn send(&self, _: &str, message: Vec<u8>, _: Duration) -> Sent {
        let message: Message = format::decode("a message", &message).unwrap();
        let reply = match message.content {
            Content::PreVote(_) => (self.answer)(message.to),
            _ => None,
        };
        let _ = self.sent.send(message);
        let reply = reply.map(|reply| format::encode("a reply", &reply).unwrap());
        Box::pin(std::future::ready(reply.ok_or_else(|| "silent".into())))
    }
}

struct Tested {
    member: Arc<Member>,
    sent: mpsc::UnboundedReceiver<Message>,
    /// A time before the member has last heard its leader.
    heard: Instant,
}

fn node(id: u64) -> MemberNode {
    let address = format!("m{id}:7400");
    let disk = DiskId(id);
    MemberNode { address, disk }
}

fn id(term: u64, index: u64) -> LogId {
    let leader = LEADER;
    LogId {
        term,
        leader,
        index,
    }
}

fn vote(term: u64, member: u64, committed: bool) -> Vote {
    Vote {
        term,
        member,
        committed,
    }
}

fn store() -> CatalogueStore {
    CatalogueStore::on(InMemoryBackend::new(), ME, DiskId(ME)).unwrap()
}

impl Tested {
    async fn start(store: CatalogueStore, answer: fn(u64) -> Option<Reply>) -> Self {
        let setup = MemberSetup {
            id: ME,
            store,
            address: node(ME).address,
            config: config(),
            clock: Clock::boot(),
        };
        let (sent, received) = mpsc::unbounded_channel();
        let member = Member::start(setup, Box::new(Others { answer, sent }));
        Self {
            member: member.await.unwrap(),
            sent: received,
            heard: Instant::now(),
        }
    }

    /// A follower whose log ends at index 1 in term 2.
    async fn follower(store: CatalogueStore, answer: fn(u64) -> Option<Reply>) -> Self {
        let tested = Self::start(store, answer).await;
        let members = Membership {
            voters: vec![[LEADER, ME, VOTER].into()],
            nodes: BTreeMap::from_iter((LEADER..=STANDBY).map(|id| (id, node(id)))),
        };
        let entries = [
            (id(1, 0), Payload::Membership(members)),
            (id(2, 1), Payload::Blank),
        ];
        let append = Append {
            vote: vote(2, LEADER, true),
            previous: None,
            entries: entries.map(|(id, payload)| Entry { id, payload }).into(),
            committed: None,
        };
        tested.ask(LEADER, Content::Append(append)).await;
        tested
    }

    async fn ask(&self, from: u64, content: Content) -> Reply {
        let message = Message {
            from,
            sender: node(from),
            to: ME,
            disk: DiskId(ME),
            content,
        };
        let message = format::encode("a message", &message).unwrap();
        format::decode("a reply", &self.member.receive(&message).await.unwrap()).unwrap()
    }

    async fn would_vote(&self, log_end: LogId) -> bool {
        let reply = self.ask(VOTER, Content::PreVote(Some(log_end))).await;
        matches!(reply, Reply::Votes(true))
    }

    /// Waits until the member sends a message that is `wanted`.
    async fn until_sent(&mut self, wanted: impl Fn(&Message) -> bool) {
        let found = async { while !wanted(&self.sent.recv().await.unwrap()) {} };
        timeout(PATIENCE, found).await.expect("a message");
    }

    async fn until_pre_vote(&mut self, of: u64) {
        self.until_sent(|sent| sent.to == of && matches!(sent.content, Content::PreVote(_)))
            .await;
    }
}

fn is_vote(message: &Message) -> bool {
    matches!(message.content, Content::Vote { .. })
}

#[tokio::test]
async fn a_pre_vote_is_refused_while_the_leader_is_heard() {
    let tested = Tested::follower(store(), |_| None).await;
    while !tested.would_vote(id(2, 1)).await {
        assert!(tested.heard.elapsed() < PATIENCE);
    }
    assert!(tested.heard.elapsed() >= LEAD_LEASE);
}

#[tokio::test]
async fn a_log_that_ends_earlier_is_not_elected() {
    let mut tested = Tested::follower(store(), |_| None).await;
    tested.until_pre_vote(VOTER).await;
    assert!(tested.would_vote(id(2, 1)).await && tested.would_vote(id(3, 0)).await);
    assert!(!tested.would_vote(id(1, 9)).await && !tested.would_vote(id(2, 0)).await);
}

#[tokio::test]
async fn a_member_that_has_just_voted_refuses_a_pre_vote() {
    let mut tested = Tested::follower(store(), |_| None).await;
    tested.until_pre_vote(VOTER).await;
    let request = Content::Vote {
        vote: vote(3, LEADER, false),
        log_end: Some(id(2, 1)),
    };
    let asked = Instant::now();
    let reply = tested.ask(LEADER, request).await;
    std::assert_matches!(reply, Reply::Voted { granted: true, .. });
    while !tested.would_vote(id(2, 1)).await {
        assert!(asked.elapsed() < PATIENCE);
    }
    assert!(asked.elapsed() >= mneme_meta::limits::ELECTION_ASK);
}

#[tokio::test]
async fn a_member_that_loses_its_pre_votes_keeps_its_term() {
    let mut tested = Tested::follower(store(), |_| Some(Reply::Votes(false))).await;
    for _ in 0..3 {
        tested.until_pre_vote(VOTER).await;
    }
    let metrics = tested.member.raft().metrics();
    assert_eq!(metrics.borrow_watched().current_term, 2);
}

#[tokio::test]
async fn a_leader_that_answers_without_heartbeats_is_replaced_only_later() {
    let answer = |to| {
        Some(if to == LEADER {
            Reply::Leads
        } else {
            Reply::Votes(true)
        })
    };
    let mut tested = Tested::follower(store(), answer).await;
    tested.until_sent(is_vote).await;
    assert!(tested.heard.elapsed() >= LEAD_BUSY);
}

/// Only the leader can tell a member that it was removed.
#[tokio::test]
async fn a_member_asks_a_standby_that_may_lead_by_now() {
    let mut tested = Tested::follower(store(), |_| None).await;
    tested.until_pre_vote(STANDBY).await;
}

/// Its log may end with entries that are committed later, and it must not answer without them. It
/// could otherwise renew the lease of a node that one of those entries declares dead (I-3).
#[tokio::test]
async fn a_restarted_leader_must_be_elected_again() {
    let store = store();
    let tested = Tested::follower(store.clone(), |_| None).await;
    tested.member.raft().shutdown().await.unwrap();
    let mut log = LogStore::open(store.clone()).unwrap();
    let led = raft::Vote::new_committed(3, ME);
    log.save_vote(&led).await.unwrap();

    let mut tested = Tested::start(store, |_| None).await;
    tested.until_pre_vote(VOTER).await;
    let metrics = tested.member.raft().metrics().borrow_watched().clone();
    assert_eq!((metrics.current_leader, metrics.current_term), (None, 3));
}
