//! The histories of one replica set.

use std::sync::Mutex;

use mneme_simulation::sets::{Loose, Summary, run};

use crate::{number, search};

/// The default number of seeds, which takes seconds.
const SEEDS: u64 = 2500;

/// Each loose reading must be found within this many seeds.
const FOUND_WITHIN: u64 = 2000;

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
    assert!(all.expired > 0 && all.evicted > 0);
}

#[test]
fn a_seed_is_one_history() {
    assert_eq!(run(0, None), run(0, None));
    assert_eq!(run(1, None), run(1, None));
    assert_ne!(run(0, None), run(1, None));
}

#[test]
fn every_loose_reading_is_found() {
    let is_missed = |loose: &Loose| {
        let found = search(FOUND_WITHIN, |seed| run(seed, Some(*loose)).map(drop));
        println!("{loose:?}: {found:?}");
        found.is_none()
    };
    let missed: Vec<_> = Loose::ALL.into_iter().filter(is_missed).collect();
    assert_eq!(missed, []);
}
