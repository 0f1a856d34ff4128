//! Leases and fences: a client whose right to read has ended gets no more rows.

use std::time::{Duration, Instant};

use mneme_client::{ClientError, blocking::Client};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Initializer, Optimizer, TableSpec};
use mneme_tests::limits::short_or_soak;
use mneme_tests::process::{Process, program};
use mneme_tests::rows::{Rows, dense, pull_within, sgd};
use mneme_tests::{Dev, Trio, limits, wait_until};

use super::PATHS;

/// 1 KiB of f32.
const DIM: u32 = 256;

fn make(client: &Client, name: &str, mib: u64, value: f32) -> bool {
    let spec = TableSpec {
        init: Initializer::Constant(value),
        ..dense(name, mib << 10, DIM, Optimizer::None)
    };
    match client.create_table(spec) {
        // An earlier attempt that timed out may have created the table.
        Ok(_) | Err(ClientError::Refused(Refusal::TableExists { .. })) => true,
        Err(_) => false,
    }
}

/// I-6, I-7: a client is paused for longer than its lease, its table is dropped, and the memory
/// goes to another table. When it resumes it gets an error, never the other table's rows.
#[test]
fn a_stopped_client_never_reads_another_tables_rows() {
    let (pool, old_mib, new_mib) = short_or_soak(("dram:100MiB", 30, 72), ("dram:200MiB", 50, 160));
    let dev = Dev::start_with(&["--nodes", "1", "--memory", pool]);
    let client = dev.client();
    let config = dev.config().to_str().expect("UTF-8");
    for (path, sealed) in [
        ("local", false),
        ("local", true),
        ("quic", false),
        ("quic", true),
    ] {
        wait_until(limits::SOON, "room", || make(&client, "old", old_mib, 1.0));
        if sealed {
            client
                .table("old")
                .expect("there")
                .seal(None)
                .expect("sealed");
        }
        let mut readers: Vec<Process> = ["1", "1", "300"]
            .into_iter()
            .map(|batch| {
                let args = [config, "old", path, batch, "1"];
                Process::of(&program("reader"), "a reader", args)
            })
            .collect();
        for reader in &mut readers {
            reader.line("reading");
            reader.pause();
        }
        client.drop_table("old").expect("dropped");
        // The new table does not fit beside the old one.
        wait_until(limits::SOON, "the old table's memory", || {
            make(&client, "new", new_mib, 2.0)
        });
        for reader in &mut readers {
            reader.resume();
            let status = reader.wait(limits::SOON);
            assert_eq!(status.code(), Some(0), "{path}: {}", reader.stdout());
            reader.line("ended: ");
        }
        client.drop_table("new").expect("dropped");
    }
}

/// I-9, I-3: without the catalogue warm pulls of a sealed table go on by every path; those of a
/// mutable one until its node's lease ends.
#[test]
fn warm_pulls_outlive_the_catalogue() {
    let mut trio = Trio::start();
    let client = trio.client();
    for name in ["mutable", "sealed"] {
        Rows::create(&client, dense(name, 1000, 4, sgd(1.0))).assign(&[1, 999], &[3.0; 8]);
    }
    client
        .table("sealed")
        .expect("there")
        .seal(None)
        .expect("sealed");
    let readers = PATHS.map(|path| {
        let client = trio.client_by(path);
        let open = |name| Rows::open(&client, name);
        (path, open("sealed"), open("mutable"))
    });
    let good = |rows: &Rows| rows.pull(&[1, 999]) == [3.0; 8];
    for (path, sealed, mutable) in &readers {
        assert!((0..50).all(|_| good(sealed) && good(mutable)), "{path:?}");
    }

    trio.meta.pause();
    for (path, sealed, mutable) in &readers {
        assert!(good(sealed) && good(mutable), "{path:?}");
    }
    let options = pull_within(Duration::from_millis(200));
    for (path, sealed, mutable) in &readers {
        // A pull may also miss its short deadline for another reason, which does not count.
        wait_until(limits::SOON, "the end of the node's lease", || {
            assert!(good(sealed), "{path:?}");
            let pulled = mutable.table.pull_f32(&[1], &mut [0.0; 4], &options);
            pulled.is_err_and(|error| error.to_string().contains("lease"))
        });
    }

    trio.meta.kill();
    // Longer than any lease.
    let start = Instant::now();
    wait_until(limits::SOON, "five seconds of pulls", || {
        let is_last = start.elapsed() > Duration::from_secs(5);
        for (path, sealed, _) in &readers {
            assert!(good(sealed), "{path:?}");
        }
        is_last
    });
}
