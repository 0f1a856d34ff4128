//! A device as seen by the node that writes it: ownership, and regions left by an earlier process.
//!
//! Nothing is written until the device is known to be this node's, empty, or released by the
//! operator with `erase=`. A file lock excludes other processes of this host, and the owner in the
//! superblock excludes other hosts.

use std::fs::{File, TryLockError};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use mneme_host::random;
use mneme_host::sync::lock;
use mneme_proto::ids::PoolId;
use mneme_proto::map::Coherence;
use rustix::fs::FallocateFlags;

use super::file::{DeviceFile, MappedDirectory};
use super::format::{CLAIM_OFFSET, Contents, Directory, Geometry, Owner, Superblock, bytes_of};
use super::table::{ExtentTable, Shortage};
use crate::layout::header::RegionHeader;
use crate::limits::{DEVICE_BYTES_MIN, EXTENT_BYTES};
use crate::spec::{DeviceSpec, Erase, size_words};
use crate::system::cache::CAN_FLUSH;
use crate::system::mapping::Access;

/// An open, locked device.
#[derive(Debug)]
pub(crate) struct Device {
    file: DeviceFile,
    geometry: Geometry,
    erase: Option<Erase>,
}

/// The pool on a device that this process has claimed.
#[derive(Debug)]
pub(crate) struct OwnedDevice {
    pub(crate) id: PoolId,
    pub(super) file: File,
    pub(super) is_dax: bool,
    /// The value at [`CLAIM_OFFSET`], until another process claims the device.
    claim: [u8; 8],
    table: Mutex<ExtentTable<MappedDirectory>>,
    /// Sealed regions of an earlier process that this process has not adopted yet.
    pub(super) kept: Mutex<Vec<(u32, RegionHeader)>>,
    /// A description of each damaged entry that was dropped at start.
    pub(crate) damaged: Vec<String>,
}

/// Why an allocation on a device failed.
#[derive(Debug)]
pub(crate) enum DeviceError {
    Shortage(Shortage),
    /// Another process has claimed the device.
    Taken,
    Mapping(io::Error),
}

impl Device {
    /// Opens the first `bytes` bytes of the device, or all of it if `bytes` is 0. Writes nothing.
    /// Errors include a remedy.
    pub(crate) fn open(spec: &DeviceSpec, bytes: u64) -> Result<Self, String> {
        if spec.coherence == Coherence::SealedOnly && !CAN_FLUSH {
            return Err("coherence=sealed-only needs the cache flushes of x86-64".into());
        }
        let file = DeviceFile::open(&spec.path, Access::Write)?;
        let geometry = geometry(if bytes == 0 { file.bytes } else { bytes }, file.bytes)?;
        file.file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                "another node uses the device, or it is given twice: each pool needs its own".into()
            }
            TryLockError::Error(error) => format!("cannot lock the device: {error}"),
        })?;
        Ok(Self {
            file,
            geometry,
            erase: spec.erase,
        })
    }

    /// The bytes that are available to regions.
    pub(crate) fn data_bytes(&self) -> u64 {
        bytes_of(self.geometry.data().len() as u32)
    }

    /// Whether the device is memory rather than a file on a disk.
    pub(crate) fn in_memory(&self) -> bool {
        let system = rustix::fs::fstatfs(&self.file.file);
        self.file.dax.is_some() || system.is_ok_and(|system| system.f_type == libc::TMPFS_MAGIC)
    }

    pub(crate) fn numa(&self) -> Option<u32> {
        self.file.dax.as_ref()?.numa
    }

    /// Recovers the pool of `owner`, or formats a new one. Errors include a remedy.
    pub(crate) fn claim(&self, owner: &Owner) -> Result<Arc<OwnedDevice>, String> {
        let file = &self.file.file;
        let geometry = self.geometry;
        let refused = |error: io::Error| format!("cannot map the device: {error}");
        // An earlier pool may have used the whole device, and so more entries than this one.
        let whole = Geometry {
            extents: u32::try_from(self.file.bytes / EXTENT_BYTES).unwrap_or(u32::MAX),
        };
        if self.file.dax.is_none() {
            // Allocate now: a page fault on a full file system would kill the process.
            let bytes = bytes_of(geometry.extents);
            rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes).map_err(|e| {
                format!(
                    "cannot allocate the file: {e}; free some space, or use another file system"
                )
            })?;
        }
        let mapped = MappedDirectory::new(file, 0..bytes_of(whole.data().start), Access::Write);
        let mut directory = mapped.map_err(refused)?;
        let contents = Contents::read_to_claim(&directory);
        let own = self.own_pool(&contents, owner)?;
        let claim = random::<[u8; 8]>();
        directory.write(CLAIM_OFFSET, &claim);
        let id = own.unwrap_or_else(|| {
            let earlier = match contents {
                Contents::Pool(found) => found.geometry.entries().min(whole.entries()),
                _ => 0,
            };
            let pool = PoolId(random());
            let owner = owner.clone();
            let superblock = Superblock {
                pool,
                geometry,
                owner,
            };
            superblock.format(&mut directory, geometry.entries().max(earlier));
            pool
        });
        let (table, damaged) = ExtentTable::recover(directory, geometry);
        let describe = |(entry, why)| format!("entry {entry}: {why}");
        let kept = table
            .sealed()
            .map(|(entry, header)| (entry, header.clone()));
        Ok(Arc::new(OwnedDevice {
            id,
            file: file.try_clone().map_err(refused)?,
            is_dax: self.file.dax.is_some(),
            claim,
            kept: Mutex::new(kept.collect()),
            table: Mutex::new(table),
            damaged: damaged.into_iter().map(describe).collect(),
        }))
    }

    /// The id of the existing pool to recover, or `None` if the device may be formatted.
    fn own_pool(&self, contents: &Contents, owner: &Owner) -> Result<Option<PoolId>, String> {
        let word = match contents {
            Contents::Nothing => return Ok(None),
            Contents::Foreign => Erase::Foreign,
            Contents::Unreadable(pool, _) | Contents::Pool(Superblock { pool, .. }) => {
                Erase::Pool(*pool)
            }
        };
        let stop = "give another device, or make sure that its node is off and";
        let why = match contents {
            _ if self.erase == Some(word) => return Ok(None),
            Contents::Nothing | Contents::Foreign => {
                "data that is not a mneme pool: give another device, or".into()
            }
            Contents::Unreadable(_, why) => format!("a pool, but {why}: {stop}"),
            Contents::Pool(found) => {
                let name = &found.owner.name;
                let cluster = found.owner.cluster;
                if cluster != owner.cluster {
                    let id = cluster.0;
                    format!("the pool of node '{name}' of another cluster ({id:016x}): {stop}")
                } else if found.owner.directory != owner.directory {
                    format!("the pool of node '{name}', which has another data directory: {stop}")
                } else if found.geometry != self.geometry {
                    let size = size_words(bytes_of(found.geometry.extents));
                    format!("a pool of another size: give size={size}, or")
                } else {
                    return Ok(Some(found.pool));
                }
            }
        };
        Err(format!(
            "the device holds {why} add ,erase={word} to destroy it"
        ))
    }
}

impl OwnedDevice {
    /// Locks the extent table. Fails if another process has claimed the device, so that this one
    /// stops writing to it.
    pub(super) fn table(
        &self,
    ) -> Result<MutexGuard<'_, ExtentTable<MappedDirectory>>, DeviceError> {
        let table = lock(&self.table);
        let mut claim = [0; 8];
        table.directory().read(CLAIM_OFFSET, &mut claim);
        (claim == self.claim)
            .then_some(table)
            .ok_or(DeviceError::Taken)
    }

    pub(crate) fn is_taken(&self) -> bool {
        self.table().is_err()
    }

    /// Bytes of an entry's extents.
    pub(super) fn bytes_of(&self, entry: u32) -> u64 {
        bytes_of(lock(&self.table).record(entry).extents())
    }

    /// The size of an earlier process's regions that are not adopted yet, in bytes.
    pub(crate) fn kept_bytes(&self) -> u64 {
        lock(&self.kept)
            .iter()
            .map(|(entry, _)| self.bytes_of(*entry))
            .sum()
    }

    /// Frees an earlier process's regions that were not adopted, and returns their size in bytes.
    pub(crate) fn discard_kept(&self) -> u64 {
        let discard = |(entry, _)| {
            let bytes = self.bytes_of(entry);
            self.release(entry);
            bytes
        };
        lock(&self.kept).drain(..).map(discard).sum()
    }

    pub(super) fn release(&self, entry: u32) {
        if let Ok(mut table) = self.table() {
            table.release(entry);
        }
    }
}

fn geometry(bytes: u64, device_bytes: u64) -> Result<Geometry, String> {
    if bytes < DEVICE_BYTES_MIN {
        return Err(format!(
            "a pool on a device needs {DEVICE_BYTES_MIN} bytes, not {bytes}"
        ));
    }
    if bytes > device_bytes {
        return Err(format!(
            "{bytes} bytes requested, but the device has {device_bytes}"
        ));
    }
    let below = bytes - bytes % EXTENT_BYTES;
    let above = bytes.next_multiple_of(EXTENT_BYTES);
    if below != above {
        return Err(format!(
            "{bytes} bytes is not a multiple of 2 MiB: it needs {above} ({}), or give size={}",
            size_words(above),
            size_words(below)
        ));
    }
    let extents = u32::try_from(bytes / EXTENT_BYTES);
    let extents = extents.map_err(|_| "a pool must be smaller than 8192 TiB: give size=SIZE")?;
    Ok(Geometry { extents })
}
