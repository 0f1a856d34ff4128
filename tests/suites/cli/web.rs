//! The HTTP side: `/healthz` and `/metrics`.

use mneme_tests::group::Group;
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
    // Every family says what it is; no label names a key, a client or a port.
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
fn without_the_option_nothing_listens() {
    let group = Group::start();
    assert!(
        group
            .members
            .values()
            .all(|member| member.tcp_ports().is_empty())
    );
    let [for_rows] = group.server.tcp_ports()[..] else {
        panic!("a node has one TCP port");
    };
    assert!(http::get(for_rows, "/livez").is_none());
}
