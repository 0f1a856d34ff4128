//! How clients behave on networks that have a small MTU, lose packets or fall silent.

use std::time::{Duration, Instant};

use mneme_client::{ClientError, PathChoice};
use mneme_tests::hosts::Hosts;
use mneme_tests::limits::{SOON, promised};
use mneme_tests::rows::{Rows, dense, sgd};
use mneme_tests::{Dev, Fleet, wait_until};

/// The host of a whole cluster.
const CLUSTER: u32 = 1;

/// The host of its client.
const CLIENT: u32 = 2;

/// 10 MiB of rows.
const ROWS: u64 = 10 << 10;
const DIM: u32 = 256;

/// A filter rule that counts packets which need a large MTU.
const LARGE: &str = "meta length > 1400 counter name seen;";

struct Far {
    hosts: Hosts,
    dev: Fleet,
}

impl Far {
    fn start() -> Self {
        let hosts = Hosts::new(CLIENT);
        let listen = format!("{}:0", hosts.address(CLUSTER));
        let options = [
            "--nodes",
            "1",
            "--memory",
            "dram:128MiB",
            "--listen",
            &listen,
        ];
        let dev = Dev::start_in(Some(hosts.namespace(CLUSTER)), &options);
        Self { hosts, dev }
    }

    /// The table, over links of its own.
    fn open(&self) -> Rows {
        Rows::open(&self.dev.client_by(PathChoice::Quic), "t")
    }

    fn narrow(&self, mtu_bytes: u32) {
        for host in [CLIENT, CLUSTER] {
            self.hosts.narrow(host, mtu_bytes);
        }
    }
}

fn pull_all(rows: &Rows, within: Duration) -> Result<Vec<f32>, ClientError> {
    rows.pull_within(&Vec::from_iter(0..ROWS), within)
}

fn arrives(rows: &Rows, network: &str) {
    let begun = Instant::now();
    let pulled = pull_all(rows, promised(10)).unwrap_or_else(|e| panic!("{network}: {e}"));
    assert!(pulled.iter().all(|value| *value == 1.5), "{network}");
    println!("{network}: {:?}", begun.elapsed());
}

#[test]
#[ignore = "needs network namespaces"]
fn a_bad_network_delays_calls_but_corrupts_nothing() {
    let far = Far::start();
    far.hosts.at(CLIENT, || {
        let client = far.dev.client_by(PathChoice::Quic);
        let old = Rows::create(&client, dense("t", ROWS, DIM, sgd(1.0)));
        let keys: Vec<u64> = (0..ROWS).collect();
        old.assign(&keys, &vec![1.5; (ROWS * u64::from(DIM)) as usize]);
        grows(&far, &old, "a good network");
        narrow(&far, &old);
        lossy(&far, &old);
        silent(&far, &old);
        grows(&far, &old, "a good network again");
    });
}

/// Checks that packets soon grow to the path's MTU.
fn grows(far: &Far, rows: &Rows, network: &str) {
    far.hosts.filter(LARGE);
    wait_until(SOON, "large packets", || {
        let before = far.hosts.seen();
        arrives(rows, network);
        far.hosts.seen() > before + 5000
    });
}

/// The path's MTU is smaller than its ends assume, and ICMP is blocked.
fn narrow(far: &Far, old: &Rows) {
    far.hosts.filter("ip protocol icmp drop;");
    far.narrow(1280);
    arrives(old, "a link whose way became narrow");
    arrives(&far.open(), "a new link on a narrow way");
    far.narrow(1500);
}

/// 15 % of the packets are lost, each way.
fn lossy(far: &Far, old: &Rows) {
    far.hosts.filter("numgen random mod 100 < 15 drop;");
    arrives(old, "an old link with losses");
    arrives(&far.open(), "a new link with losses");
}

/// All packets are lost from the middle of a response on. Calls end at their deadline, also after a
/// reconnect, and a new client is told why it cannot connect.
fn silent(far: &Far, rows: &Rows) {
    let deadline = Duration::from_millis(500);
    for _ in 0..2 {
        far.hosts.filter("quota over 2 mbytes drop;");
        let begun = Instant::now();
        let error = pull_all(rows, deadline).expect_err("most of it is lost");
        assert!(error.is_deadline(), "{error}");
        assert_elapsed!(begun, deadline..);
        far.hosts.filter("");
        arrives(rows, "after the silence");
    }
    far.hosts.cut(&[CLIENT], &[CLUSTER], true);
    let status = far.dev.mneme().in_namespace(far.hosts.namespace(CLIENT));
    status.refused(1, "status", &["UDP to 10.77.1.2:", "unanswered"]);
    far.hosts.cut(&[CLIENT], &[CLUSTER], false);
}
