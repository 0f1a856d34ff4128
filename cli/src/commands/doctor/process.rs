//! Resource limits of this process, which a node or a client started in the same way inherits.

use mneme_server::{NodeOptions, preflight};

use super::finding::Finding;
use super::host::Host;
use crate::limits::OPEN_FILES_WANTED;
use crate::output::{bytes, count};

const LIMITS: &str = "/proc/self/limits";
const UNLIMITED: u64 = u64::MAX;
/// The bit of `CAP_IPC_LOCK` in a set of capabilities: see capabilities(7).
const CAP_IPC_LOCK: u64 = 1 << 14;

pub(super) fn check(host: &Host) -> Vec<Finding> {
    vec![memlock(host), open_files(host)]
}

/// Runs the checks that a node makes at its start.
pub(super) fn try_node() -> Vec<Finding> {
    let node = preflight::Nodes {
        count: 1,
        threads: NodeOptions::threads_among(1),
        pools: &[],
    };
    let lacks = node.lacks();
    if lacks.is_empty() {
        return vec![Finding::ok("system-calls", "a node can store rows here")];
    }
    let findings = lacks.into_iter().map(|lack| {
        let summary = if lack.is_fatal {
            "a node refuses to start"
        } else {
            "a node is restricted"
        };
        Finding::ok(lack.check, summary).warn(lack.why, lack.remedy)
    });
    findings.collect()
}

/// The soft and the hard limit.
fn limit(host: &Host, label: &str) -> Option<(u64, u64)> {
    let line = host.field(LIMITS, label)?;
    let mut values = line.split_whitespace().map(|word| match word {
        "unlimited" => Some(UNLIMITED),
        number => number.parse().ok(),
    });
    Some((values.next()??, values.next()??))
}

/// Whether the process has `CAP_IPC_LOCK` in the initial user namespace. In any other, as in a
/// rootless container, the capability has no effect.
fn has_ipc_lock(host: &Host) -> bool {
    let effective = host.field("/proc/self/status", "CapEff:");
    let effective = effective.and_then(|hex| u64::from_str_radix(&hex, 16).ok());
    let maps_all = |map: String| map.split_whitespace().eq(["0", "0", "4294967295"]);
    effective.is_some_and(|set| set & CAP_IPC_LOCK != 0)
        && host.text("/proc/self/uid_map").is_none_or(maps_all)
}

fn memlock(host: &Host) -> Finding {
    const CHECK: &str = "memlock";
    let size = match limit(host, "Max locked memory") {
        None => return Finding::unreadable(CHECK, LIMITS),
        Some((UNLIMITED, _)) => return Finding::ok(CHECK, "unlimited"),
        Some((soft, _)) => bytes(soft),
    };
    if has_ipc_lock(host) {
        return Finding::ok(CHECK, format!("{size}, lifted by CAP_IPC_LOCK"));
    }
    let found = Finding::ok(CHECK, format!("{size}, without CAP_IPC_LOCK"));
    if host.names("/sys/class/infiniband").is_empty() {
        return found.detail("only RDMA locks memory, and there is no RDMA device");
    }
    found.warn(
        "no more memory than this can be registered for RDMA",
        "LimitMEMLOCK=infinity in systemd, `ulimit -l unlimited` in a shell, `--ulimit \
         memlock=-1` for a container",
    )
}

fn open_files(host: &Host) -> Finding {
    const CHECK: &str = "open-files";
    // A node raises its soft limit to the hard one.
    let Some((_, hard)) = limit(host, "Max open files") else {
        return Finding::unreadable(CHECK, LIMITS);
    };
    let found = Finding::ok(CHECK, format!("the hard limit is {}", count(hard)));
    if hard >= OPEN_FILES_WANTED {
        return found;
    }
    found.warn(
        "each shard on a node takes up to three files",
        format!("raise it to {OPEN_FILES_WANTED}: LimitNOFILE in systemd, `ulimit -Hn` in a shell"),
    )
}
