//! Three members as processes: the catalogue outlives any one of them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_meta::limits::{ENTRIES_KEPT, SNAPSHOT_EVERY_ENTRIES};
use mneme_proto::grant::Level;
use mneme_tests::fleet::{Group, Start, Topology};
use mneme_tests::limits::{env_number, pace, short_or_soak};
use mneme_tests::rows::{Rows, dense, hashed, sgd};
use mneme_tests::wait::wait_for;
use mneme_tests::{Dev, Fleet, connect_with, limits, wait_until};

/// The goal for the longest time without a successful command. Only `make soak`, on an idle
/// machine, enforces it. The scenarios in `time_bounds` check it on the virtual clock.
const OUTAGE_GOAL: Duration = Duration::from_secs(3);

/// How often `make soak` kills the leader.
fn soak_kills() -> Option<u64> {
    env_number("MNEME_KILLS")
}

fn check_outage(outage: Duration) {
    println!("longest outage {outage:?}");
    assert!(
        soak_kills().is_none() || outage < OUTAGE_GOAL,
        "{outage:?} without a command"
    );
}

/// A client that creates and opens tables and pulls rows notices only a delay when the leader is
/// killed, and during a rolling restart of all members.
#[test]
fn commands_go_on_when_members_are_killed_or_restarted() {
    let mut group = Group::start();
    let client = connect_with(group.config(), |config| config.deadline = limits::SOON);
    let warm = Rows::create(&client, dense("warm", 1000, 4, sgd(1.0)));
    warm.assign(&[1], &[7.0; 4]);
    let (made, over) = (AtomicU64::new(0), AtomicBool::new(false));
    let longest = std::thread::scope(|scope| {
        let maker = scope.spawn(|| {
            let (mut longest, mut last) = (Duration::ZERO, Instant::now());
            while !over.load(Ordering::Relaxed) {
                let name = format!("t{}", made.load(Ordering::Relaxed));
                let table = client.create_table(hashed(&name, 1, sgd(1.0)));
                let table = table.unwrap_or_else(|e| panic!("{name}: {e}"));
                let found = client
                    .table(&name)
                    .unwrap_or_else(|e| panic!("{name}: {e}"));
                assert_eq!(found.id(), table.id());
                // I-9: reads of a warm map do not notice.
                assert_eq!(warm.pull(&[1]), [7.0; 4]);
                made.fetch_add(1, Ordering::Relaxed);
                longest = longest.max(last.elapsed());
                pace();
                last = Instant::now();
            }
            longest
        });
        for _ in 0..soak_kills().unwrap_or(short_or_soak(2, 3)) {
            let leader = group.leader();
            let before = made.load(Ordering::Relaxed);
            group.member(leader).kill();
            wait_until(limits::SOON, "new tables", || {
                maker.is_finished() || made.load(Ordering::Relaxed) > before + 2
            });
            group.start_member(leader);
        }
        // Restart all three cleanly in turn, as in an upgrade.
        for id in 1..=3 {
            let before = made.load(Ordering::Relaxed);
            group.member(id).stop(limits::SOON);
            wait_until(limits::SOON, "new tables", || {
                maker.is_finished() || made.load(Ordering::Relaxed) > before + 2
            });
            group.start_member(id);
        }
        over.store(true, Ordering::Relaxed);
        maker.join().expect("every command succeeds")
    });
    // Each table was created exactly once.
    let list = group.ok("table list");
    let tables = list["tables"].as_array().expect("a list").len() as u64;
    assert_eq!(tables, made.load(Ordering::Relaxed) + 1);
    check_outage(longest);
}

/// A leader that is paused for three election timeouts gives no stale answers when it wakes.
#[test]
fn a_paused_leader_gives_no_stale_answer_when_it_resumes() {
    let mut group = Group::start();
    let client = group.client();
    let rows = Rows::create(&client, dense("t", 1000, 4, sgd(1.0)));
    rows.assign(&[1], &[1.0; 4]);
    let leader = group.leader();
    group.member(leader).pause();
    let stopped = Instant::now();
    let _ = Rows::create(&client, hashed("meanwhile", 1, sgd(1.0)));
    check_outage(stopped.elapsed());
    wait_until(limits::SOON, "three elections", || {
        stopped.elapsed() > Duration::from_millis(2400)
    });
    group.member(leader).resume();
    // The answer is current whichever member is asked, including the old leader.
    for _ in 0..20 {
        let client = group.client();
        client.table("meanwhile").expect("it was acknowledged");
        assert_eq!(Rows::open(&client, "t").pull(&[1]), [1.0; 4]);
    }
    assert_ne!(group.leader(), leader);
}

/// A GPU that reads a view makes no pull that a node could refuse, and its client's watch notices a
/// silent leader only after half a minute (I-8).
#[test]
fn the_client_of_a_gpu_follows_a_publish_that_its_silent_leader_does_not_announce() {
    let mut group = Group::start();
    let client = group.client();
    let _ = Rows::create(&client, dense("source", 1000, 4, sgd(1.0)));
    group.ok("table publish t --from source");
    let tables = [(); 2].map(|()| group.client().table("t").expect("the table"));
    let _yielding = tables[0].yielding_view().expect("a view");
    let _lasting = tables[1].view().expect("a view");
    let leader = group.leader();
    group.member(leader).pause();
    let others = Vec::from_iter((1..=3).filter(|id| *id != leader));
    group.mneme_of(&others).ok("table publish t --from source");
    wait_until(limits::SOON, "the switch", || {
        tables[0].version_switches() == 1
    });
    assert_eq!(tables[1].version_switches(), 0, "the catalogue has told it");
}

/// With two of three members gone, commands fail and say why. Warm pulls continue, those of
/// mutable rows until the node's lease ends (I-3, I-9).
#[test]
fn a_minority_answers_no_command() {
    let mut group = Group::start();
    let client = group.client();
    let mutable = Rows::create(&client, dense("mutable", 1000, 4, sgd(1.0)));
    let sealed = Rows::create(&client, dense("sealed", 1000, 4, sgd(1.0)));
    mutable.assign(&[1], &[2.0; 4]);
    sealed.assign(&[1], &[3.0; 4]);
    group.mneme().ok("table seal sealed");
    assert!(sealed.pull(&[1]) == [3.0; 4] && mutable.pull(&[1]) == [2.0; 4]);
    for id in [1, 2] {
        group.member(id).kill();
    }
    let create = "table create x --kind hashed --dtype f32 --dim 1 --deadline 2s";
    group.mneme().refused(1, create, &["catalogue"]);
    // The remaining member reports which ones are down, and refuses a change that needs them.
    let list = group.members();
    let there: Vec<_> = list.iter().filter(|m| m["answers"] == true).collect();
    assert!(there.len() == 1 && there[0]["id"] == 3, "{list:?}");
    let remove = "meta remove 1";
    group.mneme().refused(1, remove, &["1 of 3 members"]);
    let deadline = Duration::from_millis(200);
    wait_until(limits::SOON, "the end of the node's lease", || {
        mutable.pull_within(&[1], deadline).is_err()
    });
    assert_eq!(sealed.pull(&[1]), [3.0; 4]);
    group.start_member(2);
    wait_until(limits::SOON, "mutable rows again", || {
        mutable.pull_within(&[1], deadline).is_ok()
    });
}

/// The three members of `mneme dev` find each other again after a restart on other ports.
#[test]
fn a_follower_that_starts_from_an_old_copy_of_its_file_catches_up() {
    let mut group = Group::start();
    let client = connect_with(group.config(), |config| config.deadline = limits::SOON);
    let leader = group.leader();
    let (follower, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let file = group.path(&format!("m{follower}/catalogue.redb"));
    group.member(follower).kill();
    let old = std::fs::read(&file).expect("its file");
    group.start_member(follower);
    // Without the third member, each change needs the follower.
    group.member(third).kill();
    let _ = Rows::create(&client, hashed("before", 1, sgd(1.0)));
    group.start_member(third);
    group.member(follower).kill();
    std::fs::write(&file, old).expect("its file");
    group.start_member(follower);
    group.member(third).kill();
    let _ = Rows::create(&client, hashed("after", 1, sgd(1.0)));
    client.table("before").expect("the table is kept");
}

#[test]
fn dev_has_three_members() {
    let mut dev = Dev::start_with(&["--members", "3", "--memory", "dram:256MiB"]);
    let votes = |dev: &Fleet| {
        let list = dev.ok("meta list");
        let members = list["members"].as_array().expect("a list").clone();
        members
            .iter()
            .filter(|m| m["role"] != "standby" && m["answers"] == true)
            .count()
    };
    // A member that misses one ping is listed as silent.
    wait_until(limits::SOON, "three votes", || votes(&dev) == 3);
    let _ = Rows::create(&dev.client(), hashed("t", 1, sgd(1.0)));
    dev.restart_all();
    wait_until(limits::SOON, "three votes again", || votes(&dev) == 3);
    dev.client().table("t").expect("it is there");
    let last = dev.ok("meta remove 3");
    assert_eq!(last["members"].as_array().expect("a list").len(), 2);
}

/// A cluster in one process restarts whichever members were removed, with the remaining ones or
/// with new ones.
#[test]
fn a_cluster_in_one_process_outlives_members_that_were_taken_out() {
    for removed in [&["1"][..], &["2"], &["3", "1"]] {
        let mut dev = Dev::start_with(&["--members", "3", "--memory", "dram:64MiB"]);
        let mneme = dev.mneme();
        for id in removed {
            mneme.ok(&["meta", "remove", id]);
        }
        dev.kill_all();
        dev.start_all_with(&["--memory", "dram:64MiB"]);
        let members = |dev: &Fleet| {
            wait_for(limits::SOON, "an answer of every member", || {
                let list = dev.ok("meta list");
                let members = list["members"].as_array().expect("a list");
                let all_answer = members.iter().all(|m| m["answers"] == true);
                all_answer.then_some(members.len())
            })
        };
        assert_eq!(members(&dev), 3 - removed.len(), "without {removed:?}");
        let _ = Rows::create(&dev.client(), hashed("t", 1, sgd(1.0)));
        dev.stop_all();
        dev.start_all_with(&["--members", "3", "--memory", "dram:64MiB"]);
        assert_eq!(members(&dev), 3, "in place of {removed:?}");
        let _ = Rows::open(&dev.client(), "t");
    }
}

/// So many entries make a member take a snapshot, and purge the log beyond the first of them.
const ENTRIES_TO_PURGE: usize = (SNAPSHOT_EVERY_ENTRIES + ENTRIES_KEPT) as usize + 20;

/// Lets `follower` miss a part of the log that is then purged. `leader` must be elected with its
/// vote, and commits nothing until it has installed a snapshot. The entries are grants on `table`.
fn catch_up_by_snapshot(group: &mut Fleet, leader: u64, follower: u64, table: &str) {
    let third = 1 + 2 + 3 - leader - follower;
    let client = connect_with(group.config(), |config| config.deadline = limits::SOON);
    let grant = |number: usize| {
        let granted = client.grant(table, &format!("c{}", number % 50), Some(Level::Read));
        granted.unwrap_or_else(|error| panic!("{leader} leads {follower}: {error}"));
    };
    group.member(follower).kill();
    let _ = Rows::create(&client, hashed(table, 1, sgd(1.0)));
    (0..ENTRIES_TO_PURGE).for_each(grant);
    group.member(third).kill();
    group.member(leader).kill();
    group.launch_member(leader, Start::FromDisk);
    group.start_member(follower);
    grant(0);
    assert_eq!(group.leader(), leader);
    group.start_member(third);
}

/// Each member in turn leads one of the other release, and at last opens its file with that one.
#[test]
#[ignore = "needs released binaries"]
fn members_of_two_releases_elect_replicate_and_exchange_snapshots() {
    let released = std::env::var_os("MNEME_RELEASED").map(PathBuf::from);
    let released = released.expect("set MNEME_RELEASED to what scripts/released_binaries prints");
    let run_released = |ids: &[u64]| ids.iter().map(|id| (*id, released.clone())).collect();
    let mut group = Group::start_at(Topology {
        binaries: run_released(&[1, 3]),
        ..Topology::default()
    });
    catch_up_by_snapshot(&mut group, 1, 2, "a");
    catch_up_by_snapshot(&mut group, 2, 1, "b");
    group.topology.binaries = run_released(&[2]);
    catch_up_by_snapshot(&mut group, 1, 2, "c");
    catch_up_by_snapshot(&mut group, 2, 1, "d");
    let client = group.client();
    for table in ["a", "b", "c", "d"] {
        let grants = client.grants(table).expect("its grants");
        let read_only = grants.iter().filter(|grant| grant.level == Level::Read);
        assert_eq!(read_only.count(), 50, "{table}");
    }
}
