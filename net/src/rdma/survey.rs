//! Describes the ports of a host's devices, and resolves a `DeviceChoice` to a port and GID. No
//! I/O.

use std::fmt;
use std::net::Ipv6Addr;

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

impl Gid {
    /// The GID's rank (lower is better), and a description of the reason.
    fn merit(&self) -> (u8, &'static str) {
        let v4 = self.address.to_ipv4_mapped();
        let link_local =
            self.address.is_unicast_link_local() || v4.is_some_and(|v4| v4.is_link_local());
        match self.kind {
            GidKind::InfiniBand => (0, "InfiniBand"),
            GidKind::RoceV2 if link_local => (3, "RoCE v2, link-local: it crosses no router"),
            GidKind::RoceV2 if v4.is_some() => (1, "RoCE v2, routable IPv4"),
            GidKind::RoceV2 => (2, "RoCE v2, routable IPv6"),
            GidKind::RoceV1 => (4, "RoCE v1: it crosses no router"),
        }
    }

    /// Whether packets from this GID can reach the whole fabric, across routers.
    #[must_use]
    pub fn is_routable(&self) -> bool {
        self.merit().0 <= 2
    }
}

impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "GID {} {} ({})",
            self.index,
            self.address,
            self.merit().1
        )
    }
}

impl fmt::Display for PortFacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} port {}", self.device, self.port)
    }
}

impl DeviceChoice {
    /// Chooses, among the matching ports, the first with the best GID. A port that is down is
    /// chosen only if none is up.
    ///
    /// # Errors
    /// [`RdmaError::Port`] if no port matches the device name and port number.
    pub fn port_among<'a>(&self, ports: &'a [PortFacts]) -> Result<&'a PortFacts, RdmaError> {
        let named = ports.iter().filter(|port| {
            self.name.as_ref().is_none_or(|name| *name == port.device)
                && self
                    .port
                    .is_none_or(|number| number == u16::from(port.port))
        });
        named
            .min_by_key(|port| self.gid_of(port).map_or(u8::MAX, |gid| gid.merit().0))
            .ok_or_else(|| RdmaError::Port(format!("device '{self}' does not exist")))
    }

    /// The GID that pairs on `port` use.
    ///
    /// # Errors
    /// [`RdmaError::Port`]: the port is down, or has no such GID.
    pub fn gid_of(&self, port: &PortFacts) -> Result<Gid, RdmaError> {
        if !port.is_active {
            return Err(RdmaError::Port(format!("device {port} is down")));
        }
        let is_named = |gid: &&Gid| self.gid.is_none_or(|index| index == u16::from(gid.index));
        let best = port
            .gids
            .iter()
            .filter(is_named)
            .min_by_key(|gid| gid.merit().0);
        best.copied().ok_or_else(|| {
            let index = self
                .gid
                .map(|index| format!(" {index}"))
                .unwrap_or_default();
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
