//! The file system interface of the log. Tests substitute an implementation that can fail at any
//! call and loses unsynced writes.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use mneme_host::disk;
use mneme_host::sort::SharedSort;
use rustix::fs::{Advice, fadvise};

use super::LogError;
use crate::limits::DISK_RESERVE_BYTES;

pub(super) type Result<T, E = LogError> = std::result::Result<T, E>;

/// One folder without subfolders. Changes of names are durable after [`Disk::sync`].
pub(super) trait Disk: Debug + Send + Sync {
    fn path(&self) -> &Path;
    /// Names and lengths of all files, in the order of their names.
    fn list(&self) -> Result<Vec<(String, u64)>>;
    /// Creates an empty file, replacing any file of that name.
    fn create(&self, name: &str) -> Result<Box<dyn DiskFile>>;
    fn open(&self, name: &str) -> Result<Option<Box<dyn DiskFile>>>;
    fn rename(&self, from: &str, to: &str) -> Result<()>;
    /// Removes a file, if it is there.
    fn remove(&self, name: &str) -> Result<()>;
    fn sync(&self) -> Result<()>;
    fn free_bytes(&self) -> Result<u64>;

    /// Opens a file that must be there.
    fn expect(&self, name: &str) -> Result<Box<dyn DiskFile>> {
        let missing = || LogError::damaged(&self.path().join(name), 0, "the file is missing");
        self.open(name)?.ok_or_else(missing)
    }

    /// Checks that a new file of `bytes` leaves `DISK_RESERVE_BYTES` free.
    fn check_room(&self, bytes: u64) -> Result<()> {
        let asked = bytes + DISK_RESERVE_BYTES;
        let free = self.free_bytes()?;
        if asked <= free {
            return Ok(());
        }
        let path = self.path().to_owned();
        Err(LogError::Full { path, asked, free })
    }
}

/// An open file. Its contents and length are durable after [`DiskFile::sync`].
pub(super) trait DiskFile: Debug + Send {
    fn path(&self) -> &Path;
    fn bytes(&self) -> Result<u64>;
    /// Fills all of `into`.
    fn read(&self, offset: u64, into: &mut [u8]) -> Result<()>;
    /// Writes all parts, one behind the other.
    fn write(&self, offset: u64, parts: &[&[u8]]) -> Result<()>;
    /// Sets the file's length to `bytes` and allocates its disk space.
    fn allocate(&self, bytes: u64) -> Result<()>;
    fn sync(&self) -> Result<()>;
    /// Advises the kernel to drop the file's synced pages from the page cache.
    fn evict(&self) {}
}

/// A folder of the file system.
#[derive(Debug)]
pub(super) struct Folder {
    path: PathBuf,
    /// Kept open, so that a process without a free descriptor can still sync it.
    handle: File,
    is_writable: bool,
}

#[derive(Debug)]
struct OpenFile {
    path: PathBuf,
    file: File,
}

fn at<T>(path: &Path, done: Result<T, impl Into<io::Error>>) -> Result<T> {
    done.map_err(|error| LogError::file(path, error.into()))
}

impl Folder {
    pub(super) fn at(path: PathBuf) -> Result<Self> {
        let handle = at(&path, File::open(&path))?;
        Ok(Self {
            path,
            handle,
            is_writable: true,
        })
    }

    /// A folder whose files are opened for reading only.
    pub(super) fn read_only(path: PathBuf) -> Result<Self> {
        Ok(Self {
            is_writable: false,
            ..Self::at(path)?
        })
    }

    fn file(&self, name: &str, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let path = self.path.join(name);
        let mut options = File::options();
        options.read(true).write(self.is_writable).mode(0o600);
        let file = options.create(create).truncate(create).open(&path)?;
        Ok(Box::new(OpenFile { path, file }))
    }
}

impl Disk for Folder {
    fn path(&self) -> &Path {
        &self.path
    }

    fn list(&self) -> Result<Vec<(String, u64)>> {
        let file = |entry: io::Result<fs::DirEntry>| {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            Ok((name, entry.metadata()?.len()))
        };
        let files = fs::read_dir(&self.path).and_then(|entries| entries.map(file).collect());
        let mut files: Vec<_> = at(&self.path, files)?;
        files.shared_sort();
        Ok(files)
    }

    fn create(&self, name: &str) -> Result<Box<dyn DiskFile>> {
        at(&self.path.join(name), self.file(name, true))
    }

    fn open(&self, name: &str) -> Result<Option<Box<dyn DiskFile>>> {
        match self.file(name, false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => at(&self.path.join(name), opened).map(Some),
        }
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let to = self.path.join(to);
        at(&to, fs::rename(self.path.join(from), &to))
    }

    fn remove(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => at(&path, removed),
        }
    }

    fn sync(&self) -> Result<()> {
        at(&self.path, disk::sync_all(&self.handle))
    }

    fn free_bytes(&self) -> Result<u64> {
        at(&self.path, disk::free_bytes(&self.path))
    }
}

impl DiskFile for OpenFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn bytes(&self) -> Result<u64> {
        Ok(at(&self.path, self.file.metadata())?.len())
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        at(&self.path, self.file.read_exact_at(into, offset))
    }

    fn write(&self, offset: u64, parts: &[&[u8]]) -> Result<()> {
        at(&self.path, disk::write_at(&self.file, offset, parts))
    }

    fn allocate(&self, bytes: u64) -> Result<()> {
        if at(&self.path, disk::allocate(&self.file, 0, bytes))? {
            Ok(())
        } else {
            at(&self.path, self.file.set_len(bytes))
        }
    }

    fn sync(&self) -> Result<()> {
        at(&self.path, disk::sync_data(&self.file))
    }

    fn evict(&self) {
        // This is only advice, so a file system may reject it.
        let _ = fadvise(&self.file, 0, None, Advice::DontNeed);
    }
}
