//! The `tcp` path of real nodes: when it is taken, with which encryption, and what its faults cost.

use std::time::{Duration, Instant};

use mneme_client::blocking::Client;
use mneme_client::{ClientSettings, Missing, PathChoice, TcpMode, Transport};
use mneme_proto::frame::Status;
use mneme_tests::hosts::Hosts;
use mneme_tests::limits::SOON;
use mneme_tests::rows::{Rows, dense, hashed, in_memory, pull_within, sgd, with_shards};
use mneme_tests::{Dev, Fleet, Process, Trio, http, wait_until};
use tracing_subscriber::fmt::format::FmtSpan;

/// A node whose clients are like those of another host.
fn far(tcp: &str) -> Fleet {
    Dev::start_with(&["--nodes", "1", "--no-local", "--tcp", tcp])
}

fn client(dev: &Fleet, path: PathChoice, tcp: TcpMode) -> Client {
    let mut settings = ClientSettings::load(dev.config()).unwrap();
    (settings.config.path, settings.tcp) = (path, tcp);
    Client::connect_with_settings(settings).unwrap()
}

/// Requests answered by `tcp` and by `tcp-clear`.
fn answered(dev: &mut Fleet) -> [f64; 2] {
    let metrics = dev.process().metrics();
    let series = |path| format!("mneme_answered_total{{path=\"{path}\"}}");
    ["tcp", "tcp-clear"].map(|path| http::series(&metrics, &series(path)).unwrap())
}

fn chosen(rows: &Rows) -> Option<Transport> {
    let paths = rows.table.where_key(1).unwrap().paths;
    let chosen = paths.iter().find(|path| path.chosen);
    chosen.map(|path| path.transport)
}

/// Adds one to the row of key 1, and checks that every push so far took effect once (I-2).
fn step(rows: &Rows, steps: &mut f32) {
    rows.gradient(&[1], &[-1.0]);
    *steps += 1.0;
    assert_eq!(rows.lane(1), *steps);
}

fn refusal(rows: &Rows, within: Duration) -> String {
    rows.pull_within(&[1], within).unwrap_err().to_string()
}

#[test]
fn rows_travel_in_the_clear_only_if_both_ends_allow_it() {
    use TcpMode::{Clear, Tls};
    const ROWS: u64 = 3000;
    let keys: Vec<u64> = (0..ROWS).rev().collect();
    for (node, cases) in [
        ("tls", [(Tls, Transport::Tcp), (Clear, Transport::Tcp)]),
        (
            "clear",
            [(Tls, Transport::Tcp), (Clear, Transport::TcpClear)],
        ),
    ] {
        let mut dev = far(node);
        let _ = Rows::create(&dev.client(), in_memory(dense("t", ROWS, 100, sgd(1.0))));
        for (round, (allowed, expected)) in cases.into_iter().enumerate() {
            let before = answered(&mut dev);
            let rows = Rows::open(&client(&dev, PathChoice::Tcp, allowed), "t");
            let values: Vec<f32> = (0..ROWS * 100).map(|at| at as f32 + round as f32).collect();
            rows.assign(&keys, &values);
            assert!(rows.pull(&keys) == values);
            let (after, clear) = (answered(&mut dev), expected == Transport::TcpClear);
            assert_eq!(
                [after[0] > before[0], after[1] > before[1]],
                [!clear, clear]
            );
            // A late answer suspends TCP for a while.
            wait_until(SOON, expected.word(), || {
                assert_eq!(rows.pull(&keys[..1]), values[..100]);
                chosen(&rows) == Some(expected)
            });
        }
        assert_eq!(dev.ok("status")["nodes"][0]["tcp"], node);
        let status = dev.mneme().ok("status").stdout;
        assert_eq!(status.contains("tcp clear"), node == "clear", "{status}");

        let text = std::fs::read_to_string(dev.config()).unwrap();
        std::fs::write(dev.config(), text + "tcp = 'clear'\n").unwrap();
        let place = dev.ok("where t 1");
        assert_eq!(place["paths"][1]["name"], cases[1].1.word(), "{place:#}");
        assert!(place["paths"][1]["observed_us"].is_number(), "{place:#}");
    }
}

#[test]
fn a_client_moves_to_tcp_by_itself_unless_an_end_forbids_it() {
    let mut dev = far("tls");
    let never = client(&dev, PathChoice::Auto, TcpMode::Off);
    let (rows, mut steps) = (
        Rows::create(&never, in_memory(hashed("t", 1, sgd(1.0)))),
        0.0,
    );
    (0..100).for_each(|_| step(&rows, &mut steps));
    assert_eq!(answered(&mut dev), [0.0; 2]);
    let insisting = Rows::open(&client(&dev, PathChoice::Tcp, TcpMode::Off), "t");
    assert!(refusal(&insisting, SOON).contains("tcp = \"off\""));

    for io_threads in [0, 2] {
        let mut settings = ClientSettings::load(dev.config()).unwrap();
        settings.config.io_threads = io_threads;
        let client = Client::connect_with_settings(settings).unwrap();
        let (rows, before) = (Rows::open(&client, "t"), answered(&mut dev)[0]);
        wait_until(SOON, "frames over TCP", || {
            (0..10).for_each(|_| step(&rows, &mut steps));
            answered(&mut dev)[0] > before + 20.0
        });
        client.close();
        wait_until(SOON, "the end of its connections", || {
            http::total(&dev.process().metrics(), "mneme_tcp_connections") == 0.0
        });
    }

    let dev = far("off");
    let _ = Rows::create(&dev.client(), hashed("t", 1, sgd(1.0)));
    let said = refusal(&Rows::open(&dev.client_by(PathChoice::Tcp), "t"), SOON);
    assert_contains!(said, "no `tcp` path: the node does not offer it");
}

/// I-1, I-2: a client that requires TCP outlives its node's processes, and returns to TCP.
#[test]
fn a_killed_node_is_reached_by_tcp_again() {
    let mut trio = Trio::start();
    let rows = Rows::create(&trio.client_by(PathChoice::Tcp), hashed("t", 1, sgd(1.0)));
    let mut steps = 0.0;
    step(&rows, &mut steps);
    for node in &mut trio.nodes[..2] {
        node.kill();
    }
    refusal(&rows, Duration::from_millis(300));
    for node in 0..2 {
        trio.start_again(node).line("ready");
    }
    wait_until(SOON, "the node", || {
        rows.pull_with(&[1], Default::default()).is_ok()
    });
    wait_until(SOON, "TCP again", || {
        step(&rows, &mut steps);
        rows.table
            .where_key(1)
            .unwrap()
            .paths
            .last()
            .unwrap()
            .observed_us
            .is_some()
    });
}

/// The link to a node outlasts the node's TCP port for a moment. That does not show that the node
/// lacks the path.
#[test]
fn a_node_that_has_just_gone_is_not_taken_for_one_without_tcp() {
    let mut trio = Trio::start();
    let spec = with_shards(1, hashed("t", 1, sgd(1.0)));
    let rows = Rows::create(&trio.client_by(PathChoice::Quic), spec);
    rows.assign(&[1], &[3.0]);
    trio.nodes.iter_mut().for_each(Process::kill);
    let by_tcp = |within| {
        let mut options = pull_within(within);
        options.path = Some(PathChoice::Tcp);
        rows.table.pull_f32(&[1], &mut [0.0], &options)
    };
    let said = by_tcp(Duration::from_millis(300)).unwrap_err().to_string();
    assert!(!said.contains("no `tcp` path"), "{said}");
    for node in 0..2 {
        trio.start_again(node).line("ready");
    }
    by_tcp(SOON).unwrap();
}

/// I-5: warm pulls of a blocking client, which need no runtime, return the same rows and statuses
/// as other pulls. The late answer of a paused node is not taken for that of the next pull.
#[test]
fn a_late_answer_is_not_taken_for_that_of_the_next_warm_pull() {
    let mut dev = Dev::start_with(&["--nodes", "2", "--no-local", "--tcp", "clear"]);
    let known = Vec::from_iter(0..40);
    let values = Vec::from_iter(known.iter().map(|key| *key as f32));
    Rows::create(&dev.client(), in_memory(hashed("t", 1, sgd(1.0)))).assign(&known, &values);
    for (tcp, busy_poll_us) in [(TcpMode::Tls, 1000), (TcpMode::Clear, 0)] {
        let mut settings = ClientSettings::load(dev.config()).unwrap();
        (settings.config.path, settings.tcp) = (PathChoice::Tcp, tcp);
        settings.config.busy_poll_us = busy_poll_us;
        let rows = Rows::open(&Client::connect_with_settings(settings).unwrap(), "t");
        let check = |first: u64| {
            let keys = Vec::from_iter((first..first + 30).map(|key| key % 17 * 3));
            let (pulled, statuses) = rows.pull_with(&keys, Missing::Default).unwrap();
            for ((key, row), status) in keys.iter().zip(pulled).zip(statuses) {
                let own = known.contains(key).then_some((*key as f32, Status::Found));
                assert_eq!((row, status), own.unwrap_or((0.0, Status::Default)));
            }
            let missing = rows.pull_with(&keys, Missing::Error).unwrap_err();
            assert_contains!(missing, "42");
        };
        (0..100).for_each(check);
        dev.process().pause();
        refusal(&rows, Duration::from_millis(500));
        dev.process().resume();
        (0..100).for_each(check);
    }
}

#[test]
fn warm_pulls_skip_the_runtime_with_any_deadline_and_are_traced() {
    // The node's pool is shared, but not with this host.
    let device = tempfile::NamedTempFile::new().unwrap();
    device.as_file().set_len(64 << 20).unwrap();
    let path = device.path().display();
    let pool = format!("dax:{path},trust=shared,coherence=multi-host");
    let dev = Dev::start_with(&["--nodes", "1", "--no-local", "--memory", &pool]);
    let spec = in_memory(dense("t", 3000, 1, sgd(1.0)));
    let rows = Rows::create(&client(&dev, PathChoice::Auto, TcpMode::Tls), spec);
    let is_direct = |keys: usize, deadline_ms: u64| {
        let log = dev.path("spans");
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter("mneme_client=debug")
            .with_span_events(FmtSpan::NEW)
            .with_ansi(false)
            .with_writer(std::fs::File::create(&log).unwrap());
        let options = pull_within(Duration::from_millis(deadline_ms));
        let _default = tracing::subscriber::set_default(subscriber.finish());
        // A busy machine may miss the short deadline.
        let _ = (rows.table).pull_f32(&vec![1; keys], &mut vec![0.0; keys], &options);
        let span = format!(r#"pull{{table="t" keys={keys}}}"#);
        let log = std::fs::read_to_string(log).unwrap();
        log.contains(&span) && !log.contains("with the runtime")
    };
    assert!(!is_direct(48, 5000), "the first pull has to connect");
    for (keys, deadline_ms) in [(48, 20), (3000, 5000)] {
        wait_until(SOON, "a pull without the runtime", || {
            is_direct(keys, deadline_ms)
        });
    }
}

/// I-9: a client whose pulls never need its runtime still hears of changes.
#[test]
fn a_client_with_only_warm_pulls_follows_the_map() {
    let dev = far("tls");
    let spec = in_memory(hashed("t", 1, sgd(1.0)));
    Rows::create(&dev.client(), spec).assign(&[1], &[5.0]);
    let rows = Rows::open(&client(&dev, PathChoice::Tcp, TcpMode::Tls), "t");
    (0..100).for_each(|_| assert_eq!(rows.lane(1), 5.0));
    let before = rows.table.map().revision;
    std::thread::scope(|scope| {
        let mneme = dev.mneme();
        scope.spawn(move || mneme.ok("table set t --max-rows 1000"));
        let until = Instant::now() + SOON;
        while rows.table.map().revision == before {
            assert_eq!(rows.lane(1), 5.0);
            assert!(Instant::now() < until, "the map is still the old one");
        }
    });
}

/// A node whose TCP port belongs to another program serves by QUIC, and says so.
#[test]
fn a_node_whose_tcp_port_is_in_use_serves_by_quic() {
    let mut trio = Trio::start();
    trio.nodes[0].kill();
    let _other = std::net::TcpListener::bind(trio.address(0)).unwrap();
    trio.start_again(0).line("ready");
    wait_until(SOON, "the warning and the status", || {
        trio.nodes[0].stderr().contains("cannot use TCP at")
            && trio.mneme().ok("status").stdout.contains("tcp off")
    });
}

/// A firewall drops TCP from the start, or only requests or only answers of open connections. No
/// call fails, and a push that is repeated over QUIC takes effect once (I-2).
#[test]
#[ignore = "needs network namespaces"]
fn a_firewall_that_drops_tcp_fails_no_call() {
    let hosts = Hosts::new(2);
    let listen = format!("{}:0", hosts.address(1));
    let options = ["--nodes", "1", "--no-local", "--listen", &listen];
    let dev = Dev::start_in(Some(hosts.namespace(1)), &options);
    hosts.at(2, || {
        hosts.filter("ip protocol tcp counter name seen drop;");
        let spec = in_memory(hashed("t", 1, sgd(1.0)));
        let (rows, mut steps) = (Rows::create(&dev.client(), spec), 0.0);
        wait_until(SOON, "an attempt to connect", || {
            (0..20).for_each(|_| step(&rows, &mut steps));
            hosts.seen() > 0
        });
        let begun = Instant::now();
        step(&rows, &mut steps);
        assert!(
            begun.elapsed() < Duration::from_secs(2),
            "it waited for TCP"
        );
        let insisting = Rows::open(&dev.client_by(PathChoice::Tcp), "t");
        // On a busy host the deadline may pass before the client has tried TCP.
        wait_until(SOON, "a refusal that names TCP", || {
            refusal(&insisting, Duration::from_millis(300)).contains("TCP")
        });

        for from in [hosts.address(1), hosts.address(2)] {
            hosts.filter("");
            let client = dev.client_by(PathChoice::Tcp);
            let rows = Rows::open(&client, "t");
            step(&rows, &mut steps);
            assert_eq!(chosen(&rows), Some(Transport::Tcp));
            hosts.filter(&format!("ip saddr {from} ip protocol tcp drop;"));
            step(&rows, &mut steps);
            assert_eq!(chosen(&rows), Some(Transport::Quic));
            let (_, node) = client.stats().nodes.pop_first().unwrap();
            assert!(node.path == Some("quic") && node.quic_requests > 0);
        }
    });
}
