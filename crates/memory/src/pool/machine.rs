//! Whether the machine has the memory that a pool asks for.

use mneme_proto::map::Tier;

use crate::limits::EXTENT_BYTES;
use crate::spec::PoolSpec;
use crate::system::sysfs::Sysfs;

/// The machine's total memory in bytes, if `/proc/meminfo` reports it.
#[must_use]
pub fn machine_bytes() -> Option<u64> {
    mneme_host::proc_bytes("/proc/meminfo", "MemTotal:")
}

/// Refuses system memory that the machine does not have.
pub(super) fn check_machine(spec: &PoolSpec, sysfs: &Sysfs) -> Result<(), String> {
    let asked = spec.limit_bytes;
    if let Some(node) = spec.numa {
        let remedy = match spec.tier {
            Tier::Cxl => {
                "`mneme doctor` lists the nodes, and `daxctl reconfigure-device --mode=system-ram \
                 --no-movable` makes one of a CXL device"
            }
            _ => "`numactl -H` lists the nodes; give a pool for each",
        };
        match sysfs.numa_node(node).map(|found| found.bytes) {
            None => return Err(format!("this machine has no NUMA node {node}: {remedy}")),
            Some(has) if asked > has => {
                return Err(format!(
                    "{asked} bytes requested, but NUMA node {node} has {has}: {remedy}"
                ));
            }
            Some(_) => {}
        }
    }
    if let Some(total) = machine_bytes().filter(|total| asked > *total) {
        return Err(format!(
            "{asked} bytes requested, but the machine has {total}: give a smaller --memory"
        ));
    }
    if spec.huge
        && let free = free_huge_bytes(spec.numa)
        && free < asked
    {
        return Err(format!(
            "only {free} bytes of huge pages are free; set vm.nr_hugepages to {} or more",
            asked.div_ceil(EXTENT_BYTES)
        ));
    }
    Ok(())
}

/// Bytes in free 2 MiB pages, of one NUMA node or of all.
fn free_huge_bytes(node: Option<u32>) -> u64 {
    let of = node.map_or("kernel/mm".into(), |node| {
        format!("devices/system/node/node{node}")
    });
    let path = format!("/sys/{of}/hugepages/hugepages-2048kB/free_hugepages");
    let pages = std::fs::read_to_string(path).unwrap_or_default();
    pages.trim().parse().unwrap_or(0) * EXTENT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_must_fit_its_numa_node() {
        let root = tempfile::tempdir().unwrap();
        let node = root.path().join("sys/devices/system/node/node1");
        std::fs::create_dir_all(&node).unwrap();
        std::fs::write(node.join("meminfo"), "Node 1 MemTotal: 8192 kB").unwrap();
        let check = |text: &str| check_machine(&text.parse().unwrap(), &Sysfs::at(root.path()));
        assert_eq!(check("dram:8MiB,numa=1"), Ok(()));
        assert!(
            check("dram:10MiB,numa=1")
                .unwrap_err()
                .contains("node 1 has 8388608")
        );
    }
}
