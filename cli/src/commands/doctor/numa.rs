//! NUMA nodes without CPUs, which is how CXL memory appears as RAM.

use super::dax;
use super::finding::Finding;
use super::host::Host;
use crate::output::bytes;

const CHECK: &str = "numa";
const NODES: &str = "/sys/devices/system/node";
const ZONES: &str = "/proc/zoneinfo";

pub(super) fn check(host: &Host) -> Vec<Finding> {
    let Some(zoneinfo) = host.text(ZONES) else {
        return vec![Finding::unreadable(CHECK, ZONES)];
    };
    let judge_if_memory_only = |name: &String| {
        let node = name.strip_prefix("node")?.parse().ok()?;
        host.text(&format!("{NODES}/{name}/cpulist"))
            .filter(String::is_empty)?;
        let total = host.field(
            &format!("{NODES}/{name}/meminfo"),
            &format!("Node {node} MemTotal:"),
        )?;
        let kib: u64 = total.strip_suffix(" kB")?.parse().ok()?;
        judge(
            node,
            kib << 10,
            &Memory::of(node, &zoneinfo),
            &dax::of_node(host, node),
        )
    };
    let names = host.names(NODES);
    let findings: Vec<Finding> = names.iter().filter_map(judge_if_memory_only).collect();
    if findings.is_empty() {
        return vec![Finding::ok(CHECK, "no memory-only node")];
    }
    findings
}

/// The online memory of a node.
#[derive(Default)]
struct Memory {
    all_pages: u64,
    movable_pages: u64,
}

impl Memory {
    /// Each zone starts with a line `Node 1, zone Movable` and has a line `managed PAGES`.
    fn of(node: u64, zoneinfo: &str) -> Self {
        let (mut memory, head) = (Self::default(), format!("{node}, zone"));
        for zone in zoneinfo
            .split("Node ")
            .filter_map(|z| z.strip_prefix(&head))
        {
            let mut words = zone.split_whitespace();
            let name = words.next();
            let pages = words.skip_while(|word| *word != "managed").nth(1);
            let pages: u64 = pages.and_then(|pages| pages.parse().ok()).unwrap_or(0);
            memory.all_pages += pages;
            if name == Some("Movable") {
                memory.movable_pages += pages;
            }
        }
        memory
    }
}

/// Nothing for a node that has neither memory nor devices: firmware declares such nodes in advance.
fn judge(node: u64, size_bytes: u64, memory: &Memory, devices: &[String]) -> Option<Finding> {
    let found = Finding::ok(CHECK, format!("node {node}, no CPU, {}", bytes(size_bytes)));
    let online = |name: &String| format!("daxctl online-memory --no-movable {name}");
    let again = |name: &String| format!("daxctl offline-memory {name} && {}", online(name));
    let chain = |commands: Vec<String>| format!("`{}`", commands.join(" && "));
    if memory.all_pages == 0 {
        let remedy = chain(devices.iter().map(online).collect());
        return (!devices.is_empty()).then(|| found.warn("its memory is offline", remedy));
    }
    if memory.movable_pages == 0 {
        return Some(found);
    }
    let remedy = match devices {
        [] => "boot with memhp_default_state=online_kernel and without movable_node".into(),
        _ => chain(devices.iter().map(again).collect()),
    };
    let share = (100 * memory.movable_pages).div_ceil(memory.all_pages);
    let why = format!("{share}% is in the movable zone, which pages leave when RDMA pins them");
    Some(found.warn(why, remedy))
}
