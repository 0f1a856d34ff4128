//! What a pull answers does not depend on its path.

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, PathChoice, PullOptions};
use mneme_proto::frame::{Missing, Status};
use mneme_proto::schema::{Dtype, Optimizer, RowSchema, TableSpec};
use mneme_tests::rows::{Rows, adagrad, dense, hashed};
use mneme_tests::{Dev, Fleet};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

type Answer = Result<(Vec<u8>, Vec<Status>), String>;

fn pull(table: &Table, keys: &[u64], options: PullOptions) -> Answer {
    // What was in the buffer before must not show.
    let mut rows = vec![0xA5; keys.len() * table.pulled_row_bytes(&options)];
    let statuses = table.pull(keys, &mut rows, &options);
    let statuses = statuses.map_err(|error: ClientError| error.to_string())?;
    Ok((rows, statuses))
}

/// Pulls the same random keys by `local` and `quic` many times, and compares the answers.
fn compare(dev: &Fleet, name: &str, mut draw: impl FnMut(&mut StdRng) -> u64) {
    let clients = [PathChoice::Local, PathChoice::Quic].map(|path| dev.client_by(path));
    let [local, quic] = clients
        .each_ref()
        .map(|client| client.table(name).expect("there"));
    let mut rng = StdRng::seed_from_u64(1);
    // The last batch is too large to be read from mapped memory in one step.
    for count in [0, 1, 2, 7, 64, 1000, 5000] {
        for missing in [Missing::Default, Missing::Error] {
            for with_state in [false, true] {
                let mut keys: Vec<u64> = (0..count).map(|_| draw(&mut rng)).collect();
                if let [first, .., last] = keys.as_mut_slice() {
                    *last = *first; // repeated for sure
                }
                let options = PullOptions {
                    missing,
                    with_state,
                    ..PullOptions::default()
                };
                let (here, there) = (pull(&local, &keys, options), pull(&quic, &keys, options));
                assert!(here == there, "{name}: {count} keys, {options:?}");
            }
        }
    }
    let place = local.where_key(draw(&mut rng)).expect("a place");
    let path = place.paths.iter().find(|path| path.chosen);
    assert_eq!(
        path.map(|path| path.path.word()),
        Some("local"),
        "{place:?}"
    );
}

/// I-5: found, default and missing rows, repeated keys, the padding key, state behind rows.
#[test]
fn hashed_tables_answer_the_same_by_all_paths() {
    let dev = Dev::start();
    let client = dev.client();
    let spec = |name| TableSpec {
        default_value: 0.5,
        padding_key: Some(3),
        ..hashed(name, 5, adagrad(0.1, 1e-10, 0.0))
    };
    for name in ["mutable", "sealed"] {
        let rows = Rows::create(&client, spec(name));
        let keys: Vec<u64> = (0..4000).map(|i| i * 3).collect();
        let values: Vec<f32> = (0..keys.len() * 5).map(|i| i as f32).collect();
        rows.gradient(&keys, &values);
    }
    seal(&client, "sealed");
    for name in ["mutable", "sealed"] {
        compare(&dev, name, |rng| rng.random_range(0..12_000));
        compare(&dev, name, |rng| 3 * rng.random_range(0..4000));
    }
}

/// Dense tables also answer the same on all paths, with a row size that is not a multiple of a
/// word, and with ids out of range.
#[test]
fn dense_tables_answer_the_same_by_all_paths() {
    const ROWS: u64 = 100_000;
    let dev = Dev::start();
    let client = dev.client();
    for name in ["mutable", "sealed"] {
        let spec = TableSpec {
            schema: RowSchema::single(Dtype::U8, 67),
            padding_key: Some(0),
            ..dense(name, ROWS, 1, Optimizer::None)
        };
        let table = client.create_table(spec).expect("made");
        let keys: Vec<u64> = (0..ROWS).step_by(7).collect();
        let rows: Vec<u8> = (0..keys.len() * 67).map(|i| (i % 251) as u8).collect();
        let options = Default::default();
        let mode = mneme_client::PushMode::Assign;
        table.push(mode, &keys, &rows, &options).expect("pushed");
    }
    seal(&client, "sealed");
    for name in ["mutable", "sealed"] {
        compare(&dev, name, |rng| rng.random_range(0..ROWS));
        compare(&dev, name, |rng| 7 * rng.random_range(0..ROWS / 7));
        for path in [PathChoice::Local, PathChoice::Quic] {
            let table = dev.client_by(path).table(name).expect("there");
            for keys in [&[5, ROWS][..], &[ROWS, 5, u64::MAX]] {
                let error = pull(&table, keys, PullOptions::default()).expect_err("out of range");
                assert_contains!(error, "row 100000 is out of range");
            }
        }
    }
}

/// Requiring a path that is not available gives an error that says so.
#[test]
fn a_forced_path_is_taken_or_refused() {
    let dev = Dev::start_with(&["--nodes", "1", "--no-local"]);
    let rows = Rows::create(&dev.client(), hashed("t", 1, Optimizer::None));
    rows.assign(&[1], &[2.0]);
    let forced = dev.client_by(PathChoice::Local).table("t").expect("there");
    let error = pull(&forced, &[1], PullOptions::default()).expect_err("no such path");
    assert_contains!(error, "no `local` path");
    let options = PullOptions {
        path: Some(PathChoice::Quic),
        ..PullOptions::default()
    };
    let row = pull(&forced, &[1], options).expect("the call's own word counts");
    assert_eq!(row.0, 2f32.to_le_bytes());
}

fn seal(client: &Client, name: &str) {
    let table = client.table(name).expect("a table");
    table.seal(None).expect("sealed");
}
