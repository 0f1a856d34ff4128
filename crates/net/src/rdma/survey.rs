//! Describes the ports of a host's devices, and resolves a `DeviceChoice` to a port and GID. No
//! I/O.

use std::cmp::Reverse;
use std::fmt;
use std::net::Ipv6Addr;
use std::ops::RangeInclusive;

use super::choice::DeviceChoice;
use super::error::RdmaError;
use super::nic::DeviceLimits;

/// One port of a device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortFacts {
    /// The device's name.
    pub device: String,
    /// The port's number, starting at 1.
    pub port: u8,
    /// Whether the port's link is up.
    pub is_active: bool,
    /// The port's local id (LID); 0 on Ethernet.
    pub lid: u16,
    /// The MTU in use.
    pub mtu_bytes: u16,
    /// The largest MTU that the port supports.
    pub mtu_bytes_max: u16,
    /// The entries of the port's GID table that are in use.
    pub gids: Vec<Gid>,
    /// The limits of the port's device.
    pub limits: DeviceLimits,
    /// The link's speed in Gbit/s; 0 if it is unknown.
    pub gbits: u32,
    /// The processors of the device's NUMA node; none if they are unknown.
    pub near_cpus: Vec<RangeInclusive<u32>>,
}

impl PortFacts {
    /// Whether the link layer is InfiniBand and not Ethernet.
    #[must_use]
    pub fn is_infiniband(&self) -> bool {
        self.gids.iter().any(|gid| gid.kind == GidKind::InfiniBand)
    }

    /// Whether the device is on the NUMA node of this processor.
    #[must_use]
    pub fn is_near(&self, cpu: u32) -> bool {
        self.near_cpus.iter().any(|cpus| cpus.contains(&cpu))
    }
}

/// An entry of a GID table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gid {
    /// The entry's index in the table.
    pub index: u8,
    /// The GID.
    pub address: Ipv6Addr,
    /// The protocol that is used with this GID.
    pub kind: GidKind,
    /// The length of its subnet's prefix, of 128 bits. `None` if no interface of this network
    /// namespace has the address: a container also sees the GIDs of its host.
    pub subnet_bits: Option<u8>,
}

/// The protocol of a GID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GidKind {
    /// InfiniBand.
    InfiniBand,
    /// RoCE v1, which uses plain Ethernet frames.
    RoceV1,
    /// RoCE v2, which uses UDP.
    RoceV2,
}

fn is_link_local(address: Ipv6Addr) -> bool {
    let v4 = address.to_ipv4_mapped();
    address.is_unicast_link_local() || v4.is_some_and(|v4| v4.is_link_local())
}

impl Gid {
    /// The GID's rank (lower is better), and a description of the reason.
    fn merit(&self) -> (u8, &'static str) {
        let v4 = self.address.to_ipv4_mapped();
        let link_local = is_link_local(self.address);
        match self.kind {
            GidKind::InfiniBand => (0, "InfiniBand"),
            GidKind::RoceV2 if link_local => (3, "RoCE v2, link-local: it crosses no router"),
            GidKind::RoceV2 if v4.is_some() => (1, "RoCE v2, routable IPv4"),
            GidKind::RoceV2 => (2, "RoCE v2, routable IPv6"),
            GidKind::RoceV1 => (4, "RoCE v1: it crosses no router"),
        }
    }

    /// Ranks this GID by how likely its packets are to be deliverable (lower is better).
    pub(super) fn class(&self) -> (bool, bool) {
        (self.subnet_bits.is_none(), !self.is_routable())
    }

    /// The number of leading bits in which both addresses agree.
    fn common_bits(&self, peer: Ipv6Addr) -> u32 {
        (self.address.to_bits() ^ peer.to_bits()).leading_zeros()
    }

    pub(super) fn is_in_subnet_of(&self, peer: Ipv6Addr) -> bool {
        self.subnet_bits
            .is_some_and(|bits| self.common_bits(peer) >= bits.into())
    }

    /// Whether both addresses are of one link layer, IP version and scope.
    fn fits(&self, peer: Ipv6Addr, is_infiniband: bool) -> bool {
        let form = |address: Ipv6Addr| (address.to_ipv4_mapped().is_some(), is_link_local(address));
        (self.kind == GidKind::InfiniBand) == is_infiniband
            && (is_infiniband || form(self.address) == form(peer))
    }

    /// Whether packets from this GID can reach the whole fabric, across routers.
    #[must_use]
    pub fn is_routable(&self) -> bool {
        self.merit().0 <= 2
    }
}

impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, kind) = self.merit();
        write!(f, "GID {} {} ({kind})", self.index, self.address)
    }
}

impl fmt::Display for PortFacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} port {}", self.device, self.port)
    }
}

impl DeviceChoice {
    /// Whether the port may be used.
    #[must_use]
    pub fn allows(&self, port: &PortFacts) -> bool {
        self.names(&port.device)
            && self
                .port
                .is_none_or(|number| number == u16::from(port.port))
    }

    /// The rank of a port for an unknown peer (lower is better). One that is down comes last.
    pub(super) fn rank(&self, port: &PortFacts) -> impl Ord + use<> {
        let gid = self.gid_of(port).ok();
        (
            gid.is_none(),
            gid.map(|gid| (gid.class(), Reverse(port.gbits), gid.merit().0)),
        )
    }

    /// Chooses, among the matching ports, the fastest of those with a routable GID. A port that is
    /// down is chosen only if none is up.
    ///
    /// # Errors
    /// [`RdmaError::Port`] if no port matches the device name and port number.
    pub fn port_among<'a>(&self, ports: &'a [PortFacts]) -> Result<&'a PortFacts, RdmaError> {
        let named = ports.iter().filter(|port| self.allows(port));
        named
            .min_by_key(|port| self.rank(port))
            .ok_or_else(|| self.absent())
    }

    pub(super) fn absent(&self) -> RdmaError {
        RdmaError::Port(format!("device '{self}' does not exist"))
    }

    /// The GIDs of `port` that may be used.
    pub(super) fn gids_of<'a>(
        &self,
        port: &'a PortFacts,
    ) -> impl Iterator<Item = &'a Gid> + use<'a> {
        let named = self.gid;
        port.gids
            .iter()
            .filter(move |gid| named.is_none_or(|index| index == u16::from(gid.index)))
    }

    /// The GID of `port` that most likely reaches `peer`; `None` if none can.
    pub(super) fn gid_toward(
        &self,
        port: &PortFacts,
        peer: Ipv6Addr,
        is_infiniband: bool,
    ) -> Option<Gid> {
        let fitting = self
            .gids_of(port)
            .filter(|gid| gid.fits(peer, is_infiniband));
        let rank = |gid: &&Gid| {
            // The rest of an InfiniBand GID is a serial number, and the first one is the port's
            // own.
            let common = if is_infiniband {
                0
            } else {
                gid.common_bits(peer)
            };
            (
                gid.class(),
                !gid.is_in_subnet_of(peer),
                gid.merit().0,
                Reverse(common),
            )
        };
        fitting.min_by_key(rank).copied()
    }

    /// The GID that pairs on `port` use while nothing is known of their peer.
    ///
    /// # Errors
    /// [`RdmaError::Port`]: the port is down, or has no such GID.
    pub fn gid_of(&self, port: &PortFacts) -> Result<Gid, RdmaError> {
        if !port.is_active {
            return Err(RdmaError::Port(format!("device {port} is down")));
        }
        let best = self
            .gids_of(port)
            .min_by_key(|gid| (gid.class(), gid.merit().0));
        best.copied().ok_or_else(|| {
            let index = self.gid.map_or(String::new(), |index| format!(" {index}"));
            RdmaError::Port(format!("device {port} has no GID{index}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(device: &str, is_active: bool, addresses: &[&str]) -> PortFacts {
        let both = addresses
            .iter()
            .flat_map(|a| [(a, GidKind::RoceV1), (a, GidKind::RoceV2)]);
        let gids = both.zip(0..).map(|((address, kind), index)| Gid {
            index,
            address: address.parse().unwrap(),
            kind,
            subnet_bits: (!address.ends_with(".99")).then_some(120),
        });
        PortFacts {
            device: device.into(),
            port: 1,
            is_active,
            gids: gids.collect(),
            ..PortFacts::default()
        }
    }

    #[test]
    fn a_pod_takes_its_own_address_in_the_subnet_of_its_peer() {
        let addresses = [
            "::ffff:10.0.2.99",
            "::ffff:10.0.1.5",
            "::ffff:10.0.2.5",
            "fd00::5",
        ];
        let toward = |peer: &str, is_infiniband| {
            let (port, peer) = (port("a", true, &addresses), peer.parse().unwrap());
            Some(
                DeviceChoice::default()
                    .gid_toward(&port, peer, is_infiniband)?
                    .index,
            )
        };
        assert_eq!(toward("::ffff:10.0.1.98", false), Some(3));
        assert_eq!(toward("::ffff:10.0.2.98", false), Some(5));
        assert_eq!(toward("::ffff:10.0.3.1", false), Some(5));
        assert_eq!(toward("fd00::1", false), Some(7));
        assert_eq!(
            (toward("fe80::1", false), toward("fe80::1", true)),
            (None, None)
        );
    }

    #[test]
    fn a_routable_gid_of_a_live_port_is_preferred() {
        let ports = [
            port("a", false, &["::ffff:10.0.0.1"]),
            port("b", true, &["fe80::1", "::ffff:169.254.0.1"]),
            port("c", true, &["fe80::2", "fd00::2", "::ffff:10.0.0.2"]),
        ];
        let chosen = |text: &str| {
            let choice: DeviceChoice = text.parse().unwrap();
            let port = choice.port_among(&ports)?;
            Ok::<_, RdmaError>((port.device.as_str(), choice.gid_of(port)?.index))
        };
        assert_eq!(chosen("auto"), Ok(("c", 5)));
        assert_eq!(chosen("b"), Ok(("b", 1)));
        assert_eq!(chosen("c,gid=0"), Ok(("c", 0)));
        for (text, said) in [
            ("a", "is down"),
            ("c,gid=9", "no GID 9"),
            ("c,port=2", "not exist"),
        ] {
            assert!(
                chosen(text).unwrap_err().to_string().contains(said),
                "{text}"
            );
        }
    }
}
