//! Lists, opens and queries devices through libibverbs.

use std::ffi::{CStr, c_int};
use std::io;

use ibverbs_sys::*;

use super::library::Library;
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
}

// SAFETY: libibverbs and its drivers may be called from any thread.
unsafe impl Send for Context {}
// SAFETY: libibverbs and its drivers may be called from several threads at once.
unsafe impl Sync for Context {}

/// The result of a verb that returns 0, or an error's number, or -1 with `errno`.
pub(super) fn check(code: c_int) -> io::Result<()> {
    match code {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        code => Err(io::Error::from_raw_os_error(code.abs())),
    }
}

/// The result of a verb that returns null with `errno`.
pub(super) fn made<T>(pointer: *mut T) -> io::Result<*mut T> {
    match pointer.is_null() {
        true => Err(io::Error::last_os_error()),
        false => Ok(pointer),
    }
}

impl Context {
    /// Opens the InfiniBand and RoCE devices that this process may use; at least one.
    pub(super) fn all() -> Result<Vec<Self>, RdmaError> {
        let library = Library::get()?;
        let mut why = "if the host has one, load its driver and pass /dev/infiniband to containers"
            .to_owned();
        let (mut opened, mut count) = (Vec::new(), 0);
        // SAFETY: the list has `count` devices, which are valid until it is freed. Opened devices
        // stay valid after that. A kernel without RDMA returns no list.
        unsafe {
            if let Ok(list) = made((library.ibv_get_device_list)(&raw mut count)) {
                for &device in std::slice::from_raw_parts(list, count as usize) {
                    let name =
                        CStr::from_ptr((library.ibv_get_device_name)(device)).to_string_lossy();
                    if (*device).transport_type != IBV_TRANSPORT_IB {
                        why = format!("{name} is neither InfiniBand nor RoCE: use QUIC");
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
        if opened.is_empty() {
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
        let mut context = Self {
            library,
            raw,
            name: name.into(),
            limits: DeviceLimits::default(),
            ports: 0,
        };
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
        };
        Ok(context)
    }

    /// Queries the device's ports, in order.
    pub(super) fn ports(&self) -> Result<Vec<PortFacts>, RdmaError> {
        let (mut ports, mut entries) = (Vec::new(), 0);
        for port in 1..=self.ports {
            let mut said = ibv_port_attr::default();
            // SAFETY: the context is open; the older structure is the beginning of this one.
            check(unsafe { (self.library.ibv_query_port)(self.raw, port, (&raw mut said).cast()) })
                .map_err(RdmaError::of("describe its port"))?;
            entries += said.gid_tbl_len as usize;
            ports.push(PortFacts {
                device: self.name.clone(),
                port,
                is_active: said.state == ibv_port_state::IBV_PORT_ACTIVE,
                lid: said.lid,
                mtu_bytes: 128 << said.active_mtu,
                mtu_bytes_max: 128 << said.max_mtu,
                gids: Vec::new(),
                limits: self.limits,
            });
        }
        let table = self
            .gid_table(entries)
            .map_err(RdmaError::of("list its GIDs"))?;
        for port in &mut ports {
            let own = table
                .iter()
                .filter(|entry| entry.port_num == u32::from(port.port));
            port.gids = own.filter_map(gid).collect();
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
fn gid(entry: &ibv_gid_entry) -> Option<Gid> {
    Some(Gid {
        index: entry.gid_index.try_into().ok()?,
        // SAFETY: both forms of a GID are 16 plain bytes.
        address: unsafe { entry.gid.raw }.into(),
        kind: match entry.gid_type {
            IBV_GID_TYPE_ROCE_V1 => GidKind::RoceV1,
            IBV_GID_TYPE_ROCE_V2 => GidKind::RoceV2,
            _ => GidKind::InfiniBand,
        },
    })
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: every object created on this context kept it alive, so none remains.
        unsafe { (self.library.ibv_close_device)(self.raw) };
    }
}
