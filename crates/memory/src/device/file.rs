//! A DAX device, or a regular file in its place, and mappings of it. A device can only be mapped,
//! in whole extents; a file is used in the same way, so that both behave alike.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use super::format::{Directory, Run, bytes_of};
use crate::layout::words;
use crate::limits::EXTENT_BYTES;
use crate::system::cache;
use crate::system::mapping::{Access, Mapping};
use crate::system::sysfs::{DaxDevice, Sysfs};

const REMEDY: &str = "`daxctl list` shows the devices, `daxctl reconfigure-device --mode=devdax` \
                      makes one usable, and `truncate -s SIZE` makes a file to stand in for one";

/// An open device.
#[derive(Debug)]
pub(super) struct DeviceFile {
    pub(super) file: File,
    pub(super) bytes: u64,
    /// `None` for a regular file.
    pub(super) dax: Option<DaxDevice>,
}

impl DeviceFile {
    /// Opens a DAX device or a regular file, and rejects anything else. Errors include a remedy.
    pub(super) fn open(path: &Path, access: Access) -> Result<Self, String> {
        let sysfs = Sysfs::default();
        let shown = path.display();
        let about = path.metadata().map_err(|error| {
            // The file may be missing because the device is not in devdax mode.
            let mut devices = sysfs.dax_devices().into_iter();
            let unfit = devices
                .find(|d| d.path() == path)
                .and_then(|d| d.check().err());
            unfit.unwrap_or_else(|| format!("cannot use {shown}: {error}; {REMEDY}"))
        })?;
        let is_device = about.file_type().is_char_device();
        let dax = is_device.then(|| sysfs.dax_device(about.rdev())).flatten();
        match &dax {
            Some(device) => device.check()?,
            None if about.is_file() => {}
            None => {
                return Err(format!(
                    "{shown} is neither a DAX device nor a regular file; {REMEDY}"
                ));
            }
        }
        let file = File::options()
            .read(true)
            .write(access == Access::Write)
            .open(path);
        Ok(Self {
            file: file.map_err(|e| format!("cannot open {shown}: {e}; give this user access"))?,
            bytes: dax.as_ref().map_or(about.len(), |device| device.bytes),
            dax,
        })
    }
}

/// The extents that hold a range of bytes.
pub(super) const fn extents_of(bytes: &Range<u64>) -> Range<u32> {
    (bytes.start / EXTENT_BYTES) as u32..bytes.end.div_ceil(EXTENT_BYTES) as u32
}

/// Maps the parts of a region's `range` that `runs` cover into `window`, which begins at the
/// region's byte `origin`. Returns whether they cover the whole range.
pub(super) fn map_runs(
    file: &File,
    runs: &[Run],
    window: &Mapping,
    origin: u64,
    range: &Range<u64>,
    access: Access,
) -> io::Result<bool> {
    let wanted = extents_of(range);
    let mut mapped = 0;
    for run in runs.iter().filter_map(|run| run.within(&wanted)) {
        let at = bytes_of(run.at) - origin;
        let offset = bytes_of(run.first);
        window.overlay(at, file, offset, bytes_of(run.count), access)?;
        mapped += run.count as usize;
    }
    Ok(mapped == wanted.len())
}

/// A mapped part of a device's directory. Every access flushes the CPU caches, whatever the pool's
/// coherence, because the previous or the next owner may be another host.
#[derive(Debug)]
pub(super) struct MappedDirectory {
    map: Mapping,
    bytes: Range<u64>,
    access: Access,
}

impl MappedDirectory {
    /// Maps the extents that contain `bytes`, which must lie within the device.
    pub(super) fn new(file: &File, bytes: Range<u64>, access: Access) -> io::Result<Self> {
        let extents = extents_of(&bytes);
        let bytes = bytes_of(extents.start)..bytes_of(extents.end);
        let map = Mapping::of_file(file, bytes.start, bytes.end - bytes.start, access)?;
        // A DAX device has only pages as large as its alignment, which is 2 MiB by default.
        if file.metadata()?.file_type().is_char_device() && map.would_fault() {
            return Err(io::Error::other(
                "the kernel gives this process no huge page of the device: start it without \
                 MIMALLOC_ALLOW_THP=0 or PR_SET_THP_DISABLE (see THP_enabled in /proc/PID/status)",
            ));
        }
        Ok(Self { map, bytes, access })
    }

    /// The address of the device's byte `offset`. The `bytes` bytes from there must be mapped.
    pub(super) fn address(&self, offset: u64, bytes: usize) -> *mut u8 {
        let inside = self.bytes.start <= offset && offset + bytes as u64 <= self.bytes.end;
        assert!(
            inside && offset.is_multiple_of(8),
            "whole words of the directory"
        );
        self.map
            .base()
            .wrapping_add((offset - self.bytes.start) as usize)
    }
}

impl Directory for MappedDirectory {
    fn read(&self, offset: u64, out: &mut [u8]) {
        let address = self.address(offset, out.len());
        // SAFETY: `address` has checked that the range is mapped and aligned.
        unsafe {
            cache::flush(address, out.len());
            words::copy_out(address, out);
        }
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        assert_eq!(self.access, Access::Write);
        let address = self.address(offset, bytes.len());
        // SAFETY: as in `read`; the mapping is writable, and a pool has one owner.
        unsafe {
            words::copy_in(address, bytes);
            cache::flush(address, bytes.len());
        }
    }
}
