//! Checks that no history violates an invariant, and that planted bugs are detected.
//!
//! `MNEME_SIM_SEEDS=N` tries N seeds. `MNEME_SIM_SEED=S` replays the seed that a failure printed.

mod sets;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mneme_simulation::{Fault, run};

/// The default number of seeds, which takes seconds.
const SEEDS: u64 = 150;

/// The number of seeds that are run twice to check determinism.
const TWICE: u64 = 10;

/// Each planted bug must be detected within this many seeds.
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

/// The first seed in which a planted bug violates an invariant.
fn find(fault: Fault) -> (u64, String) {
    search(FOUND_WITHIN, |seed| run(seed, Some(fault)).map(drop)).expect("found")
}

/// I-2, I-3, I-6, I-7, I-9: whatever goes wrong, what was acknowledged holds and took effect once,
/// and readers get rows of the asked region, without the catalogue.
#[test]
fn no_seed_breaks_a_rule() {
    if let Some(seed) = number("MNEME_SIM_SEED") {
        run(seed, None).expect("every rule holds");
        return;
    }
    let seeds = number("MNEME_SIM_SEEDS").unwrap_or(SEEDS);
    if let Some((seed, rule)) = search(seeds, |seed| run(seed, None).map(drop)) {
        panic!("seed {seed}: {rule}; to see it again: MNEME_SIM_SEED={seed}");
    }
}

/// A failure can be replayed: a seed gives the same history, message by message.
#[test]
fn a_seed_is_one_history() {
    for seed in 0..TWICE {
        assert_eq!(run(seed, None), run(seed, None), "seed {seed}");
    }
    assert_ne!(run(0, None), run(1, None));
}

/// I-3
#[test]
fn a_lease_not_checked_after_a_pause_is_found() {
    let (seed, rule) = find(Fault::LeaseNotChecked);
    assert!(rule.contains("I-3"), "seed {seed}: {rule}");
}

/// I-6
#[test]
fn a_generation_used_again_is_found() {
    let (seed, rule) = find(Fault::GenerationReused);
    assert!(rule.contains("I-6"), "seed {seed}: {rule}");
}

#[test]
fn a_change_that_a_watch_drops_is_found() {
    let (seed, rule) = find(Fault::ChangeDropped);
    assert!(rule.contains("does not recover"), "seed {seed}: {rule}");
}

/// I-7
#[test]
fn a_reader_that_ignores_its_lease_is_found() {
    let (seed, rule) = find(Fault::ReadersLeaseIgnored);
    assert!(rule.contains("I-7"), "seed {seed}: {rule}");
}

/// I-7
#[test]
fn a_new_lease_for_a_region_that_is_wanted_back_is_found() {
    let (seed, rule) = find(Fault::NewLeaseForOldRegions);
    assert!(rule.contains("I-7"), "seed {seed}: {rule}");
}

/// I-6
#[test]
fn memory_released_under_its_readers_is_found() {
    let (seed, rule) = find(Fault::ReadersNotAwaited);
    assert!(rule.contains("I-6"), "seed {seed}: {rule}");
}

/// I-2
#[test]
fn sessions_that_are_counted_are_found() {
    let (seed, rule) = find(Fault::SessionsCounted);
    assert!(rule.contains("I-2"), "seed {seed}: {rule}");
}

/// I-2
#[test]
fn a_repeat_in_flight_that_is_ordered_again_is_found() {
    let (seed, rule) = find(Fault::RepeatOrdered);
    assert!(rule.contains("I-2"), "seed {seed}: {rule}");
}

/// I-2
#[test]
fn parts_of_a_group_that_do_not_see_each_other_are_found() {
    let (seed, rule) = find(Fault::GroupUnseen);
    assert!(rule.contains("I-2"), "seed {seed}: {rule}");
}

/// I-2
#[test]
fn a_push_sent_again_after_its_session_expired_is_found() {
    let (seed, rule) = find(Fault::DoubtForgotten);
    assert!(rule.contains("I-2"), "seed {seed}: {rule}");
}

/// I-9
#[test]
fn a_pull_that_asks_the_catalogue_first_is_found() {
    let (seed, rule) = find(Fault::MapAskedFirst);
    assert!(rule.contains("I-9"), "seed {seed}: {rule}");
}
