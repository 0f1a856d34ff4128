//! Finds the memory limit of this process's cgroup (v1 and v2) and shrinks the pools to fit it. A
//! larger pool would trigger the OOM killer instead of returning a limit error.

use std::fs::read_to_string;
use std::path::Path;

use mneme_memory::PoolSpec;
use mneme_memory::pool::machine_bytes;

use crate::limits::{BESIDE_POOLS_BYTES, BESIDE_POOLS_PART};
use crate::output::bytes;

/// `f_type` of a tmpfs, from statfs(2).
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// Shrinks `pools` to fit the cgroup's memory limit, and logs one warning if it does. The process
/// runs `nodes` nodes, each with its own set of these pools. Returns the bytes that the limit
/// leaves each node beside them.
pub fn fit(pools: &mut [PoolSpec], nodes: usize) -> Option<u64> {
    let read = |path| read_to_string(path).unwrap_or_default();
    let mounts = read("/proc/self/mountinfo");
    let limit = limit_bytes(&read("/proc/self/cgroup"), &mounts);
    let machine = machine_bytes().unwrap_or(u64::MAX);
    let limit = limit.filter(|limit| *limit < machine)?;
    // A pool that is larger than the machine is a mistake, and is refused when it is opened.
    let counts = |pool: &&mut PoolSpec| is_charged(pool, &mounts) && pool.limit_bytes <= machine;
    let charged: Vec<_> = pools.iter_mut().filter(counts).collect();
    let asked = charged.iter().map(|pool| pool.limit_bytes).sum::<u64>() * nodes as u64;
    let allowed = for_pools(limit);
    let beside = (limit - asked.min(allowed)) / nodes.max(1) as u64;
    if asked <= allowed {
        return Some(beside);
    }
    for pool in charged {
        let share = u128::from(pool.limit_bytes) * u128::from(allowed) / u128::from(asked);
        pool.limit_bytes = (share as u64 >> 20).max(2) << 20;
    }
    let asked = bytes(asked);
    let limit = bytes(limit);
    let allowed = bytes(allowed);
    tracing::warn!(
        "--memory asks for {asked}, and the cgroup allows this process {limit}: the pools are cut \
         to {allowed}; raise the cgroup's limit, or lower --memory"
    );
    Some(beside)
}

/// How much of a cgroup's limit the pools may use. The rest is for links, buffers and page tables.
fn for_pools(limit: u64) -> u64 {
    let [least, usual] = BESIDE_POOLS_BYTES;
    let beside = (limit / 4)
        .clamp(least, usual)
        .max(limit / BESIDE_POOLS_PART);
    limit - beside.min(limit / 2)
}

/// Whether a pool's memory is charged to the cgroup and cannot be reclaimed. Explicit huge pages
/// are charged only under a mount option, device memory is not system memory, and files on disk can
/// be written back.
fn is_charged(pool: &PoolSpec, mounts: &str) -> bool {
    let Some(folder) = &pool.folder else {
        let counts_huge = |mount: &str| {
            mount.contains(" - cgroup2 ") && mount.contains("memory_hugetlb_accounting")
        };
        return pool.device.is_none() && (!pool.huge || mounts.lines().any(counts_huge));
    };
    let mut above = folder.ancestors().chain([Path::new(".")]);
    let system = above.find_map(|folder| rustix::fs::statfs(folder).ok());
    system.is_some_and(|system| system.f_type as u64 == TMPFS_MAGIC)
}

/// The lowest memory limit of a process's cgroup and its ancestors. The arguments are the contents
/// of the process's `cgroup` and `mountinfo` files. `memory.high` is a limit too: pools cannot be
/// reclaimed, so the kernel would throttle the process for as long as it is above it.
fn limit_bytes(groups: &str, mounts: &str) -> Option<u64> {
    let under = |mount: &str| {
        let (place, system) = mount.split_once(" - ")?;
        let (controller, files): (_, &[_]) = match system.split(' ').next()? {
            "cgroup2" => ("", &["memory.max", "memory.high"]),
            "cgroup" => ("memory", &["memory.limit_in_bytes"]),
            _ => return None,
        };
        let group = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers
                .split(',')
                .any(|c| c == controller)
                .then_some(path)
        })?;
        let mut place = place.split(' ');
        let root = place.nth(3)?;
        let point = Path::new(place.next()?);
        let above = Path::new(group).strip_prefix(root).ok()?.ancestors();
        let paths =
            above.flat_map(|group| files.iter().map(move |file| point.join(group).join(file)));
        let texts = paths.filter_map(|path| read_to_string(path).ok());
        // Without a limit v2 says "max".
        texts
            .filter_map(|text| text.trim().parse::<u64>().ok())
            .min()
    };
    mounts.lines().filter_map(under).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let folder = tempfile::tempdir().expect("a folder");
        let point = folder.path().display();
        std::fs::create_dir_all(folder.path().join("pod/app")).expect("made");
        let write = |file, text| std::fs::write(folder.path().join(file), text).expect("written");
        write("pod/app/memory.max", "max\n");
        let v2 = format!("30 24 0:26 / {point} rw shared:4 - cgroup2 cgroup2 rw");
        assert_eq!(limit_bytes("0::/pod/app\n", &v2), None);
        write("pod/memory.max", "4096\n");
        assert_eq!(limit_bytes("0::/pod/app\n", &v2), Some(4096));
        write("pod/app/memory.high", "2048\n");
        assert_eq!(limit_bytes("0::/pod/app\n", &v2), Some(2048));
        let huge = "dram:2MiB,huge=2M".parse().expect("a pool");
        assert!(!is_charged(&huge, &v2));
        assert!(is_charged(
            &huge,
            &format!("{v2},memory_hugetlb_accounting")
        ));
        // A container has its own group at the mount point.
        write("memory.limit_in_bytes", "8192\n");
        let v1 = format!("31 24 0:27 /docker/a {point} rw - cgroup cgroup rw,memory");
        assert_eq!(
            limit_bytes("5:cpu:/\n4:memory:/docker/a\n", &v1),
            Some(8192)
        );
    }

    #[test]
    fn pools_leave_part_of_the_limit_to_the_process() {
        let mib = [128, 512, 1024, 16_384, 1 << 20].map(|mib| for_pools(mib << 20) >> 20);
        assert_eq!(mib, [64, 384, 768, 15_360, 1_032_192]);
    }
}
