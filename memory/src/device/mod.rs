//! Pools on a DAX device. A device has no holes and no files, so its first extents hold a
//! superblock and a directory: for each region a header page, and the runs of extents that it has.
//! Header pages never stand among rows, so that no row can pose as one.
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
pub(crate) use table::Lack;

#[cfg(test)]
mod tests;
