//! Checks against hosts made of plain files: one that is set up well, with one change at a time.

use std::fs;

use tempfile::TempDir;

use super::{Host, Report};

/// Paths and contents. Contents that start with `../` make a symbolic link; `-` makes nothing.
type Files<'a> = &'a [(&'a str, &'a str)];

const LIMITS: &str = "proc/self/limits";
const STATUS: &str = "proc/self/status";
const RELEASE: &str = "proc/sys/kernel/osrelease";
const ZONES: &str = "proc/zoneinfo";
const CLOCK: &str = "sys/devices/system/clocksource/clocksource0/current_clocksource";
const CLOCKS: &str = "sys/devices/system/clocksource/clocksource0/available_clocksource";
const ANONYMOUS: &str = "sys/kernel/mm/transparent_hugepage/enabled";
const SHARED: &str = "sys/kernel/mm/transparent_hugepage/shmem_enabled";
const RDMA: &str = "sys/class/infiniband/mlx5_0";
const DRIVER: &str = "sys/bus/dax/devices/dax0.0/driver";
const ALIGN: &str = "sys/bus/dax/devices/dax0.0/align";

const SOUND: Files = &[
    (
        LIMITS,
        "Max open files  1024  16384  files\nMax locked memory  65536  unlimited  bytes",
    ),
    (STATUS, "CapPrm:\t0\nCapEff:\t0000000000004000"),
    (RELEASE, "6.1.0-18-amd64"),
    ("proc/self/uid_map", "    0    0 4294967295"),
    ("proc/sys/vm/max_map_count", "65530"),
    ("proc/sys/net/core/rmem_max", "4194304"),
    ("proc/sys/net/core/wmem_max", "4194304"),
    (CLOCK, "tsc"),
    (ANONYMOUS, "always [madvise] never"),
    (SHARED, "always within_size advise [never] deny force"),
    (RDMA, ""),
    (DRIVER, "../drivers/device_dax"),
    (ALIGN, "2097152"),
    ("sys/bus/dax/devices/dax0.0/size", "268435456"),
    ("sys/bus/dax/devices/dax0.0/target_node", "1"),
    ("sys/bus/dax/devices/dax0.1/size", "0"),
    ("dev/dax0.0", ""),
    ("sys/devices/system/node/node0/cpulist", "0-7"),
    ("sys/devices/system/node/node1/cpulist", ""),
    (
        "sys/devices/system/node/node1/meminfo",
        "Node 1 MemTotal:  2048 kB",
    ),
    (ZONES, "Node 0, zone  Movable\n  managed  512"),
];

/// The well-configured host after `changes`.
fn host(changes: Files) -> TempDir {
    let root = TempDir::new().unwrap();
    for (path, contents) in SOUND.iter().chain(changes) {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let _ = fs::remove_file(&path);
        match *contents {
            "-" => {}
            to if to.starts_with("../") => std::os::unix::fs::symlink(to, path).unwrap(),
            text => fs::write(path, format!("{text}\n")).unwrap(),
        }
    }
    root
}

/// The warnings about that host, as `check: remedy`.
fn warnings(changes: Files) -> Vec<String> {
    let findings = report(&host(changes)).findings.into_iter();
    Vec::from_iter(findings.filter_map(|f| Some(format!("{}: {}", f.check, f.remedy?))))
}

fn report(root: &TempDir) -> Report {
    Report::of(&Host::at(root.path()), &mneme_net::rdma::Rdma::Off)
}

#[track_caller]
fn passes(changes: Files) {
    assert_eq!(warnings(changes), [""; 0]);
}

#[track_caller]
fn warns(changes: Files, start: &str) {
    let found = warnings(changes);
    assert!(found.len() == 1 && found[0].starts_with(start), "{found:?}");
}

#[test]
fn memlock_matters_with_rdma_and_without_the_capability() {
    let unprivileged = (STATUS, "CapEff:\t000001ffffffbfff");
    passes(&[]);
    warns(&[unprivileged], "memlock: LimitMEMLOCK=infinity");
    warns(&[("proc/self/uid_map", "0 1000 1")], "memlock");
    passes(&[unprivileged, (RDMA, "-")]);
    let limits = "Max open files 1024 4096 files\nMax locked memory unlimited unlimited bytes";
    warns(&[unprivileged, (LIMITS, limits)], "open-files");
}

#[test]
fn small_sysctls_come_with_their_command() {
    let remedy = "mappings: `sysctl -w vm.max_map_count=65530`";
    warns(&[("proc/sys/vm/max_map_count", "10000")], remedy);
    let remedy = "udp-receive-buffer: `sysctl -w net.core.rmem_max=4194304`";
    warns(&[("proc/sys/net/core/rmem_max", "4194303")], remedy);
    warns(&[("proc/sys/net/core/wmem_max", "1")], "udp-send-buffer");
}

#[test]
fn a_faster_clock_is_named_where_there_is_one() {
    let slow = (CLOCK, "hpet");
    warns(&[slow, (CLOCKS, "hpet tsc ")], "clock-source: `echo tsc >");
    warns(&[slow, (CLOCKS, "hpet acpi_pm ")], "clock-source: `dmesg");
}

#[test]
fn huge_pages_of_rows_depend_on_mode_and_release() {
    warns(&[(ANONYMOUS, "madvise [never]")], "transparent-huge-pages");
    warns(&[(SHARED, "never [deny]")], "shmem-huge-pages");
    warns(&[(RELEASE, "5.15.0")], "shmem-huge-pages");
    passes(&[(RELEASE, "5.15.0"), (SHARED, "[always] never")]);
}

#[test]
fn advice_for_system_ram_depends_on_whether_it_is_online() {
    for (zone, says) in [
        ("Normal\n managed 0", "offline"),
        ("Movable\n managed 512", "until the next boot"),
        ("Normal\n managed 512", "fails once the kernel"),
    ] {
        let root = host(&[
            (DRIVER, "../drivers/kmem"),
            (ZONES, &format!("Node 1, zone {zone}")),
        ]);
        let text = report(&root).text();
        assert!(text.contains(says), "{text}");
    }
}

#[test]
fn a_dax_device_must_be_enabled_aligned_and_present() {
    warns(&[(DRIVER, "-")], "dax: `daxctl reconfigure-device dax0.0");
    warns(&[(ALIGN, "1073741824")], "dax: `daxctl disable-device");
    warns(&[("dev/dax0.0", "-")], "dax: `--device /dev/dax0.0`");
}

#[test]
fn memory_only_nodes_must_be_online_and_not_movable() {
    let ram = (DRIVER, "../drivers/kmem");
    let normal = "Node 1, zone Normal\n managed 512\nNode 1, zone Movable\n managed 0\n\
                  Node 11, zone Movable\n managed 512";
    let movable = (ZONES, "Node 1, zone Movable\n spanned 0\n managed 512");
    passes(&[ram, (ZONES, normal)]);
    warns(&[ram], "numa: `daxctl online-memory --no-movable dax0.0`");
    warns(&[ram, movable], "numa: `daxctl offline-memory dax0.0 &&");
    warns(&[movable], "numa: boot with");
}

#[test]
fn an_unreadable_setting_gives_a_warning() {
    let root = TempDir::new().unwrap();
    let text = report(&root).text();
    let start = "warning  memlock: unknown\n           /proc/self/limits cannot be read\n";
    assert!(text.starts_with(start), "{text}");
    warns(&[("proc/sys/vm/max_map_count", "many")], "mappings: run");
}

#[test]
fn cxl_memory_needs_a_region() {
    let none = ("sys/bus/dax/devices/dax0.0/size", "0");
    let memory = ("sys/bus/cxl/devices/mem0", "");
    warns(&[none, memory], "dax: `cxl create-region");
    passes(&[none, memory, ("sys/bus/cxl/devices/region0", "")]);
}

#[test]
fn a_clients_shared_device_must_not_be_ram() {
    let warnings = |changes, device: &str| {
        let root = host(changes);
        super::dax::check_shared(&Host::at(root.path()), &[device.into()]).len()
    };
    let ram = &[(DRIVER, "../drivers/kmem")];
    assert_eq!(warnings(ram, "/dev/dax0.0"), 1);
    assert_eq!(warnings(ram, "/dev/dax1.0"), 0);
    assert_eq!(warnings(&[], "/dev/dax0.0"), 0);
}

#[test]
fn a_card_without_a_fitting_provider_is_named() {
    let root = host(&[
        ("sys/class/infiniband_verbs/uverbs1/ibdev", "bnxt_re0"),
        ("sys/class/infiniband_verbs/uverbs1/abi_version", "8"),
        ("sys/class/infiniband/bnxt_re0/node_type", "1: CA"),
        ("dev/infiniband/uverbs1", ""),
    ]);
    let omitted = |device: &str| {
        let port = mneme_net::rdma::PortFacts {
            device: device.into(),
            ..Default::default()
        };
        Report::new(super::rdma::omitted(&Host::at(root.path()), &[port])).text()
    };
    assert!(omitted("mlx5_0").contains("the kernel has bnxt_re0"));
    assert!(omitted("bnxt_re0").ends_with("0 warnings"));
}
