//! Checks that no history of one replica set breaks a rule, and that planted faults are found.
//!
//! `MNEME_SIM_SEEDS=N` tries N seeds. `MNEME_SIM_SEED=S` replays the seed that a failure printed.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mneme_set_simulation::{Loose, Summary, run};

/// The default number of seeds, which takes seconds.
const SEEDS: u64 = 2500;

/// Each planted bug (`Loose`) must be found within this many seeds.
const FOUND_WITHIN: u64 = 2000;

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is no number")),
    )
}

/// Searches on all processors for a seed that violates an invariant.
fn search(seeds: u64, run: impl Fn(u64) -> Result<(), String> + Sync) -> Option<(u64, String)> {
    let (next, over) = (AtomicU64::new(0), AtomicBool::new(false));
    let found = Mutex::new(None);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds {
                        return;
                    }
                    // Progress output for long runs.
                    if seed > 0 && seed.is_multiple_of(1000) {
                        println!("{seed} histories are begun");
                    }
                    if let Err(rule) = run(seed) {
                        over.store(true, Ordering::Relaxed);
                        *found.lock().expect("no panic") = Some((seed, rule));
                    }
                }
            });
        }
    });
    found.into_inner().expect("no panic")
}

/// I-1, I-2, I-3, I-4, I-10: whatever fails, one primary serves, every listed copy holds what was
/// committed, and each acknowledged push takes effect once.
#[test]
fn no_seed_breaks_a_rule() {
    if let Some(seed) = number("MNEME_SIM_SEED") {
        run(seed, None).expect("every rule holds");
        return;
    }
    let (seeds, all) = (number("MNEME_SIM_SEEDS").unwrap_or(SEEDS), Mutex::default());
    let add = |summary| *all.lock().expect("no panic") += summary;
    if let Some((seed, rule)) = search(seeds, |seed| run(seed, None).map(add)) {
        panic!("seed {seed}: {rule}; to see it again: MNEME_SIM_SEED={seed}");
    }
    let all: Summary = all.into_inner().expect("no panic");
    println!("{seeds} histories of a replica set: {all:?}");
    assert!(all.fail_overs_with_uncommitted > 0 && all.truncations > 0);
    assert!(all.joins_with_pushes > 0 && all.hand_overs > 0);
    assert!(all.depositions > 0);
    assert!(all.catch_ups > 0 && all.interrupted_catch_ups > 0);
    assert!(all.expired > 0 && all.evicted > 0);
}

#[test]
fn a_seed_always_gives_the_same_history() {
    assert_eq!(run(0, None), run(0, None));
    assert_eq!(run(1, None), run(1, None));
    assert_ne!(run(0, None), run(1, None));
}

#[test]
fn the_checks_detect_each_weakened_rule_of_the_protocol() {
    let is_missed = |loose: &Loose| {
        let found = search(FOUND_WITHIN, |seed| run(seed, Some(*loose)).map(drop));
        println!("{loose:?}: {found:?}");
        found.is_none()
    };
    let missed: Vec<_> = Loose::ALL.into_iter().filter(is_missed).collect();
    assert_eq!(missed, []);
}
