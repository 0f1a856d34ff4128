//! The folder of a `file:` pool. Each region is one file, so that sealed rows outlive the node's
//! process.
//!
//! A region's file has the same layout as a memfd region, with the header page first. The file
//! keeps its original name when it is adopted, so only the header identifies it. Opening the folder
//! removes every region that is not sealed and complete. Other files are left alone.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::ids::ClusterId;
use rustix::fs::{FallocateFlags, StatVfs, fallocate, fstatfs, fstatvfs, statvfs};

use crate::layout::header::{RegionHeader, RegionState};
use crate::layout::plan;
use crate::limits::HEADER_PAGE_BYTES;
use crate::pool::PoolError;

/// The suffix of the regions' file names.
const SUFFIX: &str = ".mneme-region";

/// An open, locked folder.
#[derive(Debug)]
pub(crate) struct Folder {
    root: Arc<Path>,
    /// Locked as long as the pool is used.
    lock: File,
    /// Whether the folder is on tmpfs rather than on a disk.
    pub(super) in_memory: bool,
    kept: Mutex<Vec<KeptRegion>>,
    /// The damaged regions that were found when the folder was opened.
    pub(super) damaged: Vec<Damaged>,
}

/// A region's file.
#[derive(Debug)]
pub(crate) struct RegionFile {
    folder: Arc<Path>,
    path: PathBuf,
    /// Whether the folder is on tmpfs rather than on a disk.
    pub(crate) in_memory: bool,
}

/// A sealed region that an earlier process left.
#[derive(Debug)]
pub(crate) struct KeptRegion {
    pub(crate) file: File,
    pub(crate) named: RegionFile,
    pub(crate) header: RegionHeader,
    /// Length of the file.
    pub(crate) length: u64,
}

/// A region of an earlier process that is damaged and cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damaged {
    /// The region's file, which has been removed, or its device.
    pub path: PathBuf,
    /// What is wrong with it.
    pub why: String,
}

impl Folder {
    /// Opens and locks a folder, and creates it if necessary.
    ///
    /// # Errors
    /// A message, with a remedy, that says why the folder cannot be a pool of `limit_bytes`.
    pub(crate) fn open(root: &Path, limit_bytes: u64) -> Result<Self, String> {
        let refused = |e: io::Error| format!("cannot use {}: {e}", root.display());
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(root)
            .map_err(refused)?;
        let lock = open_file(&root.join("lock"), false).map_err(refused)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err("another node uses the folder: stop it, or give another folder".into());
            }
            Err(TryLockError::Error(e)) => return Err(refused(e)),
        }
        let kind = fstatfs(&lock).map_err(|e| refused(e.into()))?.f_type;
        if kind == libc::HUGETLBFS_MAGIC {
            return Err("hugetlbfs is not supported: use dram:SIZE,huge=2M for huge pages".into());
        }
        check_holes(&lock).map_err(|error| {
            format!("fallocate failed: {error}: give another file system, or a dram: pool")
        })?;
        let mut folder = Self {
            root: root.into(),
            lock,
            in_memory: kind == libc::TMPFS_MAGIC,
            kept: Mutex::default(),
            damaged: Vec::new(),
        };
        folder.scan().map_err(refused)?;
        folder.check_room(limit_bytes)?;
        Ok(folder)
    }

    /// Makes a region's file.
    pub(crate) fn create(&self, name: &str) -> Result<(File, RegionFile), PoolError> {
        let name: String = name
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
            .collect();
        let named = self.named(self.root.join(name + SUFFIX));
        let file = open_file(&named.path, true)
            .map_err(|e| PoolError::system(format!("creating {}", named.path.display()), e))?;
        Ok((file, named))
    }

    fn named(&self, path: PathBuf) -> RegionFile {
        RegionFile {
            folder: Arc::clone(&self.root),
            path,
            in_memory: self.in_memory,
        }
    }

    /// Scans the regions that an earlier process left: keeps sealed ones and removes all others.
    fn scan(&mut self) -> io::Result<()> {
        for entry in fs::read_dir(&self.root)? {
            let path = entry?.path();
            if !path.to_string_lossy().ends_with(SUFFIX) {
                continue;
            }
            let file = open_file(&path, false)?;
            let length = file.metadata()?.len();
            let named = self.named(path);
            match read_sealed_header(&file) {
                Ok(Some(header)) => lock(&self.kept).push(KeptRegion {
                    file,
                    named,
                    header,
                    length,
                }),
                other => {
                    if let Err(why) = other {
                        let path = named.path.clone();
                        self.damaged.push(Damaged { path, why });
                    }
                    named.discard(&file);
                }
            }
        }
        Ok(())
    }

    /// Checks that the file system can hold the pool's limit, which includes the kept regions.
    fn check_room(&self, limit: u64) -> Result<(), String> {
        let (free, total) = free_and_total(fstatvfs(&self.lock).map_err(|e| e.to_string())?);
        if limit > total {
            return Err(format!(
                "{limit} bytes requested, but its file system has {total}"
            ));
        }
        let kept = self.kept_bytes();
        if kept > limit {
            return Err(format!(
                "the folder already holds {kept} bytes of sealed rows: give at least that size"
            ));
        }
        if kept + free < limit {
            return Err(format!(
                "its file system has only {free} bytes free, plus {kept} that the pool holds: \
                 free some space, or give a smaller size"
            ));
        }
        Ok(())
    }

    /// The size of an earlier process's regions that are not adopted yet, in bytes.
    pub(crate) fn kept_bytes(&self) -> u64 {
        lock(&self.kept).iter().map(KeptRegion::bytes).sum()
    }

    /// Takes the first kept region whose header satisfies `wanted`.
    pub(crate) fn claim(&self, wanted: impl Fn(&RegionHeader) -> bool) -> Option<KeptRegion> {
        let mut kept = lock(&self.kept);
        let at = kept.iter().position(|kept| wanted(&kept.header))?;
        Some(kept.swap_remove(at))
    }

    /// Removes an earlier process's regions that were not adopted, and returns their size in bytes.
    pub(crate) fn discard_kept(&self) -> u64 {
        let kept = std::mem::take(&mut *lock(&self.kept));
        let discard = |kept: KeptRegion| {
            kept.named.discard(&kept.file);
            kept.bytes()
        };
        kept.into_iter().map(discard).sum()
    }

    /// Returns a cluster other than `cluster` that owns a kept region, if there is one.
    pub(crate) fn other(&self, cluster: ClusterId) -> Option<ClusterId> {
        let kept = lock(&self.kept);
        let mut clusters = kept.iter().map(|kept| kept.header.cluster);
        clusters.find(|found| *found != cluster)
    }
}

/// The bytes of a file system that this user may still take, and its size.
const fn free_and_total(system: StatVfs) -> (u64, u64) {
    let block = system.f_frsize;
    (system.f_bavail * block, system.f_blocks * block)
}

fn open_file(path: &Path, new: bool) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.create_new(new).mode(0o600).open(path)
}

/// Checks that the file system can preallocate, and can punch the holes that free a region.
fn check_holes(file: &File) -> io::Result<()> {
    fallocate(file, FallocateFlags::KEEP_SIZE, 0, HEADER_PAGE_BYTES)?;
    punch(file, 0, HEADER_PAGE_BYTES)
}

/// Gives a range of a file back to the system; its readers then read zeros.
pub(super) fn punch(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(file, flags, offset, bytes)?)
}

/// The header of a file that holds a complete sealed region; `None` for any other state, and for a
/// file that was just made.
fn read_sealed_header(file: &File) -> Result<Option<RegionHeader>, String> {
    let mut page = [0; HEADER_PAGE_BYTES as usize];
    let metadata = file.metadata().map_err(|e| e.to_string())?;
    if metadata.len() < HEADER_PAGE_BYTES {
        return Ok(None);
    }
    file.read_exact_at(&mut page, 0)
        .map_err(|e| e.to_string())?;
    if page.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let header = RegionHeader::decode(&page).map_err(|e| e.to_string())?;
    if header.state != RegionState::Sealed || header.digest == 0 {
        return Ok(None);
    }
    let wanted = kept_bytes(&header, metadata.len());
    let found = metadata.blocks() * 512;
    if found < wanted {
        return Err(format!("only {found} of its {wanted} bytes are allocated"));
    }
    Ok(Some(header))
}

/// Returns the bytes that a sealed region counts against its pool: the size that `header` implies,
/// or the file's `length` if that is larger, because earlier releases rounded sizes up further.
fn kept_bytes(header: &RegionHeader, length: u64) -> u64 {
    let slab = plan::slab_bytes(header.slots, header.stride_bytes);
    slab.saturating_add(header.index_bytes).max(length)
}

impl KeptRegion {
    /// The size of the region in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        kept_bytes(&self.header, self.length)
    }
}

impl RegionFile {
    /// Unlinks the file. If that fails, the next process removes it.
    pub(crate) fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }

    /// Removes a region that nobody has mapped for writing. The header is zeroed first, so that a
    /// reader that still maps the region sees it as dead before its rows disappear (I-6).
    fn discard(&self, file: &File) {
        let _ = file.write_all_at(&[0; HEADER_PAGE_BYTES as usize], 0);
        self.remove();
        if let Ok(metadata) = file.metadata()
            && metadata.len() > 0
        {
            // If this fails, closing the file frees the space, unless a reader keeps it open.
            let _ = punch(file, 0, metadata.len());
        }
    }

    /// The error of a write that found the file system full.
    pub(crate) fn no_room(&self, asked: u64) -> PoolError {
        let (free, limit) = statvfs(&*self.folder).map_or((0, 0), free_and_total);
        PoolError::NoRoom {
            folder: self.folder.to_path_buf(),
            asked,
            free,
            limit,
        }
    }
}
