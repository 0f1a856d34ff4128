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

/// The size that a file of `/proc` gives in KiB after `label`.
pub(crate) fn proc_bytes(path: &str, label: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}
