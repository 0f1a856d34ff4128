//! Sealed shards on disk: they equal those in memory, and damage never becomes a wrong row.

use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mneme_memory::sealed::disk::{BadBlock, RowReads, SharedDisk, checksum_path};
use mneme_memory::{Pool, SealError, SealedBuilder, SealedFileError, SealedShard};
use mneme_proto::mix64::mix64;
use tempfile::TempDir;

use crate::sealed::{key_of, load_as, sealed, spec};
use crate::support::{pool, row_of};

const ROWS: u64 = 2000;

/// With its key a row takes 256 B, so a block has 16.
const ROW_BYTES: u32 = 248;

/// A pool, and a folder with the path of one sealed file.
struct Store {
    folder: TempDir,
    path: PathBuf,
    pool: Arc<Pool>,
}

impl Store {
    fn new() -> Self {
        let folder = TempDir::new().unwrap();
        Self {
            path: folder.path().join("shard"),
            folder,
            pool: pool(64 << 20),
        }
    }

    /// A store with both files of a hashed shard.
    fn filled() -> Self {
        let store = Self::new();
        let mut builder = store.builder(ROWS, ROW_BYTES, true);
        put(&mut builder, 0..ROWS, ROW_BYTES, true);
        builder.finish().unwrap().save(&store.path).unwrap();
        store
    }

    fn builder(&self, rows: u64, row_bytes: u32, keyed: bool) -> SealedBuilder {
        let spec = spec(rows, row_bytes, keyed);
        let path = self.folder.path().join("load");
        SealedBuilder::on_disk(&self.pool, &spec, &path, &shared()).unwrap()
    }

    fn open(&self) -> Result<SealedShard, SealedFileError> {
        SealedShard::open_on_disk(&self.path, &self.pool, &load_as(), &shared())
    }

    fn load(&self) -> SealedShard {
        SealedShard::load(&self.path, &self.pool, &load_as()).unwrap()
    }

    fn files(&self) -> usize {
        fs::read_dir(self.folder.path()).unwrap().count()
    }
}

/// A disk without cached checksums.
fn shared() -> Arc<SharedDisk> {
    Arc::new(SharedDisk::new(|| {}))
}

fn keys_of(slots: Range<u64>, keyed: bool) -> Vec<u64> {
    Vec::from_iter(slots.map(|slot| if keyed { key_of(slot) } else { slot }))
}

fn rows_of(keys: &[u64], row_bytes: usize) -> Vec<u8> {
    Vec::from_iter(keys.iter().flat_map(|key| row_of(*key, row_bytes)))
}

fn put(builder: &mut SealedBuilder, slots: Range<u64>, row_bytes: u32, keyed: bool) {
    let keys = keys_of(slots.clone(), keyed);
    let named: &[u64] = if keyed { &keys } else { &[] };
    let rows = rows_of(&keys, row_bytes as usize);
    builder.put(slots.start, named, &rows).unwrap();
}

/// Reads the rows of `slots` as a pull does, backwards and with a repeated key, and checks them.
fn pull(shard: &SealedShard, slots: Range<u64>) -> Result<(), BadBlock> {
    let disk = shard.disk().unwrap();
    let mut keys = keys_of(slots, shard.keyed());
    keys.reverse();
    keys.extend(keys.first().copied());
    let slots = keys.iter().map(|key| disk.locate(*key).unwrap());
    let mut reads = RowReads::default();
    reads.add(disk, 0, slots.zip((0..).step_by(shard.row_bytes())));
    let mut out = vec![0; keys.len() * shard.row_bytes()];
    if !reads.read_cached(&mut out)
        && let Some((_, bad)) = reads.read(&mut out, |_| {}).pop()
    {
        return Err(bad);
    }
    assert!(out == rows_of(&keys, shard.row_bytes()), "wrong rows");
    Ok(())
}

fn assert_same(shard: &SealedShard, in_memory: &SealedShard) {
    assert_eq!(shard.digests(), in_memory.digests());
    let mut expected = in_memory.iter();
    let mut next = Some(0);
    while let Some(slot) = next {
        let compare = |key, row: &[u8]| assert_eq!(Some((key, row)), expected.next());
        next = shard.each_from(slot, 77, compare).unwrap();
    }
    assert_eq!(expected.next(), None);
    if let Some(disk) = shard.disk() {
        pull(shard, 0..shard.rows()).unwrap();
        assert_eq!(disk.locate(shard.rows()), None);
    }
}

fn flip(path: &Path, offset: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset as usize] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn truncate(path: &Path, bytes: u64) {
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(bytes).unwrap();
}

fn compare_with_memory(rows: u64, row_bytes: u32, keyed: bool) {
    let store = Store::new();
    let in_memory = sealed(&store.pool, rows, row_bytes, keyed);
    let orders: [fn(u64) -> u64; 3] = [|first| first, |first| !first, mix64];
    for order in orders {
        let mut builder = store.builder(rows, row_bytes, keyed);
        let mut firsts = Vec::from_iter((0..rows).step_by(37));
        firsts.sort_by_key(|first| order(*first));
        for first in firsts {
            // Frames overlap, so some rows come twice.
            put(&mut builder, first..rows.min(first + 50), row_bytes, keyed);
        }
        let shard = builder.finish().unwrap();
        shard.save(&store.path).unwrap();
        assert_eq!(store.files(), 2);
        for shard in [shard, store.open().unwrap(), store.load()] {
            assert_same(&shard, &in_memory);
        }
    }
    let other = Store::new();
    in_memory.save(&other.path).unwrap();
    assert_same(&other.open().unwrap(), &in_memory);
}

#[test]
fn a_load_in_any_order_equals_one_into_memory() {
    for (rows, row_bytes) in [
        (0, 8),
        (1, 1),
        (777, 13),
        (1200, 264),
        (60, 5000),
        (3, 65_536),
    ] {
        compare_with_memory(rows, row_bytes, false);
        compare_with_memory(rows, row_bytes, true);
    }
}

#[test]
fn rows_may_be_overwritten_after_their_checksums_were_made() {
    for keyed in [false, true] {
        let store = Store::new();
        let mut builder = store.builder(ROWS, ROW_BYTES, keyed);
        let wrong_key: &[u64] = if keyed { &[ROWS] } else { &[] };
        builder.put(0, wrong_key, &[7; ROW_BYTES as usize]).unwrap();
        for slots in [1..ROWS, 1..ROWS, 0..1] {
            put(&mut builder, slots, ROW_BYTES, keyed);
        }
        let in_memory = sealed(&store.pool, ROWS, ROW_BYTES, keyed);
        assert_same(&builder.finish().unwrap(), &in_memory);
    }
}

#[test]
fn string_ids_are_kept() {
    let store = Store::new();
    // They are written and read in several pieces.
    let ids = Vec::from_iter((0..15_000).map(|number| format!("{number:0199}")));
    let keys = Vec::from_iter(ids.iter().map(|id| mneme_proto::string_ids::string_key(id)));
    let mut builder = store.builder(15_000, 1, true);
    builder.put(0, &keys, &[1; 15_000]).unwrap();
    builder.ids_mut().reserve(8 << 20).unwrap();
    keys.iter()
        .zip(&ids)
        .for_each(|(key, id)| builder.ids_mut().set(*key, id));
    builder.finish().unwrap().save(&store.path).unwrap();
    for shard in [store.open().unwrap(), store.load()] {
        assert!(
            keys.iter()
                .zip(&ids)
                .all(|(key, id)| shard.ids().get(*key) == Some(id))
        );
    }
}

/// I-8.
#[test]
fn a_hot_row_is_found_only_by_its_own_shard() {
    let (store, shared) = (Store::filled(), shared());
    shared.keep_hot_rows(1 << 20);
    let open = || SealedShard::open_on_disk(&store.path, &store.pool, &load_as(), &shared).unwrap();
    let (first, second, mut row) = (open(), open(), [0; ROW_BYTES as usize]);
    pull(&first, 5..6).unwrap();
    assert_eq!(
        second.disk().unwrap().read_hot(&[(5, 0)], &mut row),
        [(5, 0)]
    );
    assert_eq!(first.disk().unwrap().read_hot(&[(5, 0)], &mut row), []);
    assert_eq!(row[..], row_of(key_of(5), row.len()));
}

/// I-12.
#[test]
fn lent_memory_comes_back_when_rows_need_it() {
    let (store, borrower) = (Store::filled(), Arc::new(()));
    store.pool.lend(u64::MAX, |_| Arc::clone(&borrower));
    let _few = store.load();
    assert_eq!(Arc::strong_count(&borrower), 2);
    let _many = Vec::from_iter((0..70).map(|_| store.load()));
    assert_eq!(Arc::strong_count(&borrower), 1);
}

#[test]
fn a_load_that_is_dropped_or_refused_leaves_nothing() {
    let store = Store::new();
    let with = |keys: &[u64]| {
        let mut builder = store.builder(3, 1, true);
        builder.put(0, keys, &vec![1; keys.len()]).unwrap();
        assert_eq!(store.files(), 2);
        builder
    };
    drop(with(&[5]));
    assert_eq!(store.files(), 0);
    let duplicate = SealError::DuplicateKey {
        key: 5,
        first: 0,
        second: 2,
    };
    assert_eq!(with(&[5, 6, 5]).finish().unwrap_err(), duplicate);
    assert_eq!(store.files(), 0);
    drop(with(&[5, 6, 7]).finish().unwrap());
    assert_eq!((store.files(), store.pool.usage().used_bytes), (0, 0));
}

/// I-5: reads of a damaged block fail until it is repaired, and only the right bytes repair it.
#[test]
fn a_bad_block_is_refused_until_the_right_bytes_mend_it() {
    let store = Store::filled();
    let intact = fs::read(&store.path).unwrap();
    let shard = store.open().unwrap();
    let disk = shard.disk().unwrap();
    pull(&shard, 0..ROWS).unwrap();
    flip(&store.path, disk.offset_of(3) + 100);
    let bad = pull(&shard, 0..ROWS).unwrap_err();
    assert_eq!((bad.block, bad.is_lasting), (3, false));
    assert_eq!(Vec::from_iter(disk.take_bad_blocks()), [3]);
    pull(&shard, 0..48).unwrap();
    pull(&shard, 64..ROWS).unwrap();

    let from = |block| &intact[disk.offset_of(block) as usize..];
    assert!(!disk.mend_with(3, from(4)).unwrap());
    assert!(!disk.mend_checksums(3).unwrap());
    assert!(pull(&shard, 48..49).unwrap_err().is_lasting);
    assert!(disk.mend_with(3, from(3)).unwrap());
    pull(&shard, 0..ROWS).unwrap();
    assert!(fs::read(&store.path).unwrap() == intact, "another file");
}

#[test]
fn a_bad_checksum_is_mended_from_the_rows() {
    let store = Store::filled();
    flip(&checksum_path(&store.path), 32 + 4 * 3);
    let shard = store.open().unwrap();
    assert_eq!(pull(&shard, 0..ROWS).unwrap_err().block, 3);
    assert!(shard.disk().unwrap().mend_checksums(3).unwrap());
    pull(&shard, 0..ROWS).unwrap();
}

#[test]
fn an_unusable_checksum_file_is_made_again() {
    let store = Store::filled();
    let sums = checksum_path(&store.path);
    let end = sums.metadata().unwrap().len();
    let check = || {
        let damaged = fs::read(&sums).unwrap_or_default();
        pull(&store.open().unwrap(), 0..ROWS).unwrap();
        assert!(fs::read(&sums).unwrap() != damaged, "the damage stays");
    };
    // Each field of the head, and a key and a slot of the index.
    for offset in [0, 8, 12, 16, 24, end - 12, end - 4] {
        flip(&sums, offset);
        check();
    }
    truncate(&sums, 40);
    check();
    fs::remove_file(&sums).unwrap();
    check();
}

#[test]
fn damaged_rows_get_no_new_checksums() {
    let store = Store::filled();
    fs::remove_file(checksum_path(&store.path)).unwrap();
    flip(&store.path, store.path.metadata().unwrap().len() - 1);
    assert!(matches!(store.open(), Err(SealedFileError::Chunk { .. })));
    assert_eq!(store.files(), 1);
}

#[test]
fn a_damaged_head_and_a_truncated_file_are_refused() {
    let store = Store::filled();
    // The header page, and the head behind it.
    for offset in [0, 4096 + 16] {
        flip(&store.path, offset);
        assert!(store.open().is_err(), "byte {offset}");
        flip(&store.path, offset);
    }
    let shard = store.open().unwrap();
    truncate(&store.path, shard.disk().unwrap().offset_of(3) + 100);
    pull(&shard, 0..48).unwrap();
    let bad = pull(&shard, 0..49).unwrap_err();
    assert_eq!(bad.to_string(), "block 3 of its file is cut off");
    assert!(store.open().is_err());
}

#[test]
fn a_load_reserves_the_room_of_both_files() {
    let store = Store::new();
    let _builder = store.builder(100_000, 8, true);
    let files = fs::read_dir(store.folder.path()).unwrap();
    let bytes = files.map(|file| file.unwrap().metadata().unwrap().len());
    assert!(bytes.sum::<u64>() > 100_000 * (16 + 12));
}

/// I-8: rows that come late, twice or changed give the same shard and file as a plain load.
#[test]
fn a_file_that_is_written_during_the_load_has_the_final_rows() {
    const MANY: u64 = 30_000;
    let store = Store::new();
    let spec = spec(MANY, ROW_BYTES, true);
    let begin = || {
        let mut builder = SealedBuilder::reserving(&store.pool, &spec).unwrap();
        builder.write_early(&store.folder.path().join("load"), &shared());
        builder
    };
    drop(begin());
    assert_eq!(store.files(), 0);
    let mut builder = begin();
    put(&mut builder, 1..10_000, ROW_BYTES, true);
    builder.put(0, &[7], &[9; ROW_BYTES as usize]).unwrap();
    for slots in [20_000..MANY, 500..900, 10_000..20_000, 0..1] {
        put(&mut builder, slots, ROW_BYTES, true);
    }
    let shard = builder.finish().unwrap();
    assert!(shard.verify() && shard.has_file());
    shard.save(&store.path).unwrap();
    let mut plain = Vec::new();
    shard.write_to(&mut plain).unwrap();
    assert!(fs::read(&store.path).unwrap() == plain);
    assert_eq!(store.files(), 1);
}
