//! The HTTP side: `/healthz` and `/metrics`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use mneme_net::limits::HTTP_CONNECTIONS_MAX;
use mneme_tests::fleet::Group;
use mneme_tests::rows::{Rows, hashed, sgd};
use mneme_tests::{Dev, http};

#[test]
fn metrics_count_what_happens() {
    let dev = Dev::start();
    let rows = Rows::create(&dev.client(), hashed("t", 2, sgd(1.0)));
    let ports = dev.http_ports();
    let metrics = || -> String {
        let pages = ports
            .iter()
            .map(|&port| http::get(port, "/metrics").expect("an answer"));
        pages.map(|page| page.body).collect()
    };
    let before = http::total(&metrics(), "mneme_pushed_rows_total");
    rows.gradient(&[1, 2, 3], &[1.0; 6]);
    let text = metrics();
    assert_eq!(
        http::total(&text, "mneme_pushed_rows_total"),
        before + 3.0,
        "{text}"
    );
    // The metrics have `HELP` and `TYPE` lines; no label names a key, a client or a port.
    assert!(text.lines().any(|l| l.starts_with("# HELP mneme_")));
    assert!(text.lines().any(|l| l.starts_with("# TYPE mneme_")));
    for label in ["key=", "client=", "port=", "peer="] {
        assert!(!text.contains(&format!("{{{label}")) && !text.contains(&format!(",{label}")));
    }
    let missing = http::get(ports[0], "/nothing").expect("an answer");
    assert_eq!(missing.status, 404);
}

/// Processes that are started by hand serve HTTP only if `--http` is given.
#[test]
fn no_http_port_is_opened_without_the_option() {
    let mut group = Group::start();
    assert!((1..=3).all(|id| group.member(id).tcp_ports().is_empty()));
    let [for_rows] = group.nodes[0].tcp_ports()[..] else {
        panic!("a node has one TCP port");
    };
    assert!(http::get(for_rows, "/livez").is_none());
}

/// I-12: at the connection limit, the oldest idle connection is closed to admit a new one.
#[test]
fn idle_connections_make_room_for_a_probe() {
    let mut dev = Dev::start_with(&[]);
    let said = dev.process().stderr();
    let console = said.split_once("console http://127.0.0.1:").unwrap().1;
    let console = console.split_once('/').unwrap().0.parse().unwrap();
    for port in [dev.http_ports()[0], console] {
        let connect = |_| TcpStream::connect(("127.0.0.1", port)).unwrap();
        let mut idle = Vec::from_iter((0..HTTP_CONNECTIONS_MAX + 8).map(connect));
        assert!(http::get(port, "/livez").is_some());
        idle[0]
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        assert_eq!(idle[0].read(&mut [0]).unwrap(), 0, "the oldest is closed");
        let newest = idle.last_mut().unwrap();
        newest.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
        assert_eq!(newest.read(&mut [0]).unwrap(), 1);
    }
}
