//! DAX devices: CXL memory and NVDIMMs, either mapped directly or given to the kernel as RAM.

use std::io::ErrorKind;

use super::finding::Finding;
use super::host::Host;
use crate::output::bytes;

const CHECK: &str = "dax";
const DEVICES: &str = "/sys/bus/dax/devices";
/// The unit in which pools map a device.
const EXTENT_BYTES: u64 = 2 << 20;

/// What drives a device.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Devdax,
    SystemRam,
    Disabled,
}

/// A device as sysfs describes it.
struct Device {
    name: String,
    mode: Mode,
    size_bytes: u64,
    /// Old kernels do not tell.
    align_bytes: Option<u64>,
    /// The NUMA node that it is, or would be, as RAM.
    node: Option<u64>,
}

/// Devices that have memory: every region also has an empty one, from which new ones are made.
fn devices(host: &Host) -> impl Iterator<Item = Device> {
    host.names(DEVICES).into_iter().filter_map(|name| {
        let number = |file| host.number(&format!("{DEVICES}/{name}/{file}"));
        Some(Device {
            mode: match host.link(&format!("{DEVICES}/{name}/driver")).as_deref() {
                Some("device_dax") => Mode::Devdax,
                Some("kmem") => Mode::SystemRam,
                _ => Mode::Disabled,
            },
            size_bytes: number("size").filter(|size| *size > 0)?,
            align_bytes: number("align"),
            node: number("target_node"),
            name,
        })
    })
}

/// Names of the devices that are RAM of a NUMA node.
pub(super) fn of_node(host: &Host, node: u64) -> Vec<String> {
    let ram = devices(host).filter(|d| d.mode == Mode::SystemRam && d.node == Some(node));
    ram.map(|device| device.name).collect()
}

pub(super) fn check(host: &Host) -> Vec<Finding> {
    let findings: Vec<Finding> = devices(host).map(|device| device.judge(host)).collect();
    if findings.is_empty() {
        return vec![Finding::ok(CHECK, "no device")];
    }
    findings
}

impl Device {
    fn judge(&self, host: &Host) -> Finding {
        let (name, size) = (&self.name, bytes(self.size_bytes));
        let align = self.align_bytes.map_or_else(|| "unknown".into(), bytes);
        let found = |mode| Finding::ok(CHECK, format!("{name}, {mode}, {size}, alignment {align}"));
        let reconfigure = format!("daxctl reconfigure-device {name} --mode devdax");
        match self.mode {
            Mode::Disabled => {
                found("disabled").warn("no driver is bound to it", format!("`{reconfigure}`"))
            }
            Mode::SystemRam => found("system-ram").detail(format!(
                "it suits a `numa:` pool; a `dax:` pool needs `{reconfigure} --force`"
            )),
            Mode::Devdax if self.align_bytes > Some(EXTENT_BYTES) => found("devdax").warn(
                format!("pools map extents of {}", bytes(EXTENT_BYTES)),
                format!(
                    "`daxctl disable-device {name} && echo {EXTENT_BYTES} > {DEVICES}/{name}/align \
                     && {reconfigure}`; for an NVDIMM, create a namespace with that alignment"
                ),
            ),
            Mode::Devdax => self.judge_access(host, found("devdax")),
        }
    }

    fn judge_access(&self, host: &Host, found: Finding) -> Finding {
        let name = &self.name;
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
}
