//! Hosts with the cards of real ones: several of them, some leading nowhere, some being removed.

use mneme_client::blocking::Client;
use mneme_client::{ClientConfig, Optimizer, PathChoice, PullOptions};
use mneme_net::limits::{RDMA_CREDITS, RDMA_RECEIVE_SLOTS};
use mneme_net::rdma::fake::{Faults, Host, Profile, ROUND_TRIP};
use mneme_tests::rows::{Rows, dense, hashed, in_memory};
use mneme_tests::wait_until;

use super::rig::{PATIENCE, Rig, scattered, values};

const ROWS: u64 = 2000;

/// The elements of a row of 264 B.
const DIM: u32 = 66;

/// A rig with one node on a host with these cards, and a sealed table `t`.
fn node_with(cards: &[Profile]) -> (Rig, Host) {
    let mut rig = Rig::new(0);
    let host = rig.fabric.host(cards);
    rig.node_rdma = Some(host.rdma());
    rig.start_node();
    rig.fill(dense("t", ROWS, DIM, Optimizer::None), ROWS, true);
    (rig, host)
}

fn client_on(rig: &Rig, host: &Host, path: PathChoice) -> Client {
    let config = ClientConfig {
        rdma: host.rdma(),
        ..rig.config("admin", path)
    };
    Client::connect(config).expect("a client")
}

fn reads(rig: &Rig, table: &Rows, count: u64) {
    let keys = Vec::from_iter(0..count);
    assert!(rig.read(table, &keys) == values(&keys, DIM));
}

/// Which of a host's cards carry anything during `work`.
fn used(host: &Host, work: impl FnOnce()) -> Vec<bool> {
    let before = host.carried();
    work();
    before
        .iter()
        .zip(host.carried())
        .map(|(before, after)| after > *before)
        .collect()
}

fn two_cards(host: u8) -> [Profile; 2] {
    [1, 2].map(|rail| Profile::connectx(&format!("10.0.{rail}.{host}")))
}

#[test]
fn an_engram_step_takes_one_round_trip_on_connectx() {
    let (rig, _) = node_with(&[Profile::connectx("10.0.0.1")]);
    let client = client_on(
        &rig,
        &rig.fabric.host(&[Profile::connectx("10.0.0.2")]),
        PathChoice::Rdma,
    );
    let table = Rows::open(&client, "t");
    reads(&rig, &table, 1);
    for (rows, round_trips) in [(48, 1), (64, 1), (65, 2)] {
        // Stop the clock until all READs are posted, which takes a client far less than 3 µs.
        rig.fabric.set(Faults {
            hold_reads: true,
            ..Faults::default()
        });
        let began = rig.fabric.time();
        std::thread::scope(|scope| {
            scope.spawn(|| reads(&rig, &table, rows));
            wait_until(PATIENCE, "all are posted", || {
                rig.fabric.usage().waiting as u64 == rows
            });
            rig.fabric.set(Faults::default());
        });
        assert_eq!(
            rig.fabric.time() - began,
            round_trips * ROUND_TRIP,
            "{rows}"
        );
    }
}

#[test]
fn ports_that_lead_nowhere_or_elsewhere_are_passed_over() {
    let fast = |mut profile: Profile| {
        profile.port.gbits = 800;
        profile
    };
    let cards = |address| {
        [
            fast(Profile::nowhere()),
            Profile::nowhere(),
            Profile::connectx(address),
        ]
    };
    let (rig, _) = node_with(&cards("10.0.0.1"));
    let own = [
        &cards("10.0.0.2")[..],
        &[fast(Profile::connectx("fd00::2"))],
    ]
    .concat();
    let host = rig.fabric.host(&own);
    let client = client_on(&rig, &host, PathChoice::Rdma);
    assert_eq!(
        used(&host, || reads(&rig, &Rows::open(&client, "t"), 48)),
        [false, false, true, false]
    );
    assert_eq!(client.rdma_stats().fallbacks, 0);

    let tests = client.test_rdma("node-0").unwrap();
    let of = |card| {
        tests
            .iter()
            .find(|test| test.port == format!("fake{card},port=1"))
            .unwrap()
    };
    assert_eq!(
        (&of(2).reaches[..], &of(2).fault),
        (&["fake2,port=1".into()][..], &None)
    );
    assert!(of(2).row_us > Some(0.0) && of(2).gbits > Some(0.0));
    for (card, says) in [
        (0, "retry counter exceeded"),
        (1, "retry"),
        (3, "IP version"),
    ] {
        assert!(of(card).fault.as_ref().unwrap().contains(says), "{tests:?}");
    }
    assert!(
        client
            .test_rdma("node-9")
            .unwrap_err()
            .to_string()
            .contains("mneme status")
    );
}

#[test]
fn a_partition_is_chosen_by_its_key() {
    let card = |partitions| Profile {
        partitions,
        ..Profile::connectx("fe80::1").infiniband()
    };
    let (rig, _) = node_with(&[card(vec![0x8012])]);
    let host = rig.fabric.host(&[card(vec![0xffff, 0x8012])]);
    for (choice, says) in [
        ("auto", "retry"),
        ("auto,pkey=7", "partition 0x7"),
        ("auto,pkey=0x12", ""),
    ] {
        let client = client_on(
            &rig,
            &host.choosing(choice.parse().unwrap()),
            PathChoice::Rdma,
        );
        let pulled = Rows::open(&client, "t").pull_with(&[1], Default::default());
        let said = pulled
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        assert!(
            said.contains(says) && said.is_empty() == says.is_empty(),
            "{said}"
        );
    }
}

#[test]
fn an_e810_at_either_end_reads_without_frames() {
    let cards = [Profile::e810("10.0.0.1"), Profile::connectx("10.0.0.2")];
    for (node, own) in [(0, 1), (1, 0)] {
        let (rig, _) = node_with(&cards[node..=node]);
        let client = client_on(&rig, &rig.fabric.host(&cards[own..=own]), PathChoice::Rdma);
        let table = Rows::create(&client, in_memory(hashed("h", DIM, Optimizer::None)));
        table.assign(&[0, 1], &values(&[0, 1], DIM));
        reads(&rig, &table, 2);
        let stats = client.rdma_stats();
        assert_eq!((stats.rows_read, stats.frames, stats.fallbacks), (2, 0, 0));
    }
}

#[test]
fn many_small_rows_come_by_one_frame_where_reads_are_slower() {
    let rig = Rig::new(1);
    rig.fill(dense("t", 50_000, 1, Optimizer::None), 50_000, true);
    let (client, keys) = (rig.client(PathChoice::Auto), Vec::from_iter(0..50_000));
    let table = Rows::open(&client, "t");
    wait_until(PATIENCE, "a frame over RDMA", || {
        assert!(table.pull(&keys) == values(&keys, 1));
        client.rdma_stats().frames > 0
    });
    assert_eq!(client.rdma_stats().rows_read, 0);
}

#[test]
fn small_calls_take_the_near_card_and_large_ones_all_that_are_up() {
    let (rig, node) = node_with(&two_cards(1));
    let mut cards = two_cards(2);
    cards[1].port.near_cpus = vec![0..=u32::MAX];
    let host = rig.fabric.host(&cards);
    let client = client_on(&rig, &host, PathChoice::Rdma);
    let (table, keys) = (Rows::open(&client, "t"), scattered(1000, ROWS));
    let mut buffer = client.register(vec![0.0; keys.len() * DIM as usize]);
    let mut large = || {
        buffer.fill(0.0);
        table
            .table
            .pull_f32(&keys, &mut buffer, &PullOptions::default())
            .unwrap();
        assert!(*buffer == values(&keys, DIM));
    };
    reads(&rig, &table, 1);
    assert_eq!(used(&host, || reads(&rig, &table, 48)), [false, true]);
    assert_eq!(used(&node, &mut large), [true, true]);
    node.set_down(1, true);
    assert_eq!(used(&node, || reads(&rig, &table, 48)), [true, false]);
    node.set_down(1, false);
    wait_until(PATIENCE, "both again", || {
        used(&node, &mut large) == [true, true]
    });
}

/// I-6: the memory of a removed device is released, and no READ brings a wrong row meanwhile.
#[test]
fn a_device_is_opened_again_after_a_fatal_event() {
    let (rig, node) = node_with(&[Profile::connectx("10.0.0.1")]);
    let host = rig.fabric.host(&[Profile::connectx("10.0.0.2")]);
    let client = client_on(&rig, &host, PathChoice::Rdma);
    let (table, keys) = (Rows::open(&client, "t"), scattered(48, ROWS));
    let figures = || rig.nodes[0].node().sharing().rdma().figures();
    reads(&rig, &table, 48);
    let reload_drivers = || {
        [&node, &host]
            .iter()
            .for_each(|host| host.set_removed(0, true));
        wait_until(PATIENCE, "all is released", || {
            let figures = figures();
            rig.fabric.usage() == Default::default() && !figures.is_offered && figures.domains == 0
        });
        let before = client.rdma_stats().rows_read;
        [&node, &host]
            .iter()
            .for_each(|host| host.set_removed(0, false));
        wait_until(PATIENCE, "READs again", || {
            client.rdma_stats().rows_read > before
        });
    };
    std::thread::scope(|scope| {
        let reloading = scope.spawn(reload_drivers);
        while !reloading.is_finished() {
            assert!(table.pull(&keys) == values(&keys, DIM));
        }
    });
    assert!(figures().is_offered);
}

#[test]
fn small_frames_are_inline_and_receive_queues_follow_their_senders() {
    let rig = Rig::new(1);
    rig.fill(hashed("h", 1, Optimizer::None), 1, false);
    // Each of the node's two threads gets one more queue pair than its initial receive slots serve.
    let io_threads = 2 * (RDMA_RECEIVE_SLOTS / RDMA_CREDITS + 1);
    let client = Client::connect(ClientConfig {
        io_threads,
        ..rig.config("admin", PathChoice::Rdma)
    })
    .unwrap();
    Rows::open(&client, "h").assign(&[0], &[1.0]);
    wait_until(PATIENCE, "two steps on each of the node's threads", || {
        let (inline_sends, slots) = rig.fabric.inline_sends_and_free_slots();
        inline_sends > io_threads as u64 && slots == (io_threads + 4) * RDMA_RECEIVE_SLOTS
    });
}
