//! Chooses the address that a server advertises to its peers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use crate::addr::HostPort;

/// Documentation addresses (RFC 5737, RFC 3849), which stand for a destination outside the local
/// network. No packet is sent to them: connecting a UDP socket only looks up the source address in
/// the routing table.
const BEYOND: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Returns the address to advertise: `told` if it is given, otherwise `bound`. If `bound` is
/// unspecified (`0.0.0.0` or `[::]`), its IP is replaced by the source address of this host's route
/// to other networks.
///
/// # Errors
/// A message for the user if `bound` is unspecified and the host has no such route.
pub fn advertised(bound: SocketAddr, told: Option<&HostPort>) -> Result<String, String> {
    if let Some(told) = told {
        return Ok(told.to_string());
    }
    if !bound.ip().is_unspecified() {
        return Ok(bound.to_string());
    }
    let reachable = |beyond: &IpAddr| beyond.is_ipv4() || bound.is_ipv6();
    match BEYOND.into_iter().filter(reachable).find_map(route_from) {
        Some(ip) => Ok(SocketAddr::new(ip, bound.port()).to_string()),
        None => Err(format!(
            "cannot advertise the wildcard address {bound}, and this host has no route from which \
             to choose another: give --advertise HOST:PORT"
        )),
    }
}

fn route_from(beyond: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match beyond {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((beyond, 9)).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    (!ip.is_unspecified() && !ip.is_loopback()).then_some(ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unspecified_address_is_never_advertised() {
        let bound = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert_eq!(
            advertised(bound("127.0.0.1:7"), None).unwrap(),
            "127.0.0.1:7"
        );
        assert_eq!(advertised(bound("[::1]:7"), None).unwrap(), "[::1]:7");
        let told: HostPort = "storage-7.example:9000".parse().unwrap();
        assert_eq!(
            advertised(bound("0.0.0.0:7"), Some(&told)).unwrap(),
            told.to_string()
        );
        for any in ["0.0.0.0:7", "[::]:7"] {
            match advertised(bound(any), None) {
                Ok(found) => {
                    let found: SocketAddr = found.parse().unwrap();
                    assert!(!found.ip().is_unspecified() && found.port() == 7, "{found}");
                }
                Err(why) => assert!(why.contains("--advertise"), "{why}"),
            }
        }
    }
}
