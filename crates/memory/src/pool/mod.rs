//! Pools: accounting of the memory that a node was given. The memory itself belongs to regions.
//!
//! The limit is a limit on real memory: every byte is counted before it is populated, and what
//! would go over is refused before anything has changed (I-12).

pub(crate) mod charge;
pub(crate) mod folder;
pub(crate) mod huge;
mod machine;
pub mod region;
pub(crate) mod span;
pub mod trial;

use std::fmt::Debug;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use mneme_host::sync::lock;
use mneme_proto::ids::{ClusterId, PoolId};

use crate::device::{Device, DeviceError, OwnedDevice, Owner, Shortage};
use crate::layout::plan;
use crate::limits::{EXTENT_BYTES, RUNS_MAX};
use crate::pool::folder::{Damaged, Folder};
use crate::pool::machine::check_machine;
pub use crate::pool::machine::machine_bytes;
use crate::pool::region::Region;
use crate::spec::PoolSpec;
use crate::system::sysfs::Sysfs;

/// Memory that a node was given, shared by all its regions.
#[derive(Debug)]
pub struct Pool {
    spec: PoolSpec,
    limit_bytes: u64,
    can_be_pinned: bool,
    /// The size of the system's ordinary pages. Some ARM hosts have 16 or 64 KiB.
    small_page_bytes: u64,
    used_bytes: AtomicU64,
    /// The pool's regions, for `usage`. Dead entries are removed when a region is registered.
    regions: Mutex<Vec<Weak<Region>>>,
    /// The folder of a `file:` pool.
    folder: Option<Folder>,
    /// The device of a `dax:` pool, and its claimed form once `claim` has succeeded.
    device: Option<(Device, OnceLock<Arc<OwnedDevice>>)>,
    /// Whether sealed regions stay in the folder or on the device when they are dropped.
    left: AtomicBool,
    damaged_regions: AtomicU32,
    /// Free memory that is in use elsewhere, and the value that frees it when it is dropped.
    loan: Mutex<Option<(u64, Box<dyn Debug + Send>)>>,
}

/// The memory usage of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolUsage {
    /// The most that all regions together may take.
    pub limit_bytes: u64,
    /// The bytes that the regions have taken.
    pub used_bytes: u64,
    /// The resident size that the system reports. It is `used_bytes` less the memory that growing
    /// slabs have taken but not populated yet, at most 2 MiB each.
    pub resident_bytes: u64,
    /// Regions of an earlier process that were damaged, and are not served.
    pub damaged_regions: u32,
}

impl PoolUsage {
    /// The bytes that can still be taken.
    #[must_use]
    pub const fn free_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.used_bytes)
    }
}

/// Why a pool could not be opened or could not provide memory.
#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// The allocation would exceed the pool's limit. Nothing has changed.
    #[error(
        "pool is full: {asked} more bytes asked, {used} of {limit} in use; \
         raise the pool's size, or drop, reset or empty a table"
    )]
    Full {
        /// Bytes asked for.
        asked: u64,
        /// Bytes in use.
        used: u64,
        /// The pool's limit, in bytes.
        limit: u64,
    },
    /// The file system of the pool's folder is full, though the pool's limit is not reached.
    #[error(
        "{} has no room for {asked} more bytes, {free} are free: free some space there",
        folder.display()
    )]
    NoRoom {
        /// The pool's folder.
        folder: PathBuf,
        /// Bytes asked for.
        asked: u64,
        /// Bytes free on the file system.
        free: u64,
        /// Bytes of the file system.
        limit: u64,
    },
    /// The machine does not have what the pool was configured to give.
    #[error("pool '{spec}': {why}")]
    Unfit {
        /// The pool as configured.
        spec: String,
        /// What is missing, and the remedy.
        why: String,
    },
    /// A slab or an index would exceed what its layout can address.
    #[error("{what} of {asked} is over the limit of {limit}")]
    TooLarge {
        /// The quantity that is limited.
        what: &'static str,
        /// The requested amount.
        asked: u64,
        /// The largest possible amount.
        limit: u64,
    },
    /// A system call failed.
    #[error("{call}: {source}")]
    System {
        /// The call and its object.
        call: String,
        /// The operating system's error.
        source: io::Error,
    },
}

impl PoolError {
    pub(crate) fn system(call: impl Into<String>, source: impl Into<io::Error>) -> Self {
        Self::System {
            call: call.into(),
            source: source.into(),
        }
    }

    pub(crate) const fn too_large(what: &'static str, asked: u64, limit: u64) -> Self {
        Self::TooLarge { what, asked, limit }
    }
}

impl Pool {
    /// Opens a pool. Takes no memory yet, but refuses what the machine cannot give.
    ///
    /// # Errors
    /// [`PoolError::Unfit`]: larger than the machine's memory, no such NUMA node, fewer huge
    /// pages than the size needs; a folder or device that cannot be used or has no room.
    pub fn open(spec: PoolSpec) -> Result<Arc<Self>, PoolError> {
        let unfit = |why: String| PoolError::Unfit {
            spec: spec.to_string(),
            why,
        };
        let bytes = spec.limit_bytes;
        let folder = spec.folder.as_ref().map(|root| Folder::open(root, bytes));
        let folder = folder.transpose().map_err(unfit)?;
        let device = spec.device.as_ref().map(|spec| Device::open(spec, bytes));
        let device = device.transpose().map_err(unfit)?;
        let is_on_disk = folder.as_ref().is_some_and(|folder| !folder.in_memory);
        if device.is_none() && !is_on_disk {
            check_machine(&spec, &Sysfs::default()).map_err(unfit)?;
        }
        // Pinning moves pages out of a movable zone. Only on a NUMA node with processors can they
        // be expected to stay on that node, in another zone.
        let node = spec.numa.and_then(|node| Sysfs::default().numa_node(node));
        let would_move = node.is_some_and(|node| !node.has_cpus && node.movable_percent > Some(0));
        Ok(Arc::new(Self {
            // SAFETY: `sysconf` only reads a setting.
            small_page_bytes: unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64,
            can_be_pinned: !would_move
                && !is_on_disk
                && device.as_ref().is_none_or(Device::in_memory),
            limit_bytes: device.as_ref().map_or(bytes, Device::data_bytes),
            device: device.map(|device| (device, OnceLock::new())),
            spec,
            used_bytes: AtomicU64::new(folder.as_ref().map_or(0, Folder::kept_bytes)),
            regions: Mutex::default(),
            loan: Mutex::default(),
            damaged_regions: AtomicU32::new(folder.as_ref().map_or(0, |f| f.damaged.len() as u32)),
            folder,
            left: AtomicBool::new(false),
        }))
    }

    /// The pool as configured.
    #[must_use]
    pub const fn spec(&self) -> &PoolSpec {
        &self.spec
    }

    /// Returns the pool's memory usage. It asks the system for the resident bytes.
    #[must_use]
    pub fn usage(&self) -> PoolUsage {
        let regions = lock(&self.regions);
        let resident = |region: &Weak<Region>| region.upgrade()?.resident_bytes().ok();
        PoolUsage {
            limit_bytes: self.limit_bytes,
            used_bytes: self.used_bytes(),
            resident_bytes: regions.iter().filter_map(resident).sum(),
            damaged_regions: self.damaged_regions(),
        }
    }

    /// Bytes that its regions may take together.
    #[must_use]
    pub const fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    /// Bytes that can still be taken.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.used_bytes())
    }

    /// The NUMA node of its memory, where that is known.
    #[must_use]
    pub fn numa(&self) -> Option<u32> {
        self.spec.numa.or_else(|| self.device.as_ref()?.0.numa())
    }

    /// Whether the pool's pages may be pinned long-term, as RDMA does. Pages of a file on a disk
    /// must not be, and pages of a movable zone would leave their NUMA node permanently.
    #[must_use]
    pub const fn can_be_pinned(&self) -> bool {
        self.can_be_pinned
    }

    /// Bytes that its regions have taken.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Rounds `bytes` up to the size that this pool allocates, as [`plan::rounded`] does. Huge
    /// pages and devices always use whole extents.
    #[must_use]
    pub const fn rounded(&self, bytes: u64) -> u64 {
        plan::rounded(bytes).next_multiple_of(self.page_bytes())
    }

    /// Prepares for shutdown: from now on, dropping a sealed region leaves its data in the folder
    /// or on the device, for the node's next process to adopt.
    pub fn leave(&self) {
        self.left.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_left(&self) -> bool {
        self.left.load(Ordering::Relaxed)
    }

    /// Regions of an earlier process that were damaged, and removed at start.
    #[must_use]
    pub fn damaged(&self) -> Vec<Damaged> {
        let Some((device, spec)) = self.device().zip(self.spec.device.as_ref()) else {
            return self.folder().map_or_else(Vec::new, |f| f.damaged.clone());
        };
        let damaged = |why: &String| Damaged {
            path: spec.path.clone(),
            why: why.clone(),
        };
        device.damaged.iter().map(damaged).collect()
    }

    /// The number of damaged regions of an earlier process, including those that failed a later
    /// verification.
    #[must_use]
    pub fn damaged_regions(&self) -> u32 {
        self.damaged_regions.load(Ordering::Relaxed)
    }

    pub(crate) fn count_damaged(&self) {
        self.damaged_regions.fetch_add(1, Ordering::Relaxed);
    }

    /// Checks that the folder holds no sealed rows of another cluster, which would be removed.
    ///
    /// # Errors
    /// [`PoolError::Unfit`] if it holds such rows.
    pub fn check_cluster(&self, cluster: ClusterId) -> Result<(), PoolError> {
        let Some(found) = self.folder().and_then(|folder| folder.other(cluster)) else {
            return Ok(());
        };
        Err(self.unfit(format!(
            "it holds rows of cluster {found}, the catalogue is of cluster {cluster}: give \
             another folder"
        )))
    }

    /// Removes the regions of an earlier process that [`crate::SealedShard::adopt`] has not taken
    /// over, and returns their bytes to the pool.
    pub fn discard_kept(&self) {
        let bytes = self.folder().map_or(0, Folder::discard_kept)
            + self.device().map_or(0, |device| device.discard_kept());
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Makes the `Reservation` for an adopted region, whose bytes are already counted as used.
    pub(crate) fn counted(self: &Arc<Self>, bytes: u64) -> Reservation {
        Reservation {
            pool: Arc::clone(self),
            bytes,
        }
    }

    pub(crate) const fn folder(&self) -> Option<&Folder> {
        self.folder.as_ref()
    }

    /// The page size that mappings and offsets are aligned to.
    #[must_use]
    pub const fn page_bytes(&self) -> u64 {
        if self.spec.huge || self.device.is_some() {
            EXTENT_BYTES
        } else {
            self.small_page_bytes
        }
    }

    /// Reserves `asked` bytes of the pool's limit. If they do not fit, nothing changes (I-12).
    pub(crate) fn take(self: &Arc<Self>, asked: u64) -> Result<Reservation, PoolError> {
        let limit = self.limit_bytes;
        let more = |used: u64| used.checked_add(asked).filter(|sum| *sum <= limit);
        self.used_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .map_err(|used| PoolError::Full { asked, used, limit })?;
        lock(&self.loan).take_if(|(bytes, _)| *bytes > self.free_bytes());
        Ok(self.counted(asked))
    }

    /// Whether the pool's free bytes are ordinary memory, which could serve another purpose.
    #[must_use]
    pub const fn is_ordinary(&self) -> bool {
        self.spec.folder.is_none() && self.spec.device.is_none() && !self.spec.huge
    }

    /// Lends half of the free bytes, up to `most`, to `borrow`, unless the current loan is at least
    /// half that size. Lent bytes still count as free: the result of `borrow` is dropped before
    /// they are allocated to anything else.
    pub fn lend<T: Debug + Send + 'static>(&self, most: u64, borrow: impl FnOnce(u64) -> T) {
        let mut loan = lock(&self.loan);
        let bytes = most.min(self.free_bytes() / 2);
        if bytes > 2 * loan.as_ref().map_or(0, |(lent, _)| *lent) {
            *loan = None;
            *loan = Some((bytes, Box::new(borrow(bytes))));
        }
    }

    pub(crate) fn register(&self, region: &Arc<Region>) {
        let mut regions = lock(&self.regions);
        regions.retain(|r| r.strong_count() > 0);
        regions.push(Arc::downgrade(region));
    }
}

/// Pools on a device.
impl Pool {
    /// Claims the device for `owner`. Call this before creating a region. An empty device is
    /// formatted. If `owner` owns it already, sealed regions are kept and all others are freed.
    ///
    /// # Errors
    /// [`PoolError::Unfit`] if the device holds other data. Nothing was written then.
    pub fn claim(&self, owner: &Owner) -> Result<(), PoolError> {
        if let Some((device, owned)) = &self.device
            && owned.get().is_none()
        {
            let claimed = device.claim(owner).map_err(|why| self.unfit(why))?;
            self.used_bytes
                .fetch_add(claimed.kept_bytes(), Ordering::Relaxed);
            claimed.damaged.iter().for_each(|_| self.count_damaged());
            owned.get_or_init(|| claimed);
        }
        Ok(())
    }

    /// Checks that no other host has claimed the device since.
    ///
    /// # Errors
    /// [`PoolError::Unfit`] if one has. The pool's rows are lost, and the node must stop.
    pub fn check_claim(&self) -> Result<(), PoolError> {
        match self.device() {
            Some(device) if device.is_taken() => Err(self.refusal(DeviceError::Taken)),
            _ => Ok(()),
        }
    }

    /// The pool id in the device's superblock; `None` without a claimed device.
    #[must_use]
    pub fn id(&self) -> Option<PoolId> {
        self.device().map(|device| device.id)
    }

    pub(crate) fn device(&self) -> Option<&Arc<OwnedDevice>> {
        self.device.as_ref()?.1.get()
    }

    pub(crate) fn refusal(&self, error: DeviceError) -> PoolError {
        let bytes = |extents| u64::from(extents) * EXTENT_BYTES;
        match error {
            DeviceError::Shortage(Shortage::Extents { asked, free }) => PoolError::Full {
                asked: bytes(asked),
                used: self.limit_bytes - bytes(free),
                limit: self.limit_bytes,
            },
            DeviceError::Shortage(Shortage::Entries(entries)) => {
                let limit = u64::from(entries);
                PoolError::too_large("regions on one device", limit + 1, limit)
            }
            DeviceError::Shortage(Shortage::Runs(runs)) => {
                let what = "runs of one shard on a fragmented device";
                PoolError::too_large(what, runs as u64, RUNS_MAX as u64)
            }
            DeviceError::Taken => {
                self.unfit("another node has taken the device: each needs its own")
            }
            DeviceError::Mapping(error) => {
                PoolError::system(format!("mapping {}", self.spec), error)
            }
        }
    }

    pub(crate) fn unfit(&self, why: impl Into<String>) -> PoolError {
        PoolError::Unfit {
            spec: self.spec.to_string(),
            why: why.into(),
        }
    }
}

/// Bytes counted against a pool; gives them back when dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    pool: Arc<Pool>,
    bytes: u64,
}

impl Reservation {
    /// Splits `bytes` off into a separate `Reservation`.
    ///
    /// # Panics
    /// If `bytes` is more than `self` holds.
    pub(crate) fn split(&mut self, bytes: u64) -> Self {
        assert!(bytes <= self.bytes, "splitting more than was taken");
        self.bytes -= bytes;
        self.pool.counted(bytes)
    }

    /// Merges another `Reservation` of the same pool into this one.
    pub(crate) fn join(&mut self, mut other: Self) {
        debug_assert!(Arc::ptr_eq(&self.pool, &other.pool));
        self.bytes += std::mem::take(&mut other.bytes);
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool
            .used_bytes
            .fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// I-12: what goes over the limit is refused with the three numbers, and changes nothing.
    #[test]
    fn a_refused_allocation_leaves_the_pool_unchanged() {
        let pool = Pool::open(PoolSpec::dram(4 << 20)).unwrap();
        let mut first = pool.take(3 << 20).unwrap();
        let error = pool.take((1 << 20) + 1).unwrap_err();
        assert!(
            matches!(
                error,
                PoolError::Full {
                    asked: 1_048_577,
                    used: 3_145_728,
                    limit: 4_194_304
                }
            ),
            "{error}"
        );
        assert_eq!(pool.used_bytes(), 3 << 20);
        assert!(pool.take(u64::MAX).is_err());
        let part = first.split(1 << 20);
        drop(part);
        assert_eq!(pool.used_bytes(), 2 << 20);
        first.join(pool.take(2 << 20).unwrap());
        assert_eq!(first.bytes(), 4 << 20);
        assert_eq!(pool.usage().free_bytes(), 0);
        drop(first);
        assert_eq!(pool.used_bytes(), 0);
    }

    #[test]
    fn rounds_to_pieces_then_extents() {
        let pool = Pool::open(PoolSpec::dram(4 << 20)).unwrap();
        assert_eq!(pool.rounded(1), pool.page_bytes());
        assert_eq!(pool.rounded(2 << 20), 2 << 20);
        assert_eq!(pool.rounded((16 << 20) + 1), 18 << 20);
    }

    #[test]
    fn refuses_what_the_machine_lacks() {
        for (text, part) in [
            ("dram:1000TiB", "the machine has"),
            ("dram:8MiB,numa=4095", "no NUMA node 4095"),
            ("dram:8MiB,huge=2M", "vm.nr_hugepages to 4 or more"),
        ] {
            match Pool::open(text.parse().unwrap()) {
                Err(error) => assert!(error.to_string().contains(part), "{error}"),
                // A machine may have huge pages to spare.
                Ok(_) => assert!(text.contains("huge"), "{text}"),
            }
        }
    }
}
