//! Files that are faulty for one start and then put back, and salvage when they are not.

use std::sync::atomic::AtomicU64;

use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;

use super::fake_disk::FakeDisk;
use super::rig::{Model, Rig, empty_shard};
use super::{ROUNDS, restart, seeds, worked};
use crate::log::checkpointer::Checkpointer;
use crate::log::disk::Disk;
use crate::log::{Log, checkpoint};

fn read(disk: &FakeDisk, name: &str) -> Option<Vec<u8>> {
    let file = disk.open(name).unwrap()?;
    let mut bytes = vec![0; file.bytes().unwrap() as usize];
    file.read(0, &mut bytes).unwrap();
    Some(bytes)
}

fn write(disk: &FakeDisk, name: &str, bytes: Option<&[u8]>) {
    match bytes {
        Some(bytes) => disk.create(name).unwrap().write(0, &[bytes]).unwrap(),
        None => disk.remove(name).unwrap(),
    }
}

/// Opens the log like a node that has reported all log positions of `before` to the catalogue.
fn open_knowing(before: &Rig, disk: &FakeDisk) -> Rig {
    let rig = Rig::open(disk.clone(), &before.records).unwrap();
    let ids = before.records.iter().map(|record| record.id);
    let lasts = before.acknowledged().into_iter().map(LogIndex);
    rig.log.set_acknowledged(ids.zip(lasts).collect());
    rig
}

/// Writes a new shard, and does all that the log's threads would do.
fn add_shard(rig: &mut Rig) {
    rig.begin(empty_shard());
    for _ in 0..12 {
        rig.push(rig.shards.len() - 1);
        Checkpointer::new(&rig.log, None).plan(0);
        rig.writer.turn().unwrap();
    }
}

/// I-1: restoring a missing or faulty file recovers its rows, even after new shards were logged.
#[test]
fn a_restored_file_is_recovered_even_after_new_shards_were_written() {
    let model = Model::new();
    for seed in seeds() {
        let (whole, mut before) = worked(seed);
        let earlier = whole.after_kill();
        before.work(ROUNDS / 2, seed + 1).unwrap();
        for (name, _) in whole.list().unwrap() {
            let bytes = read(&whole, &name).unwrap();
            for (how, faulty) in [
                ("missing", None),
                ("truncated", Some(bytes[..bytes.len() / 2].to_vec())),
                ("zeroed", Some(vec![0; bytes.len()])),
                ("earlier", read(&earlier, &name)),
            ] {
                let (disk, case) = (whole.after_kill(), format!("seed {seed}, {name} {how}"));
                write(&disk, &name, faulty.as_deref());
                let mut rig = open_knowing(&before, &disk);
                for (record, last) in before.records.iter().zip(before.acknowledged()) {
                    if rig.recover(*record).is_ok() {
                        model.check(&rig.shards[rig.shards.len() - 1], last, &case);
                    }
                }
                let is_harmless = rig.shards.len() == before.shards.len();
                add_shard(&mut rig);
                if !is_harmless {
                    write(&disk, &name, Some(&bytes));
                }
                restart(&before, &disk.after_kill(), &model, &case);
                restart(&rig, &disk.after_kill(), &model, &case);
            }
        }
    }
}

/// I-1: unclaimed journals are kept until released, since the record naming them may be missing.
#[test]
fn journals_that_nobody_claims_are_kept_until_they_are_released() {
    let (disk, before) = worked(0);
    let mut rig = Rig::open(disk.clone(), &[]).unwrap();
    rig.begin(empty_shard());
    rig.work(3 * ROUNDS, 0).unwrap();
    restart(&before, &disk.after_kill(), &Model::new(), "unclaimed");
    let kept_bytes = rig.log.figures().log_bytes;
    rig.log.release_unclaimed();
    rig.work(2, 0).unwrap();
    assert!(rig.log.figures().log_bytes < kept_bytes);
    assert_eq!(read(&disk, &checkpoint::name(before.records[0].id)), None);
}

#[test]
fn salvage_keeps_the_rows_around_a_damaged_piece_of_a_checkpoint() {
    let (disk, mut before) = worked(0);
    let (record, shard) = (before.records[0], &before.shards[0].clone());
    let journal = before.log.journal(record.id).unwrap();
    Checkpointer::new(&before.log, None)
        .make(&journal, &mut |_| Ok(()))
        .unwrap();
    before.push(0);
    before.writer.turn().unwrap();
    let last = LogIndex(before.acknowledged()[0]);
    let salvage = |log: &Log| {
        let salvaged = empty_shard();
        let losses = log
            .salvage(vec![(record.id, (last, Some(&salvaged)))])
            .unwrap()
            .remove(0);
        assert!(lock(&salvaged).last() > last);
        let rows = lock(&salvaged).rows().len();
        (rows, losses.entries, losses.checkpoint)
    };
    let rows = lock(shard).rows().len();
    assert_eq!(
        salvage(&open_knowing(&before, &disk.after_kill()).log),
        (rows, Some(0), false)
    );

    let damaged = disk.after_kill();
    damaged.spoil(&checkpoint::name(record.id), |file| {
        let at = file.len() - 100;
        file[at] ^= 1;
    });
    let log = open_knowing(&before, &damaged).log;
    assert!(
        log.recover(record.id, &empty_shard(), &AtomicU64::new(0))
            .is_err()
    );
    let (kept, entries, checkpoint) = salvage(&log);
    assert!((rows / 2..=rows).contains(&kept), "{kept} of {rows}");
    assert_eq!((entries, checkpoint), (Some(0), true));
}
