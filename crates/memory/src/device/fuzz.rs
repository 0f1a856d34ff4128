//! The fuzz target for the parsers of a device's superblock and directory.

use super::format::{Contents, Directory, Geometry, PAGE, entry_offset, record_crc};
use super::table::{ExtentTable, Fit};
use crate::layout::header::RegionHeader;

/// The number of input bytes used for each directory page. The rest of the page is zeros.
pub(super) const PAGE_START_BYTES: usize = 640;

pub(super) const GEOMETRY: Geometry = Geometry { extents: 24 };

impl Directory for Vec<u8> {
    fn read(&self, offset: u64, out: &mut [u8]) {
        out.copy_from_slice(&self[offset as usize..][..out.len()]);
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        self[offset as usize..][..bytes.len()].copy_from_slice(bytes);
    }
}

/// Recovers the directory in `input` twice: unchanged, and with valid checksums on its records.
///
/// # Panics
/// If an extent is lost or allocated twice after the recovery.
pub fn directory(input: &[u8]) {
    let mut image = vec![0; entry_offset(GEOMETRY.entries()) as usize];
    let (pages, _) = image.as_chunks_mut::<PAGE>();
    for (page, start) in pages.iter_mut().zip(input.chunks(PAGE_START_BYTES)) {
        page[..start.len()].copy_from_slice(start);
        let _ = RegionHeader::decode(page);
    }
    Contents::read(&image);
    recover(image.clone());
    for page in image.chunks_mut(PAGE) {
        if let Some(crc) = record_crc(page) {
            page[..4].copy_from_slice(&crc.to_le_bytes());
        }
    }
    recover(image);
}

fn recover(image: Vec<u8>) {
    let (mut table, _) = ExtentTable::recover(image, GEOMETRY);
    let rest = table
        .create()
        .expect("there are more entries than extents for rows");
    let grown = table.grow(rest, 0..table.free_extents(), Fit::Exact);
    grown.expect("what is free can be taken");
    let runs = (0..GEOMETRY.entries()).flat_map(|entry| &table.record(entry).runs);
    let mut extents: Vec<u32> = runs.flat_map(|run| run.on_device()).collect();
    extents.sort_unstable();
    assert!(extents.into_iter().eq(GEOMETRY.data()));
}
