//! Finds the devices of shared pools on this host, by the pool id that is stored on each. Devices
//! are searched only when a map names such a pool.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_memory::device::SharedDevice;
use mneme_memory::sysfs::{DaxDevice, Sysfs};
use mneme_proto::ids::PoolId;
use rustc_hash::FxHashMap;

use crate::limits::DEVICE_SEARCHES_APART;

/// For each pool, its device or the time of the last unsuccessful search.
type Known = FxHashMap<PoolId, Result<Arc<SharedDevice>, Instant>>;

/// A client's open devices. Each is opened once, however many shards it holds.
#[derive(Debug, Default)]
pub(super) struct Devices(Mutex<Known>);

impl Devices {
    /// Finds the device that holds `pool` among `paths`, or else among this host's DAX devices.
    pub(super) fn find(
        &self,
        pool: PoolId,
        paths: Option<&[PathBuf]>,
    ) -> Option<Arc<SharedDevice>> {
        let mut known = lock(&self.0);
        let is_old = |at: Instant| clock::since(at) >= DEVICE_SEARCHES_APART;
        known.retain(|_, found| !matches!(found, Err(at) if is_old(*at)));
        let found = known
            .entry(pool)
            .or_insert_with(|| search(pool, paths).ok_or_else(clock::now));
        found.clone().ok()
    }

    /// Returns the device for a file descriptor that a node on this host has sent.
    pub(super) fn received(&self, pool: PoolId, file: OwnedFd) -> io::Result<Arc<SharedDevice>> {
        let mut known = lock(&self.0);
        if let Some(Ok(device)) = known.get(&pool) {
            return Ok(Arc::clone(device));
        }
        let device = SharedDevice::received(file)?;
        known.insert(device.pool(), Ok(Arc::clone(&device)));
        Ok(device)
    }
}

fn search(pool: PoolId, paths: Option<&[PathBuf]>) -> Option<Arc<SharedDevice>> {
    let all = || Vec::from_iter(Sysfs::default().dax_devices().iter().map(DaxDevice::path));
    let open = |path: PathBuf| {
        let device = path.display();
        let opened = SharedDevice::open(&path).inspect_err(|why| match paths {
            Some(_) => tracing::warn!(%device, %why, "a configured device is not used"),
            None => tracing::debug!(%device, %why, "a device is not used"),
        });
        opened.ok().filter(|device| device.pool() == pool)
    };
    let candidates = paths.map_or_else(all, <[_]>::to_vec);
    candidates.into_iter().find_map(open)
}
