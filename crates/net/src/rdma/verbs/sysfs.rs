//! Device properties that libibverbs does not report: speed, NUMA node, place on the PCI bus, which
//! GIDs belong to this network namespace, and whether the device still exists.

use std::fs::File;
use std::net::Ipv6Addr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;
use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;

/// A folder of sysfs. It is held open, because a new device may get the path of a removed one.
#[derive(Debug)]
pub(super) struct Folder {
    path: PathBuf,
    open: Option<File>,
}

impl Folder {
    pub(super) fn at(path: PathBuf) -> Self {
        Self {
            open: File::open(&path).ok(),
            path,
        }
    }

    /// Whether the kernel has removed the folder; `None` if it could not be opened.
    pub(super) fn is_removed(&self) -> Option<bool> {
        let found = statat(self.open.as_ref()?, "uevent", AtFlags::empty());
        Some(found.err() == Some(Errno::NOENT))
    }

    pub(super) fn parent(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// The distance from the device to another on the PCI bus. It counts the bridges above the
    /// other device that are not above this one, and then whether their NUMA nodes differ.
    pub(super) fn distance(&self, address: &str) -> Option<u32> {
        let own = self.path.join("device").canonicalize().ok()?;
        let other = own
            .join("subsystem/devices")
            .join(address)
            .canonicalize()
            .ok()?;
        let shared = own.iter().zip(&other).take_while(|(a, b)| a == b).count();
        let cpus = |device: &Path| std::fs::read(device.join("local_cpulist")).ok();
        Some(2 * (other.iter().count() - shared) as u32 + u32::from(cpus(&own) != cpus(&other)))
    }

    fn text(&self, file: &str) -> String {
        std::fs::read_to_string(self.path.join(file)).unwrap_or_default()
    }

    /// A port's speed, from a text such as `400 Gb/sec (4X NDR)`.
    pub(super) fn gbits(&self, port: u8) -> u32 {
        let rate = self.text(&format!("ports/{port}/rate"));
        rate.split([' ', '.'])
            .next()
            .and_then(|whole| whole.parse().ok())
            .unwrap_or(0)
    }

    /// The processors near the device, from a text such as `0-31,64-95`.
    pub(super) fn near_cpus(&self) -> Vec<RangeInclusive<u32>> {
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse().ok()?..=last.parse().ok()?)
        };
        self.text("device/local_cpulist")
            .trim()
            .split(',')
            .filter_map(range)
            .collect()
    }
}

/// The addresses of this network namespace as GIDs, each with the length of its subnet's prefix.
pub(super) fn own_addresses() -> Vec<(Ipv6Addr, u8)> {
    let as_gid = |address: SockaddrStorage| match address.as_sockaddr_in() {
        Some(v4) => Some(v4.ip().to_ipv6_mapped()),
        None => Some(address.as_sockaddr_in6()?.ip()),
    };
    let with_subnet = |own: InterfaceAddress| {
        let host_bits = as_gid(own.netmask?)?.to_bits().trailing_zeros();
        Some((as_gid(own.address?)?, (u128::BITS - host_bits) as u8))
    };
    getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(with_subnet)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speed_processors_and_removal_are_read() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("ports/1/rate", "2.5 Gb/sec (1X SDR)\n"),
            ("device/local_cpulist", "0-31,64\n"),
            ("uevent", ""),
        ] {
            std::fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(file), text).unwrap();
        }
        let folder = Folder::at(root.path().into());
        assert_eq!((folder.gbits(1), folder.gbits(2)), (2, 0));
        assert_eq!(
            (folder.near_cpus(), folder.is_removed()),
            (vec![0..=31, 64..=64], Some(false))
        );
        drop(root);
        assert_eq!(folder.is_removed(), Some(true));
        assert!(own_addresses().contains(&("::ffff:127.0.0.1".parse().unwrap(), 104)));
    }
}
