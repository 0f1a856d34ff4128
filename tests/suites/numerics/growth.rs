//! Tables that grow and shrink under traffic, and the memory that they take for it.

use std::sync::atomic::{AtomicBool, Ordering};

use mneme_client::ClientError;
use mneme_proto::frame::{Missing, PushMode, Status};
use mneme_proto::refusal::Refusal;
use mneme_tests::rows::{Rows, adagrad, hashed};
use mneme_tests::{Dev, Fleet};

const DIM: usize = 16;
/// The bytes of a row and its optimizer state.
const PAYLOAD_BYTES: u64 = 2 * 4 * DIM as u64;
/// Keys of a push.
const BATCH: u64 = 4096;

/// The row of a key: the key in every lane.
fn assign(rows: &Rows, keys: std::ops::Range<u64>) -> Result<(), ClientError> {
    for first in keys.clone().step_by(BATCH as usize) {
        let batch: Vec<u64> = (first..keys.end.min(first + BATCH)).collect();
        let values = Vec::from_iter(batch.iter().map(|key| [*key as f32; DIM])).into_flattened();
        rows.push(PushMode::Assign, &batch, &values)?;
    }
    Ok(())
}

fn delete(rows: &Rows, keys: std::ops::Range<u64>) {
    let keys: Vec<u64> = keys.collect();
    rows.push(PushMode::Delete, &keys, &[]).expect("a push");
}

/// Reads existing keys until `stop` is set, and checks that each is found with its own row.
fn read_hot(dev: &Fleet, stop: &AtomicBool) -> u64 {
    let client = dev.client();
    let (rows, hot) = (Rows::open(&client, "t"), (0..1000).collect::<Vec<u64>>());
    let mut batches = 0;
    while !stop.load(Ordering::Relaxed) {
        let (values, statuses) = rows.pull_with(&hot, Missing::Default).expect("a pull");
        assert!(statuses.iter().all(|status| *status == Status::Found));
        for (key, row) in hot.iter().zip(values.as_chunks::<DIM>().0) {
            assert_eq!(*row, [*key as f32; DIM]);
        }
        batches += 1;
    }
    batches
}

/// A table grows under readers from a thousand rows to one past a power of two. Its memory matches
/// `--dry-run` and the process's resident size, with at most 48 B of overhead per key. Deleting
/// half of the rows and inserting as many takes no more memory.
#[test]
fn a_table_grows_under_readers_by_what_was_planned() {
    const ROWS: u64 = (1 << 18) + 1;
    let mut dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:512MiB"]);
    let rows = Rows::create(
        &dev.client(),
        hashed("t", DIM as u32, adagrad(0.1, 1e-10, 0.0)),
    );
    assign(&rows, 0..1000).expect("room");
    let before = dev.process().resident_bytes();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let readers = [(); 2].map(|()| scope.spawn(|| read_hot(&dev, &stop)));
        let grown = assign(&rows, 1000..ROWS);
        stop.store(true, Ordering::Relaxed);
        grown.expect("room");
        for reader in readers {
            assert!(reader.join().expect("no wrong row") > 0);
        }
    });
    assert_eq!(rows.count(), ROWS);

    let bytes = || rows.table.describe().expect("a description").bytes;
    let plan = dev.ok(&format!(
        "table create plan --kind hashed --dtype f32 --dim 16 --optimizer adagrad \
         --rows {ROWS} --dry-run"
    ));
    let planned = plan["mutable_bytes"].as_u64().expect("a number");
    let grown = bytes();
    assert!(
        grown.abs_diff(planned) * 10 <= planned,
        "{grown} B, not {planned}"
    );
    // A shard's slab, state and index each round up by as much as 2 MiB.
    let over = grown - ROWS * PAYLOAD_BYTES;
    assert!(
        over <= ROWS * 48 + 16 * (2 << 20),
        "{over} B over rows and state"
    );
    let resident = dev.process().resident_bytes() - before;
    assert!(
        resident <= grown + grown / 10 + (64 << 20),
        "{resident} B resident, {grown} held"
    );

    delete(&rows, 1000..ROWS / 2);
    assign(&rows, ROWS..ROWS + ROWS / 2 - 1000).expect("room");
    assert_eq!(rows.count(), ROWS);
    assert!(
        bytes() <= grown + grown / 100,
        "{} B after {grown}",
        bytes()
    );
}

/// At the pool's limit a push gets a typed error, existing rows stay usable, and deleting rows
/// frees space again.
#[test]
fn a_full_pool_refuses_and_goes_on() {
    let mut dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:32MiB"]);
    let rows = Rows::create(
        &dev.client(),
        hashed("t", DIM as u32, adagrad(0.1, 1e-10, 0.0)),
    );
    let mut next = 0;
    for _ in 0..3 {
        let full = loop {
            match assign(&rows, next..next + BATCH) {
                Ok(()) => next += BATCH,
                Err(error) => break error,
            }
        };
        let refusals = match &full {
            ClientError::Refused(refusal) => vec![refusal.clone()],
            ClientError::PartlyRefused(failure) => failure.refusals().cloned().collect(),
            other => panic!("{other}"),
        };
        assert!(
            refusals.iter().all(|r| matches!(r, Refusal::Limit { .. })),
            "{full}"
        );
        assert_eq!(rows.pull(&[5, next - 1])[DIM], (next - 1) as f32);
        // Rows that are there can still be changed.
        assign(&rows, next - 10..next).expect("no new row");
        delete(&rows, next - BATCH..next + BATCH);
        next -= BATCH;
    }
    assert!(next * PAYLOAD_BYTES > 8 << 20, "{next} rows fill the pool");
    assert!(dev.process().ended().is_none());
}
