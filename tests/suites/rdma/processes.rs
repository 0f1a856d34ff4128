//! The real binary, which loads the stand-in for libibverbs.

use std::process::Command;

use mneme_client::blocking::Client;
use mneme_client::{LoadAt, LoadRows, Optimizer, PathChoice};
use mneme_tests::cards::{Card, Fabric, Faults, Host, IRDMA};
use mneme_tests::fleet::NodeSetup;
use mneme_tests::process::command;
use mneme_tests::rows::{Rows, dense};
use mneme_tests::{Fleet, connect_with, wait_until};
use zerocopy::IntoBytes;

use super::rig::{PATIENCE, PROVIDER, card, fabric, values};

const ROWS: u64 = 100;
const DIM: u32 = 66;

/// A cluster of one node with this card, and a host for its clients.
fn cluster(fabric: &Fabric, card: Card) -> (Fleet, Host) {
    let [node, host] = [(); 2].map(|()| fabric.host(std::slice::from_ref(&card)));
    let mut fleet = Fleet::start(&[]);
    fleet.add_ready(NodeSetup {
        before: Some(format!(
            "export LD_LIBRARY_PATH={}",
            node.folder().display()
        )),
        ..NodeSetup::with_mib(64).options("--no-local --busy-poll-us 0")
    });
    (fleet, host)
}

/// A command of the cluster's admin on a host.
fn mneme_on(fleet: &Fleet, host: &Host, line: &str) -> Command {
    let mut command = command(fleet.folder());
    command.env("LD_LIBRARY_PATH", host.folder());
    command.env("MNEME_CONFIG", fleet.config());
    command.args(line.split(' '));
    command
}

fn version(number: u64) -> Vec<f32> {
    values(&Vec::from_iter(number * ROWS..(number + 1) * ROWS), DIM)
}

fn publish(admin: &Client, number: u64) {
    let table = admin.table("t").unwrap();
    let mut loader = table.load(LoadRows::Dense, None).unwrap();
    loader
        .put(LoadAt::Row(0), version(number).as_bytes())
        .unwrap();
    loader.publish().unwrap();
}

fn create(admin: &Client, number: u64) {
    let to_load = mneme_client::CreateOptions::default().to_load(true);
    admin
        .create_table_with(dense("t", ROWS, DIM, Optimizer::None), to_load)
        .unwrap();
    publish(admin, number);
}

/// I-5, I-6, I-8: a new process of a node reuses the keys and addresses of the killed one.
#[test]
fn reads_resume_after_a_publish_a_drop_and_kills() {
    let fabric = fabric();
    let (mut fleet, host) = cluster(&fabric, card("127.0.0.1"));
    let admin = fleet.client_by(PathChoice::Quic);
    create(&admin, 0);
    let reader = connect_with(fleet.config(), |config| {
        (config.path, config.rdma) = (PathChoice::Rdma, host.rdma());
        config.busy_poll_us = 0;
    });
    // Every pull has the rows of this version or the one before, until READs bring this one.
    let reads = |table: &Rows, number: u64| {
        wait_until(PATIENCE, "READs of the new rows", || {
            let before = reader.rdma_stats().rows_read;
            let rows = table.pull(&Vec::from_iter(0..ROWS));
            assert!(rows == version(number) || rows == version(number.saturating_sub(1)));
            rows == version(number) && reader.rdma_stats().rows_read == before + ROWS
        });
    };
    let table = Rows::open(&reader, "t");
    reads(&table, 0);
    publish(&admin, 1);
    reads(&table, 1);

    admin.drop_table("t").unwrap();
    wait_until(PATIENCE, "the drop", || {
        table.pull_with(&[1], Default::default()).is_err()
    });
    create(&admin, 3);
    let table = Rows::open(&reader, "t");
    reads(&table, 3);

    fleet.nodes[0].kill();
    fleet.start_again(0);
    reads(&table, 3);

    let carried = || host.records()[0].carried;
    for _ in 0..2 {
        let before = carried();
        let line = "bench pull t --path rdma --seconds 60";
        let mut client = mneme_on(&fleet, &host, line).spawn().unwrap();
        wait_until(PATIENCE, "READs of a process", || carried() > before + 200);
        client.kill().unwrap();
        client.wait().unwrap();
        reads(&table, 3);
    }
}

#[test]
fn doctor_tries_every_feature_and_compares_the_bytes() {
    let fabric = fabric();
    let (fleet, host) = cluster(&fabric, card("127.0.0.1"));
    let doctor = || {
        let line = "doctor --rdma card0+card9,tclass=106 --rdma-test n0";
        let output = mneme_on(&fleet, &host, line).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let said = doctor();
    let features = if PROVIDER.get().limits.receives > 0 {
        7
    } else {
        5
    };
    assert_eq!(said.matches("works: ").count(), features, "{said}");
    assert_contains!(
        said,
        "traffic class 106",
        "there is no device 'card9'",
        "library libibverbs.so.1",
        "mneme 0."
    );
    fabric.set(Faults {
        corrupt: true,
        ..Faults::default()
    });
    assert_contains!(
        doctor(),
        "FAILS: chains of READs: 200 of 200 READs",
        "report a bug"
    );
}

#[test]
fn a_fallback_from_a_required_path_is_logged() {
    let fabric = fabric();
    let (fleet, host) = cluster(&fabric, Card::new(IRDMA, "127.0.0.1"));
    fleet.ok("table create h --kind hashed --dtype f32 --dim 4 --rdma-reads false --optimizer sgd");
    let line = "bench push h --path rdma --seconds 1";
    let output = mneme_on(&fleet, &host, line).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    assert_eq!(said.matches("shared receive queue").count(), 1, "{said}");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        report.contains("tcp") || report.contains("quic"),
        "{report}"
    );
}

also_on! {[
    doctor_tries_every_feature_and_compares_the_bytes,
    reads_resume_after_a_publish_a_drop_and_kills,
]}
