//! Link options, and their translation into QUIC transport parameters and a UDP socket.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Once};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, MultiHeaders, recvmmsg};
use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use rustix::net::sockopt::set_socket_reuseport;
use socket2::{Domain, Protocol, Type};

use crate::cert::Role;
use crate::congestion::Congestion;
use crate::limits::{
    ACK_AFTER_PACKETS, ACK_DELAY, CATALOGUE_CLIENT_KEEP_ALIVE, CATALOGUE_CLIENT_RTT,
    CATALOGUE_IDLE_TIMEOUT, CATALOGUE_KEEP_ALIVE, IDLE_TIMEOUT, INITIAL_RTT, KEEP_ALIVE,
    LINK_WINDOW_BYTES, LOOPBACK_MTU_BYTES, MTU_BYTES_MAX, MTU_BYTES_MIN, MTU_SEARCH_AGAIN,
    MTU_SEARCH_INTERVAL, RELOAD_INTERVAL, SEND_WINDOW_BYTES, SOCKET_BUFFER_BYTES,
    STREAM_WINDOW_BYTES, STREAMS_AT_FIRST, STREAMS_DEFAULT,
};

/// Options of an endpoint's links.
#[derive(Debug, Clone)]
pub struct LinkOptions {
    /// Requests that a peer may have in flight on one link; the next one waits for a slot.
    pub streams_max: u32,
    /// Send several packets with one system call (GSO). Off for network cards that lose them.
    pub segmentation_offload: bool,
    /// Largest UDP payload tried; clamped to 1200..=6500.
    pub mtu_bytes_max: u16,
    /// A dialer's keep-alive interval on an idle link. Links to the catalogue use at most 10 s,
    /// and those of nodes and members [`CATALOGUE_KEEP_ALIVE`].
    pub keep_alive: Duration,
    /// Silence after which an idle link is closed. The links of nodes and members to the catalogue
    /// use at most [`CATALOGUE_IDLE_TIMEOUT`].
    pub idle_timeout: Duration,
    /// Requested size of the kernel's send buffer and of its receive buffer.
    pub socket_buffer_bytes: usize,
    /// How often the certificate files are checked for changes.
    pub reload_interval: Duration,
}

impl Default for LinkOptions {
    fn default() -> Self {
        Self {
            streams_max: STREAMS_DEFAULT,
            segmentation_offload: true,
            mtu_bytes_max: MTU_BYTES_MAX,
            keep_alive: KEEP_ALIVE,
            idle_timeout: IDLE_TIMEOUT,
            socket_buffer_bytes: SOCKET_BUFFER_BYTES,
            reload_interval: RELOAD_INTERVAL,
        }
    }
}

/// Which end of a link the parameters are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Dialer,
    Server,
}

/// Transport parameters for peers on this host and for all others.
#[derive(Debug, Clone)]
pub(crate) struct Transports {
    near: Arc<TransportConfig>,
    far: Arc<TransportConfig>,
}

impl Transports {
    /// The parameters with which a principal of the role `dialer` dials the catalogue. A link has
    /// the shorter idle timeout of its two ends.
    pub(crate) fn to_catalogue(options: &LinkOptions, dialer: Role) -> Self {
        let mut options = options.clone();
        options.keep_alive = options.keep_alive.min(CATALOGUE_CLIENT_KEEP_ALIVE);
        if !dialer.may_serve() {
            return Self::with_initial_rtt(&options, End::Dialer, CATALOGUE_CLIENT_RTT);
        }
        options.keep_alive = options.keep_alive.min(CATALOGUE_KEEP_ALIVE);
        options.idle_timeout = options.idle_timeout.min(CATALOGUE_IDLE_TIMEOUT);
        Self::new(&options, End::Dialer)
    }

    pub(crate) fn new(options: &LinkOptions, end: End) -> Self {
        Self::with_initial_rtt(options, end, INITIAL_RTT)
    }

    fn with_initial_rtt(options: &LinkOptions, end: End, rtt: Duration) -> Self {
        let mtu_max = options.mtu_bytes_max.clamp(MTU_BYTES_MIN, MTU_BYTES_MAX);
        let near_start = if loopback_mtu_bytes() >= LOOPBACK_MTU_BYTES {
            mtu_max
        } else {
            MTU_BYTES_MIN
        };
        let [near, far] = [near_start, MTU_BYTES_MIN].map(|mtu_start| {
            let mut config = transport(options, end, mtu_start, mtu_max);
            config.initial_rtt(rtt);
            Arc::new(config)
        });
        Self { near, far }
    }

    pub(crate) fn towards(&self, peer: SocketAddr) -> Arc<TransportConfig> {
        if peer.ip().to_canonical().is_loopback() {
            self.near.clone()
        } else {
            self.far.clone()
        }
    }
}

/// The loopback interface's MTU; 0 where it cannot be read, so that discovery starts low.
fn loopback_mtu_bytes() -> u32 {
    fs::read_to_string("/sys/class/net/lo/mtu")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(0)
}

fn transport(options: &LinkOptions, end: End, mtu_start: u16, mtu_max: u16) -> TransportConfig {
    let mut discovery = MtuDiscoveryConfig::default();
    discovery
        .upper_bound(mtu_max)
        .interval(MTU_SEARCH_INTERVAL)
        .black_hole_cooldown(MTU_SEARCH_AGAIN);
    // The peer answers most requests anyway, and its answer carries the acknowledgement.
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(ACK_AFTER_PACKETS.into())
        .max_ack_delay(Some(ACK_DELAY));
    let idle = VarInt::try_from(options.idle_timeout.as_millis() as u64).unwrap_or(VarInt::MAX);

    let mut config = TransportConfig::default();
    config
        .initial_mtu(mtu_start)
        .mtu_discovery_config(Some(discovery))
        .enable_segmentation_offload(options.segmentation_offload)
        .congestion_controller_factory(Arc::new(Congestion))
        .ack_frequency_config(Some(acks))
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(LINK_WINDOW_BYTES.into())
        .send_window(SEND_WINDOW_BYTES)
        .max_idle_timeout(Some(idle.into()))
        .datagram_receive_buffer_size(None);
    match end {
        // A server opens one stream towards its dialer, for its greeting.
        End::Dialer => config
            .keep_alive_interval(Some(options.keep_alive))
            .max_concurrent_bidi_streams(0u32.into())
            .max_concurrent_uni_streams(1u32.into()),
        End::Server => config
            .max_concurrent_bidi_streams(options.streams_max.min(STREAMS_AT_FIRST).into())
            .max_concurrent_uni_streams(0u32.into()),
    };
    config
}

/// A UDP socket to be bound at `addr`, with large buffers. `[::]` takes IPv4 too.
pub(crate) fn udp_socket(addr: SocketAddr, options: &LinkOptions) -> io::Result<socket2::Socket> {
    let domain = Domain::for_address(addr);
    let socket = socket2::Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }
    let asked = options.socket_buffer_bytes;
    // A refusal leaves the default sizes, and so leads to the warning.
    let _ = socket.set_recv_buffer_size(asked);
    let _ = socket.set_send_buffer_size(asked);
    // Linux reports twice the granted size, to account for its own bookkeeping.
    let granted = socket.recv_buffer_size()?.min(socket.send_buffer_size()?) / 2;
    if granted < asked {
        warn_of_small_buffers(granted, asked);
    }
    socket.set_nonblocking(true)?;
    if let Some(error) = refusal_to_receive(&socket) {
        return Err(io::Error::other(format!("recvmmsg: {error}: {ALLOW_IT}")));
    }
    Ok(socket)
}

const ALLOW_IT: &str = "allow it in the seccomp profile";

/// Probes the receive call that quinn uses, which quinn would retry forever if it is refused.
fn refusal_to_receive(socket: &socket2::Socket) -> Option<Errno> {
    let mut headers = MultiHeaders::<()>::preallocate(0, None);
    let mut none: [[io::IoSliceMut<'_>; 0]; 0] = [];
    let (socket, flags) = (socket.as_raw_fd(), MsgFlags::MSG_DONTWAIT);
    let error = recvmmsg(socket, &mut headers, &mut none, flags, None).err()?;
    matches!(error, Errno::ENOSYS | Errno::EPERM | Errno::EOPNOTSUPP).then_some(error)
}

/// What this host refuses to the UDP sockets of a server with so many threads, and the remedy.
#[must_use]
pub fn udp_refusal(threads: usize) -> Option<(String, &'static str)> {
    let open = |domain| socket2::Socket::new(domain, Type::DGRAM, Some(Protocol::UDP));
    let socket = match open(Domain::IPV4).or_else(|_| open(Domain::IPV6)) {
        Ok(socket) => socket,
        Err(error) => return Some((format!("UDP socket: {error}"), ALLOW_IT)),
    };
    if let Some(error) = refusal_to_receive(&socket) {
        return Some((format!("recvmmsg: {error}"), ALLOW_IT));
    }
    let error = set_socket_reuseport(&socket, true).err()?;
    (threads > 1).then(|| (format!("SO_REUSEPORT: {error}"), "give --threads 1"))
}

fn warn_of_small_buffers(granted_bytes: usize, asked_bytes: usize) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        tracing::warn!(
            granted_bytes,
            asked_bytes,
            "the kernel grants smaller UDP buffers than asked: packets may be lost in bursts; \
             raise net.core.rmem_max and net.core.wmem_max"
        );
    });
}
