//! The client of the last release during a fail-over. `MNEME_RELEASED` names its binary; without it
//! the test is skipped. The client must apply a push at most once, and read no old row.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mneme_tests::fleet::Fleet;
use mneme_tests::limits::{COMMAND, SOON};
use mneme_tests::rows::Rows;
use mneme_tests::{Process, wait_until};
use serde_json::Value;

use super::{create, equal_copies, revive, rounds, three_nodes};

/// Runs a command of a released binary. Returns its JSON unless it fails.
fn run(binary: &Path, config: &Path, line: &str) -> Option<Value> {
    let line = format!("{line} --json --config {}", config.display());
    let mut process = Process::of(binary, "a released client", line.split_whitespace());
    let succeeded = process.wait(COMMAND).success();
    succeeded.then(|| serde_json::from_str(&process.stdout()).unwrap())
}

/// Counts in key 0 until `is_over`. Returns how many pushes were acknowledged and how many failed.
fn count(binary: &Path, config: &Path, calls: &AtomicU64, is_over: &AtomicBool) -> (f64, f64) {
    let (mut acknowledged, mut failed, mut seen) = (0.0, 0.0, 0.0);
    while !is_over.load(Ordering::Relaxed) && failed < 100.0 {
        match run(binary, config, "push t --mode add --keys 0 --values [[1]]") {
            Some(_) => acknowledged += 1.0,
            None => failed += 1.0,
        }
        if let Some(pulled) = run(binary, config, "pull t --keys 0") {
            let now = pulled["rows"][0]["values"][0].as_f64().unwrap();
            assert!(now >= seen && (acknowledged..=acknowledged + failed).contains(&now));
            seen = now;
            calls.fetch_add(1, Ordering::Relaxed);
        }
    }
    (acknowledged, failed)
}

fn fail_over(fleet: &mut Fleet, binary: &Path) {
    create(fleet, "t", "--replicas 2");
    let primary = fleet.ok("where t 0")["node"].as_str().unwrap()[1..].parse::<usize>();
    let (primary, config) = (primary.unwrap(), fleet.path("client.toml"));
    let (calls, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let more_calls = || {
        let before = calls.load(Ordering::Relaxed);
        wait_until(SOON, "calls", || calls.load(Ordering::Relaxed) > before + 5);
    };
    let (acknowledged, failed) = std::thread::scope(|scope| {
        let counting = scope.spawn(|| count(binary, &config, &calls, &is_over));
        more_calls();
        fleet.nodes[primary].kill();
        more_calls();
        is_over.store(true, Ordering::Relaxed);
        counting.join().unwrap()
    });
    let counted = Rows::open(&fleet.client(), "t").lane(0);
    assert!((acknowledged..=acknowledged + failed).contains(&counted.into()));
    equal_copies(fleet, "t");
    fleet.ok("table seal t");
    let sealed = run(binary, &config, "pull t --keys 0").unwrap();
    assert_eq!(sealed["rows"][0]["values"][0], counted);
    fleet.ok("table drop t");
    revive(fleet, primary);
}

#[test]
#[ignore = "needs released binaries"]
fn released_clients_count_exactly_once_through_a_fail_over() {
    let binaries = std::env::var_os("MNEME_RELEASED");
    let binaries = binaries.expect("set MNEME_RELEASED to what scripts/released_binaries prints");
    let mut fleet = three_nodes();
    for binary in std::env::split_paths(&binaries) {
        (0..rounds(1)).for_each(|_| fail_over(&mut fleet, &binary));
    }
}
