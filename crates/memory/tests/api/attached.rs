//! Regions mapped a second time, read-only, against the owner's own mapping.

use std::assert_matches;
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mneme_memory::attached::{
    AttachError, AttachSpec, Attached, Gathered, UNSETTLED, gather, lend,
};
use mneme_memory::{
    MutableKind, MutableWriter, Pool, RegionState, SealedShard, SealedSpec, mutable,
};
use mneme_proto::ids::{ClusterId, Generation, RegionId, ShardId, ShardIndex, TableId};
use proptest::prelude::*;

use crate::sealed::filled;
use crate::support::{pool, row_of, spec};

const FOUND: u8 = 1;
const MISSING: u8 = 3;

fn shard_at(shard: u32) -> ShardId {
    ShardId {
        table: TableId(9),
        shard: ShardIndex(shard),
    }
}

/// The `AttachSpec` that matches the shards made from `support::spec`.
fn wanted(row_bytes: u32) -> AttachSpec {
    AttachSpec {
        cluster: ClusterId(1),
        shard: shard_at(2),
        region: RegionId(10),
        generation: Generation(12),
        row_bytes,
    }
}

fn sealed(pool: &std::sync::Arc<Pool>, shard: u32, keys: &[u64], keyed: bool) -> SealedShard {
    let spec = SealedSpec {
        shard: shard_at(shard),
        region: RegionId(100 + u64::from(shard)),
        generation: Generation(7),
        seed: 0x5EED,
        ..crate::sealed::spec(keys.len() as u64, 20, keyed)
    };
    filled(pool, &spec, keys.iter().copied()).finish().unwrap()
}

pub fn attach_sealed(shard: &SealedShard) -> Attached {
    let header = shard.header();
    let wanted = AttachSpec {
        cluster: header.cluster,
        shard: header.shard,
        region: header.region,
        generation: header.generation,
        row_bytes: shard.row_bytes() as u32,
    };
    Attached::open(shard.share().unwrap(), &wanted).unwrap()
}

fn attach(writer: &MutableWriter) -> Attached {
    let file = writer.reader().share().unwrap();
    Attached::open(file, &wanted(writer.row_bytes() as u32)).unwrap()
}

/// Reads `places` and checks every row that was found.
fn read(shards: &[Option<Attached>], places: &[(u32, u64)], row: usize) -> (Gathered, Vec<u8>) {
    let mut out = vec![0xEE; places.len() * row];
    let mut status = vec![9; places.len()];
    let gathered = gather(shards, places, row, &mut out, &mut status);
    for (at, (row, status)) in out.chunks(row).zip(&status).enumerate() {
        if *status == FOUND {
            assert_eq!(row, row_of(places[at].1, row.len()), "I-5: the asked row");
        }
    }
    let of = |wanted| status.iter().filter(|status| **status == wanted).count();
    assert_eq!(
        (gathered.found, gathered.missing, gathered.unsettled),
        (of(FOUND), of(MISSING), of(UNSETTLED))
    );
    (gathered, status)
}

#[test]
fn sealed_rows_of_many_shards_in_request_order() {
    let pool = pool(64 << 20);
    for keyed in [false, true] {
        let keys = |shard: u64| -> Vec<u64> {
            let name = |row| if keyed { row * 5 + shard } else { row };
            (0..3000).map(name).collect()
        };
        let owners: Vec<_> = (0..4)
            .map(|s| sealed(&pool, s, &keys(s.into()), keyed))
            .collect();
        let mut shards: Vec<_> = owners.iter().map(|s| Some(attach_sealed(s))).collect();
        assert_eq!(shards[0].as_ref().unwrap().rows(), 3000);
        let places: Vec<(u32, u64)> = (0..2000u64)
            .map(|i| {
                let (shard, row) = (i % 4, i * 7919 % 3000);
                (shard as u32, if keyed { row * 5 + shard } else { row })
            })
            .collect();
        assert_eq!(read(&shards, &places, 20).0.found, 2000);
        // A key past the end, a shard that is not attached, and a shard that does not exist.
        shards[3] = None;
        let (_, status) = read(&shards, &[(0, 1 << 50), (3, 3), (9, 0), (1, 1)], 20);
        let absent = if keyed { MISSING } else { UNSETTLED };
        assert_eq!(status, [absent, UNSETTLED, UNSETTLED, FOUND]);
        // A read with the wrong row size copies nothing.
        let (gathered, _) = read(&shards, &[(0, 0), (1, 1)], 16);
        assert_eq!(gathered.unsettled, 2);
        assert_eq!(read(&shards, &[], 20).0, Gathered::default());
    }
}

/// Every key of a sealed table resolves without its node, because none is in a spill map.
#[test]
fn sealed_index_spills_nothing() {
    let pool = pool(256 << 20);
    // Fill a 4 MiB index to just under its load limit: 64 B buckets of 7 entries, 80% full, less
    // one bucket. A few more rows would get a larger, emptier index.
    let rows = (4u64 << 20) / 64 * 7 * 8 / 10 - 7;
    let keys: Vec<u64> = (0..rows).map(|i| i.wrapping_mul(0x9E37_79B9)).collect();
    let owner = sealed(&pool, 0, &keys, true);
    let shards = [Some(attach_sealed(&owner))];
    let places: Vec<(u32, u64)> = keys.iter().map(|key| (0, *key)).collect();
    assert_eq!(read(&shards, &places, 20).0.found as u64, rows);
    let strangers: Vec<(u32, u64)> = (1u64 << 60..(1 << 60) + 10_000).map(|k| (0, k)).collect();
    assert_eq!(read(&shards, &strangers, 20).0.missing, 10_000);
}

#[test]
fn a_wrong_region_is_refused_with_the_field_that_differs() {
    let pool = pool(64 << 20);
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 16, 0)).unwrap();
    assert!(reader.share().is_err(), "no memory before the first row");
    writer.insert(1, &row_of(1, 16), &[]).unwrap();
    let open = |wanted: &AttachSpec| Attached::open(reader.share().unwrap(), wanted);
    let good = wanted(16);
    assert!(open(&good).is_ok());
    let with = |change: fn(&mut AttachSpec)| {
        let mut other = good;
        change(&mut other);
        other
    };
    let other_cluster = with(|spec| spec.cluster = ClusterId(2));
    for (other, part) in [
        (other_cluster, "its cluster is 1, expected 2"),
        (with(|spec| spec.shard = shard_at(3)), "shard"),
        (with(|spec| spec.region = RegionId(11)), "region"),
        (with(|spec| spec.generation = Generation(11)), "generation"),
        (with(|spec| spec.row_bytes = 24), "stride"),
    ] {
        let error = open(&other).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
    let before = open(&good).unwrap();
    writer.set_state(RegionState::Draining);
    assert!(before.is_live(), "who reads may go on");
    assert!(
        matches!(open(&good), Err(AttachError::State(_))),
        "nobody new"
    );
    let empty = OwnedFd::from(tempfile::tempfile().unwrap());
    assert!(Attached::open(empty, &good).is_err());
    let noise = tempfile::tempfile().unwrap();
    std::os::unix::fs::FileExt::write_all_at(&noise, &[7; 8192], 0).unwrap();
    assert_matches!(
        Attached::open(noise.into(), &good),
        Err(AttachError::Header(_))
    );
}

/// I-6: a released region returns no rows, whatever its mapping reads as.
#[test]
fn a_dropped_region_answers_nothing() {
    let pool = pool(64 << 20);
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 20, 0)).unwrap();
    // Key 0 in a slot of zeros would pass for a row of zeros.
    for key in 0..100 {
        writer.insert(key, &row_of(key, 20), &[]).unwrap();
    }
    let owner = sealed(&pool, 0, &[0, 1, 2], true);
    let dense = sealed(&pool, 0, &[0, 1, 2], false);
    let all = [
        attach(&writer),
        attach_sealed(&owner),
        attach_sealed(&dense),
    ];
    drop((writer, reader, owner, dense));
    assert_eq!(pool.usage().resident_bytes, 0);
    for attached in all {
        assert!(!attached.is_live());
        let shards = [Some(attached)];
        assert_eq!(read(&shards, &[(0, 0)], 20).1, [UNSETTLED]);
        assert_eq!(read(&shards, &[(0, 0), (0, 77)], 20).0.unsettled, 2);
    }
}

/// I-6: rows that were lent count only if their regions are live afterwards.
#[test]
fn sealed_dense_rows_are_lent_while_their_regions_live() {
    let pool = pool(64 << 20);
    let [dense, keyed] = [false, true].map(|keyed| sealed(&pool, 0, &[0, 1, 2], keyed));
    let shards = [&dense, &keyed].map(|owner| Some(attach_sealed(owner)));
    let places = [(0, 2), (0, 0)];
    let check = |rows: &mut [&[u8]]| assert_eq!(rows, [row_of(2, 20), row_of(0, 20)]);
    assert!(lend(&shards, places.into_iter(), 20, check));
    for (place, row_bytes) in [((0, 3), 20), ((1, 0), 20), ((2, 0), 20), ((0, 0), 24)] {
        let refuse = |_: &mut [&[u8]]| panic!("{place:?} was lent");
        assert!(!lend(
            &shards,
            [(0, 1), place].into_iter(),
            row_bytes,
            refuse
        ));
    }
    assert!(!lend(&shards, places.into_iter(), 20, |_| drop(dense)));
}

/// I-3: a change of `primary_since` invalidates existing attachments.
#[test]
fn a_new_epoch_invalidates_attachments() {
    let pool = pool(64 << 20);
    let dense = spec(MutableKind::Dense { rows: 50 }, 20, 0);
    let (mut writer, _) = mutable::create_filled(&pool, &dense, |row, out, _| {
        out.copy_from_slice(&row_of(row, 20))
    })
    .unwrap();
    writer.set_primary_since(4.into());
    let shards = [Some(attach(&writer))];
    let places: Vec<(u32, u64)> = (0..50).map(|row| (0, row)).collect();
    assert_eq!(read(&shards, &places, 20).0.found, 50);
    assert_eq!(read(&shards, &[(0, 50)], 20).1, [UNSETTLED], "out of range");
    writer.set_primary_since(0.into());
    assert_eq!(read(&shards, &places, 20).0.unsettled, 50);
}

/// I-5: readers never see a torn row or miss an existing key while a writer runs at full speed and
/// the shard grows through several indexes and mappings. Each row repeats one byte value.
#[test]
fn standing_keys_are_found_whole_while_the_region_grows() {
    const ROW: usize = 264;
    let pool = pool(1 << 30);
    let spec = spec(MutableKind::Hashed, ROW as u32, 0);
    let (mut writer, reader) = mutable::create(&pool, &spec).unwrap();
    let hot: Vec<u64> = (0..500).map(|i| i * 64).collect();
    for key in &hot {
        writer.insert(*key, &[1; ROW], &[]).unwrap();
    }
    let attached = [Some(attach(&writer))];
    let (done, settled, unsettled) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let places: Vec<(u32, u64)> = hot.iter().map(|key| (0, *key)).collect();
                let (mut out, mut status) = (vec![0; ROW * hot.len()], vec![0; hot.len()]);
                while !done.load(Ordering::Acquire) {
                    let seen = gather(&attached, &places[..], ROW, &mut out, &mut status);
                    assert_eq!(seen.missing, 0, "a standing key was missed");
                    for (row, status) in out.chunks(ROW).zip(&status) {
                        assert!(*status != FOUND || row.iter().all(|b| *b == row[0]), "torn");
                    }
                    settled.fetch_add(seen.found as u64, Ordering::Relaxed);
                    unsettled.fetch_add(seen.unsettled as u64, Ordering::Relaxed);
                }
            });
        }
        // Past the first reservation of 64 MiB, and several indexes.
        for turn in 0..400_000u64 {
            writer
                .insert(1 << 60 | turn, &[turn as u8; ROW], &[])
                .unwrap();
            let slot = writer.locate(hot[turn as usize % hot.len()]).unwrap();
            writer.write(slot, &[turn as u8; ROW], &[]);
        }
        done.store(true, Ordering::Release);
    });
    let (settled, unsettled) = (settled.into_inner(), unsettled.into_inner());
    assert!(
        settled > 1000 && unsettled < settled / 10,
        "{unsettled} of {settled}"
    );
    while writer.advance_growth(1000).unwrap() {}
    drop(reader);
    // Once growth has ended, every key is found except the few in the spill map.
    let places: Vec<(u32, u64)> = (0..400_000).map(|turn| (0, 1 << 60 | turn)).collect();
    let (mut out, mut status) = (vec![0; ROW * places.len()], vec![0; places.len()]);
    let seen = gather(&attached, &places[..], ROW, &mut out, &mut status);
    assert_eq!(seen.missing, 0);
    assert!(seen.unsettled < 4000, "{seen:?}");
}

/// Generates the writer's operations between reads.
fn steps() -> impl Strategy<Value = Vec<(u8, u64, u16)>> {
    let key = prop_oneof![0u64..60, (0u64..8).prop_map(|i| u64::MAX - i)];
    prop::collection::vec((0u8..8, key, any::<u16>()), 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// After any inserts, writes, deletes and growth, a second mapping either agrees with a
    /// `HashMap` or reports the key as unsettled.
    #[test]
    fn an_attached_reader_agrees_with_a_hash_map(steps in steps(), row in 1usize..70) {
        let pool = pool(256 << 20);
        let (mut writer, _) =
            mutable::create(&pool, &spec(MutableKind::Hashed, row as u32, 0)).unwrap();
        writer.insert(1000, &vec![0; row], &[]).unwrap();
        let attached = [Some(attach(&writer))];
        let mut model: HashMap<u64, u8> = HashMap::from([(1000, 0)]);
        let mut more = 0;
        for (step, key, value) in steps {
            match step {
                0..=3 => {
                    writer.insert(key, &vec![value as u8; row], &[]).unwrap();
                    model.insert(key, value as u8);
                }
                4..=5 => prop_assert_eq!(writer.delete(key), model.remove(&key).is_some()),
                6 => {
                    for _ in 0..value / 16 {
                        more += 1;
                        writer.insert(1 << 40 | more, &vec![7; row], &[]).unwrap();
                    }
                }
                _ => while writer.advance_growth(100).unwrap() {},
            }
            let keys: Vec<u64> = model.keys().copied().chain([key, 1 << 41]).collect();
            let places: Vec<(u32, u64)> = keys.iter().map(|key| (0, *key)).collect();
            let (mut out, mut status) = (vec![0; row * keys.len()], vec![0; keys.len()]);
            gather(&attached, &places[..], row, &mut out, &mut status);
            for ((key, status), bytes) in keys.iter().zip(&status).zip(out.chunks(row)) {
                match model.get(key) {
                    Some(value) => {
                        prop_assert!(*status != MISSING, "{} was missed", key);
                        prop_assert!(*status != FOUND || bytes.iter().all(|b| b == value));
                    }
                    None => prop_assert!(*status != FOUND, "{} is not there", key),
                }
            }
        }
        while writer.advance_growth(100).unwrap() {}
        // Once growth has ended, almost no key is unsettled.
        let places: Vec<(u32, u64)> = model.keys().map(|key| (0, *key)).collect();
        let (mut out, mut status) = (vec![0; row * places.len()], vec![0; places.len()]);
        let seen = gather(&attached, &places[..], row, &mut out, &mut status);
        prop_assert!(seen.missing == 0 && seen.unsettled <= 2, "{:?}", seen);
    }
}
