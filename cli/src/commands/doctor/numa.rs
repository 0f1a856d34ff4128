//! NUMA nodes without CPUs, which is how CXL memory appears as RAM.

use mneme_memory::sysfs::NumaNode;

use super::dax;
use super::finding::Finding;
use super::host::Host;
use crate::output::bytes;

const CHECK: &str = "numa";
const ZONES: &str = "/proc/zoneinfo";

pub(super) fn check(host: &Host) -> Vec<Finding> {
    if host.text(ZONES).is_none() {
        return vec![Finding::unreadable(CHECK, ZONES)];
    }
    let mut findings = Vec::new();
    for memory in host.sysfs().numa_nodes().iter().filter(|n| !n.has_cpus) {
        findings.extend(diagnose(memory, &dax::of_node(host, memory.node)));
    }
    if findings.is_empty() {
        return vec![Finding::ok(CHECK, "no memory-only node")];
    }
    findings
}

/// Checks a node without CPUs. Returns `None` if it has neither memory nor devices, because
/// firmware declares such nodes in advance.
fn diagnose(memory: &NumaNode, devices: &[String]) -> Option<Finding> {
    let found = Finding::ok(
        CHECK,
        format!("node {}, no CPU, {}", memory.node, bytes(memory.bytes)),
    );
    let online = |name: &String| format!("daxctl online-memory --no-movable {name}");
    let again = |name: &String| format!("daxctl offline-memory {name} && {}", online(name));
    let chain = |commands: Vec<String>| format!("`{}`", commands.join(" && "));
    let Some(share) = memory.movable_percent else {
        let remedy = chain(devices.iter().map(online).collect());
        return (!devices.is_empty()).then(|| found.warn("its memory is offline", remedy));
    };
    if share == 0 {
        return Some(found);
    }
    let remedy = match devices {
        [] => "boot with memhp_default_state=online_kernel and without movable_node".into(),
        _ => chain(devices.iter().map(again).collect()),
    };
    let why = format!("{share}% is in the movable zone, so pages migrate away when RDMA pins them");
    Some(found.warn(why, remedy))
}
