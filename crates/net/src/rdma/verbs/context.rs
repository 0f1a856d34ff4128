//! Lists, opens and queries devices through libibverbs.

use std::ffi::{CStr, c_char, c_int};
use std::io;
use std::net::Ipv6Addr;
use std::os::fd::BorrowedFd;
use std::sync::{Mutex, OnceLock};
use std::time::Instant;

use mneme_host::sync::lock;

use super::abi::*;
use super::library::Library;
use super::sysfs::{Folder, own_addresses};
use crate::limits::{RDMA_REMOVAL_POLL, RDMA_REMOVAL_WAIT};
use crate::rdma::error::RdmaError;
use crate::rdma::nic::DeviceLimits;
use crate::rdma::survey::{Gid, GidKind, PortFacts};

/// An open device.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) library: &'static Library,
    pub(super) raw: *mut ibv_context,
    pub(super) name: String,
    pub(super) limits: DeviceLimits,
    ports: u8,
    /// The device's sysfs folder. The kernel removes it after destroying the device's objects.
    pub(super) folder: Folder,
    /// The sysfs folder of its character device. The kernel removes it before `folder`.
    pub(super) verbs_folder: Folder,
    /// The number of changes of ports so far; `None` once the device has failed or is removed.
    events: Mutex<Option<u64>>,
    /// When the first object began to wait for the end of a removal.
    removal_seen: OnceLock<Instant>,
}

// SAFETY: libibverbs and its drivers may be called from any thread.
unsafe impl Send for Context {}
// SAFETY: libibverbs and its drivers may be called from several threads at once.
unsafe impl Sync for Context {}

/// Converts a verb's return code: 0 is success, -1 refers to `errno`, others are error numbers.
pub(super) fn check(code: c_int) -> io::Result<()> {
    match code {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        code => Err(io::Error::from_raw_os_error(code.abs())),
    }
}

/// Converts the pointer that a verb returned: null becomes the error in `errno`.
pub(super) fn made<T>(pointer: *mut T) -> io::Result<*mut T> {
    if pointer.is_null() {
        Err(io::Error::last_os_error())
    } else {
        Ok(pointer)
    }
}

impl Context {
    /// Opens the accessible InfiniBand and RoCE devices whose names `wanted` accepts. The list is
    /// empty only if the host has devices and `wanted` rejects them all.
    pub(super) fn all(
        library: &'static Library,
        wanted: &dyn Fn(&str) -> bool,
    ) -> Result<Vec<Self>, RdmaError> {
        let mut why = "if the host has one, load its driver, install its provider of libibverbs, \
                       and pass /dev/infiniband to containers"
            .to_owned();
        let mut opened = Vec::new();
        let mut count = 0;
        let mut unwanted = 0;
        // SAFETY: the list has `count` devices, which are valid until it is freed. Opened devices
        // stay valid after that. A kernel without RDMA returns no list.
        unsafe {
            if let Ok(list) = made((library.ibv_get_device_list)(&raw mut count)) {
                for &device in std::slice::from_raw_parts(list, count as usize) {
                    let name =
                        CStr::from_ptr((library.ibv_get_device_name)(device)).to_string_lossy();
                    if !wanted(&name) {
                        unwanted += 1;
                        continue;
                    }
                    if (*device).transport_type.cast_unsigned() != IBV_TRANSPORT_IB {
                        why = format!("{name} is neither InfiniBand nor RoCE: use TCP");
                        continue;
                    }
                    match Self::open(library, device, &name) {
                        Ok(context) => opened.push(context),
                        Err(error) => {
                            why = format!("{name}: {error}: check the access to /dev/infiniband")
                        }
                    }
                }
                (library.ibv_free_device_list)(list);
            }
        }
        if opened.is_empty() && (count == 0 || unwanted < count) {
            Err(RdmaError::NoDevice(why))
        } else {
            Ok(opened)
        }
    }

    /// # Safety
    /// `device` must come from a device list that has not been freed.
    unsafe fn open(
        library: &'static Library,
        device: *mut ibv_device,
        name: &str,
    ) -> io::Result<Self> {
        // SAFETY: the caller's contract.
        let raw = made(unsafe { (library.ibv_open_device)(device) })?;
        let folder = |path: &[c_char]| {
            // SAFETY: libibverbs ends the paths of a device with a zero.
            let path = unsafe { CStr::from_ptr(path.as_ptr()) };
            Folder::at(path.to_string_lossy().as_ref().into())
        };
        // SAFETY: the caller's contract.
        let listed = unsafe { &*device };
        let mut context = Self {
            library,
            raw,
            name: name.into(),
            limits: DeviceLimits::default(),
            ports: 0,
            folder: folder(&listed.ibdev_path),
            verbs_folder: folder(&listed.dev_path),
            events: Mutex::new(Some(0)),
            removal_seen: OnceLock::new(),
        };
        // SAFETY: the context is open, and so is its descriptor for events.
        rustix::io::ioctl_fionbio(unsafe { BorrowedFd::borrow_raw((*raw).async_fd) }, true)?;
        let mut said = ibv_device_attr::default();
        // SAFETY: the context is open.
        check(unsafe { (library.ibv_query_device)(raw, &raw mut said) })?;
        context.ports = said.phys_port_cnt;
        context.limits = DeviceLimits {
            region_bytes_max: said.max_mr_size,
            regions_max: said.max_mr as u32,
            pairs_max: said.max_qp as u32,
            depth_max: said.max_qp_wr as u32,
            reads_max: said.max_qp_rd_atom.min(said.max_qp_init_rd_atom).min(128) as u8,
            // SAFETY: the function only queries the kernel.
            fork_safe: unsafe { (library.ibv_is_fork_initialized)() } == IBV_FORK_UNNEEDED,
            receives_max: if said.max_srq > 0 {
                said.max_srq_wr as u32
            } else {
                0
            },
        };
        Ok(context)
    }

    /// Reads the device's events, and returns the number of changes of its ports so far. `None`
    /// after a fatal event, the failure of a queue, or a removal.
    pub(super) fn events(&self) -> Option<u64> {
        let mut events = lock(&self.events);
        let mut event = ibv_async_event::default();
        // SAFETY: the context is open, and its descriptor does not block.
        while unsafe { (self.library.ibv_get_async_event)(self.raw, &raw mut event) } == 0 {
            *events = match event.event_type {
                IBV_EVENT_DEVICE_FATAL => None,
                // Such a queue never works again. Opening the device anew replaces all its owners.
                IBV_EVENT_CQ_ERR | IBV_EVENT_SRQ_ERR => {
                    if events.is_some() {
                        tracing::warn!(device = self.name, "a queue of the RDMA device has failed");
                    }
                    None
                }
                IBV_EVENT_PORT_ACTIVE
                | IBV_EVENT_PORT_ERR
                | IBV_EVENT_LID_CHANGE
                | IBV_EVENT_PKEY_CHANGE
                | IBV_EVENT_GID_CHANGE => events.map(|count| count + 1),
                // Failures of queue pairs are reported by their completions instead.
                _ => *events,
            };
            // SAFETY: each event is acknowledged once. Its object's destruction waits for that.
            unsafe { (self.library.ibv_ack_async_event)(&raw mut event) };
        }
        // Some drivers send no event, and wait until every process has closed the device.
        events.filter(|_| self.verbs_folder.is_removed() != Some(true))
    }

    /// Waits until the kernel has destroyed a removed device's objects. False if that is not known.
    pub(super) fn wait_for_removal(&self) -> bool {
        // EIO alone does not prove a removal: mlx5 also returns it if its firmware refuses a
        // command.
        while self.verbs_folder.is_removed() == Some(true)
            && self.folder.is_removed() == Some(false)
            && self.removal_seen.get_or_init(Instant::now).elapsed() < RDMA_REMOVAL_WAIT
        {
            std::thread::sleep(RDMA_REMOVAL_POLL);
        }
        self.folder.is_removed() == Some(true)
    }

    /// Queries the device's ports, in order.
    pub(super) fn ports(&self) -> Result<Vec<PortFacts>, RdmaError> {
        let mut ports = Vec::new();
        let mut entries = 0;
        for port in 1..=self.ports {
            let mut said = ibv_port_attr::default();
            // SAFETY: the context is open.
            check(unsafe { (self.library.ibv_query_port)(self.raw, port, (&raw mut said).cast()) })
                .map_err(RdmaError::of("describe its port"))?;
            entries += said.gid_tbl_len as usize;
            ports.push(PortFacts {
                device: self.name.clone(),
                port,
                is_active: said.state == IBV_PORT_ACTIVE,
                lid: said.lid,
                mtu_bytes: 128 << said.active_mtu,
                mtu_bytes_max: 128 << said.max_mtu,
                gids: Vec::new(),
                limits: self.limits,
                gbits: self.folder.gbits(port),
                near_cpus: self.folder.near_cpus(),
            });
        }
        let table = self
            .gid_table(entries)
            .map_err(RdmaError::of("list its GIDs"))?;
        let addresses = own_addresses();
        for port in &mut ports {
            let own = table
                .iter()
                .filter(|entry| entry.port_num == u32::from(port.port));
            port.gids = own.filter_map(|entry| gid(entry, &addresses)).collect();
        }
        Ok(ports)
    }

    fn gid_table(&self, entries: usize) -> io::Result<Vec<ibv_gid_entry>> {
        const ENTRY_BYTES: usize = size_of::<ibv_gid_entry>();
        // The kernel takes the buffer's length in 16 bits.
        let mut table =
            vec![ibv_gid_entry::default(); entries.min(usize::from(u16::MAX) / ENTRY_BYTES)];
        let query = self.library._ibv_query_gid_table;
        // SAFETY: the context is open, and `table` has the length that is passed.
        let count = unsafe { query(self.raw, table.as_mut_ptr(), table.len(), 0, ENTRY_BYTES) };
        check(count.min(0) as c_int)?;
        table.truncate(count as usize);
        Ok(table)
    }
}

/// Converts a GID table entry. Returns `None` above index 255, which a queue pair cannot refer to.
fn gid(entry: &ibv_gid_entry, own: &[(Ipv6Addr, u8)]) -> Option<Gid> {
    #[allow(unused_unsafe, reason = "it is a union in `ibverbs-sys`")]
    // SAFETY: any 16 bytes are a GID.
    let address = unsafe { entry.gid.raw }.into();
    let bits = own.iter().find(|own| own.0 == address).map(|own| own.1);
    let (kind, subnet_bits) = match entry.gid_type {
        IBV_GID_TYPE_ROCE_V1 => (GidKind::RoceV1, bits),
        IBV_GID_TYPE_ROCE_V2 => (GidKind::RoceV2, bits),
        _ => (GidKind::InfiniBand, Some(64)),
    };
    Some(Gid {
        index: entry.gid_index.try_into().ok()?,
        address,
        kind,
        subnet_bits,
    })
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: every object created on this context kept it alive, so none remains.
        unsafe { (self.library.ibv_close_device)(self.raw) };
    }
}
