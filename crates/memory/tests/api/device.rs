//! Pools on a device, for which a file stands in: unlike a memfd's, their memory is used again.

use std::os::unix::fs::FileExt;
use std::sync::Arc;

use mneme_memory::attached::{AttachSpec, Attached, UNSETTLED, gather};
use mneme_memory::device::{Owner, SharedDevice};
use mneme_memory::region::Region;
use mneme_memory::{
    MutableKind, MutableSpec, MutableWriter, Pool, PoolError, SealedShard, SealedSpec, mutable,
};
use mneme_proto::frame::Status;
use tempfile::NamedTempFile;

use crate::sealed::{filled, load_as};
use crate::support;
use crate::support::{row_of, shard, spec};

const ROW: usize = 20;
const FOUND: u8 = Status::Found as u8;
const MISSING: u8 = Status::Missing as u8;

/// A device whose memory was never cleared.
fn device(mib: usize) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    file.as_file()
        .write_all_at(&vec![0xA5; mib << 20], 0)
        .unwrap();
    file
}

fn open_as(device: &NamedTempFile, options: &str, directory: u64) -> Result<Arc<Pool>, PoolError> {
    let pool = Pool::open(
        format!("dax:{}{options}", device.path().display())
            .parse()
            .unwrap(),
    )?;
    pool.claim(&Owner {
        cluster: 1.into(),
        name: "n1".into(),
        directory,
    })?;
    Ok(pool)
}

fn open(device: &NamedTempFile) -> Arc<Pool> {
    open_as(device, ",trust=shared,erase=foreign", 1).unwrap()
}

fn sealed(pool: &Arc<Pool>, number: u64, rows: u64) -> SealedShard {
    let spec = SealedSpec {
        region: number.into(),
        generation: number.into(),
        seed: 7,
        ..crate::sealed::spec(rows, ROW as u32, true)
    };
    filled(pool, &spec, 0..rows).finish().unwrap()
}

fn growing(pool: &Arc<Pool>, number: u64, row_bytes: usize) -> MutableWriter {
    let spec = MutableSpec {
        region: number.into(),
        generation: number.into(),
        ..spec(MutableKind::Hashed, row_bytes as u32, 0)
    };
    mutable::create(pool, &spec).unwrap().0
}

fn insert(writer: &mut MutableWriter, key: u64) -> Result<(), PoolError> {
    writer.reserve(1)?;
    writer.insert(key, &row_of(key, writer.row_bytes()), &[])?;
    Ok(())
}

fn attach(region: Option<&Arc<Region>>, number: u64, coherent: bool) -> Attached {
    let region = region.unwrap();
    let device = SharedDevice::received(region.share().unwrap()).unwrap();
    let wanted = AttachSpec {
        cluster: 1.into(),
        shard: shard(),
        region: number.into(),
        generation: number.into(),
        row_bytes: ROW as u32,
    };
    Attached::on_device(&device, region.entry().unwrap().entry, &wanted, coherent).unwrap()
}

/// Returns the status of a key, and checks that a found row is the right one.
fn read(reader: &Attached, key: u64) -> u8 {
    let (mut out, mut status) = ([0; ROW], [9]);
    gather(
        &[Some(reader.clone())],
        &[(0, key)][..],
        ROW,
        &mut out,
        &mut status,
    );
    assert!(status != [FOUND] || out[..] == row_of(key, ROW));
    status[0]
}

/// I-5, I-13: a new region shows neither the device's old bytes nor an earlier region's rows.
#[test]
fn earlier_contents_are_never_visible() {
    let device = device(6);
    let pool = open(&device);
    assert_eq!(
        sealed(&pool, 1, 999).digests(),
        sealed(&support::pool(8 << 20), 1, 999).digests()
    );
    for number in 2..5 {
        let mut writer = growing(&pool, number, ROW);
        insert(&mut writer, number).unwrap();
        let reader = attach(writer.region(), number, true);
        assert_eq!(
            [number - 1, number].map(|key| read(&reader, key)),
            [MISSING, FOUND]
        );
    }
}

/// I-6: a stale reader gets nothing when its entry and extents are reused, even by a new owner.
#[test]
fn a_stale_reader_gets_nothing_of_the_next_region() {
    let device = device(6);
    let mut pool = open(&device);
    for (number, end) in [(10, "release"), (20, "restart"), (30, "erase")] {
        let first = sealed(&pool, number, 100);
        let reader = attach(first.region(), number, false);
        assert_eq!([5, 500].map(|key| read(&reader, key)), [FOUND, MISSING]);
        if end == "release" {
            drop(first);
        } else {
            let erase = if end == "erase" {
                pool.id().unwrap().0
            } else {
                0
            };
            pool.leave();
            drop((first, pool));
            assert_eq!(read(&reader, 5), FOUND);
            pool = open_as(&device, &format!(",trust=shared,erase={erase}"), 1).unwrap();
            pool.discard_kept();
        }
        assert!(!reader.is_live(), "{end}");
        let _next = sealed(&pool, number + 1, 1000);
        assert_eq!(
            [5, 500, 5000].map(|key| read(&reader, key)),
            [UNSETTLED; 3],
            "{end}"
        );
    }
}

/// I-5, I-6: when a shard outgrows its index, the old index is freed although the shard's region is
/// still live. Another shard's index then reuses the freed extent, and a reader of the first shard
/// must not take that index for its own.
#[test]
fn a_reader_does_not_believe_the_index_of_another_shard() {
    let device = device(32);
    let pool = open(&device);
    // `before` reserves extent 1, so that the other shard's slab can take that extent later. The
    // first index of `writer` gets extent 3.
    let before = mutable::create(&pool, &spec(MutableKind::Dense { rows: 1 }, 8, 0)).unwrap();
    let mut writer = growing(&pool, 1, ROW);
    insert(&mut writer, 0).unwrap();
    let reader = attach(writer.region(), 1, true);
    let mut other = growing(&pool, 2, ROW);
    (1..200_000).for_each(|key| insert(&mut writer, key).unwrap());
    writer.rest().unwrap();
    drop(before);
    insert(&mut other, u64::MAX).unwrap();
    let live_index = [*b"mnemeidx", 32_767u64.to_le_bytes(), 1u64.to_le_bytes()].concat();
    assert!(std::fs::read(device.path()).unwrap()[6 << 20..].starts_with(&live_index));
    assert_eq!(read(&reader, 0), FOUND);
    assert!(
        (0..200_000)
            .step_by(97)
            .all(|key| read(&reader, key) != MISSING)
    );
    assert_eq!(pool.usage().resident_bytes, pool.used_bytes());
}

/// I-12: two growing shards fill the device to its last extent, with slabs of several segments and
/// many runs. Their rows stay intact, and dropping them frees all memory.
#[test]
fn growing_shards_fill_the_device_and_give_all_back() {
    let device = device(96);
    let pool = open(&device);
    let mut writers = [1, 2].map(|number| growing(&pool, number, 4096));
    let full = (0..).find_map(|key| insert(&mut writers[key as usize % 2], key).err());
    assert!(matches!(full, Some(PoolError::Full { .. })), "{full:?}");
    assert_eq!(pool.usage().resident_bytes, 94 << 20);
    for writer in writers {
        let whole = writer
            .iter_from(0)
            .filter(|(key, row, _)| **row == row_of(*key, 4096));
        assert_eq!(whole.count() as u64, writer.len());
    }
    assert_eq!(pool.used_bytes(), 0);
}

/// I-8: only the device's owner can adopt its sealed regions.
#[test]
fn sealed_rows_are_taken_over_by_their_owner_alone() {
    let (device, file) = (device(12), NamedTempFile::new().unwrap());
    let pool = open(&device);
    let first = sealed(&pool, 1, 100_000);
    first.save(file.path()).unwrap();
    pool.leave();
    drop((first, pool));
    for (options, directory, words) in [
        ("", 2, "another data directory"),
        (",size=8MiB", 1, "size=12MiB"),
    ] {
        let refused = open_as(&device, options, directory)
            .unwrap_err()
            .to_string();
        assert!(refused.contains(words), "{refused}");
    }
    let pool = open_as(&device, "", 1).unwrap();
    let second = SealedShard::adopt(file.path(), &pool, &load_as())
        .unwrap()
        .unwrap();
    assert!(second.verify() && second.locate(99_999).is_some());
    assert!(
        second.share().is_err(),
        "I-13: the pool is no trust domain any more"
    );

    // Another host claims the device: not a byte is written from then on.
    device.as_file().write_all_at(&[1; 8], 8192).unwrap();
    let before = std::fs::read(device.path()).unwrap();
    assert!(pool.check_claim().is_err() && insert(&mut growing(&pool, 3, ROW), 1).is_err());
    drop(second);
    assert!(std::fs::read(device.path()).unwrap() == before);
}
