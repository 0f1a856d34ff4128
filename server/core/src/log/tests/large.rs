//! What must not grow with a shard or its log: the memory of a scan, the pauses of pushes, and the
//! time for which a digest needs the shard at rest.

use std::pin::pin;

use futures::poll;

use super::*;

/// I-12.
#[test]
fn a_scan_keeps_nothing_for_each_entry() {
    let disk = FakeDisk::default();
    let mut rig = Rig::start(disk.clone(), &[]).unwrap();
    for _ in 0..150 {
        rig.push(0);
        rig.writer.turn().unwrap();
    }
    let restarted = Rig::open(disk.after_kill(), &rig.records).unwrap();
    let runs = restarted
        .log
        .found
        .get()
        .unwrap()
        .runs_of(rig.records[0].id);
    assert_eq!((runs.all.len(), runs.last()), (2, LogIndex(150)));
}

#[test]
fn pushes_pass_one_by_one_as_a_checkpoint_is_written_and_small_ones_first() {
    const MIB: u64 = 1 << 20;
    let queue = Queue::new(100 * MIB);
    queue.state().limit = 99 * MIB;
    let write = |bytes| queue.announce(|state| state.raise_limit(bytes, u64::MAX, 0));
    ended(async {
        let (mut first, mut second) = (pin!(queue.admit(8 * MIB)), pin!(queue.admit(8 * MIB)));
        let mut small = pin!(queue.admit(100));
        assert!(
            poll!(&mut first).is_pending()
                && poll!(&mut second).is_pending()
                && poll!(&mut small).is_pending()
        );
        write(MIB / 16);
        assert!(poll!(&mut first).is_pending() && poll!(small).is_ready());
        write(MIB);
        assert!(poll!(first).is_ready() && poll!(&mut second).is_pending());
        write(8 * MIB);
        assert!(poll!(second).is_ready());
        // Neither has added an entry, so their room becomes free again.
        let mut third = pin!(queue.admit(8 * MIB));
        assert!(poll!(&mut third).is_pending());
        queue.announce(|state| state.raise_limit(0, u64::MAX, u64::MAX));
        assert!(poll!(third).is_ready());
    });
}

#[test]
fn a_digest_follows_pushes_and_deletions() {
    let [running, resting] = [empty_shard(), empty_shard()];
    let (running, resting) = (&mut *lock(&running), &mut *lock(&resting));
    running.unlogged().begin_digest(4);
    for index in 1..40 {
        order(running, index);
        order(resting, index);
        let is_read = index > 3 && !running.unlogged().advance_digest();
        resting.unlogged().begin_digest(1);
        while resting.unlogged().advance_digest() {}
        assert!(!is_read || running.digests().last() == resting.digests().last());
    }
    assert_eq!(running.digests().count(), 4);
}
