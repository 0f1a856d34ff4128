//! Checks that no *history* (simulated run) of a cluster breaks a rule, and that seeds reproduce.
//!
//! `MNEME_SIM_SEEDS=N` tries N seeds, from `MNEME_SIM_FIRST` on. `MNEME_SIM_SEED=S` replays one,
//! and prints the logs of its processes down to the level `MNEME_SIM_LOG`.

use std::collections::BTreeMap;
use std::process::Command;
use std::str::FromStr;
use std::sync::Mutex;

use mneme_cluster_simulation::{run, run_on_lying_disks};
use rustix::process::{Resource, getrlimit};

/// The default number of seeds.
const SEEDS: u64 = 100;

/// The open files of a history, with room for the other tests.
const FILES_PER_THREAD: u64 = 2048;

/// What some of the default seeds must reach.
const COVERED: [&str; 29] = [
    "a primary was deposed",
    "all rows have expired",
    "a power cut before the last comparison",
    "a removed copy caught up",
    "a catch-up was interrupted",
    "a catch-up with deletions",
    "fault PowerCut in a catch-up",
    "a map from a delta",
    "a frame that callers share",
    "a frame's rows were copied in one pass",
    "a first attempt that a machine has adopted",
    "short pull: done",
    "pull after a push: done",
    "a frame that its hedges have settled",
    "pull from any copy: done",
    "an abandoned answer that was drained",
    "a staged version was fetched",
    "a client's request by TCP with TLS",
    "a client's request by TCP in the clear",
    "replication by TCP",
    "a TCP connection was reset",
    "a TCP connection was left half-open",
    "an answer after its request was repeated by QUIC",
    "a Raft snapshot was sent",
    "a power cut in a Raft snapshot",
    "a log segment was reused",
    "a push session expired to make room",
    "replication in several frames",
    "fault Partition",
];

fn variable<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    let value = text.parse().ok();
    Some(value.unwrap_or_else(|| panic!("{name}={text} is not understood")))
}

/// I-1, I-2, I-3, I-4, I-5, I-8, I-11, I-13, I-14: whatever goes wrong, users read what they were
/// promised, and the cluster becomes whole again.
#[test]
fn no_seed_breaks_a_rule() {
    if let Some(seed) = variable("MNEME_SIM_SEED") {
        let history = run(seed, variable("MNEME_SIM_LOG"));
        println!("{:?}", history.unwrap_or_else(|rule| panic!("{rule}")));
        return;
    }
    let first = variable("MNEME_SIM_FIRST").unwrap_or(0);
    let tried = variable("MNEME_SIM_SEEDS").unwrap_or(SEEDS);
    let seeds = Mutex::new(first..first + tried);
    let (counts, failed) = (Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    let next = || seeds.lock().expect("no panic").next();
    let search = || {
        while let Some(seed) = next() {
            match run(seed, None) {
                Ok(history) => {
                    println!("seed {seed} keeps every rule");
                    let mut counts = counts.lock().expect("no panic");
                    let seconds = ("virtual seconds".into(), history.length.as_secs());
                    for (event, count) in history.counts.into_iter().chain([seconds]) {
                        let (times, seeds) = counts.entry(event).or_insert((0, 0));
                        *times += count;
                        *seeds += 1;
                    }
                }
                Err(rule) => {
                    println!("MNEME_SIM_SEED={seed}: {rule}");
                    failed.lock().expect("no panic").push(seed);
                }
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let files = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let threads = (files / FILES_PER_THREAD).clamp(1, cores);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(search))));
    let counts = counts.into_inner().expect("no panic");
    println!("     times  seeds");
    for (event, (times, seeds)) in &counts {
        println!("{times:10} {seeds:6} {event}");
    }
    assert_eq!(failed.into_inner().expect("no panic"), [0; 0], "seeds");
    for event in COVERED.into_iter().filter(|_| tried >= SEEDS) {
        assert!(counts.contains_key(event), "no seed has reached: {event}");
    }
    // Each kind of call must succeed sometimes: one that always fails would break no rule.
    let failing = counts
        .keys()
        .filter_map(|event| event.strip_suffix(": failed"));
    for call in failing.filter(|_| tried >= SEEDS) {
        let has_worked = counts.contains_key(&format!("{call}: done"));
        assert!(has_worked, "'{call}' has never succeeded");
    }
}

/// A seed gives the same history in another process, although memory addresses, hash keys and
/// random numbers differ between processes.
#[test]
fn a_seed_gives_the_same_history_in_every_process() {
    for seed in [1, 2] {
        let history = run(seed, None).expect("every rule holds");
        let again = Command::new(std::env::current_exe().expect("this program"))
            .args(["no_seed_breaks_a_rule", "--nocapture"])
            .env("MNEME_SIM_SEED", seed.to_string())
            .output();
        let again = String::from_utf8(again.expect("it runs").stdout).expect("text");
        assert!(
            again.contains(&format!("{history:?}")),
            "{history:?}\n{again}"
        );
    }
}

/// If syncs falsely succeed, power cuts lose acknowledged pushes, and the checks detect the loss.
#[test]
fn the_checks_detect_disks_that_fake_their_syncs() {
    let rule = run_on_lying_disks(1).expect_err("acknowledged pushes are lost");
    let is_about_rows = rule.contains(" counts ") || rule.starts_with("not Recovered");
    assert!(is_about_rows, "{rule}");
}
