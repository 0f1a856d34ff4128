//! Thin wrappers around the kernel and the processor: memory mappings, NUMA placement, cache
//! flushes, and what sysfs says about devices.

pub mod addresses;
pub(crate) mod cache;
pub(crate) mod inherited;
pub(crate) mod mapping;
pub(crate) mod numa;
pub(crate) mod populate;
pub mod sysfs;
pub(crate) mod zeroed;
