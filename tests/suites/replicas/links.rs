//! The paths between a primary and its backups.

use mneme_client::PathChoice;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;
use mneme_tests::{http, wait_until};

use super::{create, equal_copies};

/// The client uses QUIC, so all that a node answers over TCP comes from another node.
#[test]
fn entries_go_by_tcp_to_the_backups_that_accept_it() {
    let mut fleet = Fleet::start(&[]);
    for options in ["", "--tcp off"] {
        fleet.add_ready(NodeSetup::with_mib(256).options(options));
    }
    create(&fleet, "t", "--replicas 2");
    let rows = Rows::open(&fleet.client_by(PathChoice::Quic), "t");
    let (keys, mut steps) = (Vec::from_iter(0..64), 0.0);
    wait_until(SOON, "entries over TCP", || {
        rows.gradient(&keys, &[-1.0; 64]);
        steps += 1.0;
        let metrics = fleet.nodes[0].metrics();
        http::series(&metrics, "mneme_answered_total{path=\"tcp\"}") > Some(2.0)
    });
    assert_eq!(rows.pull(&keys), [steps; 64]);
    assert_eq!(equal_copies(&fleet, "t"), (2, 2));
}
