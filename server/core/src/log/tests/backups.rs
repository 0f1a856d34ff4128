//! The write-ahead log of a replicated shard: which entries a restart commits, and which not.

use mneme_proto::ids::{Epoch, NodeId};

use super::*;
use crate::log::Primary;
use crate::replica::{Append, Member, Verdict};
use crate::shard::work::Work;
use crate::testing::EPOCH;

const BACKUP: Member = Member {
    node: NodeId(2),
    is_dead: false,
    is_gone: false,
};

/// Sends the primary's next message to the rig's shard, and confirms it after an fsync.
fn send(primary: &mut Primary, rig: &mut Rig) {
    let (mut bytes, work) = (Vec::new(), &mut Work::default());
    primary.write_append(BACKUP.node, usize::MAX, &mut bytes);
    let append = &Append::parse_all(&bytes).unwrap()[0];
    let verdict = lock(&rig.shards[0]).accept(append, work);
    assert!(matches!(verdict, Verdict::Holds { .. }), "{verdict:?}");
    rig.writer.turn().unwrap();
    primary.confirm(BACKUP.node, append.reply(verdict), 0);
    primary.commit(work);
}

/// The last applied entry and the last held one, by epoch and index.
fn ends(rig: &Rig) -> [(u64, u64); 2] {
    let shard = lock(&rig.shards[0]);
    [shard.applied(), shard.held()].map(|entry| (entry.epoch.0, entry.index.0))
}

fn checkpoint(rig: &Rig) {
    let journal = rig.log.journal(rig.records[0].id).unwrap();
    let checkpointer = Checkpointer::new(&rig.log, Some(0));
    checkpointer.make(&journal, &mut |_| Ok(())).unwrap();
}

/// I-1, I-4: a backup's uncommitted entries survive restarts and checkpoints without being applied,
/// until a new primary replaces them.
#[test]
fn uncommitted_entries_outlive_restarts_and_checkpoints_until_they_are_replaced() {
    let (disk, first, second) = (FakeDisk::default(), empty_shard(), empty_shard());
    let mut rig = Rig::open(disk.clone(), &[]).unwrap();
    rig.begin(empty_shard());
    lock(&rig.shards[0]).follow(EPOCH);
    for primary in [&first, &second] {
        let primary = &mut *lock(primary);
        primary.lead(EPOCH, &[BACKUP], 1, 0);
        send(primary, &mut rig);
    }
    for session in [1, 2] {
        lock(&first).open_session(EPOCH, 0, || session).unwrap();
    }
    send(&mut lock(&first), &mut rig);
    for _ in 0..2 {
        let mut restarted = Rig::start(disk.after_kill(), &rig.records).unwrap();
        restarted.acknowledged();
        checkpoint(&restarted);
        assert_eq!(ends(&restarted), [(1, 1), (1, 3)]);
        restarted.writer.turn().unwrap();
        checkpoint(&rig);
    }
    // The next primary has only the first entry.
    lock(&second).follow(Epoch(2));
    lock(&second).lead(Epoch(3), &[BACKUP], 1, 0);
    lock(&rig.shards[0]).follow(Epoch(3));
    send(&mut lock(&second), &mut rig);
    let restarted = Rig::start(disk.after_kill(), &rig.records).unwrap();
    assert_eq!(ends(&restarted), [(1, 1), (3, 2)]);
    lock(&restarted.shards[0]).lead(Epoch(4), &[], 1, 0);
    assert_eq!(ends(&restarted), [(3, 2), (3, 2)]);
    assert!(lock(&restarted.shards[0]).is_serving());
}

/// No checkpoint frees such an entry, so pushes must not wait for one.
#[test]
fn an_unreplicated_entry_that_waits_for_a_primary_does_not_stall_the_log() {
    let mut rig = Rig::open(FakeDisk::default(), &[]).unwrap();
    rig.begin(empty_shard());
    lock(&rig.shards[0]).open_session(EPOCH, 0, || 1).unwrap();
    lock(&rig.shards[0]).follow(Epoch(2));
    rig.writer.turn().unwrap();
    checkpoint(&rig);
    assert_eq!(ends(&rig), [(0, 0), (1, 1)]);
    // Other shards fill the log.
    let end = 1 << 30;
    rig.log.queue.state().end = end;
    let (plan, due) = Checkpointer::new(&rig.log, Some(0)).plan(0);
    assert!(due.is_empty() && plan.limit > end && plan.floor < end);
}

/// I-1: `--durability disk` also covers the entries that waited for a backup when it was set.
#[test]
fn a_new_journal_takes_the_uncommitted_entries() {
    let (disk, shard) = (FakeDisk::default(), empty_shard());
    lock(&shard).lead(EPOCH, &[BACKUP], 1, 0);
    let mut rig = Rig::open(disk.clone(), &[]).unwrap();
    rig.begin(shard);
    rig.writer.turn().unwrap();
    let restarted = Rig::start(disk.after_kill(), &rig.records).unwrap();
    assert_eq!(ends(&restarted), [(0, 0), (1, 1)]);
}

/// I-1: copies that a publish has closed at different entries are equal again after a rollback.
#[test]
fn a_closed_copy_keeps_its_uncommitted_entries_in_its_file() {
    let (folder, closed, restored) = (tempfile::tempdir().unwrap(), empty_shard(), empty_shard());
    let mut rig = Rig::open(FakeDisk::default(), &[]).unwrap();
    rig.begin(empty_shard());
    lock(&rig.shards[0]).follow(EPOCH);
    lock(&closed).lead(EPOCH, &[BACKUP], 1, 0);
    send(&mut lock(&closed), &mut rig);
    lock(&closed).open_session(EPOCH, 0, || 1).unwrap();
    lock(&closed).close(EPOCH);
    let written = rig.log.write_standalone(folder.path(), "0", &closed);
    written.unwrap();
    Log::read_standalone(folder.path(), "0", &restored).unwrap();
    let restored = &mut *lock(&restored);
    restored.commit(&mut Work::default());
    assert_eq!((restored.last().0, restored.held().index.0), (1, 2));
    restored.lead(Epoch(2), &[BACKUP], 1, 0);
    lock(&rig.shards[0]).follow(Epoch(2));
    send(restored, &mut rig);
    assert!(restored.is_serving());
    assert_eq!(ends(&rig)[1], (2, 3));
}

/// I-1
#[test]
fn a_backup_logs_the_bytes_that_it_has_received() {
    let (disk, primary) = (FakeDisk::default(), empty_shard());
    let mut rig = Rig::open(disk.clone(), &[]).unwrap();
    rig.begin(empty_shard());
    lock(&rig.shards[0]).follow(EPOCH);
    let mut message = Vec::new();
    lock(&primary).lead(EPOCH, &[BACKUP], 1, 0);
    lock(&primary).write_append(BACKUP.node, usize::MAX, &mut message);
    let message = bytes::Bytes::from(message);
    let append = &Append::parse_all(&message).unwrap()[0];
    let share = |entry: &[u8]| message.slice_ref(entry);
    lock(&rig.shards[0]).accept_with(append, &share, &mut Work::default());
    let queue = rig.log.queue.state();
    let [_, logged] = queue.records.last().unwrap().record.parts();
    assert!(std::ptr::eq(logged, append.entries[0]));
    drop(queue);
    rig.writer.turn().unwrap();
    assert!(message.is_unique(), "the written record keeps the message");
    let restarted = Rig::start(disk.after_kill(), &rig.records).unwrap();
    assert_eq!(ends(&restarted), [(0, 0), (1, 1)]);
}
