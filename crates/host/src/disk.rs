//! The file operations that a simulation intercepts to model power cuts and full disks.
//!
//! Files are opened, read, appended to, renamed and removed with `std::fs`. None of that is durable
//! before a sync, so a simulated disk needs to see only the syncs and the writes in place. It also
//! sees the reads that pulls wait for.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::{Errno, retry_on_intr};

/// Makes a file's contents and metadata durable, or the names in a folder.
///
/// # Errors
/// The operating system's error. The file's contents on disk are then unknown.
#[inline]
pub fn sync_all(file: &File) -> io::Result<()> {
    if_simulated!(|host| host.sync(file));
    file.sync_all()
}

/// Makes a file's contents and length durable.
///
/// # Errors
/// As [`sync_all`].
#[inline]
pub fn sync_data(file: &File) -> io::Result<()> {
    if_simulated!(|host| host.sync(file));
    file.sync_data()
}

/// Makes the names in a folder durable.
///
/// # Errors
/// The folder cannot be opened or synced.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    sync_all(&File::open(folder)?)
}

/// Writes all `parts` at `offset`, consecutively, overwriting any existing bytes.
///
/// # Errors
/// The operating system's error. Some of the bytes may have been written.
pub fn write_at(file: &File, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
    #[cfg(mneme_simulation)]
    if let Some(host) = crate::simulated::installed() {
        host.will_write(file, offset, parts.iter().map(|part| part.len()).sum());
    }
    let parts = parts.iter().filter(|part| !part.is_empty());
    let mut slices: Vec<_> = parts.map(|part| IoSlice::new(part)).collect();
    let mut left = &mut slices[..];
    while !left.is_empty() {
        let written = match rustix::io::pwritev(file, left, offset) {
            Err(Errno::INTR) => continue,
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            written => written?,
        };
        IoSlice::advance_slices(&mut left, written);
        offset += written as u64;
    }
    Ok(())
}

/// Fills `out` from `offset` on. If `out` is empty, the disk is not asked and nothing can fail.
///
/// # Errors
/// The operating system's error, or `UnexpectedEof`.
pub fn read_at(file: &File, out: &mut [u8], offset: u64) -> io::Result<()> {
    #[cfg(mneme_simulation)]
    if let Some(host) = crate::simulated::installed().filter(|_| !out.is_empty()) {
        host.will_read()?;
    }
    file.read_exact_at(out, offset)
}

/// The free space available to this process on the disk that holds `path`.
///
/// # Errors
/// The file system cannot be queried.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    if_simulated!(|host| Ok(host.free_bytes(path)));
    let disk = rustix::fs::statvfs(path)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Whether this is how an old kernel, a file system or a sandbox refuses a call that it lacks.
#[must_use]
pub const fn is_unsupported(error: Errno) -> bool {
    matches!(
        error,
        Errno::NOSYS | Errno::INVAL | Errno::OPNOTSUPP | Errno::PERM
    )
}

/// Reserves room for a range of a file, and extends the file to its end. Returns false, and does
/// neither, where the system cannot.
pub fn allocate(file: &File, offset: u64, bytes: u64) -> Result<bool, Errno> {
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), offset, bytes)) {
        Err(error) if is_unsupported(error) => Ok(false),
        allocated => allocated.map(|()| true),
    }
}
