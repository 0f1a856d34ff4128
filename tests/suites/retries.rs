//! Nodes and the catalogue are down for a while. The tests check the load on the survivors, the
//! logs, and that service resumes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mneme_client::{PathChoice, PullOptions, PushMode};
use mneme_tests::process::binary;
use mneme_tests::rows::{Rows, dense, hashed, in_memory, pull_within, push_within, sgd};
use mneme_tests::{Dev, Fleet, Process, Trio, http, limits, wait_until};
use tempfile::TempDir;

/// Enough keys to have rows on both nodes.
const KEYS: [u64; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

fn within(ms: u64) -> PullOptions {
    pull_within(Duration::from_millis(ms))
}

fn sealed(trio: &Fleet) -> Rows {
    let rows = Rows::create(&trio.client_by(PathChoice::Quic), hashed("t", 1, sgd(1.0)));
    rows.assign(&KEYS, &[3.0; 16]);
    trio.mneme().ok("table seal t");
    assert_eq!(rows.pull(&KEYS), [3.0; 16]);
    rows
}

#[test]
fn an_outage_causes_no_retry_storm_and_clients_reconnect() {
    let mut trio = Trio::start();
    let rows = sealed(&trio);
    a_dead_node_costs_the_others_little(&mut trio, &rows);
    a_long_outage_is_logged_briefly(&mut trio, &rows);

    // Finally everything is down, and the client finds the cluster again at its old addresses.
    trio.nodes[0].kill();
    rows.table
        .pull_f32(&KEYS, &mut [0.0; 16], &within(100))
        .expect_err("nobody is there");
    trio.restart_all();
    wait_until(limits::SOON, "rows of both nodes", || {
        let mut out = [0.0; 16];
        let pulled = rows.table.pull_f32(&KEYS, &mut out, &within(1000));
        pulled.is_ok() && out == [3.0; 16]
    });
}

/// A rolling restart of the nodes fails no read whose deadline outlasts a restart.
#[test]
fn a_rolling_restart_fails_no_read() {
    let mut trio = Trio::start();
    sealed(&trio);
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let readers = [PathChoice::Tcp, PathChoice::Quic, PathChoice::Auto].map(|path| {
            let rows = Rows::open(&trio.client_by(path), "t");
            scope.spawn({
                let over = &over;
                move || {
                    let (mut out, mut pulls) = ([0.0; 16], 0);
                    while !over.load(Ordering::Relaxed) {
                        let pulled = rows.table.pull_f32(&KEYS, &mut out, &within(60_000));
                        pulled.unwrap_or_else(|error| panic!("after {pulls} pulls: {error}"));
                        assert_eq!(out, [3.0; 16]);
                        pulls += 1;
                    }
                }
            })
        });
        for index in 0..2 {
            trio.stop(index);
            trio.start_again(index).line("ready");
        }
        over.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().expect("no pull failed");
        }
    });
}

/// Calls that need a dead node cause at most 50 % more requests, counting those to the live node
/// and to the catalogue.
fn a_dead_node_costs_the_others_little(trio: &mut Fleet, rows: &Rows) {
    const CALLS: u32 = 200;
    let requests = |trio: &Fleet| {
        let maps = "mneme_catalogue_requests_total{request=\"get_map\",outcome=\"ok\"}";
        let maps = http::series(&trio.meta.metrics(), maps);
        let pulls = http::total(&trio.nodes[0].metrics(), "mneme_pulls_total");
        pulls + maps.expect("maps were asked for")
    };
    trio.nodes[1].kill();
    let before = requests(trio);
    for _ in 0..CALLS {
        let pulled = rows.table.pull_f32(&KEYS, &mut [0.0; 16], &within(25));
        pulled.expect_err("half of the rows are away");
    }
    let made = requests(trio) - before;
    println!("{CALLS} calls: {made} requests");
    assert!(made <= 1.5 * f64::from(CALLS), "{made}");
}

/// A node without its catalogue logs that, but not twice a second for the whole outage. Only `make
/// soak` waits until lines are suppressed; otherwise the log's unit test covers this.
fn a_long_outage_is_logged_briefly(trio: &mut Fleet, rows: &Rows) {
    let lines = |trio: &Fleet| trio.nodes[0].stderr().lines().count();
    trio.meta.kill();
    if std::env::var_os("MNEME_KILLS").is_none() {
        return;
    }
    let before = lines(trio);
    wait_until(limits::SOON, "a count of lines left out", || {
        // Keep the node under load: it holds at least one of these rows.
        let has = |key: &u64| {
            let pulled = rows.table.pull_f32(&[*key], &mut [0.0], &within(100));
            pulled.is_ok()
        };
        assert!(KEYS.iter().any(has), "the node lives");
        trio.nodes[0].stderr().contains("suppressed")
    });
    let more = lines(trio) - before;
    println!("{more} lines");
    assert!(more < 30, "{more} lines");
}

/// New files that cannot be used are counted, and the old certificate stays.
#[test]
fn a_bad_certificate_is_counted_and_not_used() {
    let dev = Dev::start_with(&["--nodes", "1", "--memory", "dram:64MiB"]);
    let _ = Rows::create(&dev.client(), dense("t", 10, 1, sgd(1.0)));
    let ends = |text: &str| {
        [
            "mneme_cert_not_after_seconds",
            "mneme_catalogue_cert_not_after_seconds",
        ]
        .map(|name| http::series(text, name).expect(name))
    };
    let before = ends(&dev.metrics());
    let certs = dev.path("certs");
    for part in ["catalogue", "node-1"] {
        std::fs::write(certs.join(part).join("cert.pem"), "half a ").expect("writable");
    }
    wait_until(limits::SOON, "two files that are counted", || {
        let text = dev.metrics();
        let refused = [
            "mneme_cert_reloads_refused_total",
            "mneme_catalogue_cert_reloads_refused_total",
        ];
        refused
            .iter()
            .all(|name| http::series(&text, name) == Some(1.0))
    });
    assert_eq!(ends(&dev.metrics()), before);
    assert_eq!(Rows::open(&dev.client(), "t").pull(&[1]), [0.0]);
}

/// A process that cannot write its log still serves.
#[test]
fn a_process_that_cannot_write_its_log_lines_still_serves() {
    let data = TempDir::new().expect("a temporary directory");
    let options = ["--nodes", "1", "--memory", "dram:64MiB", "--log", "info"];
    let shell = ["-c", "exec \"$0\" \"$@\" 2>/dev/full"].map(String::from);
    let binary = binary().display().to_string();
    let dev = Dev::arguments(data.path(), &options.map(String::from));
    let args = shell.into_iter().chain([binary]).chain(dev);
    let mut dev = Process::of("/bin/sh".as_ref(), "mneme dev", args);
    let config = dev.line("ready config=");
    let mneme = mneme_tests::Mneme::on(config);
    mneme.ok("table create t --kind hashed --dtype f32 --dim 1");
    mneme.ok("push t --mode assign --keys 1 --values [[1]]");
}

/// I-2: the caller's thread reads the answers of its nodes in turn, and each node is silent once.
#[test]
fn a_silent_node_leaves_only_its_own_keys_in_doubt() {
    for silent in 0..2 {
        let trio = Trio::start();
        let spec = in_memory(hashed("t", 1, sgd(1.0)));
        let rows = Rows::create(&trio.client_by(PathChoice::Tcp), spec);
        for _ in 0..3 {
            rows.assign(&KEYS, &[3.0; 16]);
        }
        trio.nodes[silent].pause();
        let options = push_within(Duration::from_secs(1));
        let pushed = (rows.table).push(PushMode::Add, &KEYS, &[1.0_f32; 16], &options);
        trio.nodes[silent].resume();
        let error = pushed.expect_err("a node is silent");
        let failure = error.push_failure().expect("it can be resumed");
        let in_doubt = failure.keys_in_doubt().len();
        assert!((1..KEYS.len()).contains(&in_doubt), "{error}");
        assert_eq!(failure.keys_not_applied(), [0; 0]);
        rows.table.resume(failure, None).expect("finished");
        assert_eq!(rows.pull(&KEYS), [4.0; 16]);
    }
}
