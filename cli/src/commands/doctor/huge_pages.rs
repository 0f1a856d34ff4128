//! Huge pages, which avoid most TLB misses in random reads of a large table.

use super::finding::Finding;
use super::host::Host;
use crate::output::bytes;

const ANONYMOUS: &str = "/sys/kernel/mm/transparent_hugepage/enabled";
const SHARED: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";
const EXPLICIT: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB";
/// The first Linux with `MADV_COLLAPSE`, which works in every mode of [`SHARED`] but `deny`.
const COLLAPSE_SINCE: (u32, u32) = (6, 1);

pub(super) fn check(host: &Host) -> Vec<Finding> {
    vec![anonymous(host), shared(host), explicit(host)]
}

fn anonymous(host: &Host) -> Finding {
    const CHECK: &str = "transparent-huge-pages";
    match host.selected(ANONYMOUS).as_deref() {
        None => unsupported(CHECK, ANONYMOUS),
        Some("never") => Finding::ok(CHECK, "never").warn(
            "indexes use small pages, which slows lookups in large tables",
            format!("`echo madvise > {ANONYMOUS}`"),
        ),
        Some(mode) => Finding::ok(CHECK, mode),
    }
}

fn shared(host: &Host) -> Finding {
    const CHECK: &str = "shmem-huge-pages";
    let Some(mode) = host.selected(SHARED) else {
        return unsupported(CHECK, SHARED);
    };
    let found = Finding::ok(CHECK, &mode);
    match mode.as_str() {
        "always" | "within_size" | "force" => found,
        "never" | "advise" if release(host) >= Some(COLLAPSE_SINCE) => {
            found.detail("nodes get huge pages for rows with MADV_COLLAPSE")
        }
        _ => found.warn(
            "rows use small pages, which slows reads of large tables",
            format!(
                "use Linux 6.1 or later with `echo advise > {SHARED}`, or pools with `huge=2M`"
            ),
        ),
    }
}

fn unsupported(check: &'static str, path: &str) -> Finding {
    Finding::ok(check, "not available").warn(
        format!("{path} cannot be read"),
        "mount /sys, or use a kernel with CONFIG_TRANSPARENT_HUGEPAGE",
    )
}

/// The kernel's major and minor version.
fn release(host: &Host) -> Option<(u32, u32)> {
    let text = host.text("/proc/sys/kernel/osrelease")?;
    let mut numbers = text.split(['.', '-']).map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

fn explicit(host: &Host) -> Finding {
    let [free, all] = ["free", "nr"].map(|which| {
        let pages = host.number(&format!("{EXPLICIT}/{which}_hugepages"));
        bytes(pages.unwrap_or(0).saturating_mul(2 << 20))
    });
    Finding::ok("explicit-huge-pages", format!("{free} of {all} free"))
        .detail("only pools with `huge=2M` use them; vm.nr_hugepages reserves them")
}
