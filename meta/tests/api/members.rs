//! Three members over QUIC: the leader fails, a disk is lost, members join and leave.

// A panic here is a failed test.

use std::time::Instant;

use mneme_meta::limits::SNAPSHOT_EVERY_ENTRIES;
use mneme_meta::log_store::LogStore;
use mneme_meta::log_store::database::CatalogueStore;
use mneme_meta::{Catalogue, CatalogueOptions};
use mneme_net::{CatalogueError, CatalogueLink, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, MemberRole, MemberStatus};
use mneme_proto::ids::{Generation, Incarnation, NodeId};
use mneme_proto::refusal::Refusal;
use openraft::storage::RaftLogStorage;

use crate::fixture::{registration, until};
use crate::site::{PATIENCE, Site, create_request};

async fn ask(way: &CatalogueLink, request: CatalogueRequest) -> CatalogueResponse {
    let asked = way.ask(request, Instant::now() + PATIENCE).await;
    asked.expect("an answer")
}

async fn refused(way: &CatalogueLink, request: CatalogueRequest) -> Refusal {
    match way.ask(request, Instant::now() + PATIENCE).await {
        Err(CatalogueError::Refused(refusal)) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

async fn members(way: &CatalogueLink) -> Vec<MemberStatus> {
    match ask(way, CatalogueRequest::Members).await {
        CatalogueResponse::Members(members) => members,
        other => panic!("no members: {other:?}"),
    }
}

fn roles(members: &[MemberStatus]) -> Vec<(u64, MemberRole)> {
    members.iter().map(|m| (m.member, m.role)).collect()
}

/// Starts three members: one founds the group and two join it.
async fn three(site: &Site) -> Vec<Catalogue> {
    let first = site.open(true).await;
    let second = Catalogue::open(site.member(2, &[&first])).await.unwrap();
    let third = Catalogue::open(site.member(3, &[&first])).await.unwrap();
    vec![first, second, third]
}

/// A node that takes one generation at a time.
struct Taker {
    way: CatalogueLink,
    node: NodeId,
    incarnation: Incarnation,
    newest: Generation,
}

impl Taker {
    async fn enter(site: &Site, members: &[Catalogue]) -> Self {
        let members: Vec<_> = members.iter().collect();
        let way = site.catalogue(&members, Role::Node, "n1");
        let register = CatalogueRequest::Register(registration("n1", vec![]));
        match ask(&way, register).await {
            CatalogueResponse::Registered {
                node, incarnation, ..
            } => Self {
                way,
                node,
                incarnation,
                newest: Generation(0),
            },
            other => panic!("not registered: {other:?}"),
        }
    }

    /// I-6: whoever leads, no generation is given twice.
    async fn take(&mut self) {
        let take = CatalogueRequest::TakeGenerations {
            node: self.node,
            incarnation: self.incarnation,
            count: 1,
        };
        match ask(&self.way, take).await {
            CatalogueResponse::Generations { first, .. } if first > self.newest => {
                self.newest = first;
            }
            other => panic!("{other:?} after {}", self.newest),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_outlives_its_leader() {
    let site = Site::new();
    let mut group = three(&site).await;
    let way = site.catalogue(&group.iter().collect::<Vec<_>>(), Role::Admin, "a");
    let three = [
        (1, MemberRole::Leader),
        (2, MemberRole::Voter),
        (3, MemberRole::Voter),
    ];
    assert_eq!(roles(&members(&way).await), three);
    let mut node = Taker::enter(&site, &group).await;
    node.take().await;

    group.remove(0).shutdown().await;
    node.take().await;
    let left = members(&way).await;
    assert!(!left[0].answers && left[1].answers && left[2].answers);
    assert_ne!(left[0].role, MemberRole::Leader);

    // The member restarts at another address and announces it.
    group.push(site.open(false).await);
    node.take().await;
    assert!(members(&way).await.iter().all(|m| m.answers));
    // With the restarted member back, the group survives the loss of another.
    group.remove(0).shutdown().await;
    node.take().await;
}

/// A member that is left alone says that it does not serve, whether it led or followed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_a_member_is_not_ready() {
    for left in [0, 2] {
        let site = Site::new();
        let mut group = three(&site).await;
        assert!(group.iter().all(|member| member.health().is_ok()));
        let alone = group.remove(left);
        for member in group {
            member.shutdown().await;
        }
        until("the member knows", || alone.health().is_err()).await;
        alone.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_its_leader_a_standby_is_not_ready() {
    let site = Site::new();
    let leader = site.open(true).await;
    let standby = Catalogue::open(site.member(2, &[&leader])).await.unwrap();
    until("the standby is ready", || standby.health().is_ok()).await;
    leader.shutdown().await;
    until("the standby knows", || standby.health().is_err()).await;
    standby.shutdown().await;
}

/// A member that lost its disk has lost its votes, so it is not admitted until an operator confirms
/// it. It then catches up from a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_member_must_be_admitted_again() {
    let site = Site::new();
    let mut group = three(&site).await;
    let way = site.catalogue(&group.iter().collect::<Vec<_>>(), Role::Admin, "a");
    let mut node = Taker::enter(&site, &group).await;
    group.pop().unwrap().shutdown().await;
    std::fs::remove_dir_all(site.path.join("data-3")).unwrap();
    for _ in 0..SNAPSHOT_EVERY_ENTRIES + 10 {
        node.take().await;
    }

    let wiped = Catalogue::start(site.member(3, &[&group[0]]))
        .await
        .unwrap();
    let let_in = async {
        let deadline = Instant::now() + PATIENCE;
        while members(&way).await.last().unwrap().role != MemberRole::Waiting {
            assert!(Instant::now() < deadline, "it does not offer itself");
        }
        let old = members(&way).await[2].clone();
        assert!(
            !old.answers,
            "{old:?}: a wiped disk answers for the old one"
        );
        ask(&way, CatalogueRequest::AddMember { member: 3 }).await
    };
    let (ready, added) = tokio::join!(wiped.ready(), let_in);
    ready.unwrap();
    let CatalogueResponse::Members(added) = added else {
        panic!("no members");
    };
    assert!(
        added.len() == 3 && added.iter().all(|m| m.answers),
        "{added:?}"
    );
    assert_eq!(added[2].role, MemberRole::Voter);

    // The new member votes: the group survives the loss of another.
    group.remove(0).shutdown().await;
    node.take().await;
    assert!(wiped.cluster() == group[0].cluster());
}

/// Up to release 0.4.0 a crash could leave a log that was purged for a snapshot that was never
/// stored. This member is started as always, with `--init`, and must not found a second cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_gap_before_its_log_rejoins_by_itself() {
    let site = Site::new();
    let mut group = three(&site).await;
    let way = site.catalogue(&[&group[1], &group[2]], Role::Admin, "a");
    let mut node = Taker::enter(&site, &group).await;
    let listen = group[0].local_addr();
    let old_disk = group[0].member().disk();
    group.remove(0).shutdown().await;
    node.take().await;
    let mut log = LogStore::open(CatalogueStore::open(&site.data(), 1).unwrap()).unwrap();
    log.purge(log.end().unwrap().unwrap().into()).await.unwrap();
    drop(log);

    let options = |init| CatalogueOptions {
        listen,
        ..site.options(&site.data(), init)
    };
    let interrupted = Catalogue::start(site.options(&site.data(), false))
        .await
        .unwrap();
    assert_ne!(interrupted.member().disk(), old_disk, "it has no vote");
    interrupted.shutdown().await;
    let back = Catalogue::start(options(true)).await.unwrap();
    back.ready_or_found().await.unwrap();
    assert_eq!(back.cluster(), group[0].cluster());
    let listed = members(&way).await;
    assert!(
        listed.len() == 3 && listed.iter().all(|m| m.answers),
        "{listed:?}"
    );
    assert_eq!(listed[0].role, MemberRole::Voter);
    group.remove(0).shutdown().await;
    node.take().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_leave_for_ever() {
    let site = Site::new();
    let group = three(&site).await;
    let way = site.catalogue(&group.iter().collect::<Vec<_>>(), Role::Admin, "a");
    let none = refused(&way, CatalogueRequest::RemoveMember { member: 9 }).await;
    assert_contains!(none, "meta list");
    let none = refused(&way, CatalogueRequest::AddMember { member: 9 }).await;
    assert_contains!(none, "--join");

    let gone = group[2].failed();
    ask(&way, CatalogueRequest::RemoveMember { member: 3 }).await;
    assert!(gone.await.contains("taken out"));
    assert_eq!(members(&way).await.len(), 2);
    // Remove the leader itself: the remaining member takes over.
    let gone = group[0].failed();
    ask(&way, CatalogueRequest::RemoveMember { member: 1 }).await;
    assert!(gone.await.contains("taken out"));
    assert_eq!(roles(&members(&way).await), [(2, MemberRole::Leader)]);
    let last = refused(&way, CatalogueRequest::RemoveMember { member: 2 }).await;
    assert_contains!(last, "the last voter cannot be removed");
}

/// A member that was removed while it was down learns so when it restarts, and stays out even with
/// `--join`. So does a standby, which never asks for votes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_taken_out_while_away_stay_out() {
    let site = Site::new();
    let mut group = three(&site).await;
    group.push(Catalogue::open(site.member(4, &[&group[0]])).await.unwrap());
    let way = site.catalogue(&group.iter().collect::<Vec<_>>(), Role::Admin, "a");
    assert_eq!(members(&way).await[3].role, MemberRole::Standby);
    for id in [4, 3] {
        group.pop().unwrap().shutdown().await;
        ask(&way, CatalogueRequest::RemoveMember { member: id }).await;
        let back = Catalogue::start(site.member(id, &[&group[0]]))
            .await
            .unwrap();
        let why = back.failed().await;
        assert_contains!(why, "taken out");
        back.shutdown().await;
        let again = Catalogue::start(site.member(id, &[&group[0]])).await;
        let why = again.unwrap_err().to_string();
        assert_contains!(why, "was taken out");
    }
    assert_eq!(members(&way).await.len(), 2);
}

/// Without a majority nothing is answered, and the error says what is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_reports_that_it_has_no_majority() {
    let site = Site::new();
    let mut group = three(&site).await;
    let way = site.catalogue(&group.iter().collect::<Vec<_>>(), Role::Admin, "a");
    ask(&way, CatalogueRequest::ListTables).await;
    group.pop().unwrap().shutdown().await;
    group.pop().unwrap().shutdown().await;
    let create = create_request(1, "t");
    let deadline = Instant::now() + std::time::Duration::from_secs(3);
    let error = way.ask(create, deadline).await.unwrap_err().to_string();
    assert_contains!(error, "more than half of its members");
}
