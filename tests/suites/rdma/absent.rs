//! The RDMA-capable binary on a host without an RDMA device.

use std::process::Command;
use std::time::Instant;

use mneme_client::limits::PATH_REST_FIRST;
use mneme_client::{Optimizer, PathChoice, PullOptions};
use mneme_tests::process::binary;
use mneme_tests::rows::{Rows, dense};
use mneme_tests::{Dev, http};

#[test]
fn nothing_is_linked_to_libibverbs() {
    for file in [binary(), binary().with_file_name("libmneme_python.so")] {
        let listed = Command::new("readelf")
            .args(["--dynamic", "--dyn-syms", "--wide"])
            .arg(&file)
            .output()
            .unwrap();
        let listed = String::from_utf8_lossy(&listed.stdout);
        assert!(listed.contains("libc.so"), "{file:?}");
        assert!(
            !listed.contains("ibverbs") && !listed.contains("ibv_"),
            "{listed}"
        );
    }
}

#[test]
fn a_node_without_a_device_says_so_once_and_serves() {
    let mut dev = Dev::start_with(&["--no-local", "--rdma", "absent0"]);
    let table = Rows::create(&dev.client(), dense("t", 10, 1, Optimizer::None));
    assert_eq!(table.pull(&[1]), [0.0]);
    let said = dev.process().stderr();
    assert_eq!(said.matches("RDMA device").count(), 1, "{said}");
    let metrics = dev.metrics();
    assert_eq!(
        http::series(&metrics, "mneme_transport{transport=\"quic\"}"),
        Some(1.0)
    );
    let bench = "bench pull t --seconds 1 --path rdma";
    dev.mneme()
        .refused(1, bench, &["no `rdma` path", "RDMA device"]);
}

/// Set-ups that fail are spaced out, but without a device there is none. `where` and the console
/// try RDMA for every row that they locate.
#[test]
fn pulls_that_require_rdma_fail_without_a_pause() {
    let dev = Dev::start_with(&["--rdma", "absent0"]);
    let table = Rows::create(&dev.client(), dense("t", 10, 1, Optimizer::None));
    let options = PullOptions {
        path: Some(PathChoice::Rdma),
        ..PullOptions::default()
    };
    let began = Instant::now();
    for _ in 0..100 {
        let pulled = table.table.pull(&[1], &mut [0; 4], &options);
        assert_contains!(pulled.unwrap_err().to_string(), "no `rdma` path");
    }
    assert!(began.elapsed() < 99 * PATH_REST_FIRST);
}
