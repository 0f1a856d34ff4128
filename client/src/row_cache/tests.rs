//! The cache's leases, generations and shares, on a virtual clock.

use mneme_proto::codec;
use mneme_proto::frame::Status;

use super::*;
use crate::testing::{map, spec};

const KEYS: [u64; 4] = [5, 6, 7, 8];
const LEASE_NS: u64 = ROW_CACHE_LEASE.as_nanos() as u64;

/// The map of a table of one f32 a row: sealed, or mutable for the generation 0.
fn version(kind: TableKind, generation: u64) -> Router {
    let mut map = map(spec(kind, 1, 1), 1);
    if generation > 0 {
        (map.state, map.generation) = (TableState::Sealed, TableGeneration(generation));
    }
    Router::new(&codec::encode(&map)).unwrap()
}

/// Pulls `KEYS` from a node whose rows are filled with their generation. Returns how many keys the
/// node was asked for, and the lookup.
fn pull(cache: &TableCache, map: (&Router, bool), now_ns: u64) -> (usize, Option<Lookup>) {
    let (mut pending, byte) = (None, map.0.generation.0 as u8);
    let mut out = Out {
        rows: &mut [0xff; 16],
        statuses: &mut [Status::Missing; 4],
        row_bytes: 4,
    };
    let lookup = cache.read(map.0, map.1, &KEYS, &mut pending, &mut out, || now_ns);
    let asked = pending.unwrap_or(vec![0, 1, 2, 3]);
    for at in asked.iter().map(|at| *at as usize) {
        out.rows[at * 4..][..4].fill(byte);
        out.statuses[at] = Status::Found;
    }
    assert_eq!(out.rows, [byte; 16]);
    if let Some(lookup) = &lookup {
        lookup.complete(&KEYS, &out, !asked.is_empty());
    }
    (asked.len(), lookup)
}

/// I-7, I-13: hits alone never extend the cache's lease.
#[test]
fn hits_count_only_soon_after_a_node_has_answered() {
    let cache = TableCache::new(&RowCaches::new(1 << 20));
    let map = (&version(TableKind::Hashed, 1), true);
    assert_eq!(pull(&cache, map, 0).0, 4);
    assert_eq!(pull(&cache, map, LEASE_NS / 2 - 1).0, 0);
    assert_eq!(pull(&cache, map, LEASE_NS / 2).0, 1);
    assert_eq!(pull(&cache, map, LEASE_NS - 1).0, 0);

    let stats = cache.all.stats();
    assert_eq!((stats.hits, stats.misses), (11, 5));

    let unanswered = |now_ns: u64| {
        let mut out = Out {
            rows: &mut [0; 16],
            statuses: &mut [Status::Missing; 4],
            row_bytes: 4,
        };
        let lookup = cache.read(map.0, map.1, &KEYS, &mut None, &mut out, || now_ns);
        lookup.unwrap()
    };
    let ends_ns = LEASE_NS / 2 + LEASE_NS;
    assert!(unanswered(ends_ns - 1).take_expired_hits().is_empty());
    let mut late = unanswered(ends_ns);
    assert_eq!(late.take_expired_hits(), [1, 2, 3]);
    assert!(late.take_expired_hits().is_empty());
}

/// I-8: a pull gets cached rows only of its own map's generation.
#[test]
fn generations_are_never_mixed() {
    let cache = TableCache::new(&RowCaches::new(1 << 20));
    let [mutable, old, new] = [0, 1, 2].map(|generation| version(TableKind::Hashed, generation));
    assert_eq!(pull(&cache, (&old, true), 0).0, 4);
    assert_eq!(pull(&cache, (&new, true), 0).0, 4);
    assert_eq!(pull(&cache, (&old, false), 0).0, 4);
    assert_eq!(pull(&cache, (&new, true), 0).0, 0);
    for _ in 0..2 {
        assert_eq!(pull(&cache, (&mutable, true), 0).0, 4);
    }
    assert_eq!(cache.all.stats().bytes, 0);
}

#[test]
fn tables_share_the_memory_and_a_small_one_takes_little() {
    const BYTES: u64 = 1 << 20;
    let all = RowCaches::new(BYTES);
    let kinds = [
        TableKind::Hashed,
        TableKind::Dense { rows: 100 },
        TableKind::Hashed,
    ];
    let tables = kinds.map(|kind| (TableCache::new(&all), version(kind, 1)));
    for (cache, map) in tables.iter().chain(&tables) {
        pull(cache, (map, true), 0);
        assert!(all.stats().bytes <= BYTES);
    }
    assert!(all.stats().bytes > BYTES * 98 / 100);
    for (cache, map) in &tables {
        assert_eq!(pull(cache, (map, true), 0).0, 0);
    }
    drop(tables);
    assert_eq!(all.stats().bytes, 0);
}

#[test]
fn a_share_grows_back_once_no_more_tables_come_and_go() {
    const BYTES: u64 = 1 << 20;
    let step_ns = ROW_CACHE_REVIEWED_EVERY.as_nanos() as u64;
    let all = RowCaches::new(BYTES);
    let map = (&version(TableKind::Hashed, 1), true);
    let [first, kept] = [(); 2].map(|()| TableCache::new(&all));
    pull(&first, map, 0);
    pull(&kept, map, 0);
    drop(first);
    for step in 0..4 {
        pull(&TableCache::new(&all), map, step * step_ns);
        let asked = pull(&kept, map, step * step_ns).0;
        assert!(all.stats().bytes <= BYTES / 2 && (step == 0 || asked <= 1));
    }
    for step in 4..6 {
        pull(&kept, map, step * step_ns);
    }
    assert!(all.stats().bytes > BYTES * 98 / 100);
    for step in 6..9 {
        assert!(pull(&kept, map, step * step_ns).0 <= 1, "it is kept");
    }
}
