//! `mneme doctor --rdma-test NODE`: tests the RDMA path from each port of this host to a node.

use mneme_client::blocking::Client;
use mneme_client::{Rdma, RdmaPortTest};

use super::finding::Finding;
use super::host::Host;
use crate::commands::Session;

const CHECK: &str = "rdma-test";

/// The acceptable time to read a row. An RDMA READ takes a few microseconds, even across switches.
const ROW_US_WANTED: f64 = 20.0;

/// The fraction of the link's speed that the test should reach with its 256 KiB in flight.
const LINK_SHARE_WANTED: f64 = 0.25;

pub(super) fn check(node: &str, rdma: Rdma, session: &Session) -> anyhow::Result<Vec<Finding>> {
    let mut settings = session.client_settings()?;
    if rdma != Rdma::default() {
        settings.config.rdma = rdma;
    }
    let choice = settings.config.rdma.clone();
    let tests = Client::connect_with_settings(settings)?.test_rdma(node)?;
    let host = Host::at("/");
    let unknown = match choice {
        Rdma::On(choice) => super::rdma::unknown_names(&choice, tests.iter().map(|own| &*own.port)),
        _ => None,
    };
    let findings = tests.into_iter().map(|test| diagnose(test, &host));
    Ok(findings.chain(unknown).collect())
}

/// Describes a port's card, driver and host, for bug reports.
fn identify(port: &str, host: &Host) -> String {
    let card = format!(
        "/sys/class/infiniband/{}",
        port.split(',').next().unwrap_or(port)
    );
    let uevent = format!("{card}/device/uevent");
    let facts = [
        ("driver", host.field(&uevent, "DRIVER=")),
        ("PCI id", host.field(&uevent, "PCI_ID=")),
        ("firmware", host.text(&format!("{card}/fw_ver"))),
        ("Linux", host.text("/proc/sys/kernel/osrelease")),
        ("library", host.mapped("libibverbs.so")),
        ("mneme", Some(env!("CARGO_PKG_VERSION").into())),
    ];
    let known = facts
        .into_iter()
        .filter_map(|(name, fact)| Some((name, fact?)));
    let known = known.filter(|(_, fact)| !fact.is_empty());
    Vec::from_iter(known.map(|(name, fact)| format!("{name} {fact}"))).join(", ")
}

fn diagnose(test: RdmaPortTest, host: &Host) -> Finding {
    let port = &test.port;
    let mut found = match test.reaches.first() {
        Some(first) => Finding::ok(CHECK, format!("{port} to the node's {first}")),
        None => Finding::ok(CHECK, format!("{port} does not reach the node")),
    };
    found = found.detail(identify(port, host));
    if let Some((class, level)) = test.traffic_class.zip(test.service_level) {
        found = found.detail(format!("traffic class {class}, service level {level}"));
    } else if test.row_us.is_some() {
        found =
            found.detail("the node is too old to agree on a traffic class: set it at both ends");
    }
    for feature in &test.features {
        found = found.detail(match &feature.fault {
            None => format!("works: {}", feature.name),
            Some(why) => format!("FAILS: {}: {why}", feature.name),
        });
    }
    if let Some((row, step)) = test.row_us.zip(test.step_us) {
        found = found.detail(format!(
            "a READ of 264 B takes {row:.1} us, 48 take {step:.1} us"
        ));
    }
    if let Some(gbits) = test.gbits {
        let link = test.link_gbits;
        found = found.detail(format!(
            "READs of 64 KiB bring {gbits:.2} Gbit/s on a link of {link} Gbit/s"
        ));
    }
    if test.reaches.len() > 1 {
        found = found.detail(format!("it also reaches {}", test.reaches[1..].join(" ")));
    }
    if !test.reaches.is_empty() && !test.takes_frames {
        found = found.detail("a device has no shared receive queue, so pushes take TCP or QUIC");
    }
    let is_narrow = test
        .gbits
        .is_some_and(|gbits| gbits < LINK_SHARE_WANTED * f64::from(test.link_gbits));
    let mut found = match &test.fault {
        Some(why) if test.reaches.is_empty() => found.warn(
            why,
            "nothing, if the port is for another network; else compare `mneme doctor` on both \
             hosts, their partition keys, and on RoCE their routes and firewalls (UDP port 4791)",
        ),
        Some(why) => found.warn(
            why,
            "give all interfaces and switches of the fabric one MTU",
        ),
        None if test.features.iter().any(|own| own.fault.is_some()) => found.warn(
            "a feature that mneme uses does not work on this route",
            "leave the card out of the setting `rdma`, and report a bug with this output",
        ),
        None if is_narrow || test.row_us > Some(ROW_US_WANTED) => found.warn(
            "that is slow for a card, though usual for soft-RoCE",
            "look for lost packets in `rdma statistic show`, a narrow PCIe link in `lspci -vv`, \
             and on RoCE for a lossless queue (tclass=N)",
        ),
        None => found,
    };
    found.measured = Some(test);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_is_slow_or_misses_the_node_gets_a_warning() {
        let diagnose = |test| diagnose(test, &Host::at("/"));
        let mut test = RdmaPortTest::default();
        test.fault = Some("transport retry counter exceeded".into());
        assert!(
            diagnose(test.clone())
                .remedy
                .unwrap()
                .contains("another network")
        );
        test.fault = None;
        test.reaches = vec!["mlx5_0,port=1".into()];
        test.link_gbits = 400;
        for (row_us, gbits, warns) in [(3.0, 350.0, false), (3.0, 20.0, true), (90.0, 350.0, true)]
        {
            test.row_us = Some(row_us);
            test.gbits = Some(gbits);
            assert_eq!(diagnose(test.clone()).remedy.is_some(), warns);
        }
    }
}
