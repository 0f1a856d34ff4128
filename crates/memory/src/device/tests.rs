//! The extent table against a plain model, with a crash at every write.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::ids::{ClusterId, PoolId, ShardId};
use proptest::prelude::*;

use super::format::*;
use super::fuzz::{GEOMETRY, PAGE_START_BYTES};
use super::table::{ExtentTable, Fit, Shortage};
use crate::layout::header::{LayoutKind, RegionHeader, RegionState};
use crate::limits::RUNS_MAX;

/// A directory that remembers its writes.
#[derive(Debug)]
struct Logged {
    image: Vec<u8>,
    writes: Vec<(u64, Vec<u8>)>,
}

impl Directory for Logged {
    fn read(&self, offset: u64, out: &mut [u8]) {
        self.image.read(offset, out);
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        if self.image[offset as usize..][..bytes.len()] != *bytes {
            self.image.write(offset, bytes);
            self.writes.push((offset, bytes.to_vec()));
        }
    }
}

type Table = ExtentTable<Logged>;

fn logged(image: Vec<u8>) -> Logged {
    Logged {
        image,
        writes: Vec::new(),
    }
}

fn zeros(geometry: Geometry) -> Vec<u8> {
    vec![0; entry_offset(geometry.entries()) as usize]
}

fn empty(geometry: Geometry) -> Table {
    Table::recover(logged(zeros(geometry)), geometry).0
}

/// Returns two crash images per write: one with only the words in the mask `torn`, one with all.
fn crashes(mut image: Vec<u8>, writes: &[(u64, Vec<u8>)], torn: u64) -> Vec<Vec<u8>> {
    let mut left = Vec::new();
    for (offset, bytes) in writes {
        for mask in [torn, u64::MAX] {
            for (at, word) in (0..)
                .zip(bytes.chunks(8))
                .filter(|(at, _)| mask >> (at % 64) & 1 == 1)
            {
                image.write(offset + at * 8, word);
            }
            left.push(image.clone());
        }
    }
    left
}

fn header(state: RegionState, generation: u64, extents: u32) -> RegionHeader {
    let slots = u64::from(extents) * 511;
    RegionHeader {
        cluster: ClusterId(1),
        shard: ShardId {
            table: 2.into(),
            shard: 3.into(),
        },
        region: generation.into(),
        generation: generation.into(),
        state,
        primary_since: 0.into(),
        kind: LayoutKind::SealedDense,
        slots,
        rows: slots,
        stride_bytes: 4096,
        index_offset: 0,
        index_bytes: 0,
        index_seed: 0,
        digest: 7,
        index_crc: 0,
        planes: Vec::new(),
    }
}

fn superblock(pool: u64) -> Superblock {
    let owner = Owner {
        cluster: ClusterId(1),
        name: "n1".into(),
        directory: 5,
    };
    Superblock {
        pool: PoolId(pool),
        geometry: GEOMETRY,
        owner,
    }
}

fn seal(table: &mut Table, extents: u32) -> u32 {
    let entry = table.create().unwrap();
    table.grow(entry, 0..extents, Fit::Exact).unwrap();
    table.publish(entry, &header(RegionState::Sealed, entry.into(), extents));
    entry
}

fn extents(table: &Table, entry: u32) -> Vec<u32> {
    table
        .record(entry)
        .runs
        .iter()
        .flat_map(|run| run.on_device())
        .collect()
}

/// Maps each entry to its generation (if it is sealed) and its extents.
type Model = BTreeMap<u32, (Option<u64>, Vec<u32>)>;

fn sealed(model: &Model) -> Model {
    let mut sealed = model.clone();
    sealed.retain(|_, (generation, _)| generation.is_some());
    sealed
}

/// Every extent is free or in one region, and no region's extents have moved.
fn check(table: &Table, model: &Model) {
    let mut seen = BTreeSet::new();
    for (entry, (_, held)) in model {
        assert_eq!(&extents(table, *entry), held);
        assert!(
            held.iter()
                .all(|e| GEOMETRY.data().contains(e) && seen.insert(*e))
        );
    }
    assert_eq!(
        seen.len() + table.free_extents() as usize,
        GEOMETRY.data().len()
    );
    for entry in (0..GEOMETRY.entries()).filter(|entry| !model.contains_key(entry)) {
        let page = &table.directory().image[entry_offset(entry) as usize..];
        assert!(
            page.starts_with(&BLANK),
            "readers of entry {entry} would go on"
        );
    }
}

fn restart(image: Vec<u8>) -> (Table, Model) {
    let (table, damaged) = Table::recover(logged(image), GEOMETRY);
    assert_eq!(damaged, BTreeMap::new(), "a crash is no damage");
    let found = table
        .sealed()
        .map(|(e, h)| (e, (Some(h.generation.0), extents(&table, e))));
    let model = found.collect();
    check(&table, &model);
    (table, model)
}

/// Applies one operation to both the table and the model.
fn step(table: &mut Table, model: &mut Model, (kind, which, count): (u8, usize, u32), turn: u64) {
    let Some(&entry) = model.keys().nth(which) else {
        model.insert(table.create().unwrap(), (None, Vec::new()));
        return;
    };
    let (generation, held) = model.get_mut(&entry).unwrap();
    let has = held.len() as u32;
    match kind {
        0..4 if generation.is_none() => {
            let (free, fit) = (
                table.free_extents(),
                [Fit::Exact, Fit::Doubling][usize::from(kind > 0)],
            );
            let wanted = if count <= free {
                Ok(has..has + count)
            } else {
                Err(Shortage::Extents { asked: count, free })
            };
            assert_eq!(table.grow(entry, 0..has + count, fit), wanted);
            held.extend(&extents(table, entry)[has as usize..]);
            assert_eq!(held.len() as u32, wanted.map_or(has, |new| new.end));
        }
        4 if generation.is_none() => {
            held.truncate(has.saturating_sub(count) as usize);
            table.shrink(entry, held.len() as u32..has);
        }
        5 | 6 if has > 0 => {
            *generation = Some(turn);
            table.publish(entry, &header(RegionState::Sealed, turn, has));
        }
        7 => {
            *generation = None;
            let state = [RegionState::Draining, RegionState::Mutable][count as usize % 2];
            table.publish(entry, &header(state, turn, has));
        }
        8 => {
            table.release(entry);
            model.remove(&entry);
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 32))]

    /// I-6, I-8: each step is atomic, even with a second crash during the recovery.
    #[test]
    fn a_crash_at_any_write_loses_and_leaks_nothing(
        steps in prop::collection::vec(((0..9u8, 0..5usize, 1..7u32), any::<u64>()), 20..80),
    ) {
        let (mut table, mut model) = (empty(GEOMETRY), Model::new());
        for (turn, (what, torn)) in (1..).zip(steps) {
            let image = table.directory().image.clone();
            let written = table.directory().writes.len();
            let before = sealed(&model);
            step(&mut table, &mut model, what, turn);
            check(&table, &model);
            let (after, mut next) = (sealed(&model), None);
            assert_eq!(restart(table.directory().image.clone()).1, after);
            for left in crashes(image, &table.directory().writes[written..], torn) {
                let (recovered, found) = restart(left.clone());
                assert!(found == before || found == after, "{found:?}");
                for again in crashes(left, &recovered.directory().writes, !torn) {
                    assert_eq!(restart(again).1, found);
                }
                next.get_or_insert((recovered, found));
            }
            // Some histories continue from the state after a torn write.
            if let Some(next) = next.filter(|_| torn % 13 == 0) {
                (table, model) = next;
            }
        }
    }

    #[test]
    fn a_crash_while_formatting_needs_no_new_erase_option(torn: u64) {
        let mut used = zeros(GEOMETRY);
        superblock(1).format(&mut used, 0);
        for image in [zeros(GEOMETRY), vec![0xA5; used.len()], used] {
            let (before, mut directory) = (Contents::read(&image), logged(image.clone()));
            superblock(2).format(&mut directory, GEOMETRY.entries());
            assert_eq!(Contents::read(&directory), Contents::Pool(superblock(2)));
            for left in crashes(image, &directory.writes, torn) {
                match Contents::read(&left) {
                    Contents::Pool(new) if new == superblock(2) => {
                        assert!(restart(left).1.is_empty());
                    }
                    found => assert!(found == before || found == Contents::Nothing),
                }
            }
        }
    }
}

#[test]
fn overlapping_runs_and_broken_records_are_damage() {
    let mut table = empty(GEOMETRY);
    let [a, b, broken, whole] = [3, 2, 1, 4].map(|extents| seal(&mut table, extents));
    let (mut image, mut record) = (table.directory().image.clone(), table.record(b).clone());
    record.runs[0].first -= 1;
    record.commit(&mut image, b);
    for copy in [PAGE, 2 * PAGE] {
        image[entry_offset(broken) as usize + copy + 100] ^= 1;
    }
    let (table, damaged) = Table::recover(logged(image), GEOMETRY);
    assert!(damaged.keys().eq(&[a, b, broken]), "{damaged:?}");
    assert!(
        damaged[&a].contains("overlap those of entry 1"),
        "{damaged:?}"
    );
    assert!(
        restart(table.directory().image.clone())
            .1
            .keys()
            .eq(&[whole])
    );
}

#[test]
fn regions_that_grow_in_turn_fill_the_pool_with_few_runs() {
    let mut table = empty(Geometry { extents: 4000 });
    let entries = [(); 5].map(|()| table.create().unwrap());
    for turn in 0..table.free_extents() {
        table
            .grow(entries[turn as usize % 5], 0..turn / 5 + 1, Fit::Doubling)
            .unwrap();
    }
    assert_eq!(table.free_extents(), 0);
    let counts: Vec<_> = table.record(0).runs.iter().map(|run| run.count).collect();
    assert_eq!(counts[..6], [1, 1, 2, 4, 8, 16]);
    assert!(
        entries
            .iter()
            .all(|entry| table.record(*entry).runs.len() < 30)
    );
}

/// I-12: an allocation that needs more runs than a record holds fails and changes nothing.
#[test]
fn a_fragmented_device_allocates_up_to_the_limit_of_runs() {
    let mut table = empty(Geometry { extents: 800 });
    let entries: Vec<_> = (0..table.free_extents())
        .map(|_| seal(&mut table, 1))
        .collect();
    entries
        .iter()
        .step_by(2)
        .for_each(|entry| table.release(*entry));
    let (entry, free, most) = (
        table.create().unwrap(),
        table.free_extents(),
        RUNS_MAX as u32,
    );
    assert_eq!(
        table.grow(entry, 0..most + 1, Fit::Exact),
        Err(Shortage::Runs(RUNS_MAX + 1))
    );
    assert_eq!(table.free_extents(), free);
    assert_eq!(table.grow(entry, 0..most, Fit::Exact), Ok(0..most));
}

/// The seed of the fuzz target is a pool of format 1. `MNEME_BLESS=1` writes it.
#[test]
fn the_format_is_as_recorded() {
    let mut image = zeros(GEOMETRY);
    superblock(9).format(&mut image, 0);
    let mut table = restart(image).0;
    let [gone, _, _] = [2, 3, 1].map(|extents| seal(&mut table, extents));
    table.release(gone);
    seal(&mut table, 19);
    let pages = table.directory().image.chunks(PAGE).take(12);
    let seed: Vec<u8> = pages
        .flat_map(|page| &page[..PAGE_START_BYTES])
        .copied()
        .collect();
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/fuzz/corpus/device/pool"
    );
    if std::env::var_os("MNEME_BLESS").is_some() {
        std::fs::write(path, &seed).unwrap();
    }
    assert!(std::fs::read(path).unwrap() == seed);
}
