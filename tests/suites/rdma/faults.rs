//! Faulty network cards must cause no wrong row, no lost call and no leak.

use std::time::Duration;

use mneme_client::{Optimizer, PathChoice, PullOptions, PushMode, PushOptions};
use mneme_net::limits::{RDMA_BULK_READS, RDMA_PAIR_LARGE_BLOCKS, RDMA_RECEIVE_SLOTS};
use mneme_proto::rdma::{Purpose, RdmaResponse};
use mneme_tests::cards::Faults;
use mneme_tests::limits::{env_number, short_or_soak, stress_rounds};
use mneme_tests::rows::{Rows, dense, hashed, in_memory, sgd, with_shards};
use mneme_tests::wait_until;

use super::rig::{PATIENCE, PROVIDER, Rig, scattered, values};

/// A large pull fits through a short queue. The fabric panics if the queue overflows.
#[test]
fn a_large_pull_fits_through_a_short_queue() {
    let mut rig = Rig::new(1);
    rig.fill(dense("t", 20_000, 2, Optimizer::None), 20_000, true);
    rig.limit(|limits| (limits.depth, limits.reads) = (16, 4));
    rig.fabric.set(Faults {
        cut: 0.2,
        ..Faults::default()
    });
    let client = rig.client(PathChoice::Rdma);
    let keys = Vec::from_iter((0..20_000).map(|at| at * 7919 % 20_000));
    assert!(Rows::open(&client, "t").pull(&keys) == values(&keys, 2));
    assert_eq!(
        (client.rdma_stats().rows_read, rig.pull_frames()),
        (20_000, 0)
    );
}

#[test]
fn large_pulls_leave_room_for_a_small_one() {
    let rig = Rig::new(1);
    rig.fill(dense("t", 5000, 2, Optimizer::None), 5000, true);
    let table = &Rows::open(&rig.client(PathChoice::Rdma), "t");
    rig.read(table, &[1]);
    rig.fabric.set(Faults {
        hold_reads: true,
        ..Faults::default()
    });
    std::thread::scope(|scope| {
        for (rows, posted) in [
            (5000, RDMA_BULK_READS),
            (4000, RDMA_BULK_READS),
            (48, RDMA_BULK_READS + 48),
        ] {
            let keys = Vec::from_iter(0..rows);
            scope.spawn(move || assert!(table.pull(&keys) == values(&keys, 2)));
            wait_until(PATIENCE, "READs are posted", || {
                rig.fabric.usage().waiting == posted
            });
        }
        rig.fabric.set(Faults::default());
    });
}

#[test]
fn a_silent_node_leaves_staging_memory_for_the_others() {
    // Each row takes a large block.
    const DIM: u32 = 10_000;
    let rig = Rig::new(2);
    rig.fill(with_shards(2, hashed("t", DIM, Optimizer::None)), 100, true);
    let table = &Rows::open(&rig.client(PathChoice::Rdma), "t");
    rig.read(table, &Vec::from_iter(0..100));
    let node = |key: u64| table.table.where_key(key).unwrap().node;
    let (first, second): (Vec<_>, _) = (0..100).partition(|key| node(*key) == node(0));
    rig.fabric.set(Faults {
        hold_reads: true,
        ..Faults::default()
    });
    std::thread::scope(|scope| {
        for (keys, nodes) in [(&first, 1), (&second, 2)] {
            scope.spawn(move || assert!(table.pull(keys) == values(keys, DIM)));
            wait_until(PATIENCE, "each node has its share", || {
                rig.fabric.usage().waiting == nodes * RDMA_PAIR_LARGE_BLOCKS
            });
        }
        rig.fabric.set(Faults::default());
    });
}

/// I-2, I-4, I-5: each thread increments its own rows, and must read every value back untorn.
#[test]
fn torn_rows_and_failing_pairs_fail_no_call_and_lose_no_push() {
    const DIM: usize = 300;
    let rig = Rig::new(2);
    let client = rig.client(PathChoice::Rdma);
    let specs = [
        dense("d", 200, DIM as u32, sgd(1.0)),
        hashed("h", DIM as u32, sgd(1.0)),
    ];
    let tables = specs.map(|spec| Rows::create(&client, in_memory(spec)));
    let all = Vec::from_iter(0..200);
    tables
        .iter()
        .for_each(|table| _ = table.assign(&all, &vec![0.0; 200 * DIM]));
    // Until RDMA has worked once, a failure is an error.
    tables.iter().for_each(|table| drop(rig.read(table, &all)));
    rig.fabric.set(Faults {
        tear: 0.1,
        cut: 0.1,
        // Without frames, there are far fewer chains on which a pair can die.
        die: if PROVIDER.get().limits.receives > 0 {
            0.01
        } else {
            0.05
        },
        ..Faults::default()
    });
    let count_up = |table: &Rows, keys: &[u64], is_registered: bool| {
        let mut plain = vec![0.0; keys.len() * DIM];
        let (mut registered, mut step) = (client.register(plain.clone()), 0.0);
        let out = if is_registered {
            &mut registered[..]
        } else {
            &mut plain[..]
        };
        wait_until(4 * PATIENCE, "enough faults", || {
            step += 1.0;
            table.gradient(keys, &vec![-1.0; out.len()]);
            table
                .table
                .pull_f32(keys, out, &PullOptions::default())
                .unwrap();
            assert!(out.iter().all(|value| *value == step), "step {step}");
            let stats = client.rdma_stats();
            stats.fallbacks >= short_or_soak(40, 100)
                && stats.rows_rejected >= short_or_soak(400, 1000)
        });
    };
    std::thread::scope(|scope| {
        for (at, keys) in all.chunks(50).enumerate() {
            let table = &tables[at % 2];
            scope.spawn(move || count_up(table, keys, at < 2));
        }
    });
}

/// I-2, I-5: delayed READs and pushes that arrive after their call fell back to QUIC change
/// nothing.
#[test]
fn late_reads_and_late_pushes_change_nothing() {
    let rig = Rig::new(1);
    rig.fill(in_memory(dense("t", 100, 4, sgd(1.0))), 100, false);
    let deadline = Some(Duration::from_secs(2));
    let options = PullOptions {
        deadline,
        ..PullOptions::default()
    };
    for (key, is_registered) in [(10, false), (11, true)] {
        let client = rig.client(PathChoice::Rdma);
        let table = Rows::open(&client, "t");
        table.assign(&[key], &[0.0; 4]);
        rig.read(&table, &[key]);
        let (mut plain, mut registered) = ([0.0; 4], client.register(vec![0.0; 4]));
        let out = if is_registered {
            &mut registered[..]
        } else {
            &mut plain[..]
        };
        rig.fabric.set(Faults {
            hold_reads: true,
            hold_sends: true,
            ..Faults::default()
        });
        table
            .table
            .push(
                PushMode::Add,
                &[key],
                &[1.0; 4],
                &PushOptions {
                    deadline,
                    ..PushOptions::default()
                },
            )
            .unwrap();
        table.table.pull_f32(&[1], out, &options).unwrap();
        table.table.pull_f32(&[2], out, &options).unwrap();
        assert_eq!(
            client.rdma_stats().fallbacks,
            2,
            "a pair that has stalled is left alone"
        );
        let pushes = &rig.nodes[0].node().engine().metrics.pushes;
        let before = pushes.get();
        rig.fabric.set(Faults::default());
        wait_until(PATIENCE, "the late push", || pushes.get() > before);
        assert_eq!(rig.read(&table, &[key]), [1.0; 4]);
        assert_eq!(out, values(&[2], 4));
    }
}

#[test]
fn a_port_that_goes_down_fails_no_call_and_is_used_again() {
    let rig = Rig::new(1);
    rig.fill(dense("t", 100, 4, Optimizer::None), 100, true);
    let keys = scattered(48, 100);
    let tables =
        [PathChoice::Auto, PathChoice::Rdma].map(|path| Rows::open(&rig.client(path), "t"));
    tables.iter().for_each(|table| drop(rig.read(table, &keys)));
    rig.fabric.set(Faults {
        down: true,
        ..Faults::default()
    });
    for table in tables.iter().cycle().take(200) {
        assert_eq!(table.pull(&keys), values(&keys, 4));
    }
    let newcomer = Rows::open(&rig.client(PathChoice::Rdma), "t");
    let said = newcomer
        .pull_with(&keys, Default::default())
        .unwrap_err()
        .to_string();
    assert_contains!(said, "is down", "mneme doctor");
    rig.fabric.set(Faults::default());
    for table in tables.iter().chain([&newcomer]) {
        assert_eq!(rig.read(table, &keys), values(&keys, 4));
    }
}

/// If a node cannot register memory, `auto` falls back to frames and `rdma` reports the reason.
#[test]
fn rows_that_cannot_be_registered_come_by_frame() {
    let rig = Rig::new(1);
    rig.fill(dense("t", 100, 4, Optimizer::None), 100, true);
    rig.fabric.set(Faults {
        refuse_registration: true,
        ..Faults::default()
    });
    let client = rig.client(PathChoice::Auto);
    let table = Rows::open(&client, "t");
    wait_until(PATIENCE, "the client has tried", || {
        assert_eq!(table.pull(&[1]), values(&[1], 4));
        client.rdma_stats().fallbacks > 0
    });
    assert!(rig.nodes[0].node().sharing().rdma().figures().failures > 0);
    let insisting = Rows::open(&rig.client(PathChoice::Rdma), "t");
    let said = insisting
        .pull_with(&[1], Default::default())
        .unwrap_err()
        .to_string();
    assert_contains!(said, "no `rdma` path: at the node");
    for (table, chosen) in [(&table, 1), (&insisting, 0)] {
        wait_until(PATIENCE, "`where` says so too", || {
            table.table.where_key(1).unwrap().paths[0]
                .why
                .contains("cannot register")
        });
        let paths = table.table.where_key(1).unwrap().paths;
        assert_eq!(paths.iter().filter(|path| path.chosen).count(), chosen);
    }
    rig.fabric.set(Faults::default());
    assert_eq!(rig.read(&table, &[1]), values(&[1], 4));
}

/// Of the clients, a third close, a third vanish and a third never finish their handshake.
#[test]
fn clients_that_come_and_go_leave_nothing() {
    let clients = env_number("MNEME_RDMA_CLIENTS").unwrap_or(stress_rounds(1000));
    let rig = Rig::new(1);
    let id = rig
        .fill(hashed("t", 4, Optimizer::None), 10, true)
        .table
        .id();
    let visit = || {
        let client = rig.client(PathChoice::Rdma);
        let table = Rows::open(&client, "t");
        assert_eq!(table.pull(&[1]), table.pull(&[1]));
        assert_eq!(
            (client.rdma_stats().frames, client.rdma_stats().rows_read),
            (1, 1)
        );
        client
    };
    // Each serving thread makes its receive queue once.
    (0..2).for_each(|_| visit().close());
    wait_until(Duration::from_secs(5), "closed pairs go at once", || {
        rig.fabric.usage().pairs == 0
    });
    let baseline = rig.fabric.usage();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for turn in 0..clients / 8 {
                    let purpose = [Purpose::Reads(id), Purpose::Frames][turn % 2];
                    match turn % 3 {
                        0 => visit().close(),
                        1 => drop(visit()),
                        _ => assert!(matches!(
                            rig.open("admin", purpose),
                            Ok(RdmaResponse::Connected { .. })
                        )),
                    }
                }
            });
        }
    });
    assert!(rig.fabric.usage().pairs > 0);
    wait_until(PATIENCE, "the baseline", || {
        let usage = rig.fabric.usage();
        // Only the windows and the steps of the two receive queues stay registered.
        let steps = rig.fabric.inline_sends_and_free_slots().1 / RDMA_RECEIVE_SLOTS;
        usage.pairs == 0 && usage.regions == baseline.windows + steps
    });
}

also_on! {[
    a_large_pull_fits_through_a_short_queue,
    large_pulls_leave_room_for_a_small_one,
    a_silent_node_leaves_staging_memory_for_the_others,
    torn_rows_and_failing_pairs_fail_no_call_and_lose_no_push,
    a_port_that_goes_down_fails_no_call_and_is_used_again,
    rows_that_cannot_be_registered_come_by_frame,
] and [
    late_reads_and_late_pushes_change_nothing,
    clients_that_come_and_go_leave_nothing,
]}
