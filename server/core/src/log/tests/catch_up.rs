//! The records of a catch-up: what a restart finds at each of its steps.

use mneme_proto::ids::{Epoch, NodeId};

use super::rig::{contents, try_order};
use super::*;
use crate::replica::{Append, Member, Stage};
use crate::shard::work::Work;

const BACKUP: Member = Member {
    node: NodeId(2),
    is_dead: false,
    is_gone: false,
};

/// A primary and another copy, each on its own disk.
struct Pair {
    primary: Rig,
    other: Rig,
    disk: FakeDisk,
    pushes: u64,
}

impl Pair {
    fn push(&mut self) {
        // It is refused while the other copy reserves memory.
        let ordered = try_order(&mut lock(&self.primary.shards[0]), self.pushes + 1);
        self.pushes += u64::from(ordered.is_ok());
        self.primary.writer.turn().unwrap();
        self.primary.acknowledged();
    }

    /// Sends one message with three rows at most. `unsynced` is called before the other copy's
    /// fsync.
    fn send(&mut self, unsynced: impl FnOnce(&Self)) {
        let (mut bytes, work) = (Vec::new(), &mut Work::default());
        lock(&self.primary.shards[0]).write_append_with_rows(
            BACKUP.node,
            (usize::MAX, 500),
            &mut bytes,
        );
        let append = &Append::parse_all(&bytes).unwrap()[0];
        let verdict = lock(&self.other.shards[0]).accept(append, work);
        unsynced(self);
        self.other.writer.turn().unwrap();
        lock(&self.primary.shards[0]).confirm(BACKUP.node, append.reply(verdict), 0);
        self.primary.acknowledged();
    }

    fn restarted(&self) -> Rig {
        let disk = self
            .disk
            .after_power_loss(&mut StdRng::seed_from_u64(self.pushes));
        Rig::start(disk, &self.other.records).unwrap()
    }

    fn checkpoint(&self) {
        let journal = self.other.log.journal(self.other.records[0].id).unwrap();
        Checkpointer::new(&self.other.log, None)
            .make(&journal, &mut |_| Ok(()))
            .unwrap();
    }

    /// The other copy has missed pushes and deletions, and is a joiner.
    fn returned() -> Self {
        let disk = FakeDisk::default();
        let [primary, other] =
            [FakeDisk::default(), disk.clone()].map(|disk| Rig::start(disk, &[]).unwrap());
        let mut pair = Self {
            primary,
            other,
            disk,
            pushes: 0,
        };
        lock(&pair.other.shards[0]).follow(Epoch(1));

        lock(&pair.primary.shards[0]).lead(Epoch(1), &[BACKUP], 1, 0);
        for _ in 0..8 {
            pair.push();
            pair.send(|_| {});
        }
        lock(&pair.primary.shards[0]).lead(Epoch(2), &[], 1, 0);
        (0..7).for_each(|_| pair.push());
        let mut primary = lock(&pair.primary.shards[0]);
        primary.lead(Epoch(3), &[], 1, 0);
        primary.begin_move(Epoch(3), Some(BACKUP.node), false, 0);
        drop(primary);
        assert!(lock(&pair.other.shards[0]).begin_return(Epoch(3)));
        pair
    }

    fn is_filled(&self) -> bool {
        lock(&self.other.shards[0]).stage() == Stage::Filled
    }
}

/// I-1, I-10: a power cut leaves the copy as it was, until the last record is on disk.
#[test]
fn a_catch_up_is_recovered_atomically() {
    let mut pair = Pair::returned();
    let before = contents(&lock(&pair.restarted().shards[0]));
    while !pair.is_filled() {
        pair.push();
        pair.send(|pair| {
            if lock(&pair.other.shards[0]).stage() > Stage::Empty {
                pair.checkpoint();
            }
            assert!(contents(&lock(&pair.restarted().shards[0])) == before);
        });
    }
    for _ in 0..3 {
        let restarted = pair.restarted();
        let copy = &mut *lock(&restarted.shards[0]);
        copy.lead(Epoch(4), &[], 1, 0);
        assert!(contents(copy) == contents(&lock(&pair.primary.shards[0])));
        let id = pair.other.records[0].id;
        let log = Rig::open(pair.disk.after_kill(), &pair.other.records)
            .unwrap()
            .log;
        assert_eq!(
            log.salvage(vec![(id, (copy.last(), None))]).unwrap()[0].entries,
            Some(0)
        );
        pair.checkpoint();
        pair.push();
        pair.send(|_| {});
    }
}

/// I-1: changed rows have no indexes of their own, so only the gap shows that some are lost.
#[test]
fn a_catch_up_that_has_lost_a_group_is_not_recovered() {
    let mut pair = Pair::returned();
    while !pair.is_filled() {
        pair.send(|_| {});
    }
    let expected = contents(&lock(&pair.primary.shards[0]));
    let mut refused = 0;
    for (name, bytes) in pair.disk.list().unwrap() {
        for page in (0..bytes as usize).step_by(4096) {
            let disk = pair.disk.after_kill();
            disk.spoil(&name, |bytes| bytes[page] ^= 1);
            match Rig::start(disk, &pair.other.records[..1]) {
                Ok(rig) => assert!(contents(&lock(&rig.shards[0])) == expected, "{name} {page}"),
                Err(_) => refused += 1,
            }
        }
    }
    assert!(refused > 10, "{refused}");
}

#[test]
fn a_checkpoint_that_outlasts_an_interrupted_catch_up_takes_none_of_its_rows() {
    let mut pair = Pair::returned();
    let before = contents(&lock(&pair.restarted().shards[0]));
    let journal = pair.other.log.journal(pair.other.records[0].id).unwrap();
    let checkpointer = Checkpointer::new(&pair.other.log, None);
    let mut interrupt = |_| {
        while !lock(&pair.other.shards[0]).is_mixed() {
            pair.send(|_| {});
        }
        journal.state().recovered(std::iter::empty());
        Ok(())
    };
    checkpointer.make(&journal, &mut interrupt).unwrap();
    assert!(contents(&lock(&pair.restarted().shards[0])) == before);
}
