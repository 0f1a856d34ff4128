//! Caches that keep their cold values on disk.

use std::fs::OpenOptions;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mneme_client::CacheUsage;
use mneme_client::blocking::Cache;
use mneme_tests::fleet::{Fleet, NodeSetup};
use mneme_tests::hosts::{LoopDisk, SmallDisk};
use mneme_tests::limits::SOON;
use mneme_tests::{http, wait_until};
use tempfile::TempDir;

/// A value takes four pieces, so the cache's memory holds 16.
const LENGTH: usize = 200_001;
const IN_MEMORY: u64 = 16;
const CREATE: &str = "cache create kv --bytes 4MiB --disk-bytes 32MiB --shards 1 --deadline 30s";

fn node_with(dir: &Path) -> NodeSetup {
    NodeSetup::with_mib(64).options(format!("--cache-dir {}", dir.display()).leak())
}

fn create(fleet: &Fleet) -> Cache {
    fleet.ok(CREATE);
    fleet.client().cache("kv", None).unwrap()
}

fn names(numbers: Range<u64>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

fn value(number: u64) -> Vec<u8> {
    let mut value = [number as u8, 1, 2].repeat(LENGTH / 3);
    (value.iter_mut().step_by(4096).zip(0..)).for_each(|(byte, page)| *byte = page);
    value
}

fn usage(cache: &Cache) -> CacheUsage {
    cache.describe().unwrap().usage
}

fn put(cache: &Cache, number: u64) {
    let stored = cache.put(&[number.to_string()], &[&[&value(number)]], Some(SOON));
    assert_eq!(stored.unwrap(), [true]);
}

/// Puts values no faster than the disk takes them.
fn put_all(cache: &Cache, count: u64) {
    for number in 0..count {
        put(cache, number);
        let is_written = || usage(cache).disk_values + IN_MEMORY / 2 > number;
        wait_until(SOON, "the cold values on disk", is_written);
    }
}

/// Gets values in one call, checks their bytes, and returns how many were found.
fn hits(cache: &Cache, numbers: Range<u64>) -> usize {
    let mut values = vec![vec![0; LENGTH]; numbers.clone().count()];
    let mut buffers = Vec::from_iter(values.iter_mut().map(|value| [&mut value[..]]));
    let mut into = Vec::from_iter(buffers.iter_mut().map(|own| &mut own[..]));
    let lengths = cache.get(&names(numbers.clone()), &mut into, Some(SOON));
    let found = numbers.zip(&values).zip(lengths.unwrap());
    let found = found.filter(|(_, length)| length.is_some());
    let check = |((number, got), _): &((u64, &Vec<u8>), _)| assert!(**got == value(*number));
    found.inspect(check).count()
}

/// The unlinked files that the first node has open in `dir`.
fn files(fleet: &Fleet, dir: &Path) -> Vec<PathBuf> {
    let open = std::fs::read_dir(format!("/proc/{}/fd", fleet.nodes[0].pid())).unwrap();
    let is_in_dir = |fd: &PathBuf| fd.read_link().is_ok_and(|file| file.starts_with(dir));
    open.map(|fd| fd.unwrap().path())
        .filter(is_in_dir)
        .collect()
}

/// I-14: a get returns the bytes of its put from disk too, and never damaged or deleted ones.
#[test]
fn cold_values_come_back_from_disk_unless_they_are_damaged_or_deleted() {
    let dir = TempDir::new().unwrap();
    let mut fleet = Fleet::start(&[]);
    fleet.add_ready(node_with(dir.path()));
    let cache = create(&fleet);
    put_all(&cache, 48);
    assert_eq!(cache.exists(&names(0..32), None).unwrap(), [true; 32]);
    let places = &fleet.ok("cache locate kv 0 47")["places"];
    assert_eq!([&places[0]["tier"], &places[1]["tier"]], ["disk", "dram"]);
    assert_eq!(usage(&cache).disk_hits, 0);

    // The gets must wait until the values that are only in memory are written.
    assert_eq!(hits(&cache, 0..48), 48, "three times the memory");
    wait_until(SOON, "all on disk", || usage(&cache).disk_values == 48);
    assert_eq!(cache.delete(&["0", "47"], None).unwrap(), [true; 2]);
    assert_eq!([hits(&cache, 0..1), hits(&cache, 47..48)], [0, 0]);
    let described = fleet.ok("cache describe kv");
    assert_eq!(described["disk_bytes"], 32 << 20);
    assert_eq!(described["disk_values"], 46);
    let listed = fleet.mneme().ok("cache list").stdout;
    assert!(listed.trim_end().ends_with(" of 32.0 MiB"), "{listed}");
    assert_eq!(described["evicted_unwritten"], 0);

    let file = OpenOptions::new()
        .write(true)
        .open(&files(&fleet, dir.path())[0]);
    let file = file.unwrap();
    for piece in 0..512 {
        file.write_all_at(b"damage", piece << 16).unwrap();
    }
    assert_eq!(hits(&cache, 10..20), 0);
    assert_eq!(usage(&cache).disk_errors, 10);
    let errors = http::total(&fleet.nodes[0].metrics(), "mneme_cache_disk_errors_total");
    assert_eq!(errors, 10.0);
    put(&cache, 10);
    assert_eq!(hits(&cache, 10..11), 1);

    fleet.ok("cache clear kv --deadline 30s");
    assert_eq!(hits(&cache, 0..48), 0);
    fleet.ok("cache drop kv");
    wait_until(SOON, "closed files", || {
        files(&fleet, dir.path()).is_empty()
    });
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn a_cache_with_a_disk_lies_only_where_its_files_have_room() {
    let dir = TempDir::new().unwrap();
    let mut fleet = Fleet::start(&[256]);
    fleet.refused(CREATE, &["disk bytes", "--cache-dir"]);
    fleet.add_ready(node_with(dir.path()));
    let create = "cache create kv --bytes 8MiB --shards 4 --deadline 30s --disk-bytes";
    fleet.refused(&format!("{create} 4MiB"), &["at least 8"]);
    fleet.refused(
        &format!("{create} 1000TiB"),
        &["no room for", "for each shard"],
    );
    fleet.ok("tenant create red --max-bytes 20MiB");
    let of_red = create.replace("kv", "red/kv");
    fleet.refused(&format!("{of_red} 16MiB"), &["max-bytes"]);
    fleet.ok(&format!("{create} 16MiB"));
    assert_eq!(
        [0, 1].map(|node| fleet.node(node)["shards"].clone()),
        [0, 4]
    );
    fleet.refused("node drain n1 --wait", &["--cache-dir"]);
    fleet.ok("node undrain n1");

    fleet.setup(1).options = "";
    fleet.restart(1).line("ready");
    let cache = fleet.client().cache("kv", None).unwrap();
    wait_until(SOON, "a problem", || {
        cache.put(&["a"], &[&[b"value"]], None).unwrap() == [true]
            && fleet.problems() == ["n1 cache_disk"]
    });
    // No file can be made there, as on a drive that has failed.
    fleet.setup(1).options = "--cache-dir /proc/self";
    fleet.restart(1).line("ready");
    assert_contains!(fleet.nodes[1].stderr(), "caches have only their memory");
    fleet.setup(1).options = "--cache-dir /dev/null/cache";
    fleet
        .restart(1)
        .assert_fails(&["--cache-dir", "/dev/null/cache"]);
}

#[test]
#[ignore = "needs loop devices"]
fn a_cache_on_a_hung_or_failed_disk_goes_on_in_memory() {
    let disk = LoopDisk::new();
    let mut fleet = Fleet::start(&[]);
    fleet.add_ready(node_with(disk.path()));
    let cache = create(&fleet);
    put_all(&cache, 24);

    let frozen = disk.freeze();
    (24..44).for_each(|number| put(&cache, number));
    wait_until(SOON, "a problem", || fleet.problems() == ["n0 cache_disk"]);
    assert_eq!([hits(&cache, 0..8), hits(&cache, 36..44)], [0, 8]);
    assert!(usage(&cache).evicted_unwritten > 0);
    drop(frozen);
    wait_until(SOON, "a recovery", || fleet.problems().is_empty());
    assert_eq!(hits(&cache, 0..8), 8);

    disk.fail();
    (44..64).for_each(|number| put(&cache, number));
    wait_until(SOON, "a problem", || fleet.problems() == ["n0 cache_disk"]);
    assert_eq!([hits(&cache, 0..8), hits(&cache, 56..64)], [0, 8]);
}

#[test]
#[ignore = "needs mounts"]
fn a_cache_on_a_full_disk_goes_on_in_memory() {
    let disk = SmallDisk::new(48);
    let mut fleet = Fleet::start(&[]);
    fleet.add_ready(node_with(disk.path()));
    let cache = create(&fleet);
    fleet.refused(&CREATE.replace("kv", "second"), &["no room"]);
    put_all(&cache, IN_MEMORY);
    assert_eq!(hits(&cache, 0..1), 1);
    // The new file needs the room of the old one, which a reader in place keeps for a while.
    fleet.ok("cache clear kv --deadline 30s");
    put_all(&cache, IN_MEMORY);
    assert_eq!(usage(&cache).disk_errors, 0);

    fleet.stop(0);
    let _filler = disk.fill();
    fleet.start_again(0).line("ready");
    let cache = fleet.client().cache("kv", None).unwrap();
    wait_until(SOON, "a problem", || {
        usage(&cache).disk_errors > 0 && fleet.problems() == ["n0 cache_disk"]
    });
    (0..20).for_each(|number| put(&cache, number));
    assert_eq!([hits(&cache, 0..4), hits(&cache, 4..20)], [0, 16]);
}

#[test]
#[ignore = "needs mounts"]
fn the_shards_of_a_dead_node_go_only_where_all_their_files_have_room() {
    let disks = [SmallDisk::new(48), SmallDisk::new(20)];
    let mut fleet = Fleet::start(&[]);
    fleet.add_ready(node_with(disks[0].path()));
    fleet.ok(&CREATE.replace("--shards 1", "--shards 2"));
    fleet.add_ready(node_with(disks[1].path()));
    fleet.lose(0);
    fleet.refused("cache clear kv --deadline 5s", &["no room for"]);
}
