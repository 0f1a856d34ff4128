//! A cluster and its clients under different kernels, without special devices.

use mneme_client::ClientConfig;
use mneme_client::blocking::Client;
use mneme_tests::Dev;
use mneme_tests::guest::{Guest, python, shell};
use mneme_tests::rows::{Rows, hashed, sgd};

const PULL: &str = "import mneme; print(mneme.connect().table('t').pull([7]).tolist())";

/// If this fails too, a failure of the other tests here is no fault of RDMA or CXL.
#[test]
fn clients_on_another_host_push_and_pull() {
    Guest::new().run_pair(
        |peer| {
            let dev = Dev::start_with(&["--listen", "10.78.0.1:0", "--memory", "dram:256MiB"]);
            let rows = Rows::create(&dev.client(), hashed("t", 2, sgd(1.0)));
            rows.assign(&[7], &[5.0, 6.0]);
            peer.send_cluster(&dev);
            peer.wait("done");
            assert_eq!(rows.pull(&[7]), [4.0, 4.0]);
        },
        |peer| {
            let config = peer.receive_cluster();
            let client = Client::connect(ClientConfig::load(&config).unwrap()).unwrap();
            // The cluster's network must keep working when the RDMA network (eth0) is down.
            shell("ping -c 1 10.77.0.1; ip link set eth0 down");
            Rows::open(&client, "t").gradient(&[7], &[1.0, 2.0]);
            assert_eq!(python(&config, PULL), "[[4.0, 4.0]]\n");
            peer.mark("done");
        },
    );
}
