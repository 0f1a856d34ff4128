//! Catalogue members join, leave, lose their disks and are killed meanwhile. The tests check whose
//! vote counts.

use std::time::{Duration, Instant};

use mneme_meta::limits::SNAPSHOT_EVERY_ENTRIES;
use mneme_net::{CatalogueLink, Endpoint, Identity, LinkOptions};
use mneme_proto::control::{CatalogueRequest, TableRef};
use mneme_tests::fleet::{Group, Start};
use mneme_tests::rows::{hashed, sgd, with_shards};
use mneme_tests::{Fleet, Mneme, limits, wait_until};

/// Commands after which a member that was away needs a snapshot.
const COMMANDS: usize = SNAPSHOT_EVERY_ENTRIES as usize + 100;

/// The number of callers that send these commands concurrently.
const CALLERS: usize = 8;

/// Members with a vote, ascending; none while nobody leads.
fn votes(group: &Fleet) -> Vec<u64> {
    let list = group.members();
    if list.iter().all(|member| member["role"] != "leader") {
        return vec![];
    }
    let votes = list
        .iter()
        .filter(|m| m["role"] == "leader" || m["role"] == "voter");
    votes.filter_map(|member| member["id"].as_u64()).collect()
}

/// Waits until these members have the votes. A stalled leader may cause an election at any time.
fn until_votes(group: &Fleet, members: &[u64]) {
    let what = format!("the votes of {members:?}");
    wait_until(limits::SOON, &what, || votes(group) == members);
}

/// Sends the commands to the catalogue alone: `set_table` would also wait for the nodes each time.
fn fill_log(group: &Fleet) {
    let config = group.client().config().clone();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _entered = runtime.enter();
    let identity = Identity::load(&config.identity).expect("the client's");
    let endpoint = Endpoint::dialer(identity, LinkOptions::default()).expect("a socket");
    let catalogue = CatalogueLink::new(endpoint, config.catalogue);
    let set = |round: usize| {
        let request = CatalogueRequest::SetTable {
            table: TableRef::Name {
                tenant: config.tenant.clone(),
                name: "t".into(),
            },
            options: vec![("lr".into(), format!("0.{}", round + 1))],
        };
        let asked = catalogue.ask(request, Instant::now() + limits::SOON);
        runtime.block_on(asked).expect("a command");
    };
    std::thread::scope(|scope| {
        for _ in 0..CALLERS {
            scope.spawn(|| (0..=COMMANDS / CALLERS).for_each(set));
        }
    });
}

/// A command succeeds, after an election if need be.
fn goes_on(mneme: &Mneme, with: &str) {
    let set = "table set t --opt lr=0.5 --deadline 3s";
    wait_until(limits::SOON, &format!("a command with {with}"), || {
        mneme.run(set).code == 0
    });
}

fn is_stuck(mneme: &Mneme) {
    let list = "table list --deadline 1500ms";
    mneme.refused(1, list, &["catalogue"]);
}

fn somebody_waits(group: &Fleet) -> bool {
    let members = group.members();
    members.iter().any(|member| member["role"] == "waiting")
}

/// A member's process ends by itself: it was taken out.
fn leaves(group: &mut Fleet, id: u64) {
    let ended = group.member(id).wait(limits::SOON);
    assert_eq!(ended.code(), Some(1), "member {id}");
    assert!(group.member(id).stderr().contains("taken out"));
}

/// The last membership change decides who votes, and a vote belongs to a disk, not to a member
/// number.
#[test]
fn votes_follow_membership_changes_and_belong_to_disks() {
    let mut group = Group::start();
    let small = with_shards(1, hashed("t", 1, sgd(1.0)));
    group.client().create_table(small).expect("a table");
    group.add_member();
    group.add_member();
    until_votes(&group, &[1, 2, 3, 4, 5]);
    for (stage, name) in [
        (replaced_while_one_is_away as fn(&mut Fleet), "replaced"),
        (wiped, "wiped"),
        (cut_short, "cut short"),
        (doubled, "doubled"),
    ] {
        let begun = Instant::now();
        stage(&mut group);
        println!("{name}: {:?}", begun.elapsed());
    }
}

/// The members change from {1, 2, 3} to {3, 4, 5}, and member 3 learns this only from a snapshot.
fn replaced_while_one_is_away(group: &mut Fleet) {
    group.member(3).kill();
    for id in [1, 2] {
        group.mneme().ok(&["meta", "remove", &id.to_string()]);
        leaves(group, id);
    }
    fill_log(group);
    group.start_member(3);
    until_votes(group, &[3, 4, 5]);
    group.member(5).kill();
    goes_on(&group.mneme(), "the vote of 3");

    // The removed members cannot elect a leader while the new ones are paused.
    for id in [3, 4] {
        group.member(id).pause();
    }
    for id in [1, 2] {
        group.launch_member(id, Start::AsAtFirst);
    }
    is_stuck(&group.mneme_of(&[1, 2]));
    for id in [1, 2] {
        group.member(id).kill();
    }
    for id in [3, 4] {
        group.member(id).resume();
    }
    goes_on(&group.mneme(), "3 and 4");
}

/// Member 4 loses its disk while 5 is down. Its replacement has no vote until an operator adds it.
/// It then receives a snapshot, and keeps its vote across its own restarts.
fn wiped(group: &mut Fleet) {
    group.member(4).kill();
    group.wipe_member(4);
    group.launch_member(4, Start::AsAtFirst);
    is_stuck(&group.mneme());
    group.start_member(5);
    goes_on(&group.mneme(), "3 and 5");
    wait_until(limits::SOON, "an offer of 4", || somebody_waits(group));
    group.mneme().ok("meta add 4");
    group.member(4).line("ready");
    for _ in 0..2 {
        group.member(4).kill();
        group.start_member(4);
    }
    until_votes(group, &[3, 4, 5]);
    group.member(5).kill();
    goes_on(&group.mneme(), "the vote of the new 4");
    group.start_member(5);
}

/// A membership change can be finished no matter when the leader is killed during it.
fn cut_short(group: &mut Fleet) {
    for after_ms in [5, 15, 45] {
        let leader = group.leader();
        let gone = [3, 4, 5].into_iter().find(|id| *id != leader);
        let gone = gone.expect("two follow");
        let remove = ["meta", "remove", &gone.to_string(), "--deadline", "5s"];
        let mneme = group.mneme();
        std::thread::scope(|scope| {
            let removing = scope.spawn(|| mneme.run(&remove));
            std::thread::park_timeout(Duration::from_millis(after_ms));
            group.member(leader).kill();
            // The removal may take effect before the kill, after it or not at all.
            let _ = removing.join().expect("no panic");
        });
        group.start_member(leader);
        wait_until(limits::SOON, "the change", || {
            let _ = group.mneme().run(&remove);
            votes(group).len() == 2 && !votes(group).contains(&gone)
        });
        leaves(group, gone);
        group.wipe_member(gone);
        group.start_member(gone);
        until_votes(group, &[3, 4, 5]);
    }
    goes_on(&group.mneme(), "all three");
}

/// A member that lost its disk and founds a new cluster misleads no client that can reach the
/// others, even if it is listed first. Told to join them with that disk, it refuses and says why.
#[test]
fn a_member_that_creates_a_new_cluster_by_mistake_misleads_no_client() {
    let mut group = Group::start();
    let spec = hashed("t", 1, sgd(1.0));
    group.client().create_table(spec).expect("a table");
    group.member(1).kill();
    group.wipe_member(1);
    group.start_member(1);
    for _ in 0..3 {
        let tables = group.ok("table list");
        assert_contains!(tables, "\"t\"");
    }
    let alone = group.mneme_of(&[1]).json("table list");
    assert!(!alone.to_string().contains("\"t\""), "{alone}");

    group.member(1).kill();
    let ended = group.launch_member(1, Start::Join).wait(limits::SOON);
    assert_eq!(ended.code(), Some(1));
    let why = group.member(1).stderr();
    assert_contains!(why, "it is of another cluster");
    group.wipe_member(1);
    group.launch_member(1, Start::Join);
    wait_until(limits::SOON, "an offer of 1", || somebody_waits(&group));
}

/// An operator cannot replace a member that still answers.
fn doubled(group: &mut Fleet) {
    let _second = group.launch_member_twin(4);
    wait_until(limits::SOON, "an offer of another 4", || {
        somebody_waits(group)
    });
    let add = "meta add 4";
    group.mneme().refused(1, add, &["it answers"]);
    until_votes(group, &[3, 4, 5]);
}

#[test]
fn a_member_that_cannot_join_logs_a_warning() {
    let mut group = Fleet::with_three_members(&[]);
    (1..=3).for_each(|id| group.member(id).kill());
    group.wipe_member(2);
    let member = group.launch_member(2, Start::Join);
    wait_until(limits::SOON, "a warning", || {
        member
            .stderr()
            .contains("--join needs the address of another member")
    });
}
