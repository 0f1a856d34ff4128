//! Pools whose regions are files: what a later process finds, takes over, reports and removes.

use std::any::Any;
use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use mneme_memory::{
    LoadAs, MutableKind, Pool, PoolError, PoolSpec, RegionHeader, SealedBuilder, SealedShard,
    SealedSpec, mutable,
};
use mneme_proto::ids::{ClusterId, Generation, RegionId};
use mneme_proto::mix64::mix64;

use crate::attached::attach_sealed;
use crate::sealed::{filled, load_as};
use crate::support::{row_of, spec};

const ROWS: u64 = 60_000;

/// Two folders: one in the default temporary directory, usually on a disk, and one on tmpfs.
fn folders() -> Vec<tempfile::TempDir> {
    let on_disk = tempfile::tempdir().unwrap();
    let in_memory = tempfile::tempdir_in("/dev/shm").unwrap();
    vec![on_disk, in_memory]
}

fn open(folder: &Path) -> Arc<Pool> {
    try_open(folder, 64 << 20).unwrap()
}

fn try_open(folder: &Path, bytes: u64) -> Result<Arc<Pool>, PoolError> {
    let spec = format!("file:{},size={bytes}", folder.display());
    Pool::open(spec.parse::<PoolSpec>().unwrap())
}

fn key_of(row: u64, keyed: bool) -> u64 {
    if keyed { mix64(row) } else { row }
}

fn sealed(pool: &Arc<Pool>, keyed: bool) -> SealedShard {
    let spec = SealedSpec {
        region: RegionId(if keyed { 20 } else { 21 }),
        generation: Generation(22),
        ..crate::sealed::spec(ROWS, 40, keyed)
    };
    let keys = (0..ROWS).map(|row| key_of(row, keyed));
    filled(pool, &spec, keys).finish().unwrap()
}

const fn later(cluster: u64) -> LoadAs {
    LoadAs {
        cluster: ClusterId(cluster),
        ..load_as()
    }
}

/// Takes over the region of the shard that was saved as `copy`, if the pool has kept it.
fn adopt(copy: &Path, pool: &Arc<Pool>) -> Option<SealedShard> {
    SealedShard::adopt(copy, pool, &later(1)).unwrap()
}

fn check_rows(shard: &SealedShard) {
    let keys: Vec<u64> = (0..ROWS).map(|row| key_of(row, shard.keyed())).collect();
    let (mut out, mut status) = (vec![0; keys.len() * 40], vec![0; keys.len()]);
    let seen = shard.read_batch(&keys, &mut out, &mut status).unwrap();
    assert_eq!(seen.found as u64, ROWS);
    for (key, row) in keys.iter().zip(out.chunks(40)) {
        assert_eq!(row, row_of(*key, 40));
    }
}

/// Names of the regions in a folder.
fn regions(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .filter(|path| path.extension().is_some_and(|e| e == "mneme-region"))
        .collect()
}

/// Simulates `kill -9`: no destructor of `held` runs, and the folder's lock is released.
fn kill(folder: &Path, held: impl Send + 'static) {
    // A static keeps the values reachable, so that the leak checker does not report them.
    static KILLED: Mutex<Vec<Box<dyn Any + Send>>> = Mutex::new(Vec::new());
    KILLED.lock().unwrap().push(Box::new(held));
    fs::remove_file(folder.join("lock")).unwrap();
}

#[test]
fn a_saved_file_leaves_the_page_cache() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shard");
    sealed(&open(folder.path()), false).save(&path).unwrap();
    let file = File::open(path).unwrap();
    // SAFETY: nothing changes the file, and its bytes are not read.
    let map = unsafe { memmap2::Mmap::map(&file) }.unwrap();
    let cached_pages = || {
        let mut pages = vec![0_u8; map.len().div_ceil(4096)];
        // SAFETY: `pages` has a byte for each page of the mapping.
        let code = unsafe { libc::mincore(map.as_ptr() as _, map.len(), pages.as_mut_ptr()) };
        assert_eq!(code, 0);
        pages.iter().filter(|page| **page & 1 == 1).count()
    };
    // tmpfs cannot evict pages, so compare with an explicit eviction instead of expecting 0.
    let after_save = cached_pages();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    assert_eq!(after_save, cached_pages());
}

/// Release 0.3.0 rounded a region of this size up to whole extents.
#[test]
fn a_larger_region_of_an_earlier_release_is_taken_over() {
    let (folder, copies) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (pool, copy) = (open(folder.path()), copies.path().join("shard"));
    let before = sealed(&pool, false);
    before.save(&copy).unwrap();
    pool.leave();
    drop((before, pool));
    let region = regions(folder.path()).remove(0);
    let mut bytes = fs::read(&region).unwrap();
    assert!(bytes.len() < 4 << 20);
    bytes.resize(4 << 20, 0);
    fs::write(&region, bytes).unwrap();

    let pool = open(folder.path());
    let after = adopt(&copy, &pool).unwrap();
    check_rows(&after);
    assert_eq!(pool.used_bytes(), 4 << 20);
    drop(after);
    assert_eq!(pool.used_bytes(), 0);
}

/// A later process adopts sealed regions in place, bit for bit and under a new identity (I-6),
/// whether the earlier one was killed or exited. Regions that nobody adopts are removed.
#[test]
fn sealed_regions_are_taken_over() {
    for folder in folders() {
        for (keyed, killed) in [(false, false), (true, false), (false, true), (true, true)] {
            let copies = tempfile::tempdir().unwrap();
            let copy = copies.path().join("shard");
            let pool = open(folder.path());
            let before = sealed(&pool, keyed);
            before.save(&copy).unwrap();
            let reader = attach_sealed(&before);
            let (bytes, used) = (before.bytes(), pool.used_bytes());
            assert_eq!(bytes, used);
            if killed {
                kill(folder.path(), (before, pool));
            } else {
                pool.leave();
                drop((before, pool));
            }
            assert!(
                reader.is_live(),
                "sealed rows do not change with the process"
            );

            let pool = open(folder.path());
            assert_eq!(pool.used_bytes(), used, "what is kept is counted");
            assert_eq!(pool.damaged(), []);
            let error = pool.check_cluster(ClusterId(2)).unwrap_err().to_string();
            assert!(error.contains("rows of cluster 1"), "{error}");
            pool.check_cluster(ClusterId(1)).unwrap();
            assert!(
                SealedShard::adopt(&copy, &pool, &later(2)).is_err(),
                "another cluster's"
            );
            let after = adopt(&copy, &pool).unwrap();
            assert!(!reader.is_live(), "I-6: it is another region now");
            assert_eq!((after.bytes(), pool.used_bytes()), (bytes, used));
            assert_eq!(after.header().generation, Generation(31));
            check_rows(&after);
            assert!(after.verify());
            assert!(adopt(&copy, &pool).is_none(), "once");
            pool.discard_kept();
            check_rows(&after);
            drop(after);
            assert_eq!((pool.used_bytes(), regions(folder.path()).len()), (0, 0));
        }
    }
}

#[test]
fn only_complete_sealed_regions_and_foreign_files_are_kept() {
    let folder = tempfile::tempdir().unwrap();
    let strange = folder.path().join("notes.txt");
    fs::write(&strange, "of somebody else").unwrap();
    let pool = open(folder.path());
    let error = try_open(folder.path(), 64 << 20).unwrap_err();
    assert_contains!(error, "another node");
    // Mutable rows with optimizer state: the file of the state has no name.
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 16, 8)).unwrap();
    writer.insert(1, &[1; 16], &[2; 8]).unwrap();
    assert_eq!(regions(folder.path()).len(), 1);
    let loading = SealedSpec {
        region: RegionId(40),
        generation: Generation(40),
        seed: 0,
        ..crate::sealed::spec(10, 8, false)
    };
    let builder = SealedBuilder::new(&pool, &loading).unwrap();
    // A shard without a generation is never adopted.
    let trial = SealedSpec {
        region: RegionId(0),
        generation: Generation(0),
        ..loading.clone()
    };
    let mut trial = SealedBuilder::new(&pool, &trial).unwrap();
    trial.put::<[u64]>(0, &[], &[1; 80]).unwrap();
    let trial = trial.finish().unwrap();
    let unwanted = sealed(&pool, false);
    assert_eq!(regions(folder.path()).len(), 4);
    kill(
        folder.path(),
        (writer, reader, builder, trial, unwanted, pool),
    );

    let pool = open(folder.path());
    assert_eq!(regions(folder.path()).len(), 1, "the sealed one");
    assert_eq!(pool.damaged(), [], "none of it was damaged");
    assert!(pool.used_bytes() > 0);
    pool.discard_kept();
    assert_eq!((pool.used_bytes(), regions(folder.path()).len()), (0, 0));
    assert_eq!(fs::read(strange).unwrap(), b"of somebody else");
}

/// A damaged header is found when the pool opens, and damaged rows or indexes by `verify`.
#[test]
fn damage_is_found() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let copies = tempfile::tempdir().unwrap();
    let copy = copies.path().join("shard");
    for part in ["header", "length", "row", "index"] {
        let pool = open(folder.path());
        let before = sealed(&pool, true);
        before.save(&copy).unwrap();
        pool.leave();
        drop((before, pool));
        let path = regions(folder.path()).remove(0);
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let mut page = [0; 4096];
        file.read_exact_at(&mut page, 0).unwrap();
        let header = RegionHeader::decode(&page).unwrap();
        match part {
            "header" => file.write_all_at(&[7], 100).unwrap(),
            "length" => file.set_len(100_000).unwrap(),
            "row" => file.write_all_at(&[7], 4096 + 5000).unwrap(),
            // Index entries that point to slots which do not exist.
            _ => file
                .write_all_at(&[0xFF; 4096], header.index_offset + 64)
                .unwrap(),
        }
        let pool = open(folder.path());
        let damaged = pool.damaged();
        let after = adopt(&copy, &pool);
        if matches!(part, "header" | "length") {
            assert_eq!((damaged.len(), &damaged[0].path), (1, &path), "{part}");
            assert_eq!(pool.damaged_regions(), 1);
            assert!(after.is_none());
            assert_eq!((pool.used_bytes(), regions(folder.path()).len()), (0, 0));
            continue;
        }
        let after = after.unwrap();
        assert!(!after.verify(), "{part}");
        assert_eq!((damaged.len(), pool.damaged_regions()), (0, 0));
        // A damaged index never causes an access beyond the rows.
        let keys: Vec<u64> = (0..ROWS).map(mix64).collect();
        let (mut out, mut status) = (vec![0; keys.len() * 40], vec![0; keys.len()]);
        after.read_batch(&keys, &mut out, &mut status).unwrap();
        after.condemn();
        assert!(after.read_one(mix64(1), &mut [0; 40]).is_err());
        assert_eq!(pool.damaged_regions(), 1);
        drop(after);
        assert_eq!(pool.used_bytes(), 0);
    }
}

/// If the file system fills up below the pool's limit, allocations fail with `NoRoom` rather than
/// SIGBUS. Existing rows stay, and allocations succeed again once space is freed. The test mounts a
/// small file system in its own namespace.
#[test]
#[ignore = "needs user namespaces"]
fn a_full_file_system_is_an_error() {
    const SMALL: &str = "MNEME_SMALL_FOLDER";
    if let Some(folder) = std::env::var_os(SMALL) {
        return fill(Path::new(&folder));
    }
    let folder = tempfile::tempdir().unwrap();
    let this = std::env::current_exe().unwrap();
    let mount = "mount -t tmpfs -o size=24m mneme \"$0\" && exec \"$@\"";
    let run = Command::new("unshare")
        .args(["--user", "--map-root-user", "--mount", "sh", "-c", mount])
        .args([folder.path(), &this])
        .args([
            "--exact",
            "folder::a_full_file_system_is_an_error",
            "--ignored",
            "--nocapture",
        ])
        .env(SMALL, folder.path())
        .output()
        .unwrap();
    let ran = String::from_utf8_lossy(&run.stdout).contains(" 1 passed");
    assert!(ran, "{}", String::from_utf8_lossy(&run.stderr));
}

fn fill(folder: &Path) {
    let pool = try_open(folder, 20 << 20).unwrap();
    let (mut writer, reader) = mutable::create(&pool, &spec(MutableKind::Hashed, 256, 64)).unwrap();
    writer.insert(0, &row_of(0, 256), &[0; 64]).unwrap();
    let other = File::create(folder.join("other")).unwrap();
    rustix::fs::fallocate(&other, rustix::fs::FallocateFlags::empty(), 0, 16 << 20).unwrap();
    let mut rows = 1;
    let error = loop {
        match writer.insert(rows, &row_of(rows, 256), &[0; 64]) {
            Ok(_) => rows += 1,
            Err(error) => break error,
        }
    };
    assert_matches!(error, PoolError::NoRoom { .. });
    assert_contains!(error, "free some");
    assert!(rows > 1000, "{rows} rows");
    let used = pool.used_bytes();
    let load = SealedSpec {
        region: RegionId(50),
        generation: Generation(50),
        seed: 0,
        ..crate::sealed::spec(10_000, 1024, false)
    };
    let error = SealedBuilder::new(&pool, &load).unwrap_err();
    assert_matches!(error, PoolError::NoRoom { .. });
    assert_eq!(pool.used_bytes(), used, "what was refused is not counted");
    let mut out = vec![0; 256];
    for key in 0..rows {
        assert!(reader.read_one(key, &mut out).unwrap());
        assert_eq!(out, row_of(key, 256));
    }
    other.set_len(0).unwrap();
    writer.insert(rows, &row_of(rows, 256), &[0; 64]).unwrap();
    SealedBuilder::new(&pool, &load).unwrap();
}

/// An unusable folder is refused with a one-line error that names it.
#[test]
fn folders_that_cannot_be_pools_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    for (path, bytes, part) in [
        (file.as_path(), 8 << 20, "cannot use"),
        (Path::new("/proc/mneme"), 8 << 20, "cannot use /proc/mneme"),
        (folder.path(), 1 << 60, "its file system has"),
    ] {
        let error = try_open(path, bytes).unwrap_err().to_string();
        assert!(error.contains(part) && !error.contains('\n'), "{error}");
        assert!(error.contains(&*path.to_string_lossy()), "{error}");
    }
    // A limit below the size of the sealed rows that the folder holds.
    let pool = open(folder.path());
    let before = sealed(&pool, false);
    pool.leave();
    drop((before, pool));
    let error = try_open(folder.path(), 2 << 20).unwrap_err().to_string();
    assert!(error.contains("bytes of sealed rows"), "{error}");
}
