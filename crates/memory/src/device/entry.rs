//! One region's memory on a device. An entry behaves like a sparse file: ranges of offsets are
//! allocated, read as zeros at first, and are freed. Ranges are in bytes and cover whole extents.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::control::PoolEntry;

use super::file::{extents_of, map_runs};
use super::format::bytes_of;
use super::owned::{DeviceError, OwnedDevice};
use super::table::Fit;
use crate::layout::header::RegionHeader;
use crate::limits::EXTENT_BYTES;
use crate::system::mapping::{Access, Mapping};

/// An entry of the device's directory. It outlives the process unless it is released.
#[derive(Debug)]
pub(crate) struct Entry {
    device: Arc<OwnedDevice>,
    number: u32,
    /// The entry's extents that are not zeroed yet and still hold an earlier region's data.
    dirty: Mutex<BTreeSet<u32>>,
}

impl Entry {
    pub(crate) fn create(device: &Arc<OwnedDevice>) -> Result<Self, DeviceError> {
        let number = device.table()?.create().map_err(DeviceError::Shortage)?;
        Ok(Self::new(device, number))
    }

    /// Takes over the first sealed region of an earlier process whose header satisfies `wanted`.
    pub(crate) fn adopt(
        device: &Arc<OwnedDevice>,
        wanted: impl Fn(&RegionHeader) -> bool,
    ) -> Option<(Self, RegionHeader)> {
        let mut kept = lock(&device.kept);
        let at = kept.iter().position(|(_, header)| wanted(header))?;
        let (number, header) = kept.swap_remove(at);
        Some((Self::new(device, number), header))
    }

    fn new(device: &Arc<OwnedDevice>, number: u32) -> Self {
        Self {
            device: Arc::clone(device),
            number,
            dirty: Mutex::default(),
        }
    }

    /// The pool id and the entry number, by which readers find the region.
    pub(crate) fn pool_entry(&self) -> PoolEntry {
        PoolEntry {
            pool: self.device.id,
            entry: self.number,
        }
    }

    /// The whole device.
    pub(crate) fn file(&self) -> &File {
        &self.device.file
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.device.bytes_of(self.number)
    }

    /// Allocates the extents of a range that will not grow.
    pub(crate) fn reserve(&self, range: &Range<u64>) -> Result<(), DeviceError> {
        self.grow(range, Fit::Exact)
    }

    fn grow(&self, range: &Range<u64>, fit: Fit) -> Result<(), DeviceError> {
        let new = self
            .device
            .table()?
            .grow(self.number, extents_of(range), fit);
        lock(&self.dirty).extend(new.map_err(DeviceError::Shortage)?);
        Ok(())
    }

    /// Reserves contiguous addresses for a range, and maps the extents that it has so far.
    pub(crate) fn window(&self, range: &Range<u64>) -> Result<Mapping, DeviceError> {
        let window = Mapping::window(range.end - range.start).map_err(DeviceError::Mapping)?;
        self.map(&window, range.start, range)?;
        Ok(window)
    }

    fn map(&self, window: &Mapping, origin: u64, range: &Range<u64>) -> Result<bool, DeviceError> {
        let runs = self.device.table()?.record(self.number).runs.clone();
        map_runs(self.file(), &runs, window, origin, range, Access::Write)
            .map_err(DeviceError::Mapping)
    }

    /// Allocates a range and maps it into `window`, which begins at the region's byte `origin`. New
    /// extents are zeroed: old rows have valid checksums (I-5), and may be another tenant's (I-13).
    pub(crate) fn populate(
        &self,
        window: &Mapping,
        origin: u64,
        range: &Range<u64>,
    ) -> Result<(), DeviceError> {
        self.grow(range, Fit::Doubling)?;
        assert!(
            self.map(window, origin, range)?,
            "it has just got these extents"
        );
        let mut dirty = lock(&self.dirty);
        for extent in extents_of(range).filter(|extent| dirty.remove(extent)) {
            let address = window
                .base()
                .wrapping_add((bytes_of(extent) - origin) as usize);
            // SAFETY: the extent is mapped there and is this region's, which has not used it yet.
            unsafe { address.write_bytes(0, EXTENT_BYTES as usize) };
        }
        Ok(())
    }

    /// Frees a range permanently. Existing mappings of it may then show other regions' rows.
    pub(crate) fn shrink(&self, range: &Range<u64>) {
        if let Ok(mut table) = self.device.table() {
            table.shrink(self.number, extents_of(range));
        }
    }

    /// Writes the region's header page.
    pub(crate) fn publish(&self, header: &RegionHeader) {
        if let Ok(mut table) = self.device.table() {
            table.publish(self.number, header);
        }
    }

    /// Makes data that was flushed from the CPU caches durable, and returns whether that succeeded.
    /// Only a regular file needs this, because it also has a page cache.
    pub(crate) fn sync(&self) -> bool {
        self.device.is_dax || self.file().sync_data().is_ok()
    }

    /// Frees the entry and all its extents.
    pub(crate) fn release(&mut self) {
        self.device.release(self.number);
    }
}
