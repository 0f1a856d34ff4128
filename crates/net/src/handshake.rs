//! The handshake: what both ends do between the first packet and the first request.
//!
//! In TLS 1.3 the dialer finishes its handshake before the server has verified the dialer's
//! certificate. The server therefore sends a greeting on a separate stream once it has accepted the
//! certificate, and the dialer is connected only after reading it. A rejection thus fails the
//! connect, not the first call.

use std::net::SocketAddr;
use std::time::SystemTime;

use mneme_host::clock;
use mneme_proto::frame::FRAME_MAGIC;
use mneme_proto::version::{WIRE_VERSION, WIRE_VERSION_MIN};
use quinn::{Connecting, Connection, ConnectionError, ReadExactError};
use rustls::pki_types::CertificateDer;

use crate::cert::{Certificate, Role};
use crate::error::{HandshakeFault, NetError};
use crate::guard::Guard;
use crate::link::{CODE_STALE_SESSION, Link};
use crate::versions::{Wire, agreed};

/// Length of the greeting: magic number, version (u16), reserved (u16).
const GREETING_BYTES: usize = 8;

/// TLS alerts (RFC 8446, section 6) as QUIC error codes: 0x100 + alert (RFC 9001, 4.8).
const CRYPTO: u64 = 0x100;
/// QUIC's CONNECTION_REFUSED (RFC 9000, 20.1).
const CONNECTION_REFUSED: u64 = 0x2;

/// Runs the server's side of the handshake, up to sending the greeting. `role` is the server's own.
/// The error is a message for the log.
pub(crate) async fn greet(
    connecting: Connecting,
    role: Role,
    guard: &Guard,
) -> Result<Link, String> {
    let connection = connecting.await.map_err(|e| e.to_string())?;
    let peer = peer_of(&connection).ok_or("its certificate names no principal")?;
    if !guard.still_accepts(&peer) {
        connection.close(CODE_STALE_SESSION, b"");
        return Err("it resumed the session of an expired or revoked certificate".into());
    }
    let version = agreed(&connection).ok_or("it speaks no version of this protocol")?;
    let welcome = version >= WIRE_VERSION_MIN;
    let mut greeting = connection.open_uni().await.map_err(|e| e.to_string())?;
    // A peer that is too old is told this end's version, and then reports that it needs an upgrade.
    let told = if welcome { version } else { WIRE_VERSION };
    let sent = greeting.write_all(&greeting_bytes(told)).await;
    sent.map_err(|e| e.to_string())?;
    greeting.finish().map_err(|e| e.to_string())?;
    if !welcome {
        let peer = &peer.principal;
        let addr = connection.remote_address();
        tracing::warn!(%peer, %addr, "a peer runs release 0.6.0 or older: upgrade it");
        // The peer closes the link once it has read the greeting.
        connection.closed().await;
        return Err(format!("it speaks version {version}"));
    }
    Ok(Link::new(connection, peer, None, Wire::of(version, role)))
}

/// The certificate that the peer showed in the handshake.
pub(crate) fn peer_of(connection: &Connection) -> Option<Certificate> {
    let shown = connection.peer_identity()?;
    let chain = shown.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    Certificate::of_chain(&chain)
}

fn greeting_bytes(version: u16) -> [u8; GREETING_BYTES] {
    let mut bytes = [0; GREETING_BYTES];
    bytes[..4].copy_from_slice(&FRAME_MAGIC);
    bytes[4..6].copy_from_slice(&version.to_le_bytes());
    bytes
}

/// Why no valid greeting was received.
pub(crate) enum GreetingFault {
    Lost(ConnectionError),
    Fault(HandshakeFault),
}

/// Waits for the server's greeting, and returns the version that the link speaks.
pub(crate) async fn read_greeting(connection: &Connection) -> Result<u16, GreetingFault> {
    let stream = connection.accept_uni().await;
    let mut stream = stream.map_err(GreetingFault::Lost)?;
    let mut bytes = [0; GREETING_BYTES];
    match stream.read_exact(&mut bytes).await {
        Ok(()) if bytes[..4] == FRAME_MAGIC => {}
        Err(ReadExactError::ReadError(quinn::ReadError::ConnectionLost(error))) => {
            return Err(GreetingFault::Lost(error));
        }
        _ => return Err(GreetingFault::Fault(HandshakeFault::NoCommonProtocol)),
    }
    let theirs = u16::from_le_bytes([bytes[4], bytes[5]]);
    if agreed(connection) != Some(theirs) || theirs < WIRE_VERSION_MIN {
        let ours = WIRE_VERSION;
        let fault = HandshakeFault::Version { theirs, ours };
        return Err(GreetingFault::Fault(fault));
    }
    Ok(theirs)
}

/// Converts the error of a failed dial into a `NetError`. `verdict` is this end's reason for
/// rejecting the peer, if any. `not_after` is the expiry of the dialer's own certificate.
pub(crate) fn dial_error(
    addr: SocketAddr,
    error: &ConnectionError,
    verdict: Option<&HandshakeFault>,
    not_after: SystemTime,
) -> NetError {
    let code = match error {
        ConnectionError::TimedOut => return NetError::Unreachable { addr },
        ConnectionError::ConnectionClosed(close) => Some(u64::from(close.error_code)),
        ConnectionError::TransportError(error) => Some(u64::from(error.code)),
        _ => None,
    };
    let why = match (verdict, code, error) {
        (Some(verdict), ..) => verdict.clone(),
        (None, _, ConnectionError::VersionMismatch) => HandshakeFault::NoCommonProtocol,
        (None, Some(CONNECTION_REFUSED), _) => HandshakeFault::Busy,
        (None, Some(code), _) if code >= CRYPTO => of_alert(code - CRYPTO, not_after)
            .unwrap_or_else(|| HandshakeFault::Other(error.to_string())),
        _ => HandshakeFault::Other(error.to_string()),
    };
    NetError::Handshake { addr, why }
}

/// Converts a TLS alert from the peer into the reason why it rejected this end.
pub(crate) fn of_alert(alert: u64, not_after: SystemTime) -> Option<HandshakeFault> {
    Some(match alert {
        // TLS has one alert for a certificate that has expired and for one that is not yet valid.
        45 => HandshakeFault::Expired {
            whose: "this end's",
            not_after: (not_after < clock::wall()).then_some(not_after),
        },
        44 => HandshakeFault::Revoked {
            whose: "this end's",
        },
        48 | 51 => HandshakeFault::NotKnownThere,
        42 | 43 | 46 | 49 => HandshakeFault::CertificateRefused,
        116 => HandshakeFault::NoCertificate,
        120 => HandshakeFault::NoCommonProtocol,
        _ => return None,
    })
}
