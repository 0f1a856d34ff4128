//! RDMA devices as libibverbs shows them, and the ports and GIDs that mneme would use.

use mneme_net::rdma::{DeviceChoice, PortFacts, Rdma, RdmaError, survey};

use super::finding::Finding;
use super::host::Host;
use crate::output::{bytes, count};

const CHECK: &str = "rdma";
const LOOPBACK: &str = "rdma-loopback";

/// If a device's largest memory region is below this, a large shard needs hundreds of regions.
const REGION_BYTES_WANTED: u64 = 1 << 30;

pub(super) fn check(host: &Host, rdma: &Rdma) -> Vec<Finding> {
    let Rdma::On(choice) = rdma else {
        return vec![Finding::ok(CHECK, "turned off")];
    };
    let is_expected = choice.name.is_some() || !host.names("/sys/class/infiniband").is_empty();
    let surveyed = survey();
    let omitted = omitted(host, surveyed.as_deref().unwrap_or_default());
    let findings = match surveyed {
        Ok(ports) => {
            let used = ports.iter().filter(|port| choice.allows(port));
            let tested =
                used.filter_map(|port| Some(loopback(port, choice.gid_of(port).ok()?.index)));
            diagnose(&ports, choice).into_iter().chain(tested).collect()
        }
        Err(error) if is_expected => {
            let remedy = match error {
                RdmaError::NoDevice(remedy) => remedy,
                other => other.to_string(),
            };
            vec![
                Finding::ok(CHECK, "no RDMA device can be used")
                    .warn("other hosts are reached by TCP or QUIC", remedy),
            ]
        }
        Err(_) => vec![Finding::ok(
            CHECK,
            "no RDMA device: other hosts are reached by TCP or QUIC",
        )],
    };
    findings.into_iter().chain(omitted).collect()
}

/// The InfiniBand and RoCE devices that this user may open, and that libibverbs does not offer.
pub(super) fn omitted(host: &Host, ports: &[PortFacts]) -> Vec<Finding> {
    const VERBS: &str = "/sys/class/infiniband_verbs";
    let finding = |verbs: String| {
        let name = host.text(&format!("{VERBS}/{verbs}/ibdev"))?;
        let abi = host.text(&format!("{VERBS}/{verbs}/abi_version"))?;
        host.may_use(&format!("/dev/infiniband/{verbs}")).ok()?;
        let kind = host.text(&format!("/sys/class/infiniband/{name}/node_type"))?;
        let is_omitted = kind.ends_with("CA") && ports.iter().all(|port| port.device != name);
        is_omitted.then(|| {
            Finding::ok(
                CHECK,
                format!("the kernel has {name}, but libibverbs does not offer it"),
            )
            .warn(
                format!("no installed provider fits its driver, whose ABI has version {abi}"),
                "install a newer rdma-core, or the provider from the vendor of the kernel driver",
            )
        })
    };
    host.names(VERBS).into_iter().filter_map(finding).collect()
}

#[cfg(feature = "ibverbs")]
fn loopback(port: &PortFacts, gid: u8) -> Finding {
    match mneme_net::rdma::send_to_itself(port, gid) {
        Ok(()) => Finding::ok(LOOPBACK, format!("{port} has sent a message to itself")),
        Err(why) if why.kind() == std::io::ErrorKind::Unsupported => {
            not_tested(port, &why.to_string())
        }
        Err(why) => Finding::ok(LOOPBACK, format!("{port} cannot send a message to itself")).warn(
            why.to_string(),
            "check `ulimit -l`, and the driver's messages in `dmesg`",
        ),
    }
}

#[cfg(not(feature = "ibverbs"))]
fn loopback(port: &PortFacts, _: u8) -> Finding {
    not_tested(port, "it needs a build with `--features ibverbs`")
}

fn not_tested(port: &PortFacts, why: &str) -> Finding {
    Finding::ok(LOOPBACK, format!("no self-test of {port}: {why}"))
        .detail("`mneme doctor --rdma-test NODE` tests every port against a node")
}

fn diagnose(ports: &[PortFacts], choice: &DeviceChoice) -> Vec<Finding> {
    let chosen = choice.port_among(ports).ok();
    let unknown = Finding::ok(CHECK, format!("there is no device '{choice}'")).warn(
        "other hosts are reached by TCP or QUIC",
        "give --rdma one of the devices and ports below",
    );
    let is_used = |port| choice.allows(port) && choice.gid_of(port).is_ok();
    let of_port = |port| match (chosen == Some(port), is_used(port)) {
        (true, _) => judge_used(port, "chosen", choice),
        (false, true) => judge_used(port, "used where no better port reaches a peer", choice),
        (false, false) => describe(port, "not used", None),
    };
    let names = ports.iter().map(|port| &*port.device);
    chosen
        .map_or(Some(unknown), |_| unknown_names(choice, names))
        .into_iter()
        .chain(ports.iter().map(of_port))
        .collect()
}

/// Warns of the names in a list of devices that the host lacks.
pub(super) fn unknown_names<'a>(
    choice: &DeviceChoice,
    known: impl Iterator<Item = &'a str>,
) -> Option<Finding> {
    let found = Finding::ok(
        CHECK,
        format!("there is no device '{}'", choice.unknown_names(known)?),
    );
    Some(found.warn(
        "only the other devices of the list are used",
        "correct its name",
    ))
}

/// Describes a port. `gid` is the index of the chosen GID, with the reason for the choice.
fn describe(port: &PortFacts, role: &str, gid: Option<(u8, &str)>) -> Finding {
    let limits = port.limits;
    let state = if port.is_active { "active" } else { "down" };
    let size = match limits.region_bytes_max {
        u64::MAX => "any size".into(),
        most => format!("up to {}", bytes(most)),
    };
    let summary = format!(
        "{port}, {state}, {} Gbit/s, MTU {} of {}: {role}",
        port.gbits, port.mtu_bytes, port.mtu_bytes_max
    );
    let finding = Finding::ok(CHECK, summary).detail(format!(
        "{} memory regions of {size}, {} queue pairs, {} READs at once on each",
        count(limits.regions_max.into()),
        count(limits.pairs_max.into()),
        limits.reads_max
    ));
    let finding = if limits.takes_frames() {
        finding
    } else {
        finding.detail("no shared receive queue (max_srq): READs only, and pushes take TCP or QUIC")
    };
    port.gids.iter().fold(finding, |finding, entry| match gid {
        Some((index, why)) if index == entry.index => {
            finding.detail(format!("{entry}: chosen, {why}"))
        }
        _ => finding.detail(entry.to_string()),
    })
}

fn judge_used(port: &PortFacts, role: &str, choice: &DeviceChoice) -> Finding {
    let gid = choice.gid_of(port).ok();
    let why = choice
        .gid
        .map_or("unless another is in a peer's subnet", |_| "as configured");
    let finding = describe(port, role, gid.map(|gid| (gid.index, why)));
    let (why, remedy) = match gid {
        None if !port.is_active => (
            "calls use TCP or QUIC while the port is down",
            "bring up the interface that `rdma link` names, or start the subnet manager",
        ),
        None => (
            "the port has no such GID",
            "leave gid= out of --rdma, or give one of these",
        ),
        Some(gid) if gid.subnet_bits.is_none() => (
            "no interface of this network namespace has the address of a GID",
            "give the container an interface on this device, or the host's network",
        ),
        Some(gid) if !gid.is_routable() => (
            "hosts behind a router are reached by TCP or QUIC",
            "give the interface that `rdma link` names an IP address, and use its RoCE v2 GID",
        ),
        Some(_) if port.limits.region_bytes_max < REGION_BYTES_WANTED => (
            "large shards may use up the memory regions",
            "raise max_mr_size in the driver's settings",
        ),
        Some(_) if port.mtu_bytes < port.mtu_bytes_max => (
            "large rows and frames take more packets than necessary",
            "set an MTU of 4200 or more on the interfaces and switches of the fabric",
        ),
        Some(_) => return finding,
    };
    finding.warn(why, remedy)
}
