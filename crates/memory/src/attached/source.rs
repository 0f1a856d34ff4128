//! The backing store of an attached region: its own file, or extents of a device.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::{AttachError, system};
use crate::device::SharedEntry;
use crate::layout::header::{HeaderError, RegionHeader};
use crate::limits::{ATTACHED_TRIES, HEADER_PAGE_BYTES, READ_SPINS_MAX};
use crate::system::mapping::{Access, Mapping};

/// The memory of a region, addressed by offsets into the region.
#[derive(Debug)]
pub(super) enum Source {
    File(File),
    Device(SharedEntry),
}

impl Source {
    /// Reads the header page. The owner rewrites the page when the region grows, so a CRC mismatch
    /// is retried.
    pub(super) fn header(&self) -> Result<RegionHeader, AttachError> {
        let mut page = [0; HEADER_PAGE_BYTES as usize];
        let mut tries = 0;
        loop {
            match self {
                Self::File(file) => file
                    .read_exact_at(&mut page, 0)
                    .map_err(system("reading"))?,
                Self::Device(entry) => entry.read_page(&mut page),
            }
            match RegionHeader::decode(&page) {
                Err(HeaderError::Crc { .. }) if tries < ATTACHED_TRIES * READ_SPINS_MAX => {
                    tries += 1
                }
                header => return Ok(header?),
            }
        }
    }

    /// The length of the region in bytes.
    pub(super) fn length(&self) -> io::Result<u64> {
        match self {
            Self::File(file) => Ok(file.metadata()?.len()),
            Self::Device(entry) => entry.length(),
        }
    }

    /// Reserves addresses for a part of the region. [`Source::back`] makes them readable.
    pub(super) fn window(&self, offset: u64, bytes: u64) -> io::Result<Mapping> {
        match self {
            Self::File(file) => Mapping::of_file(file, offset, bytes, Access::Read),
            Self::Device(_) => Mapping::window(bytes),
        }
    }

    /// Maps the region's bytes `range` into `window`, which begins at the region's byte `origin`.
    pub(super) fn back(&self, window: &Mapping, origin: u64, range: &Range<u64>) -> io::Result<()> {
        match self {
            Self::File(_) => Ok(()),
            Self::Device(entry) => entry.map(window, origin, range),
        }
    }
}
