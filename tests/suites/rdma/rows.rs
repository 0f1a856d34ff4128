//! Which rows come by READ and which by frame. They must equal the rows that QUIC returns.

use mneme_client::blocking::Client;
use mneme_client::{
    ClientConfig, Missing, Optimizer, PathChoice, PathKind, PullOptions, PushMode, PushOptions,
    Rdma, TableSpec, Values,
};
use mneme_tests::rows::{Rows, dense, hashed, in_memory, sgd, with_shards};

use super::rig::{Rig, scattered, values};

/// I-5: READs return the same rows as QUIC for dense, hashed, sealed and mutable tables.
#[test]
fn every_kind_of_table_is_read_as_quic_answers_it() {
    let rig = Rig::new(2);
    let client = Client::connect(ClientConfig {
        io_threads: 2,
        ..rig.config("admin", PathChoice::Rdma)
    })
    .unwrap();
    // Rows that are no multiple of a word, rows of Engram's size, and the largest.
    for (dim, rows) in [(1, 500), (66, 9000), (16384, 40)] {
        for (is_dense, sealed) in [(true, true), (true, false), (false, true), (false, false)] {
            let name = format!("t-{dim}-{is_dense}-{sealed}");
            let spec = if is_dense {
                dense(&name, rows, dim, Optimizer::None)
            } else {
                hashed(&name, dim, Optimizer::None)
            };
            let by_quic = rig.fill(
                TableSpec {
                    shards: 4,
                    padding_key: Some(3),
                    ..spec
                },
                rows,
                sealed,
            );
            let (table, mut keys) = (Rows::open(&client, &name), scattered(rows.min(700), rows));
            keys.extend([3, 0, rows - 1, 3]);
            let expected = by_quic.pull(&keys);
            assert!(rig.read(&table, &keys) == expected, "{name}");

            let mut buffer = client.register(vec![f32::NAN; expected.len() + 2]);
            assert_eq!(buffer.fault(), None);
            let (frames, inner) = (rig.pull_frames(), 1..expected.len() + 1);
            table
                .table
                .pull_f32(&keys, &mut buffer[inner.clone()], &PullOptions::default())
                .unwrap();
            assert!(
                buffer[0].is_nan() && buffer[inner.end].is_nan() && buffer[inner] == expected,
                "{name}"
            );
            assert_eq!(rig.pull_frames(), frames, "{name}");

            keys.extend([rows, 5, rows]);
            for missing in [Missing::Default, Missing::Error] {
                let pull =
                    |table: &Rows| table.pull_with(&keys, missing).map_err(|e| e.to_string());
                assert!(pull(&table) == pull(&by_quic), "{name}");
            }
        }
    }
    let stats = client.rdma_stats();
    assert_eq!((stats.rows_rejected, stats.fallbacks), (0, 0));
}

/// I-4, I-5: READs by slot hint see every push, reject a reused slot and follow the shard's growth.
#[test]
fn a_hint_follows_pushes_deletes_and_growth() {
    let rig = Rig::new(1);
    let client = rig.client(PathChoice::Rdma);
    let table = Rows::create(
        &client,
        in_memory(with_shards(1, hashed("t", 4096, sgd(1.0)))),
    );
    assert_eq!(table.lane(7), 0.0);
    for step in 1..=50u8 {
        table.gradient(&[7], &[-1.0; 4096]);
        assert_eq!(rig.read(&table, &[7])[0], f32::from(step));
    }
    // Another key takes the slot.
    table
        .table
        .push(
            PushMode::Delete,
            &[7],
            Values::None,
            &PushOptions::default(),
        )
        .unwrap();
    table.assign(&[8], &[8.0; 4096]);
    assert_eq!([table.lane(7), table.lane(7)], [0.0; 2]);
    assert_eq!(client.rdma_stats().rows_rejected, 1);
    // Grow into the slab's second segment, and then by a few rows.
    for keys in [100..2300, 2300..2350].map(Vec::from_iter) {
        table.assign(&keys, &values(&keys, 4096));
        let some = Vec::from_iter(keys.into_iter().step_by(7));
        assert!(rig.read(&table, &some) == values(&some, 4096));
    }
    let metrics = &rig.nodes[0].node().engine().metrics;
    assert_eq!(
        metrics.by_rdma.get(),
        metrics.pushes.get() + metrics.pulls.get()
    );
}

#[test]
fn auto_switches_to_rdma_unless_the_configuration_forbids_it() {
    let rig = Rig::new(1);
    rig.fill(dense("t", 1000, 8, Optimizer::None), 1000, true);
    let keys = scattered(48, 1000);
    let off = ClientConfig {
        rdma: Rdma::Off,
        ..rig.config("admin", PathChoice::Auto)
    };
    for client in [Client::connect(off).unwrap(), rig.client(PathChoice::Quic)] {
        let table = Rows::open(&client, "t");
        (0..500).for_each(|_| drop(table.pull(&keys)));
        assert_eq!(rig.fabric.usage().pairs, 0);
    }
    let table = Rows::open(&rig.client(PathChoice::Auto), "t");
    assert_eq!(rig.read(&table, &keys), values(&keys, 8));
    let paths = table.table.where_key(1).unwrap().paths;
    assert!(
        paths
            .iter()
            .any(|path| path.path == PathKind::Rdma && path.observed_us.is_some())
    );
}

#[test]
fn a_shard_over_max_mr_size_has_several_windows() {
    let mut rig = Rig::new(0);
    rig.limit(|limits| limits.region_bytes = 2 << 20);
    rig.start_node();
    rig.fill(
        with_shards(1, dense("t", 20_000, 66, Optimizer::None)),
        20_000,
        true,
    );
    let (client, keys) = (rig.client(PathChoice::Rdma), Vec::from_iter(0..20_000));
    let mut buffer = client.register(vec![0.0; 20_000 * 66]);
    assert!(buffer.fault().unwrap().to_string().contains("max_mr_size"));
    client
        .table("t")
        .unwrap()
        .pull_f32(&keys, &mut buffer, &PullOptions::default())
        .unwrap();
    assert!(*buffer == values(&keys, 66));
    assert_eq!((rig.fabric.usage().windows, rig.pull_frames()), (3, 0));
}

#[test]
fn pages_of_a_disk_are_not_registered() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut rig = Rig::new(0);
    rig.pool = format!("file:{}/pool,size=64MiB", folder.path().display());
    rig.start_node();
    rig.fill(dense("t", 100, 8, Optimizer::None), 100, true);
    let client = rig.client(PathChoice::Rdma);
    assert_eq!(Rows::open(&client, "t").pull(&[5]), values(&[5], 8));
    assert_eq!(
        (rig.fabric.usage().windows, client.rdma_stats().frames),
        (0, 1)
    );
}

/// A node sees no READ, so the client reports them.
#[test]
fn rows_by_read_are_counted() {
    let rig = Rig::new(1);
    rig.fill(dense("t", 100, 4, Optimizer::None), 100, true);
    let client = rig.client(PathChoice::Rdma);
    let (table, keys) = (Rows::open(&client, "t"), scattered(50, 100));
    mneme_tests::wait_until(mneme_tests::limits::SOON, "a report", || {
        assert_eq!(table.pull(&keys).len(), 4 * keys.len());
        let traffic = mneme_admin::reports::Traffic::of(&client).unwrap();
        let mut paths = traffic.paths.iter();
        paths.any(|path| path.name == "rdma-read" && path.rates.pulled_rows_per_s > 0.0)
    });
}

also_on! {[
    every_kind_of_table_is_read_as_quic_answers_it,
    auto_switches_to_rdma_unless_the_configuration_forbids_it,
    a_shard_over_max_mr_size_has_several_windows,
    rows_by_read_are_counted,
] and [
    a_hint_follows_pushes_deletes_and_growth,
    pages_of_a_disk_are_not_registered,
]}
