//! Pulls into GPU memory.
//! In `SAFETY` comments, "the conventions" are the rules for C callers in `conventions.txt`.

use std::ffi::{c_char, c_int, c_void};
use std::os::fd::BorrowedFd;

use ::mneme_client::{DeviceBuffer, DeviceMemory};

use crate::client::{Connection, mneme_client};
use crate::error::{Error, MNEME_ERROR_BUFFER_TOO_SMALL, MNEME_ERROR_NOT_DIRECT, Result, boundary};
use crate::foreign;
use crate::handle::{self, Handle};
use crate::pull::{MNEME_PULL_F32, MNEME_PULL_PARTIAL, mneme_pull_options};
use crate::table::mneme_table;

/// Memory of a GPU that is registered with the RDMA ports of one client. The CPU never touches it.
pub type mneme_device_buffer = Handle<DeviceBuffer>;

/// Registers memory by its address, which needs a peer memory driver such as nvidia-peermem. It
/// must stay allocated until the handle is closed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_device_register(
    client: *const mneme_client,
    address: *mut c_void,
    bytes: usize,
    buffer: *mut *mut mneme_device_buffer,
) -> c_int {
    // SAFETY: the conventions, and the caller keeps the memory.
    unsafe {
        handle::open("buffer", buffer, || {
            let connection = handle::get("client", client)?;
            let address = foreign::checked("address", address.cast::<u8>())?.addr();
            register(connection, DeviceMemory::at(address.get(), bytes, ()))
        })
    }
}

/// Registers the `bytes` at `offset` of a dma-buf. The caller may close `fd` afterwards.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_device_register_dma_buf(
    client: *const mneme_client,
    fd: c_int,
    offset: usize,
    bytes: usize,
    buffer: *mut *mut mneme_device_buffer,
) -> c_int {
    // SAFETY: the conventions. The descriptor is not negative, and is only duplicated.
    unsafe {
        handle::open("buffer", buffer, || {
            let connection = handle::get("client", client)?;
            let file = (fd >= 0).then(|| BorrowedFd::borrow_raw(fd).try_clone_to_owned().ok());
            let closed =
                || Error::invalid(format!("`fd` {fd} is not open, or cannot be duplicated"));
            let file = file.flatten().ok_or_else(closed)?;
            register(connection, DeviceMemory::dma_buf(file, offset, bytes))
        })
    }
}

fn register(connection: &Connection, memory: DeviceMemory) -> Result<DeviceBuffer> {
    let registered = connection.client.register_device(memory);
    registered.map_err(|error| Error::new(MNEME_ERROR_NOT_DIRECT, error.to_string()))
}

/// Names the GPU that has the memory by its PCI address, as `cudaDeviceGetPCIBusId` gives it. Pulls
/// into the buffer then use the cards that are nearest to it. After an error they use any card.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_device_buffer_set_gpu(
    buffer: *const mneme_device_buffer,
    pci_address: *const c_char,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let address = foreign::text("pci_address", pci_address)?;
        let set = handle::get("buffer", buffer)?.set_gpu(address);
        set.map_err(|error| Error::invalid(error.to_string()))
    })
}

/// Deregisters the memory.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_device_buffer_close(buffer: *mut mneme_device_buffer) {
    // SAFETY: the conventions.
    unsafe { handle::close(buffer) }
}

/// Pulls rows of a sealed dense table to `offset` of the buffer, as they are stored, by RDMA READ.
/// Earlier work on the GPU that uses the range must have ended. Work that is submitted after the
/// call sees the rows. After `MNEME_ERROR_NOT_DIRECT`, use `mneme_pull` and copy the rows.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn mneme_pull_to_device(
    table: *const mneme_table,
    keys: *const u64,
    count: usize,
    buffer: *const mneme_device_buffer,
    offset: usize,
    options: *const mneme_pull_options,
) -> c_int {
    // SAFETY: the conventions.
    boundary(|| unsafe {
        let table = handle::get("table", table)?;
        let keys = foreign::slice("keys", keys, count)?;
        let buffer = handle::get("buffer", buffer)?;
        let options = foreign::options("options", options)?;
        let checked = options.checked()?;
        if options.has(MNEME_PULL_PARTIAL) || options.has(MNEME_PULL_F32) && !table.format.is_f32 {
            let why = "a conversion or a partial pull needs the CPU: pull into host memory";
            return Err(Error::new(MNEME_ERROR_NOT_DIRECT, why));
        }
        let end = foreign::product("buffer", count, table.format.row_bytes)?.saturating_add(offset);
        if end > buffer.bytes() {
            let why = format!(
                "`buffer` has {} B, and the rows end at {end} B",
                buffer.bytes()
            );
            return Err(Error::new(MNEME_ERROR_BUFFER_TOO_SMALL, why));
        }
        Ok(table.inner.pull_to_device(keys, buffer, offset, &checked)?)
    })
}
