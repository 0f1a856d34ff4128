//! CXL memory without the hardware: a regular file stands in for the device, and NUMA node 0 for a
//! node without processors. `tests/vm/cxl.rs` has what needs the kernel's drivers.

mod devices;
mod shared;
mod tiers;
mod views;

use tempfile::NamedTempFile;

fn device(bytes: u64) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    file.as_file().set_len(bytes).unwrap();
    file
}

fn pool(device: &NamedTempFile, options: &str) -> String {
    format!("dax:{}{options}", device.path().display())
}
