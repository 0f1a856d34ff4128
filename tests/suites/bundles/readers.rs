//! What readers see while versions come and go.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use mneme_admin::{NewBundleVersion, Prune};
use mneme_client::PathChoice;
use mneme_client::blocking::{Bundle, Client};
use mneme_tests::folder::connect_with;
use mneme_tests::limits::{READY, SOON, short_or_soak};
use mneme_tests::wait::wait_for;
use mneme_tests::{Dev, Fleet, Process, wait_until};

use super::{load, publish, stamp, table_names};

const TABLES: usize = 12;
const THREADS: usize = 16;

/// The pause between two requests of a thread, which leaves processor time to the servers.
const PACE: Duration = Duration::from_millis(100);

/// Publishes the tables under a number from `first` on, with another width for each number. A load
/// may fail when its node dies, and is then begun again. Returns the number.
fn publish_wide(client: &Client, first: u64) -> u64 {
    let is_published = |number: &u64| {
        let new = NewBundleVersion::new("ranker").number(*number);
        let Ok(new) = new.replace_open(true).begin(client) else {
            return false;
        };
        let (prefix, dim) = (new.prefix(), 1 + *number as u32 % 7);
        let one = |at| load(client, &format!("{prefix}.t{at}"), *number as f32, dim, 2);
        let are_loaded = std::thread::scope(|scope| {
            let loads = Vec::from_iter((0..TABLES).map(|at| scope.spawn(move || one(at))));
            loads.into_iter().all(|load| load.join().unwrap().is_ok())
        });
        are_loaded && new.commit().is_ok()
    };
    let published = (first..first + 5).find(is_published);
    published.expect("one of five attempts succeeds")
}

/// Starts `mneme bundle publish`, and kills it when it has created a table.
fn kill_a_publisher(fleet: &Fleet, client: &Client, number: u64) {
    let (config, place) = (fleet.config().display(), fleet.path("steps"));
    let line = format!(
        "bundle publish ranker --from {} --number {number} --config {config}",
        place.display()
    );
    let mut publisher = Process::start("publisher", line.split(' '));
    let prefix = format!("ranker.{number}.");
    wait_until(SOON, "its first table", || {
        table_names(client)
            .iter()
            .any(|own| own.starts_with(&prefix))
    });
    publisher.kill();
}

/// Reads all tables of one version for each request, and notes the version.
fn read(bundle: &Bundle, seen: &AtomicU64, is_over: &AtomicBool) -> u64 {
    let mut requests = 0;
    while !is_over.load(Relaxed) {
        let version = bundle.current();
        for at in 0..TABLES {
            let found = stamp(&version, &format!("t{at}")).expect("no request fails");
            assert_eq!(found, version.number() as f32, "table {at}");
        }
        seen.store(version.number(), Relaxed);
        drop(version);
        requests += 1;
        std::thread::park_timeout(PACE);
    }
    requests
}

/// Ends the readers also when the test fails.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// I-16: no request mixes two versions or fails, over TCP or in place.
#[test]
fn readers_follow_whole_versions_through_publishes_prunes_and_kills() {
    let mut fleet = Fleet::with_three_members(&[512; 3]);
    let client = connect_with(fleet.config(), |config| config.deadline = SOON);
    let label = |label, number| {
        let moved = || client.label_bundle("ranker", label, Some(number)).ok();
        wait_for(SOON, "the label", moved);
    };
    let first = publish_wide(&client, 10);
    label("live", first);
    label("canary", first);
    let names = table_names(&client).join(" ");
    fleet.ok(&format!("snapshot create {names} --to ./steps"));

    let idle = fleet.client();
    let pinned = idle.bundle(&format!("ranker@{first}")).unwrap();
    let servers = [PathChoice::Tcp, PathChoice::Local].map(|path| {
        connect_with(fleet.config(), |own| {
            (own.path, own.deadline) = (path, SOON)
        })
    });
    let label_of = |thread: usize| if thread < 12 { "live" } else { "canary" };
    let (seen, is_over) = (
        [const { AtomicU64::new(0) }; THREADS],
        AtomicBool::new(false),
    );
    let follow = |label: &str, number: u64| {
        let mut own = (0..THREADS).filter(|thread| label_of(*thread) == label);
        let have_it = |thread| {
            wait_until(READY, label, || {
                seen[thread as usize].load(Relaxed) == number
            })
        };
        own.by_ref().map(|thread| thread as u64).for_each(have_it);
    };
    let mut pruned = BTreeSet::new();
    let mut prune = || {
        let report = Prune::new("ranker").idle(Duration::ZERO).run(&client);
        pruned.extend(report.into_iter().flat_map(|report| report.dropped));
        pruned.len() as u64
    };
    let requests: u64 = std::thread::scope(|scope| {
        let readers = Vec::from_iter(seen.iter().enumerate().map(|(thread, seen)| {
            let name = format!("ranker@{}", label_of(thread));
            let (bundle, is_over) = (servers[thread % 2].bundle(&name).unwrap(), &is_over);
            scope.spawn(move || read(&bundle, seen, is_over))
        }));
        let over = Over(&is_over);
        let (mut live, mut leader) = (first, 0);
        // The short form has the same faults, with fewer quiet rounds between them.
        let apart: u64 = short_or_soak(1, 2);
        let publishes = 10 * apart;
        for round in 1..=publishes {
            match round.is_multiple_of(apart).then_some(round / apart) {
                Some(2 | 8) => kill_a_publisher(&fleet, &client, 10 * round + 9),
                Some(3) => fleet.nodes[1].kill(),
                Some(4) => drop(fleet.start_again(1).line("ready")),
                Some(6) => {
                    leader = fleet.leader();
                    fleet.member(leader).kill();
                }
                Some(7) => fleet.start_member(leader),
                _ => {}
            }
            let number = publish_wide(&client, 10 * (round + 1));
            for name in ["canary", "live"] {
                label(name, number);
                follow(name, number);
            }
            if round % 4 == 0 {
                client.rollback_bundle("ranker", Some(number)).unwrap();
                follow("live", live);
            } else {
                live = number;
            }
            prune();
        }
        wait_until(READY, "half of the versions pruned", || {
            prune() >= publishes / 2
        });
        drop(over);
        readers.into_iter().map(|own| own.join().unwrap()).sum()
    });
    println!("{requests} requests, {} pruned", pruned.len());
    assert!(!pruned.contains(&first));
    assert_eq!(stamp(&pinned.current(), "t0").unwrap(), first as f32);
}

#[test]
fn a_reader_keeps_its_version_without_a_label_and_never_gets_the_rows_of_another() {
    let dev = Dev::start();
    let client = dev.client();
    publish(&client, 1, &["users"], Some("canary"));
    let canary = client.bundle("ranker@canary").unwrap();
    dev.ok("bundle unlabel ranker canary");
    let fault = wait_for(SOON, "a fault", || canary.fault());
    assert_contains!(fault, "stays at version 1");
    assert_eq!(stamp(&canary.current(), "users").unwrap(), 1.0);

    // The bundle is made again, with the same number and the same names.
    let old = canary.current();
    dev.ok("bundle drop ranker --all");
    let new = NewBundleVersion::new("ranker").number(1);
    let new = new.label("canary".to_owned()).begin(&client).unwrap();
    load(&client, "ranker.1.users", 7.0, 2, 1).unwrap();
    new.commit().unwrap();
    wait_until(SOON, "the new rows", || {
        stamp(&canary.current(), "users").is_ok_and(|found| found == 7.0)
    });
    wait_until(SOON, "the end of the old rows", || {
        stamp(&old, "users")
            .map(|found| assert_eq!(found, 1.0))
            .is_err()
    });
}

#[test]
fn a_label_does_not_move_to_a_version_whose_node_has_just_died() {
    let mut fleet = Fleet::start(&[256]);
    let client = fleet.client();
    publish(&client, 1, &["users"], Some("live"));
    publish(&client, 2, &["users"], None);
    fleet.nodes[0].kill();
    fleet.refused("bundle label ranker live 2", &["ranker.2.users"]);
    assert_eq!(fleet.ok("bundle describe ranker")["labels"]["live"], 1);
}
