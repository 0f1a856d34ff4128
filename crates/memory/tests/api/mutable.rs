//! The mutable store against a plain map, under readers, at limits.

use std::assert_matches;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_memory::header::LayoutKind;
use mneme_memory::{
    MutableKind, MutableWriter, PoolError, PoolSpec, ReadError, RegionState, mutable, plan,
};
use proptest::prelude::*;

use crate::support::{pool, row_of, spec};

const FOUND: u8 = 1;
const MISSING: u8 = 3;

#[test]
fn hashed_takes_memory_with_its_first_row_and_every_key_is_usable() {
    let pool = pool(64 << 20);
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 16, 8)).unwrap();
    assert_eq!(pool.usage().used_bytes, 0);
    let mut out = [9; 16];
    assert!(!reader.read_one(0, &mut out).unwrap());
    assert_eq!(out, [9; 16], "a missing key leaves the buffer");
    let keys = [0, 1, u64::MAX, 1 << 63, (1 << 48) - 1, 1 << 48];
    for key in keys {
        writer
            .insert(key, &row_of(key, 16), &key.to_le_bytes())
            .unwrap();
    }
    let mut out = [0; 16 * 7];
    let mut status = [0; 7];
    let asked = [keys[0], keys[1], keys[2], 77, keys[3], keys[4], keys[5]];
    let outcome = reader.read_batch(&asked, &mut out, &mut status).unwrap();
    assert_eq!((outcome.found, outcome.missing), (6, 1));
    for (i, key) in asked.iter().enumerate() {
        if *key == 77 {
            assert_eq!(status[i], MISSING);
        } else {
            assert_eq!(status[i], FOUND);
            assert_eq!(
                out[i * 16..][..16],
                row_of(*key, 16),
                "I-5: the asked key's row"
            );
        }
    }
    let slot = writer.locate(u64::MAX).unwrap();
    assert_eq!(reader.locate(u64::MAX), Some(slot));
    assert_eq!(writer.state(slot), u64::MAX.to_le_bytes());
    assert_eq!(
        writer.bytes(),
        plan::mutable_bytes_on(pool.page_bytes(), 6, 16, 8, true)
    );
    assert_eq!(pool.usage().used_bytes, writer.bytes());
    assert_eq!(pool.usage().resident_bytes, writer.bytes());
}

#[test]
fn dense_is_filled_at_creation_and_refuses_rows_out_of_range() {
    let pool = pool(64 << 20);
    let spec = spec(MutableKind::Dense { rows: 1000 }, 12, 4);
    let (mut writer, reader) = mutable::create_filled(&pool, &spec, |local, row, state| {
        row.copy_from_slice(&row_of(local, 12));
        state.fill(local as u8);
    })
    .unwrap();
    let mut out = [0; 24];
    let mut status = [0; 2];
    reader.read_batch(&[999, 0], &mut out, &mut status).unwrap();
    assert_eq!(status, [FOUND, FOUND]);
    assert_eq!(out[..12], row_of(999, 12));
    assert_eq!(out[12..], row_of(0, 12));
    for row in [1000, u64::MAX] {
        assert_eq!(
            reader.read_batch(&[1, row], &mut out, &mut status),
            Err(ReadError::OutOfRange { row, rows: 1000 })
        );
        assert_eq!(writer.locate(row), None);
    }
    let slot = writer.locate(7).unwrap();
    writer.update(slot, |row, state| {
        row[0] = 0xAA;
        state[0] = 0xBB;
    });
    assert!(!writer.delete(7));
    assert_eq!((writer.row(slot)[0], writer.state(slot)[0]), (0xAA, 0xBB));
    assert_eq!(writer.iter().count(), 1000);
    assert_eq!(writer.header().kind, LayoutKind::MutableDense);
    assert_eq!(writer.header().rows, 1000);
    assert_eq!(
        writer.bytes(),
        plan::mutable_bytes_on(pool.page_bytes(), 1000, 12, 4, false)
    );
}

/// I-6: a dead region returns no rows, and its memory is freed only when its last reader is
/// dropped.
#[test]
fn dead_region_answers_gone_and_gives_its_memory_back() {
    let pool = pool(64 << 20);
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 16, 8)).unwrap();
    writer.insert(1, &[1; 16], &[0; 8]).unwrap();
    let shared = std::fs::File::from(writer.region().unwrap().share().unwrap());
    writer.set_state(RegionState::Draining);
    assert!(reader.read_one(1, &mut [0; 16]).unwrap());
    writer.set_state(RegionState::Dead);
    assert_matches!(reader.read_one(1, &mut [0; 16]), Err(ReadError::Gone(_)));
    drop(writer);
    assert!(pool.usage().used_bytes > 0);
    drop(reader);
    assert_eq!(
        (pool.usage().used_bytes, pool.usage().resident_bytes),
        (0, 0)
    );
    // A process that still has the file open reads zeros, which are not a valid header.
    let mut page = [1; 4096];
    std::os::unix::fs::FileExt::read_exact_at(&shared, &mut page, 0).unwrap();
    assert!(mneme_memory::RegionHeader::decode(&page).is_err());
}

/// The header page in the file equals the writer's in-memory header.
#[test]
fn header_page_can_be_adopted() {
    let pool = pool(64 << 20);
    let (mut writer, _) = mutable::create(&pool, &spec(MutableKind::Hashed, 16, 8)).unwrap();
    writer.insert(1, &[1; 16], &[0; 8]).unwrap();
    writer.set_primary_since(7.into());
    let file = std::fs::File::from(writer.region().unwrap().share().unwrap());
    let mut page = [0; 4096];
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut page, 0).unwrap();
    let header = mneme_memory::RegionHeader::decode(&page).unwrap();
    assert_eq!(header, writer.header());
    assert_eq!(
        (header.primary_since.0, header.state),
        (7, RegionState::Mutable)
    );
    assert_ne!(header.index_offset, 0);
}

/// I-12: at the limit a push is refused before it has changed anything, and rows stay.
#[test]
fn full_pool_refuses_and_changes_nothing() {
    let pool = pool(4 << 20);
    let (mut writer, reader) =
        mutable::create(&pool, &spec(MutableKind::Hashed, 256, 256)).unwrap();
    let mut key = 0;
    let error = loop {
        match writer.insert(key, &row_of(key, 256), &[7; 256]) {
            Ok(_) => key += 1,
            Err(error) => break error,
        }
    };
    let PoolError::Full { asked, used, limit } = error else {
        panic!("{error}");
    };
    assert!(used + asked > limit && limit == 4 << 20);
    assert!(key > 5000, "{key} rows in 4 MiB");
    let before = (writer.len(), writer.bytes(), pool.usage());
    assert_matches!(writer.reserve(100_000), Err(PoolError::Full { .. }));
    assert_eq!((writer.len(), writer.bytes(), pool.usage()), before);
    assert!(pool.usage().resident_bytes <= limit);
    let mut out = vec![0; 256];
    for old in 0..key {
        assert!(reader.read_one(old, &mut out).unwrap());
        assert_eq!(out, row_of(old, 256));
    }
    // A deleted row's slot is used again.
    assert!(writer.delete(3) && !writer.delete(3));
    writer.insert(key, &row_of(key, 256), &[7; 256]).unwrap();
    assert!(matches!(
        writer.insert(key + 1, &[0; 256], &[0; 256]),
        Err(PoolError::Full { .. })
    ));
    // A dense shard that does not fit is refused, and takes no memory.
    let dense = spec(MutableKind::Dense { rows: 1 << 40 }, 256, 256);
    assert!(mutable::create(&pool, &dense).is_err());
    assert_eq!(pool.usage(), before.2);
    assert!(PoolSpec::dram(1).to_string().starts_with("dram:"));
}

/// One shard grows from an empty index to one key past a power of two, while four readers read
/// existing keys. No key is missed, and the memory used is as planned.
#[test]
fn growth_under_readers_misses_nothing() {
    const KEYS: u64 = 262_145;
    let pool = pool(256 << 20);
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 32, 0)).unwrap();
    let hot: Vec<u64> = (0..1000).map(|i| i * 64).collect();
    for key in &hot {
        writer.insert(*key, &row_of(*key, 32), &[]).unwrap();
    }
    let done = AtomicBool::new(false);
    let reads = AtomicU64::new(0);
    let mut stall = Duration::ZERO;
    std::thread::scope(|scope| {
        for _ in 0..4 {
            let reader = reader.clone();
            let (hot, done, reads) = (&hot, &done, &reads);
            scope.spawn(move || {
                let mut out = vec![0; 32 * hot.len()];
                let mut status = vec![0; hot.len()];
                while !done.load(Ordering::Acquire) {
                    let outcome = reader.read_batch(hot, &mut out, &mut status).unwrap();
                    assert_eq!(outcome.missing, 0, "a standing key was missed");
                    for (row, key) in out.chunks(32).zip(hot) {
                        assert_eq!(row, row_of(*key, 32), "I-5");
                    }
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for i in 0..KEYS - 1000 {
            let start = Instant::now();
            let key = (i << 1) | 1 | (1 << 60);
            writer.insert(key, &row_of(key, 32), &[]).unwrap();
            stall = stall.max(start.elapsed());
        }
        done.store(true, Ordering::Release);
    });
    assert!(reads.load(Ordering::Relaxed) > 4);
    assert_eq!(writer.len(), KEYS);
    assert_eq!(writer.iter().count() as u64, KEYS);
    let planned = plan::mutable_bytes(KEYS, 32, 0, true);
    let used = writer.bytes();
    // The index may still be growing, in which case the old and the new table both take memory.
    assert!(
        used >= planned && used <= planned * 13 / 10,
        "{used} used, {planned} planned"
    );
    // Once `advance_growth` has finished the growth, the size is exactly as planned.
    while writer.advance_growth(1000).unwrap() {}
    assert_eq!(writer.bytes(), planned);
    assert_eq!(pool.usage().used_bytes, planned);
    let mut out = [0; 32];
    assert!(reader.read_one(hot[7], &mut out).unwrap());
    // Reported, not asserted: a shared machine stalls for its own reasons.
    println!("longest insert {stall:?}");
}

/// An outgrown index is freed one extent at a time, so that no insert waits for the whole release.
/// If a push needs the remaining memory, all of it is freed at once.
#[test]
fn an_outgrown_index_gives_its_memory_back_in_pieces() {
    const EXTENT: u64 = 2 << 20;
    // Inserts rows until the first extent of an outgrown index is freed.
    let outgrow = |limit: u64| {
        let pool = pool(limit);
        let made = mutable::create(&pool, &spec(MutableKind::Hashed, 64, 0));
        let mut writer = made.unwrap().0;
        let mut used = 0;
        for key in 0.. {
            // Ignore small indexes, which are freed in one piece.
            if writer.len() > 600_000 && pool.used_bytes() < used {
                break;
            }
            used = pool.used_bytes();
            writer.insert(key, &row_of(key, 64), &[]).unwrap();
        }
        assert_eq!(used - pool.used_bytes(), EXTENT);
        (pool, writer)
    };
    let (pool, mut writer) = outgrow(256 << 20);
    let needed = pool.used_bytes() + EXTENT;
    let planned = plan::mutable_bytes(writer.len(), 64, 0, true);
    assert!(pool.used_bytes() >= planned + EXTENT, "nothing is left");
    let mut used = pool.used_bytes();
    while writer.advance_growth(1000).unwrap() {
        assert!(used - pool.used_bytes() <= EXTENT);
        used = pool.used_bytes();
    }
    assert_eq!(pool.used_bytes(), planned);

    let (pool, mut writer) = outgrow(needed);
    writer.reserve(2 * EXTENT / 64).unwrap();
    assert!(pool.used_bytes() <= needed);
}

/// I-4, I-5: while a writer keeps rewriting a row with one repeated value, readers never see a mix
/// of two values, and never an older value after a newer one.
#[test]
fn rows_are_never_torn() {
    const ROW: usize = 4096;
    let pool = pool(64 << 20);
    let (mut writer, reader) =
        mutable::create(&pool, &spec(MutableKind::Hashed, ROW as u32, 0)).unwrap();
    let slot = writer.insert(5, &[0; ROW], &[]).unwrap();
    let reads = AtomicU64::new(0);
    let deadline = Instant::now() + Duration::from_secs(20);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            let reader = reader.clone();
            let reads = &reads;
            scope.spawn(move || {
                let mut out = vec![0; ROW];
                let mut last = 0;
                while last < 20_000 && Instant::now() < deadline {
                    assert!(reader.read_one(5, &mut out).unwrap());
                    let first = u64::from_le_bytes(out[..8].try_into().unwrap());
                    assert!(out.chunks(8).all(|w| w == &out[..8]), "torn at {first}");
                    assert!(first >= last, "{first} after {last}");
                    last = first;
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut row = vec![0; ROW];
        for value in 1..=20_000u64 {
            row.chunks_mut(8)
                .for_each(|w| w.copy_from_slice(&value.to_le_bytes()));
            writer.write(slot, &row, &[]);
        }
    });
    assert!(reads.load(Ordering::Relaxed) > 2);
}

/// I-5, I-6: rows are never torn while their pages are collapsed during reads and writes. A dropped
/// shard has no memory, even if somebody still holds `SmallPages` of it.
#[test]
fn small_pages_are_collapsed_during_reads_and_pushes() {
    const KEYS: u64 = 60_000;
    let pool = pool(64 << 20);
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 256, 8)).unwrap();
    for key in 0..KEYS {
        writer.insert(key, &row_of(key, 256), &[7; 8]).unwrap();
    }
    let first = writer.small_pages(4 << 20).unwrap();
    assert_eq!(first.bytes(), 4 << 20);
    let rest: Vec<_> = std::iter::from_fn(|| writer.small_pages(2 << 20)).collect();
    let full = writer.bytes() / (2 << 20);
    let given = 2 + rest.len() as u64;
    assert!(
        given <= full && given + 4 > full,
        "{given} extents of {full} were given"
    );
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut out = [0; 256];
            while !done.load(Ordering::Acquire) {
                for key in (0..KEYS).step_by(61) {
                    assert!(reader.read_one(key, &mut out).unwrap(), "key {key}");
                    assert_eq!(out[..], row_of(key, 256), "I-5");
                }
            }
        });
        scope.spawn(|| {
            first.gather();
            rest.into_iter().for_each(|pages| pages.gather());
            done.store(true, Ordering::Release);
        });
        while !done.load(Ordering::Acquire) {
            for key in (0..KEYS).step_by(7) {
                let slot = writer.locate(key).unwrap();
                writer.write(slot, &row_of(key, 256), &[7; 8]);
            }
        }
    });
    let (resident, taken) = (pool.usage().resident_bytes, writer.bytes());
    assert!(
        resident <= taken && resident + (4 << 20) > taken,
        "{resident} of {taken}"
    );

    for key in KEYS..KEYS + 10_000 {
        writer.insert(key, &row_of(key, 256), &[7; 8]).unwrap();
    }
    let late = writer.small_pages(u64::MAX).unwrap();
    drop((writer, reader));
    late.gather();
    let usage = pool.usage();
    assert_eq!((usage.used_bytes, usage.resident_bytes), (0, 0));
}

/// Slots that are freed and reused during reads never return another key's row.
#[test]
fn reused_slots_never_answer_for_another_key() {
    let pool = pool(64 << 20);
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 64, 0)).unwrap();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            let (reader, done) = (reader.clone(), &done);
            scope.spawn(move || {
                let keys: Vec<u64> = (0..128).collect();
                let mut out = vec![0; 64 * 128];
                let mut status = vec![0; 128];
                while !done.load(Ordering::Acquire) {
                    reader.read_batch(&keys, &mut out, &mut status).unwrap();
                    for (key, (row, status)) in out.chunks(64).zip(&status).enumerate() {
                        if *status == FOUND {
                            assert_eq!(row, row_of(key as u64, 64), "mismatch");
                        }
                    }
                }
            });
        }
        for round in 0..60_000u64 {
            let key = round.wrapping_mul(0x9E37_79B9) % 128;
            if !writer.delete(key) {
                writer.insert(key, &row_of(key, 64), &[]).unwrap();
            }
            assert!(writer.len() <= 128);
        }
        done.store(true, Ordering::Release);
    });
    assert_eq!(
        writer.bytes(),
        plan::mutable_bytes_on(pool.page_bytes(), 128, 64, 0, true)
    );
}

#[derive(Debug, Clone)]
enum Step {
    Insert(u64, u8),
    Write(u64, u8),
    Delete(u64),
    Reserve(u16),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    // Use few keys, so that steps hit the same ones, and include some with extreme values.
    let key = prop_oneof![
        0u64..40,
        (0u64..8).prop_map(|i| u64::MAX - i),
        (0u64..8).prop_map(|i| i << 48)
    ];
    let step = prop_oneof![
        4 => (key.clone(), any::<u8>()).prop_map(|(k, v)| Step::Insert(k, v)),
        3 => (key.clone(), any::<u8>()).prop_map(|(k, v)| Step::Write(k, v)),
        3 => key.prop_map(Step::Delete),
        1 => (0u16..5000).prop_map(Step::Reserve),
    ];
    prop::collection::vec(step, 1..200)
}

/// Applies a step to the store and the model. A row repeats one byte, and its state the complement.
fn apply(
    step: Step,
    writer: &mut MutableWriter,
    model: &mut HashMap<u64, u8>,
) -> Result<(), TestCaseError> {
    match step {
        Step::Insert(key, value) => {
            let (row, state) = (
                vec![value; writer.row_bytes()],
                vec![!value; writer.state_bytes()],
            );
            writer.insert(key, &row, &state).unwrap();
            model.insert(key, value);
        }
        Step::Write(key, value) => {
            prop_assert_eq!(writer.locate(key).is_some(), model.contains_key(&key));
            if let Some(slot) = writer.locate(key) {
                writer.update(slot, |row, state| {
                    row.fill(value);
                    state.fill(!value);
                });
                model.insert(key, value);
            }
        }
        Step::Delete(key) => {
            prop_assert_eq!(writer.delete(key), model.remove(&key).is_some());
        }
        Step::Reserve(rows) => writer.reserve(rows.into()).unwrap(),
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// After any inserts, writes and deletes, the store equals a `HashMap`. A concurrent reader
    /// checks that no row is torn.
    #[test]
    fn store_equals_a_map(steps in steps(), row_bytes in 1u32..80) {
        let pool = pool(64 << 20);
        let state_bytes = row_bytes % 3 * 4;
        let spec = spec(MutableKind::Hashed, row_bytes, state_bytes);
        let (mut writer, reader) = mutable::create(&pool, &spec).unwrap();
        let mut model: HashMap<u64, u8> = HashMap::new();
        let row_len = row_bytes as usize;
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| -> Result<(), TestCaseError> {
            let (watcher, done) = (reader.clone(), &done);
            scope.spawn(move || {
                let keys: Vec<u64> = (0..40).collect();
                let mut out = vec![0; keys.len() * row_len];
                let mut status = vec![0; keys.len()];
                while !done.load(Ordering::Acquire) {
                    watcher.read_batch(&keys, &mut out, &mut status).unwrap();
                    for (row, status) in out.chunks(row_len).zip(&status) {
                        assert!(*status == MISSING || row.iter().all(|b| *b == row[0]), "I-5");
                    }
                }
            });
            let result = (|| {
                for step in steps {
                    apply(step, &mut writer, &mut model)?;
                    prop_assert_eq!(writer.len(), model.len() as u64);
                }
                Ok(())
            })();
            done.store(true, Ordering::Release);
            result
        })?;
        let mut seen = HashMap::new();
        for (key, row, state) in &writer {
            prop_assert!(row.iter().all(|b| *b == row[0]) && state.iter().all(|b| *b == !row[0]));
            prop_assert!(seen.insert(key, row[0]).is_none(), "key {} twice", key);
        }
        prop_assert_eq!(&seen, &model);
        let keys: Vec<u64> = model.keys().copied().chain([12_345]).collect();
        let mut slots = Vec::new();
        writer.locate_batch(&keys, &mut slots);
        let mut out = vec![0; keys.len() * row_len];
        let mut status = vec![0; keys.len()];
        reader.read_batch(&keys, &mut out, &mut status).unwrap();
        for (i, key) in keys.iter().enumerate() {
            match model.get(key) {
                Some(value) => {
                    prop_assert_eq!(status[i], FOUND);
                    prop_assert!(out[i * row_len..][..row_len].iter().all(|b| b == value));
                    prop_assert_eq!(slots[i], reader.locate(*key));
                }
                None => prop_assert_eq!((status[i], slots[i]), (MISSING, None)),
            }
        }
    }
}
