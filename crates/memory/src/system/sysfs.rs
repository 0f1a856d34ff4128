//! Reads this host's DAX devices and NUMA nodes from sysfs. It never writes.

use std::fs;
use std::path::{Path, PathBuf};

use crate::limits::EXTENT_BYTES;

/// Access to a host's `/sys` and `/proc/zoneinfo`.
#[derive(Debug, Clone)]
pub struct Sysfs(PathBuf);

/// What a DAX device's memory is used as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaxMode {
    /// A character device that is mapped: for `dax:` pools.
    Devdax,
    /// A NUMA node: for `numa:` pools.
    SystemRam,
    /// The device is bound to neither driver.
    Disabled,
}

/// A device of the DAX bus.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaxDevice {
    /// The device's name, such as `dax0.0`.
    pub name: String,
    /// The device's mode.
    pub mode: DaxMode,
    /// The device's size.
    pub bytes: u64,
    /// The alignment that offsets and lengths of mappings must have.
    pub align_bytes: u64,
    /// The NUMA node that the memory has or would have as system RAM, if the firmware names one.
    pub numa: Option<u32>,
}

/// A NUMA node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumaNode {
    /// The node's number.
    pub node: u32,
    /// The node's online memory.
    pub bytes: u64,
    /// Whether the node has processors. CXL memory appears as a node without any.
    pub has_cpus: bool,
    /// The share of the node's memory in the movable zone, from which pinning moves pages away. It
    /// is `None` if no zone has a page.
    pub movable_percent: Option<u64>,
}

impl Default for Sysfs {
    fn default() -> Self {
        Self::at("/")
    }
}

impl Sysfs {
    /// Reads `sys` and `proc` under `root`.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self(root.into())
    }

    /// All DAX devices, by name.
    #[must_use]
    pub fn dax_devices(&self) -> Vec<DaxDevice> {
        let folders = children(&self.0.join("sys/bus/dax/devices"));
        folders.iter().filter_map(|at| dax_device(at)).collect()
    }

    /// The DAX device with this character device number, whatever its file is called.
    pub(crate) fn dax_device(&self, number: u64) -> Option<DaxDevice> {
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        let name = link_name(&self.0.join(format!("sys/dev/char/{major}:{minor}")))?;
        dax_device(&self.0.join("sys/bus/dax/devices").join(name))
    }

    /// All NUMA nodes, by number.
    #[must_use]
    pub fn numa_nodes(&self) -> Vec<NumaNode> {
        let node = |folder: &PathBuf| {
            let number = folder.file_name()?.to_str()?.strip_prefix("node")?;
            self.numa_node(number.parse().ok()?)
        };
        let folders = children(&self.0.join("sys/devices/system/node"));
        let mut nodes: Vec<_> = folders.iter().filter_map(node).collect();
        nodes.sort_by_key(|found| found.node);
        nodes
    }

    /// The NUMA node with this number, if it exists.
    #[must_use]
    pub fn numa_node(&self, node: u32) -> Option<NumaNode> {
        let folder = self.0.join(format!("sys/devices/system/node/node{node}"));
        let info = text(&folder, "meminfo")?;
        let kib = info.split_once("MemTotal:")?.1.split_whitespace().next()?;
        Some(NumaNode {
            node,
            bytes: kib.parse::<u64>().ok()? << 10,
            has_cpus: text(&folder, "cpulist").is_some_and(|list| !list.is_empty()),
            movable_percent: text(&self.0, "proc/zoneinfo").and_then(|z| movable_percent(&z, node)),
        })
    }
}

impl DaxDevice {
    /// The device file, which exists only in mode devdax.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        Path::new("/dev").join(&self.name)
    }

    /// Checks that the device can be a `dax:` pool.
    ///
    /// # Errors
    /// A message with a remedy if the device is not in mode devdax or its alignment is too large.
    pub fn check(&self) -> Result<(), String> {
        let name = &self.name;
        let remedy = format!("run `daxctl reconfigure-device --mode=devdax --force {name}`");
        match self.mode {
            DaxMode::SystemRam => Err(format!(
                "{name} is in mode system-ram: give numa:{},size=SIZE, or {remedy}",
                self.numa.map_or("N".into(), |node| node.to_string())
            )),
            DaxMode::Disabled => Err(format!("{name} is not in mode devdax: {remedy}")),
            DaxMode::Devdax if EXTENT_BYTES.is_multiple_of(self.align_bytes) => Ok(()),
            DaxMode::Devdax => Err(format!(
                "{name} is aligned to {} bytes, a pool maps extents of 2 MiB: disable it, write \
                 {EXTENT_BYTES} to /sys/bus/dax/devices/{name}/align, and {remedy}",
                self.align_bytes
            )),
        }
    }
}

fn dax_device(folder: &Path) -> Option<DaxDevice> {
    let number = |name| text(folder, name)?.parse::<u64>().ok();
    Some(DaxDevice {
        name: folder.file_name()?.to_str()?.to_owned(),
        mode: match link_name(&folder.join("driver")).as_deref() {
            Some("device_dax") => DaxMode::Devdax,
            Some("kmem") => DaxMode::SystemRam,
            _ => DaxMode::Disabled,
        },
        // Skip the seed device of size 0 that the kernel keeps in every DAX region.
        bytes: number("size").filter(|bytes| *bytes > 0)?,
        // Linux before 5.10 has no `align` file, and defaults to 2 MiB.
        align_bytes: number("align").unwrap_or(EXTENT_BYTES),
        // The kernel writes -1 for an unknown node, which parses as `None`.
        numa: number("target_node").map(|node| node as u32),
    })
}

/// Parses `/proc/zoneinfo` for the percentage of a NUMA node's pages that are in the movable zone.
/// Each zone starts with a line `Node 1, zone Movable` and has a line `managed PAGES`.
fn movable_percent(zoneinfo: &str, node: u32) -> Option<u64> {
    let mut all = 0;
    let mut movable = 0;
    let head = format!("{node}, zone");
    for zone in zoneinfo
        .split("Node ")
        .filter_map(|z| z.strip_prefix(&head))
    {
        let mut words = zone.split_whitespace();
        let name = words.next();
        let pages = words.skip_while(|word| *word != "managed").nth(1);
        let pages: u64 = pages.and_then(|pages| pages.parse().ok()).unwrap_or(0);
        all += pages;
        if name == Some("Movable") {
            movable += pages;
        }
    }
    (all > 0).then(|| (100 * movable).div_ceil(all))
}

fn text(folder: &Path, name: &str) -> Option<String> {
    let text = fs::read_to_string(folder.join(name)).ok()?;
    Some(text.trim().to_owned())
}

fn link_name(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.file_name()?.to_str()?.to_owned())
}

fn children(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A device in the wrong mode or with the wrong alignment is refused with a `daxctl` command.
    #[test]
    fn misuse_of_a_device_is_named_with_its_remedy() {
        let root = tempfile::tempdir().unwrap();
        for (name, driver, align, node) in [
            ("dax0.0", "device_dax", "2097152", "-1"),
            ("dax1.0", "kmem", "2097152", "2"),
            ("dax2.0", "device_dax", "1073741824", "3"),
        ] {
            let folder = root.path().join("sys/bus/dax/devices").join(name);
            fs::create_dir_all(&folder).unwrap();
            std::os::unix::fs::symlink(format!("../{driver}"), folder.join("driver")).unwrap();
            for (file, text) in [
                ("size", "1073741824"),
                ("align", align),
                ("target_node", node),
            ] {
                fs::write(folder.join(file), format!("{text}\n")).unwrap();
            }
        }
        let found = Sysfs::at(root.path()).dax_devices();
        assert_eq!(
            (found[0].bytes, found[0].numa, found[0].check()),
            (1 << 30, None, Ok(()))
        );
        for (device, words) in found[1..].iter().zip(["numa:2,size=", "dax2.0/align"]) {
            let why = device.check().unwrap_err();
            assert!(
                why.contains(words) && why.contains("daxctl reconfigure-device"),
                "{why}"
            );
        }
    }
}
