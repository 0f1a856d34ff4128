//! Exactness, eviction and memory of the cache of rows.

use super::*;

/// Pulls `keys` through the cache from a table whose rows are made of their keys, and checks the
/// rows. Returns the hits.
fn pull(cache: &RowCache, keys: impl IntoIterator<Item = u64>) -> usize {
    let (keys, row_bytes): (Vec<u64>, _) = (keys.into_iter().collect(), cache.row_bytes);
    let row = |key: &u64| {
        mix64(*key)
            .to_le_bytes()
            .into_iter()
            .cycle()
            .take(row_bytes)
    };
    let rows: Vec<u8> = keys.iter().flat_map(row).collect();
    let all = Vec::from_iter(0..keys.len());
    let mut out = vec![0xff; rows.len()];
    let mut hits = 0;
    let misses = cache.read(&all, |at| (keys[at], at), &mut out, |_| hits += 1);
    let place = |at: &usize| at * row_bytes..(at + 1) * row_bytes;
    misses
        .iter()
        .for_each(|at| out[place(at)].copy_from_slice(&rows[place(at)]));
    cache.insert(misses.iter().map(|at| (keys[*at], &out[place(at)])));
    assert!(out == rows, "a hit is another row");
    assert_eq!(hits + misses.len(), keys.len());
    hits
}

/// I-5: a hit is the asked key's row, whatever was replaced meanwhile and however small the cache
/// is.
#[test]
fn hits_are_exact_and_memory_is_bounded() {
    for row_bytes in [1, 8, 21] {
        let one_set = RowCache::bytes_for(1, row_bytes);
        for bytes in [0, one_set - 1, one_set, 1000, 100_000] {
            let cache = RowCache::new(bytes, row_bytes);
            assert!(cache.bytes() <= bytes);
            let draw = |call: u64| (0..100).map(move |at| mix64(call * 100 + at) % (1 + 9 * at));
            let hits: usize = (0..50).map(|call| pull(&cache, draw(call))).sum();
            assert_eq!(hits > 0, bytes >= one_set, "{bytes} B");
        }
    }
}

/// I-5.
#[test]
fn the_sets_of_a_growing_cache_follow_its_rows_and_lose_none() {
    let cache = RowCache::growing(64 << 20, 16);
    for rows in [5000, 100_000] {
        pull(&cache, 0..rows);
        assert!(pull(&cache, 0..rows) as u64 >= rows * 99 / 100);
        let is_used = |set: &Set| set.uses[0].load(Relaxed) > 0;
        let last = cache.sets.iter().rposition(is_used).unwrap() as u64;
        assert!(last <= 5 * rows, "{last} sets for {rows} rows");
    }
}

#[test]
fn a_growing_cache_writes_only_as_much_memory_as_it_has_rows() {
    let cache = RowCache::growing(1 << 20, 16);
    assert!(cache.bytes() <= 1 << 20);
    assert_eq!([0; 2].map(|_| pull(&cache, 1..101)), [0, 100]);
    let last = cache.rows.iter().rposition(|word| word.load(Relaxed) != 0);
    assert_eq!(last, Some(2 * 100 - 1));
    pull(&cache, 0..300_000);
    assert!(pull(&cache, 0..300_000) >= cache.sets.len() * WAYS);
}

#[test]
fn a_cache_that_the_system_refuses_holds_nothing() {
    let cache = RowCache::new(1 << 62, 264);
    assert_eq!(pull(&cache, 0..9) + pull(&cache, 0..9), 0);
    assert_eq!(cache.bytes(), 0);
}

/// I-5: a reader that is overtaken between its lookup and its copy counts a miss, and so does one
/// that arrives during a write.
#[test]
fn a_row_that_is_being_replaced_is_a_miss() {
    let cache = RowCache::new(RowCache::bytes_for(1, 8), 8);
    pull(&cache, 0..WAYS as u64);
    let hit = cache.find(0, 0).unwrap();
    assert!(cache.copy(hit, &mut [0; 8]));
    pull(&cache, 100..200);
    assert!(!cache.copy(hit, &mut [0; 8]));

    assert_eq!(pull(&cache, [0]), 1);
    cache.sets[0].sequence.fetch_add(1, Relaxed);
    assert_eq!(pull(&cache, 0..100) + pull(&cache, 0..100), 0);
}

/// I-5: no row is torn while threads replace the rows of one set.
#[test]
fn threads_share_a_set() {
    let cache = &RowCache::new(RowCache::bytes_for(1, 264), 264);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let draw = move |call: u64| [0, 1].map(|at| mix64(call * 8 + thread * 2 + at) % 24);
            scope.spawn(move || (0..4000).map(|call| pull(cache, draw(call))).sum::<usize>());
        }
    });
    assert_eq!(pull(cache, 0..24), WAYS);
}

#[test]
fn a_scan_leaves_hot_rows_alone_and_new_hot_rows_replace_them() {
    let cache = RowCache::new(RowCache::bytes_for(3584, 8), 8);
    for _ in 0..8 {
        pull(&cache, 0..1000);
    }
    pull(&cache, 1_000_000..1_040_000);
    assert!(pull(&cache, 0..1000) > 980);

    for _ in 0..8 {
        pull(&cache, 0..4000);
    }
    let rounds = (0..200).position(|_| pull(&cache, 10_000..12_000) > 1600);
    assert!(rounds.is_some());
}
