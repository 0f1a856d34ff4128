//! A node and its device: restarts, misconfiguration and ownership.

use std::os::unix::fs::FileExt;

use mneme_client::PathChoice;
use mneme_tests::Dev;
use mneme_tests::cxl::{import, metric, survives_kills, version};
use mneme_tests::limits::SOON;
use mneme_tests::rows::Rows;

use super::{device, pool};

/// I-1, I-6, I-8: a pool on a device survives kills of its node.
#[test]
fn a_pool_on_a_device_survives_kills_without_leaks() {
    survives_kills(device(32 << 20).path());
}

/// An invalid size, device or NUMA node is refused with a message that gives the remedy.
#[test]
fn misuse_is_named_with_its_remedy() {
    let (odd, folder) = (device(9 << 20), tempfile::tempdir().unwrap());
    Dev::refuses_pool(&pool(&odd, ""), &["2 MiB", "needs 10485760", "size=8MiB"]);
    Dev::refuses_pool(&pool(&odd, ",size=5MiB"), &["needs 6291456"]);
    Dev::refuses_pool(&pool(&odd, ",size=1GiB"), &["the device has 9437184"]);
    Dev::refuses_pool(&pool(&device(0), ""), &["needs 4194304"]);
    for path in [folder.path(), &folder.path().join("dax9.9")] {
        Dev::refuses_pool(
            &format!("dax:{}", path.display()),
            &["daxctl reconfigure-device"],
        );
    }
    Dev::refuses_pool("numa:999,size=1GiB", &["no NUMA node 999", "--no-movable"]);
    Dev::refuses_pool("numa:0,size=900TiB", &["NUMA node 0 has"]);
}

#[test]
fn a_device_with_other_data_is_formatted_only_with_the_erase_option() {
    let device = device(16 << 20);
    let bytes = || std::fs::read(device.path()).unwrap();
    // Some file systems begin with zeros, and so does a matrix whose first row is padding.
    for offset in [65_536, 0] {
        device.as_file().write_all_at(b"a model", offset).unwrap();
        Dev::refuses_pool(&pool(&device, ""), &["not a mneme pool", "erase=foreign"]);
    }
    let memory = pool(&device, ",erase=foreign");
    let mut first = Dev::start_with(&["--memory", &memory]);
    import(&first, "dense", 1);
    Dev::refuses_pool(&memory, &["another node uses"]);
    first.stop_all();
    let before = bytes();
    let line = Dev::refuses_pool(&memory, &["node-1", "another cluster"]);
    Dev::refuses_pool(&pool(&device, ",erase=1"), &["another cluster"]);
    assert!(bytes() == before, "a refusal writes nothing");
    first.start_all();
    assert_eq!(version(&Rows::open(&first.client(), "dense")), 1);
    first.stop_all();

    let word = line
        .split(' ')
        .find(|word| word.starts_with(",erase="))
        .unwrap();
    let mut second = Dev::start_with(&["--memory", &pool(&device, word)]);
    assert_eq!(metric(&mut second, "pool_used_bytes"), 0);
    // Simulate another host claiming the device, which a file lock cannot prevent.
    device.as_file().write_all_at(&[7; 8], 8192).unwrap();
    assert_eq!(second.process().wait(SOON).code(), Some(1));
    assert!(second.process().stderr().contains("has taken the device"));
}

/// I-13: without `trust=shared`, clients cannot map the device and pull by frames.
#[test]
fn clients_cannot_map_a_device_without_trust_shared() {
    let device = device(16 << 20);
    let mut dev = Dev::start_with(&["--memory", &pool(&device, "")]);
    import(&dev, "hashed", 1);
    let rows = Rows::open(&dev.client_by(PathChoice::Local), "hashed");
    assert_eq!(version(&rows), 1);
    assert_eq!(metric(&mut dev, "pulled_rows_total"), 10_000);
    assert_eq!(metric(&mut dev, "attached_regions"), 0);
}

#[test]
fn damaged_entries_are_reported_and_loaded_from_disk() {
    let device = device(16 << 20);
    let mut dev = Dev::start_with(&["--memory", &pool(&device, "")]);
    import(&dev, "hashed", 1);
    dev.kill_all();
    // Damage the first superblock, and both records of the first entry.
    for page in [0, 4, 5] {
        device
            .as_file()
            .write_all_at(b"damage", page * 4096 + 30)
            .unwrap();
    }
    dev.start_all();
    assert_eq!(version(&Rows::open(&dev.client(), "hashed")), 1);
    assert_eq!(metric(&mut dev, "pool_damaged_regions"), 1);
}
