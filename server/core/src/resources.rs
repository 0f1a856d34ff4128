//! Checks of the resources that shards need besides memory: disk space, file descriptors and
//! mappings. A check passes if the system does not report the amount; a shortage then shows when
//! the resource is used.

use std::fs::{File, read_to_string};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::{LazyLock, Mutex};
use std::time::Instant;

use mneme_host::blocking::cores;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_proto::refusal::Refusal;
use rustix::process::{Resource, getrlimit};

use crate::limits::{
    DISK_FREE_MIN_BYTES, FILES_SPARE, MAPPINGS_COUNTED_EVERY, MAPPINGS_PER_REGION, MAPPINGS_SPARE,
    MAPPINGS_SPARE_PER_CORE, TCP_CONNECTIONS_MAX, check_limit,
};

/// Checks that the disk under `folder` is not full.
///
/// # Errors
/// A message with the free and the required space.
pub fn check_disk(folder: &Path) -> Result<(), String> {
    let free = mneme_host::disk::free_bytes(folder).unwrap_or(u64::MAX);
    if free >= DISK_FREE_MIN_BYTES {
        return Ok(());
    }
    let free = free >> 20;
    let least = DISK_FREE_MIN_BYTES >> 20;
    Err(format!(
        "the disk under its --data is full: {free} MiB are free, but {least} MiB are needed"
    ))
}

/// Checks that the disk under `folder` takes `bytes` more, and is not full afterwards.
pub fn check_disk_room(folder: &Path, bytes: u64) -> Result<(), Refusal> {
    let free = mneme_host::disk::free_bytes(folder).unwrap_or(u64::MAX / 2);
    let limit = free.saturating_sub(DISK_FREE_MIN_BYTES);
    check_limit("bytes of the node's disk", bytes, 0, limit)
}

/// Checks that this process may open `more` files.
///
/// # Errors
/// A message with the number of open files, the limit, and how to raise it.
pub fn check_files(more: u64) -> Result<(), String> {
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

/// Checks that this process may make `more` mappings, beside the `promised` ones that shards will
/// make.
pub fn check_mappings(more: u64, promised: u64) -> Result<(), String> {
    static AT_FIRST: LazyLock<u64> = LazyLock::new(mappings);
    static LAST: Mutex<LastCount> = Mutex::new(LastCount(None));
    let text = read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
    let limit = text.trim().parse().unwrap_or(u64::MAX);
    let kept = promised + MAPPINGS_SPARE + MAPPINGS_SPARE_PER_CORE * cores() as u64;
    // Counting takes a microsecond for each mapping, so it is left out far from the limit.
    if *AT_FIRST + 2 * MAPPINGS_PER_REGION * open_files() + kept + more < limit / 2 {
        return Ok(());
    }
    let taken = lock(&LAST).take(more, limit, clock::now(), || mappings() + kept);
    taken.map_err(|used| {
        format!(
            "the table takes {more} memory mappings there, and {used} of {limit} are in use or \
             reserved: give fewer --shards, or raise the host's sysctl vm.max_map_count"
        )
    })
}

/// When the mappings were last counted, and how many more may be made without a new count.
struct LastCount(Option<(Instant, u64)>);

impl LastCount {
    /// Grants `more` mappings, or returns how many are in use. A count is reused for
    /// `MAPPINGS_COUNTED_EVERY`, or until half of the mappings that it found free are granted.
    fn take(
        &mut self,
        more: u64,
        limit: u64,
        now: Instant,
        count: impl FnOnce() -> u64,
    ) -> Result<(), u64> {
        if let Some((at, spare)) = &mut self.0
            && now.duration_since(*at) < MAPPINGS_COUNTED_EVERY
            && more <= *spare
        {
            *spare -= more;
            return Ok(());
        }
        let used = count();
        let left = limit.checked_sub(used + more);
        self.0 = left.map(|left| (now, left / 2));
        left.map(drop).ok_or(used)
    }
}

fn mappings() -> u64 {
    let lines = File::open("/proc/self/maps").map(|file| BufReader::new(file).split(b'\n'));
    lines.map_or(0, |lines| lines.map_while(Result::ok).count() as u64)
}

/// How many TCP connections the node serves. Half of its file descriptors stay free for regions and
/// logs.
pub(crate) fn tcp_connections_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (limit / 2).min(TCP_CONNECTIONS_MAX as u64) as usize
}

/// The number of files that this process has open.
pub fn open_files() -> u64 {
    let folder = Path::new("/proc/self/fd");
    // Since Linux 6.2 the size of this directory is the number of open files.
    match folder.metadata().map(|folder| folder.len()) {
        Ok(open @ 1..) => open,
        _ => folder.read_dir().map_or(0, |files| files.count() as u64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_counted_seldom_and_never_exceed_their_limit() {
        let (mut last, now) = (LastCount(None), clock::now());
        let (mut used, mut counts) = (30_000, 0);
        let refused = loop {
            let count = || {
                counts += 1;
                used
            };
            match last.take(10, 60_000, now, count) {
                Ok(()) => used += 10,
                Err(in_use) => break in_use,
            }
        };
        assert_eq!(refused, 60_000);
        assert!(counts < 20, "{counts}");

        assert_eq!(last.take(10, 60_000, now, || 0), Ok(()));
        let later = now + MAPPINGS_COUNTED_EVERY;
        assert_eq!(last.take(10, 60_000, later, || 60_000), Err(60_000));
    }
}
