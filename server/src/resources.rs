//! Checks of the resources that shards need besides memory: disk space and file descriptors. A
//! check passes if the system does not report the amount; a shortage then shows when the resource
//! is used.

use std::path::Path;

use mneme_proto::refusal::Refusal;
use rustix::process::{Resource, getrlimit};

use crate::limits::{DISK_FREE_MIN_BYTES, FILES_SPARE, TCP_CONNECTIONS_MAX};

/// Checks that the disk under `folder` is not full.
///
/// # Errors
/// A message with the free and the required space.
pub(crate) fn check_disk(folder: &Path) -> Result<(), String> {
    let free = mneme_host::disk::free_bytes(folder).unwrap_or(u64::MAX);
    if free >= DISK_FREE_MIN_BYTES {
        return Ok(());
    }
    let free = free >> 20;
    let least = DISK_FREE_MIN_BYTES >> 20;
    Err(format!(
        "the disk under its --data is full: {free} MiB are free, {least} must be"
    ))
}

/// Checks that the disk under `folder` takes `bytes` more, and is not full afterwards.
pub(crate) fn check_disk_room(folder: &Path, bytes: u64) -> Result<(), Refusal> {
    let free = mneme_host::disk::free_bytes(folder).unwrap_or(u64::MAX / 2);
    let limit = free.saturating_sub(DISK_FREE_MIN_BYTES);
    if bytes <= limit {
        return Ok(());
    }
    Err(Refusal::too_large("bytes of the node's disk", bytes, limit))
}

/// Checks that this process may open `more` files.
///
/// # Errors
/// A message with the number of open files, the limit, and how to raise it.
pub(crate) fn check_files(more: u64) -> Result<(), String> {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let open = open_files();
    if open + more + FILES_SPARE <= limit {
        return Ok(());
    }
    Err(format!(
        "the table takes {more} open files there, and {open} of {limit} are in use: give fewer \
         --shards, or raise the node's limit (LimitNOFILE, `ulimit -Hn`)"
    ))
}

/// How many TCP connections the node serves. Half of its file descriptors stay free for regions and
/// logs.
pub(crate) fn tcp_connections_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (limit / 2).min(TCP_CONNECTIONS_MAX as u64) as usize
}

fn open_files() -> u64 {
    let folder = Path::new("/proc/self/fd");
    // Since Linux 6.2 the size of this directory is the number of open files.
    match folder.metadata().map(|folder| folder.len()) {
        Ok(open @ 1..) => open,
        _ => folder.read_dir().map_or(0, |files| files.count() as u64),
    }
}
