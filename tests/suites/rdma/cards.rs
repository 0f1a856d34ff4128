//! Hosts with the cards of real ones: several of them, some leading nowhere, some being removed.

use std::assert_matches;

use mneme_client::blocking::Client;
use mneme_client::{ClientConfig, CreateOptions, Optimizer, PathChoice, PullOptions, Rdma};
use mneme_net::limits::{RDMA_CREDITS, RDMA_RECEIVE_SLOTS, RDMA_TARGETS_PER_QUEUE};
use mneme_net::rdma::{Destination, Pair, Read, ReadTargets, Reader};
use mneme_proto::limits::RDMA_SESSION_PAIRS_MAX;
use mneme_proto::rdma::{PairAddress, Purpose, RdmaRequest, RdmaResponse};
use mneme_tests::cards::{BNXT_RE, Card, Faults, Host, IONIC, IRDMA, MLX5, ROUND_TRIP};
use mneme_tests::rows::{Rows, dense, hashed, in_memory, with_shards};
use mneme_tests::wait_until;

use super::rig::{PATIENCE, Rig, card, scattered, values};

const ROWS: u64 = 2000;

/// The elements of a row of 264 B.
const DIM: u32 = 66;

/// A rig with one node on a host with these cards, and a sealed table `t`.
fn node_with(cards: &[Card]) -> (Rig, Host) {
    let mut rig = Rig::new(0);
    let host = rig.fabric.host(cards);
    rig.node_rdma = Some(host.rdma());
    rig.start_node();
    rig.fill(dense("t", ROWS, DIM, Optimizer::None), ROWS, true);
    (rig, host)
}

fn client_on(rig: &Rig, host: &Host, path: PathChoice) -> Client {
    client_with(rig, host.rdma(), path)
}

fn client_with(rig: &Rig, rdma: Rdma, path: PathChoice) -> Client {
    let config = ClientConfig {
        rdma,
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
    let before = host.records();
    work();
    before
        .iter()
        .zip(host.records())
        .map(|(before, after)| after.carried > before.carried)
        .collect()
}

fn two_cards(host: u8) -> [Card; 2] {
    [1, 2].map(|rail| card(&format!("10.0.{rail}.{host}")))
}

#[test]
fn an_engram_step_takes_one_round_trip_on_connectx() {
    let (rig, _) = node_with(&[card("10.0.0.1")]);
    let client = client_on(
        &rig,
        &rig.fabric.host(&[card("10.0.0.2")]),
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
fn ports_that_do_not_reach_the_node_are_skipped() {
    let fast = |mut own: Card| {
        own.gbits = 800;
        own
    };
    let cards = |address| [fast(Card::nowhere()), Card::nowhere(), card(address)];
    let (rig, _) = node_with(&cards("10.0.0.1"));
    let own = [&cards("10.0.0.2")[..], &[fast(card("fd00::2"))]].concat();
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
            .find(|test| test.port == format!("card{card},port=1"))
            .unwrap()
    };
    assert_eq!(
        (&of(2).reaches[..], &of(2).fault),
        (&["card2,port=1".into()][..], &None)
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
    let card = |partitions| Card {
        partitions,
        ..Card::infiniband()
    };
    let (rig, _) = node_with(&[card(vec![0x8012])]);
    let host = rig.fabric.host(&[card(vec![0xffff, 0x8012])]);
    for (choice, says) in [
        ("auto", "retry"),
        ("auto,pkey=7", "partition 0x7"),
        ("auto,pkey=0x12", ""),
    ] {
        let client = client_with(&rig, host.choosing(choice), PathChoice::Rdma);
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
    let cards = [Card::new(IRDMA, "10.0.0.1"), card("10.0.0.2")];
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
    cards[1].cpus = "0-65535".into();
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
    let (rig, node) = node_with(&[card("10.0.0.1")]);
    let host = rig.fabric.host(&[card("10.0.0.2")]);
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

/// An old remote key fails the node's end of a pair too, which such a card reports by an entry.
#[test]
fn old_keys_do_not_overflow_a_broadcom_card() {
    let (rig, _) = node_with(&[Card::new(BNXT_RE, "10.0.0.1")]);
    let readers = [(); 12].map(|()| Rows::open(&rig.client(PathChoice::Rdma), "t"));
    readers.iter().for_each(|table| reads(&rig, table, 1));
    rig.fabric.set(Faults {
        hold_reads: true,
        ..Faults::default()
    });
    std::thread::scope(|scope| {
        for table in &readers {
            scope.spawn(|| table.pull_with(&[1], Default::default()).unwrap_err());
        }
        wait_until(PATIENCE, "READs", || {
            rig.fabric.usage().waiting == readers.len()
        });
        rig.client(PathChoice::Quic).drop_table("t").unwrap();
        wait_until(PATIENCE, "it is deregistered", || {
            rig.fabric.usage().windows == 0
        });
        rig.fabric.set(Faults::default());
    });
    rig.fill(dense("u", ROWS, DIM, Optimizer::None), ROWS, true);
    reads(&rig, &Rows::open(&rig.client(PathChoice::Rdma), "u"), 1);
}

/// More targets fail than one completion queue has room for, at once and one after the other.
#[test]
fn many_failed_targets_do_not_overflow_a_broadcom_card() {
    let fabric = super::rig::fabric();
    let host = fabric.host(&[Card::new(BNXT_RE, "10.0.0.1")]);
    let domain = host.rdma().open().unwrap().domain().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let reader = Reader::new(&domain, runtime.handle(), Default::default()).unwrap();
    let targets = ReadTargets::new(domain).unwrap();
    let connect = |_| {
        let (own, target) = (reader.pair().unwrap(), targets.pair().unwrap());
        let (to_own, to_target) = (own.address(), target.address());
        (
            own.connect(&to_target).unwrap(),
            target.connect(&to_own).unwrap(),
        )
    };
    for _ in 0..3 {
        for (pair, _target) in Vec::from_iter((0..3 * RDMA_TARGETS_PER_QUEUE).map(connect)) {
            let to = Destination {
                rows: &mut [0],
                head_bytes: 0,
                row_bytes: 1,
                landing: None,
            };
            let sources = [(&pair, &[Read::default()][..])];
            let deadline = std::time::Instant::now() + PATIENCE;
            runtime.block_on(Reader::read(&sources, to, deadline, |_, _, _| {}));
            assert_eq!(pair.health().broken(), Some("remote access error"));
        }
    }
}

/// Fails the queues of the node, and then those of the client. `works` must hold after each.
fn queues_are_replaced(fail: fn(&Host, usize), works: fn(&Rig, &Client)) {
    let (rig, node) = node_with(&[card("10.0.0.1")]);
    let config = ClientConfig {
        deadline: PATIENCE / 10,
        ..rig.config("admin", PathChoice::Rdma)
    };
    let client = Client::connect(config).unwrap();
    works(&rig, &client);
    for host in [&node, &rig.host] {
        fail(host, 0);
        works(&rig, &client);
    }
}

#[test]
fn a_failed_completion_queue_is_replaced() {
    queues_are_replaced(Host::fail_completion_queues, |rig, client| {
        reads(rig, &Rows::open(client, "t"), 48);
    });
}

#[test]
fn a_failed_receive_queue_is_replaced() {
    queues_are_replaced(Host::fail_receive_queues, |_, client| {
        let spec = in_memory(hashed("h", 1, Optimizer::None));
        let table = Rows::create(client, spec);
        let before = client.rdma_stats().frames;
        wait_until(PATIENCE, "a frame over RDMA", || {
            table.assign(&[0], &[1.0]);
            client.rdma_stats().frames > before
        });
        client.drop_table("h").unwrap();
    });
}

/// Such cards take no frames, so nothing but the set-up for READs can report the fault.
#[test]
fn rdma_that_is_required_and_never_works_is_an_error() {
    let (rig, _) = node_with(&[Card::new(MLX5, "10.0.0.1")]);
    for provider in [IRDMA, IONIC] {
        let unplugged = Card {
            network: None,
            ..Card::new(provider, "10.0.0.2")
        };
        let host = rig.fabric.host(&[unplugged]);
        let client = client_on(&rig, &host, PathChoice::Rdma);
        let began = std::time::Instant::now();
        for _ in 0..5 {
            let pulled = Rows::open(&client, "t").pull_with(&[1], Default::default());
            let said = pulled.unwrap_err().to_string();
            assert_contains!(said, "no `rdma` path", "doctor --rdma-test");
        }
        assert!(began.elapsed() >= 4 * mneme_client::limits::PATH_REST_FIRST);
        let client = client_on(&rig, &host, PathChoice::Auto);
        let table = Rows::open(&client, "t");
        wait_until(PATIENCE, "`where` names the fault", || {
            assert!(table.pull(&[1]) == values(&[1], DIM));
            table.table.where_key(1).unwrap().paths[0].why == "its set-up failed"
        });
    }
}

#[test]
fn a_copy_that_rdma_does_not_reach_is_passed_over() {
    let mut rig = Rig::new(1);
    let unplugged = Card {
        network: None,
        ..card("10.0.0.2")
    };
    rig.node_rdma = Some(rig.fabric.host(&[unplugged]).rdma());
    rig.start_node();
    let spec = with_shards(8, hashed("t", DIM, Optimizer::None));
    let admin = rig.client(PathChoice::Quic);
    let table = admin.create_table_with(spec, CreateOptions::default().replicas(2));
    let keys = Vec::from_iter(0..100);
    Rows::open(&admin, "t").assign(&keys, &values(&keys, DIM));
    table.unwrap().seal(None).unwrap();
    for _ in 0..8 {
        let table = Rows::open(&rig.client(PathChoice::Rdma), "t");
        assert!(table.pull(&keys) == values(&keys, DIM));
    }
}

#[test]
fn optional_pairs_that_are_refused_do_not_mean_a_full_node() {
    let rig = Rig::new(1);
    let open = |needed| RdmaRequest::Open {
        port: "card0,port=1".into(),
        pairs: vec![PairAddress::default(); RDMA_SESSION_PAIRS_MAX],
        needed,
        purpose: Purpose::Test,
    };
    let mut sessions = Vec::new();
    let is_full = loop {
        match rig.ask("ann", open(0)).unwrap() {
            RdmaResponse::Testing { session, .. } => sessions.push(session),
            RdmaResponse::Unavailable { is_full, .. } => break is_full,
            other => panic!("{other:?}"),
        }
        // On a busy host, the first sessions would expire before the node is half full.
        for &session in sessions.iter().skip(sessions.len() % 16).step_by(16) {
            rig.ask("ann", RdmaRequest::Renew { session }).unwrap();
        }
        assert!(sessions.len() < 1000);
    };
    assert!(!is_full);
    assert_matches!(rig.ask("ann", open(1)), Ok(RdmaResponse::Testing { .. }));
}

#[test]
fn both_ends_send_in_one_traffic_class() {
    const LOSSLESS: &str = "auto,tclass=106,sl=3";
    for (at_node, at_client) in [
        (LOSSLESS, "auto"),
        ("auto", LOSSLESS),
        ("auto,sl=3", "auto,tclass=106,sl=5"),
    ] {
        let mut rig = Rig::new(0);
        let node = rig.fabric.host(&[card("10.0.0.2")]);
        rig.node_rdma = Some(node.choosing(at_node));
        rig.start_node();
        let client = client_with(&rig, rig.host.choosing(at_client), PathChoice::Rdma);
        let table = Rows::create(&client, in_memory(dense("t", ROWS, DIM, Optimizer::None)));
        table.assign(&[0], &values(&[0], DIM));
        reads(&rig, &table, 1);
        for host in [&node, &rig.host] {
            let record = host.records().remove(0);
            assert_eq!(record.classes, [(106, 3)].into(), "{at_node} {at_client}");
            assert_eq!(record.ordered_regions, 0);
        }
    }
}

#[test]
fn a_node_without_queue_pairs_ends_the_set_up() {
    let mut full = card("10.0.0.1");
    full.provider.limits.pairs = 0;
    let (rig, _) = node_with(&vec![full; 8]);
    let host = rig.fabric.host(&vec![card("10.0.0.2"); 8]);
    let client = client_on(&rig, &host, PathChoice::Rdma);
    let pulled = Rows::open(&client, "t").pull_with(&[1], Default::default());
    assert_contains!(pulled.unwrap_err().to_string(), "at the node", "queue pair");
    let made: usize = host.records().iter().map(|record| record.pairs).sum();
    // One round of four routes, each with four pairs for READs. Frames, with one pair, try twice.
    assert!(made <= 4 * (4 + 2), "{made}");
}

/// libibverbs prints a warning at each listing if it has no provider for one of the cards.
#[test]
fn devices_are_listed_again_when_sysfs_changes() {
    let fabric = super::rig::fabric();
    let host = fabric.host(&two_cards(1));
    host.set_removed(1, true);
    let devices = mneme_net::rdma::Devices::open(&host.rdma()).unwrap();
    let began = std::time::Instant::now();
    wait_until(PATIENCE, "time for two listings", || {
        assert_eq!(devices.refresh().unwrap().len(), 1);
        began.elapsed().as_secs_f32() > 4.2
    });
    assert!(host.records()[0].listings <= 2);
    host.set_removed(1, false);
    wait_until(PATIENCE / 6, "the new card", || {
        devices.refresh().unwrap().len() == 2
    });
}

also_on! {[
    a_copy_that_rdma_does_not_reach_is_passed_over,
    ports_that_do_not_reach_the_node_are_skipped,
    small_calls_take_the_near_card_and_large_ones_all_that_are_up,
    a_device_is_opened_again_after_a_fatal_event,
    a_failed_completion_queue_is_replaced,
    both_ends_send_in_one_traffic_class,
] and [
    many_small_rows_come_by_one_frame_where_reads_are_slower,
    small_frames_are_inline_and_receive_queues_follow_their_senders,
    a_failed_receive_queue_is_replaced,
]}
