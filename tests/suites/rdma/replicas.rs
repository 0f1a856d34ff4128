//! READs of a replicated table while its primaries change.

use mneme_client::{CreateOptions, PathChoice};
use mneme_tests::rows::{Rows, hashed, sgd, with_shards};

use super::rig::Rig;
use crate::replicas::workload::{self, KEYS};

/// I-6, I-7: a client that uses READs never sees a count decrease, and uses them at the new
/// primaries too.
#[test]
fn reads_follow_a_fail_over() {
    let mut rig = Rig::new(3);
    let spec = with_shards(8, hashed("t", 1, sgd(1.0)));
    let (client, options) = (rig.client(PathChoice::Quic), CreateOptions::default());
    client.create_table_with(spec, options.replicas(2)).unwrap();
    let pushers = [PathChoice::Quic, PathChoice::Rdma].map(|p| Rows::open(&rig.client(p), "t"));
    let readers = [Rows::open(&rig.client(PathChoice::Rdma), "t")];
    let keys: Vec<u64> = (0..KEYS).collect();
    pushers[0].assign(&keys, &vec![0.0; keys.len()]);
    rig.read(&readers[0], &keys);
    workload::run(&pushers, &readers, |progress| {
        rig.nodes.pop();
        progress.wait();
        rig.start_node();
    });
    assert_eq!(rig.read(&readers[0], &keys), pushers[0].pull(&keys));
}

also_on! {[
    reads_follow_a_fail_over,
]}
