//! DAX devices: CXL memory and NVDIMMs, either mapped directly or given to the kernel as RAM.

use std::io::ErrorKind;
use std::path::PathBuf;

use mneme_memory::sysfs::{DaxDevice, DaxMode};

use super::finding::Finding;
use super::host::Host;
use crate::output::bytes;

const CHECK: &str = "dax";
const DEVICES: &str = "/sys/bus/dax/devices";
/// The unit in which pools map a device.
const EXTENT_BYTES: u64 = 2 << 20;

/// Names of the devices that are RAM of a NUMA node.
pub(super) fn of_node(host: &Host, node: u32) -> Vec<String> {
    let mut devices = host.sysfs().dax_devices();
    devices.retain(|device| device.mode == DaxMode::SystemRam && device.numa == Some(node));
    devices.into_iter().map(|device| device.name).collect()
}

pub(super) fn check(host: &Host) -> Vec<Finding> {
    let devices = host.sysfs().dax_devices();
    if !devices.is_empty() {
        return devices.iter().map(|own| diagnose(own, host)).collect();
    }
    let found = Finding::ok(CHECK, "no device");
    let cxl = host.names("/sys/bus/cxl/devices");
    let has = |kind| cxl.iter().any(|name| name.starts_with(kind));
    if has("mem") && !has("region") {
        return vec![found.warn(
            "the host has CXL memory, but the firmware has set up no region for it",
            "`cxl create-region --type ram` at every boot, as docs/cxl.md shows",
        )];
    }
    vec![found]
}

/// Warns of the shared devices in a client's setting `devices` that this kernel may use as RAM.
pub(super) fn check_shared(host: &Host, shared: &[PathBuf]) -> Vec<Finding> {
    let is_shared = |name: &str| {
        let real = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
        shared.iter().any(|path| real(path).ends_with(name))
    };
    let devices = host.sysfs().dax_devices().into_iter();
    let unsafe_ones = devices.filter(|own| own.mode == DaxMode::SystemRam && is_shared(&own.name));
    Vec::from_iter(unsafe_ones.map(|DaxDevice { name, .. }| {
        Finding::ok(
            CHECK,
            format!("{name} is in the client's `devices`, and in mode system-ram"),
        )
        .warn(
            "once its memory is online, this kernel overwrites rows that other hosts read",
            format!(
                "boot with memhp_default_state=offline, and run `systemctl enable --now \
                 mneme-cxl@{name}`; docs/cxl.md says what to do if the memory was online"
            ),
        )
    }))
}

fn diagnose(device: &DaxDevice, host: &Host) -> Finding {
    let name = &device.name;
    let size = bytes(device.bytes);
    let align = bytes(device.align_bytes);
    let found = |mode| Finding::ok(CHECK, format!("{name}, {mode}, {size}, alignment {align}"));
    let reconfigure = format!("daxctl reconfigure-device {name} --mode devdax");
    match device.mode {
        DaxMode::Disabled => {
            found("disabled").warn("no driver is bound to it", format!("`{reconfigure}`"))
        }
        DaxMode::SystemRam => judge_ram(device, host, found("system-ram"), &reconfigure),
        DaxMode::Devdax if device.align_bytes > EXTENT_BYTES => found("devdax").warn(
            format!("pools map extents of {}", bytes(EXTENT_BYTES)),
            format!(
                "`daxctl disable-device {name} && echo {EXTENT_BYTES} > {DEVICES}/{name}/align \
                     && {reconfigure}`; for an NVDIMM, create a namespace with that alignment"
            ),
        ),
        DaxMode::Devdax => judge_access(device, host, found("devdax")),
    }
}

/// Checks a DAX device in system-RAM mode. CXL memory starts in that mode, and the kernel or udev
/// may bring it online at once.
fn judge_ram(device: &DaxDevice, host: &Host, found: Finding, reconfigure: &str) -> Finding {
    const AT_BOOT: &str = "boot with memhp_default_state=offline, and enable mneme-cxl@.service";
    let node = device.numa.and_then(|node| host.sysfs().numa_node(node));
    match node.and_then(|node| node.movable_percent) {
        None => found.detail(format!(
            "its memory is offline; a `dax:` pool needs `{reconfigure}`"
        )),
        Some(100) => found
            .detail(format!(
                "its memory is online; a `dax:` pool needs `{reconfigure} --force`"
            ))
            .detail(format!("that lasts until the next boot: {AT_BOOT}")),
        Some(_) => found
            .detail(format!(
                "it suits a `numa:` pool; a `dax:` pool needs `{reconfigure} --force`"
            ))
            .detail(format!(
                "that fails once the kernel has put its own data there: {AT_BOOT}"
            )),
    }
}

fn judge_access(device: &DaxDevice, host: &Host, found: Finding) -> Finding {
    let name = &device.name;
    let path = format!("/dev/{name}");
    match host.may_use(&path) {
        Ok(()) => found,
        Err(error) if error.kind() == ErrorKind::NotFound => found.warn(
            format!("{path} does not exist"),
            format!("`--device {path}` for a container, PrivateDevices=no in systemd"),
        ),
        Err(error) => found.warn(
            format!("this user cannot read and write {path}: {}", error.kind()),
            format!(r#"the udev rule SUBSYSTEM=="dax", KERNEL=="{name}", OWNER="USER""#),
        ),
    }
}
