//! Pulls beside pushes, by every path.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};

use mneme_proto::schema::Optimizer;
use mneme_tests::Dev;
use mneme_tests::limits::stress_rounds;
use mneme_tests::rows::{Rows, dense, hashed, sgd};

use super::PATHS;

/// A client reads its own acknowledged pushes (I-4), wherever it reads them.
#[test]
fn a_client_reads_its_own_writes() {
    let dev = Dev::start();
    for path in PATHS {
        let rows = Rows::create(
            &dev.client_by(path),
            hashed(&format!("{path:?}"), 1, sgd(1.0)),
        );
        for i in 1..=stress_rounds(3000) {
            rows.gradient(&[3], &[-1.0]);
            assert_eq!(rows.lane(3), i as f32, "{path:?}");
        }
    }
}

/// Rows are never torn (I-5), with a writer at full speed; pulled alone and in batches that hold
/// other rows too.
#[test]
fn rows_are_never_torn() {
    const DIM: usize = 1024;
    const KEYS: [u64; 40] = {
        let mut keys = [0; 40];
        let mut i = 0;
        while i < 40 {
            keys[i] = i as u64 * 3;
            i += 1;
        }
        keys
    };
    let dev = Dev::start();
    let client = dev.client();
    for spec in [
        hashed("hashed", DIM as u32, Optimizer::None),
        dense("dense", 200, DIM as u32, Optimizer::None),
    ] {
        let name = &spec.name.clone();
        let writer = Rows::create(&client, spec);
        let all = |value: f32| vec![value; KEYS.len() * DIM];
        writer.assign(&KEYS, &all(1.0));
        let done = AtomicBool::new(false);
        let ready = &Barrier::new(2 * PATHS.len() + 1);
        std::thread::scope(|scope| {
            for path in PATHS {
                for batch in [1, KEYS.len()] {
                    let (reader, done) = (Rows::open(&dev.client_by(path), name), &done);
                    // The first pull connects, which may take longer than all writes.
                    assert_eq!(reader.pull(&KEYS), all(1.0));
                    scope.spawn(move || {
                        ready.wait();
                        while !done.load(Ordering::Relaxed) {
                            for row in reader.pull(&KEYS[..batch]).chunks(DIM) {
                                let whole = row.iter().all(|v| *v == row[0] && *v != 0.0);
                                assert!(whole, "a torn row of '{name}' by {path:?}");
                            }
                        }
                    });
                }
            }
            ready.wait();
            for i in 0..stress_rounds(500) {
                writer.assign(&KEYS, &all(if i % 2 == 0 { 2.0 } else { 1.0 }));
            }
            done.store(true, Ordering::Relaxed);
        });
    }
}
