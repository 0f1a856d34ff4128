//! Settings of the kernel: mappings, socket buffers and the clock source.

use mneme_net::limits::SOCKET_BUFFER_BYTES;

use super::finding::Finding;
use super::host::Host;
use crate::limits::MAPPINGS_WANTED;
use crate::output::{bytes, count};

const CLOCKS: &str = "/sys/devices/system/clocksource/clocksource0";
/// Clock sources that cannot be read without a system call.
const SLOW_CLOCKS: [&str; 5] = ["hpet", "acpi_pm", "pit", "jiffies", "refined-jiffies"];

/// A sysctl that should have at least some value.
struct Minimum {
    check: &'static str,
    sysctl: &'static str,
    wanted: u64,
    show: fn(u64) -> String,
    why: &'static str,
}

const MINIMA: [Minimum; 3] = [
    Minimum {
        check: "mappings",
        sysctl: "vm.max_map_count",
        wanted: MAPPINGS_WANTED,
        show: count,
        why: "a node with thousands of shards may run out of mappings",
    },
    Minimum {
        check: "udp-receive-buffer",
        sysctl: "net.core.rmem_max",
        wanted: SOCKET_BUFFER_BYTES as u64,
        show: bytes,
        why: "QUIC may lose packets in bursts",
    },
    Minimum {
        check: "udp-send-buffer",
        sysctl: "net.core.wmem_max",
        wanted: SOCKET_BUFFER_BYTES as u64,
        show: bytes,
        why: "QUIC may stall in bursts",
    },
];

pub(super) fn check(host: &Host) -> Vec<Finding> {
    let minima = MINIMA.iter().map(|minimum| minimum.diagnose(host));
    minima.chain([clock_source(host)]).collect()
}

impl Minimum {
    fn diagnose(&self, host: &Host) -> Finding {
        let Self {
            check,
            sysctl,
            wanted,
            show,
            why,
        } = *self;
        let path = format!("/proc/sys/{}", sysctl.replace('.', "/"));
        let Some(value) = host.number(&path) else {
            return Finding::unreadable(check, &path);
        };
        let found = Finding::ok(check, format!("{sysctl} is {}", show(value)));
        if value >= wanted {
            return found;
        }
        found.warn(
            format!("below {}, {why}", show(wanted)),
            format!("`sysctl -w {sysctl}={wanted}`"),
        )
    }
}

fn clock_source(host: &Host) -> Finding {
    const CHECK: &str = "clock-source";
    let path = format!("{CLOCKS}/current_clocksource");
    let Some(current) = host.text(&path) else {
        return Finding::unreadable(CHECK, &path);
    };
    let is_fast = |clock: &&str| !SLOW_CLOCKS.contains(clock);
    let found = Finding::ok(CHECK, &current);
    if is_fast(&current.as_str()) {
        return found;
    }
    let available = host.text(&format!("{CLOCKS}/available_clocksource"));
    let remedy = match available.unwrap_or_default().split(' ').find(is_fast) {
        None | Some("") => "`dmesg | grep -i -e tsc -e clocksource` shows why it was chosen".into(),
        Some(fast) => format!("`echo {fast} > {path}`"),
    };
    found.warn(
        "pulls read the clock, and this clock source needs a system call",
        remedy,
    )
}
