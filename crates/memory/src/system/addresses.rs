//! What `ulimit -v` and `ulimit -d` leave of the address space. Batch schedulers set them.

use rustix::process::{Resource, getrlimit};

/// The limits that are set, each with the line of `/proc/self/status` that counts against it.
fn limits() -> impl Iterator<Item = (u64, &'static str)> {
    let both = [(Resource::As, "VmSize:"), (Resource::Data, "VmData:")].into_iter();
    both.filter_map(|(resource, label)| Some((getrlimit(resource).current?, label)))
}

pub(crate) fn are_limited() -> bool {
    limits().next().is_some()
}

/// The bytes that the process may still map, if it has a limit. `ulimit -d` counts only private
/// mappings.
#[must_use]
pub fn free_bytes(private: bool) -> Option<u64> {
    let used = |label| mneme_host::proc_bytes("/proc/self/status", label).unwrap_or(0);
    limits()
        .filter(|(_, label)| private || *label != "VmData:")
        .map(|(limit, label)| limit.saturating_sub(used(label)))
        .min()
}

/// Under a limit, stops glibc from reserving 64 MiB for the heap of each new thread.
pub fn share_heaps_if_limited() {
    #[cfg(target_env = "gnu")]
    if are_limited() {
        // SAFETY: the call only changes a setting of the allocator, under its lock.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 2) };
    }
}
