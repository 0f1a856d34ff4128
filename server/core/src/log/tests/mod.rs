//! The log under crashes, failing calls, damage and a full disk.

mod backups;
mod catch_up;
mod fake_disk;
mod large;
mod put_back;
mod rig;

use std::fs;
use std::path::Path;

use mneme_proto::ids::LogIndex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::shard::session::Outcome;
use crate::testing::ended;
use fake_disk::FakeDisk;
use rig::{Model, Rig, SHARDS, empty_shard, order};

const ROUNDS: u64 = 20;

/// `MNEME_LOG_SEEDS=N` makes the tests of crashes and damage longer.
fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("MNEME_LOG_SEEDS").map_or(1, |seeds| seeds.parse().expect("a number"))
}

fn worked(seed: u64) -> (FakeDisk, Rig) {
    let disk = FakeDisk::default();
    let mut rig = Rig::start(disk.clone(), &[]).unwrap();
    rig.work(ROUNDS, seed).unwrap();
    (disk, rig)
}

/// Restarts the log and checks that it has everything that `before` made visible.
fn restart(before: &Rig, disk: &FakeDisk, model: &Model, case: &str) -> Rig {
    let rig = Rig::start(disk.clone(), &before.records).unwrap_or_else(|e| panic!("{case}: {e}"));
    for (shard, acknowledged) in rig.shards.iter().zip(before.acknowledged()) {
        model.check(shard, acknowledged, case);
    }
    rig
}

/// Makes `count` calls fail, starting at each call in turn. Then the power fails, either at once or
/// after a restarted process has served what it found in the page cache.
fn fail_every_call(count: usize) {
    let model = Model::new();
    for seed in seeds() {
        let calls = worked(seed).0.state().calls.clone();
        for kind in ["rename checkpoint", "rename manifest", "allocate"] {
            assert!(calls.iter().filter(|c| c.starts_with(kind)).count() > 2);
        }
        let mut rng = StdRng::seed_from_u64(seed);
        for (at, call) in calls.iter().enumerate() {
            let (disk, case) = (FakeDisk::default(), format!("seed {seed}, {at}: {call}"));
            disk.state().failing = at..at.saturating_add(count);
            let Ok(mut first) = Rig::start(disk.clone(), &[]) else {
                Rig::start(disk.after_power_loss(&mut rng), &[]).expect(&case);
                continue;
            };
            let _ = first.work(ROUNDS, seed);
            for disk in [disk.after_power_loss(&mut rng), disk.after_kill()] {
                // The restart itself crashes part of the way through.
                disk.state().failing = rng.random_range(0..8)..usize::MAX;
                let _ = Rig::open(disk.clone(), &first.records);
                let disk = disk.after_kill();
                let mut second = restart(&first, &disk, &model, &case);
                second.work(rng.random_range(0..4), seed).expect(&case);
                restart(&second, &disk.after_power_loss(&mut rng), &model, &case);
            }
        }
    }
}

/// I-1: after a crash at any call, all acknowledged rows, state and sessions recover bit for bit.
#[test]
fn a_crash_at_any_call_loses_nothing() {
    fail_every_call(usize::MAX);
}

/// I-1: one failed call loses nothing, even an fsync that leaves unwritten pages in the page cache.
#[test]
fn one_failed_call_loses_nothing() {
    fail_every_call(1);
}

/// Restarts twice with the damaged file `name`, and checks that each shard either recovers all
/// acknowledged entries or fails to recover. Returns the number of shards that fail.
fn spoiled(before: &Rig, disk: &FakeDisk, model: &Model, name: &str, case: &str) -> usize {
    let [first, second] = [true, false].map(|is_first| {
        let named = |error: LogError| {
            let line = error.to_string();
            assert!(line.contains(", record at byte "), "{case}: {line}");
            assert!(line.starts_with(name) || !is_first, "{case}: {line}");
        };
        let Ok(mut rig) = Rig::open(disk.clone(), &before.records).map_err(named) else {
            return SHARDS;
        };
        for (record, acknowledged) in before.records.iter().zip(before.acknowledged()) {
            if rig.recover(*record).map_err(named).is_ok() {
                model.check(&rig.shards[rig.shards.len() - 1], acknowledged, case);
            }
        }
        SHARDS - rig.shards.len()
    });
    assert_eq!(first, second, "{case}: a second start finds the same");
    first
}

/// I-1: after damage to any file, each shard recovers all acknowledged entries or reports an error.
#[test]
fn damage_is_either_reported_or_harmless() {
    let model = Model::new();
    for seed in seeds() {
        let (whole, rig) = worked(seed);
        let (mut rng, mut refused) = (StdRng::seed_from_u64(seed), [0; SHARDS + 1]);
        for (name, bytes) in whole.list().unwrap() {
            let bytes = bytes as usize;
            let mut check = |how: String, change: &dyn Fn(&FakeDisk)| {
                let disk = whole.after_kill();
                change(&disk);
                let case = format!("seed {seed}, {name}, {how}");
                refused[spoiled(&rig, &disk, &model, &name, &case)] += 1;
            };
            check("removed".into(), &|disk| disk.remove(&name).unwrap());
            for left in [bytes - 1, bytes / 2, 0] {
                let cut = |disk: &FakeDisk| disk.spoil(&name, |file| file.truncate(left));
                check(format!("cut to {left}"), &cut);
            }
            // Damage a group's header, a record's head, and an arbitrary later byte.
            for page in (0..bytes).step_by(4096) {
                for within in [0..32, 32..64, 64..2048] {
                    let at = (page + rng.random_range(within)) % bytes;
                    let flip = |disk: &FakeDisk| disk.spoil(&name, |file| file[at] ^= 4);
                    check(format!("bit at {at}"), &flip);
                }
            }
        }
        assert!(refused.iter().all(|cases| *cases > 0), "{refused:?}");
    }
}

/// I-1: the later renewals are of an idle log. One fails, because it cannot remove files.
#[test]
fn a_renewal_leaves_no_earlier_segment_and_loses_nothing() {
    let (disk, mut rig) = worked(0);
    rig.log.release_unclaimed();
    let mut checkpointer = Checkpointer::new(&rig.log, None);
    let segments = || {
        let names = disk.list().unwrap().into_iter();
        Vec::from_iter(names.filter_map(|(name, _)| SegmentFile::id_in(&name)))
    };
    for fails in [false, true, false] {
        disk.state().fails_removals = fails;
        let before = segments();
        rig.log.queue.state().renewal = Some(Renewal::Asked);
        for _ in 0..4 {
            rig.writer.turn().unwrap();
            for journal in checkpointer.plan(0).1 {
                checkpointer.make(&journal, &mut |_| Ok(())).unwrap();
            }
            restart(&rig, &disk.after_kill(), &Model::new(), "in a renewal");
        }
        let renewal = rig.log.queue.state().renewal.take();
        assert!(
            matches!(&renewal, Some(Renewal::Ended(outcome)) if outcome.is_err() == fails),
            "{renewal:?}"
        );
        assert_eq!(segments().iter().any(|id| before.contains(id)), fails);
    }
}

/// No cut comes during a long checkpoint.
#[test]
fn a_renewed_log_does_not_go_on_in_an_old_spare_segment() {
    let (disk, mut rig) = worked(0);
    rig.log.queue.state().renewal = Some(Renewal::Asked);
    rig.log.queue.state().cut = None;
    let old = disk.list().unwrap();
    let contents = |disk: &FakeDisk| {
        let read = |(name, bytes): &(String, u64)| {
            let mut contents = vec![0; *bytes as usize];
            disk.expect(name).unwrap().read(0, &mut contents).unwrap();
            contents
        };
        Vec::from_iter(
            old.iter()
                .filter(|own| SegmentFile::id_in(&own.0).is_some())
                .map(read),
        )
    };
    rig.writer.turn().unwrap();
    let before = contents(&disk);
    for _ in 0..30 {
        (0..SHARDS).for_each(|shard| rig.push(shard));
        rig.writer.turn().unwrap();
    }
    assert!(contents(&disk) == before);
    let again = restart(&rig, &disk.after_kill(), &Model::new(), "renewed");
    let found = again.log.found.get().unwrap();
    assert!(!lock(&found.records).contains_key(&NO_JOURNAL));
}

#[test]
fn a_deleted_log_is_not_mistaken_for_an_empty_one_and_accepts_new_shards() {
    let (old, disk) = (worked(0).1.records, FakeDisk::default());
    let mut rig = Rig::open(disk.clone(), &old).unwrap();
    assert!(rig.recover(old[0]).is_err());
    rig.begin(empty_shard());
    rig.writer.turn().unwrap();
    let mut next = Rig::open(disk.after_kill(), &[old[0], rig.records[0]]).unwrap();
    assert!(next.recover(old[0]).is_err());
    next.recover(rig.records[0]).unwrap();
}

/// I-2, I-4: one fsync commits a push to many shards. A retry is not applied, even after a restart.
#[test]
fn a_push_to_many_shards_is_seen_after_one_fsync_and_once() {
    let (disk, mut rig) = worked(0);
    let (before, syncs) = (rig.acknowledged(), rig.log.figures().syncs);
    (0..SHARDS).for_each(|shard| rig.push(shard));
    let repeat = |rig: &Rig| order(&mut lock(&rig.shards[0]), before[0] + 1);
    let in_flight = repeat(&rig);
    assert!(matches!(in_flight, Some(Outcome::Applied { .. })));
    assert_eq!(rig.acknowledged(), before);
    rig.writer.turn().unwrap();
    assert_eq!(rig.log.figures().syncs, syncs + 1);
    let next = restart(&rig, &disk.after_kill(), &Model::new(), "a restart");
    assert_eq!(repeat(&next), in_flight);
    assert!(
        lock(&next.shards[0]).flush().is_none(),
        "nothing is ordered"
    );
    assert_eq!(next.acknowledged(), [before[0] + 1, before[1] + 1]);
}

#[test]
fn a_full_disk_refuses_pushes_until_there_is_room() {
    let (disk, mut rig) = worked(0);
    disk.state().is_full = true;
    rig.work(ROUNDS, 1).unwrap();
    let refusal = ended(rig.log.admit()).unwrap_err();
    assert_contains!(refusal, "is full");
    restart(&rig, &disk.after_kill(), &Model::new(), "while it is full");
    disk.state().is_full = false;
    rig.work(ROUNDS, 2).unwrap();
    ended(rig.log.admit()).unwrap();
    restart(&rig, &disk.after_kill(), &Model::new(), "afterwards");
}

#[test]
fn the_log_stays_bounded_and_discarded_journals_leave_nothing() {
    let (disk, mut rig) = worked(0);
    rig.work(10 * ROUNDS, 1).unwrap();
    assert!(rig.log.figures().log_bytes <= 4 * SEGMENT_BYTES_MIN);
    rig.records.iter().for_each(|r| rig.log.discard(r.id));
    for _ in 0..2 {
        Checkpointer::new(&rig.log, Some(0)).plan(0);
        rig.writer.turn().unwrap();
    }
    assert_eq!(disk.list().unwrap().len(), 3, "manifest, segment, spare");
}

#[test]
fn a_shard_from_memory_is_on_disk_from_its_first_checkpoint_on() {
    let (disk, shard) = (FakeDisk::default(), empty_shard());
    (1..10).for_each(|index| drop(order(&mut lock(&shard), index)));
    let mut rig = Rig::open(disk.clone(), &[]).unwrap();
    rig.begin(shard);
    rig.push(0);
    rig.writer.turn().unwrap();
    let early = Rig::open(disk.after_kill(), &rig.records).unwrap();
    assert!(!early.log.holds(rig.records[0].id));
    rig.work(1, 0).unwrap();
    ended(rig.log.based(rig.records[0].id)).unwrap();
    restart(&rig, &disk.after_kill(), &Model::new(), "with a checkpoint");
    rig.work(1, 0).unwrap();
    disk.remove(&checkpoint::name(rig.records[0].id)).unwrap();
    let missing = Rig::start(disk.after_kill(), &rig.records);
    assert!(matches!(missing, Err(LogError::Damaged { .. })));
}

#[test]
fn a_failed_fsync_ends_the_log() {
    let (disk, shard) = (FakeDisk::default(), empty_shard());
    let (log, manifest) = Log::open(Arc::new(disk.clone()), &[]).unwrap();
    log.begin(&shard);
    order(&mut lock(&shard), 1);
    let calls = worked(0).0.state().calls.clone();
    let at = calls.iter().position(|c| c.starts_with("write 0")).unwrap() + 1;
    disk.state().failing = at..at + 1;
    Writer::run(&log, manifest);
    assert_eq!(disk.state().calls[at..], ["fsync 0000000001.segment"]);
    let flush = lock(&shard).flush().unwrap();
    assert!(ended(flush.wait()).is_err());
    let refusal = ended(log.admit()).unwrap_err();
    assert_contains!(refusal, "log failed: 0000000001.segment");
}

/// `golden/wal-N` holds a log in format N. `MNEME_BLESS=1` writes the current format's if missing.
#[test]
fn files_of_every_format_open() {
    let model = Model::new();
    for version in 1..=LOG_VERSION {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("golden/wal-{version}"));
        if std::env::var_os("MNEME_BLESS").is_some() && !golden.exists() {
            fs::create_dir_all(&golden).unwrap();
            let mut rig = Rig::start(Folder::at(golden.clone()).unwrap(), &[]).unwrap();
            rig.work(ROUNDS / 2, 0).unwrap();
            let lasts = rig.records.iter().zip(rig.acknowledged());
            let lasts: Vec<_> = lasts.map(|(record, last)| (record.id.0, last)).collect();
            fs::write(
                golden.join("journals.json"),
                format!("{}\n", serde_json::json!(lasts)),
            )
            .unwrap();
        }
        let copy = tempfile::tempdir().unwrap();
        for file in fs::read_dir(&golden).unwrap().map(|file| file.unwrap()) {
            fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        let lasts = fs::read(golden.join("journals.json")).unwrap();
        let lasts: Vec<(u64, u64)> = serde_json::from_slice(&lasts).unwrap();
        let record = |(id, _): &(u64, u64)| JournalRecord {
            id: JournalId(*id),
            base: LogIndex(0),
        };
        let records: Vec<_> = lasts.iter().map(record).collect();
        let rig = Rig::start(Folder::at(copy.path().into()).unwrap(), &records).unwrap();
        for (shard, (_, last)) in rig.shards.iter().zip(lasts) {
            model.check(shard, last, "golden");
        }
    }
}
