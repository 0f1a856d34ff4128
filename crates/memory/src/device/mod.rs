//! Pools on a DAX device. A device has no files and no holes, so its first extents hold a
//! superblock and a directory. For each region, the directory has a header page and a list of runs
//! (ranges of consecutive extents). Header pages are kept apart from rows, so that a row can never
//! be mistaken for a header.
//!
//! ```text
//! format, free <- table        bytes and allocation, without I/O
//! file <- owned <- entry       the node that writes
//! file <- shared               clients that read
//! ```

mod entry;
mod file;
mod format;
mod free;
pub mod fuzz;
mod owned;
mod shared;
mod table;

pub(crate) use entry::Entry;
pub use format::Owner;
pub(crate) use owned::{Device, DeviceError, OwnedDevice};
pub use shared::SharedDevice;
pub(crate) use shared::SharedEntry;
pub(crate) use table::Shortage;

#[cfg(test)]
mod tests;
