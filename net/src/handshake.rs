//! Becoming a link: what both ends do between the first packet and the first request.
//!
//! With TLS 1.3 a dialer is done before the server has seen its certificate. So the server
//! greets, on a stream of its own, once it is satisfied, and a dialer is connected when it has
//! read the greeting: a refusal reaches whoever asked for the link, not its first call.

use std::net::SocketAddr;
use std::time::SystemTime;

use mneme_proto::frame::FRAME_MAGIC;
use mneme_proto::version::WIRE_VERSION;
use quinn::{Connecting, Connection, ConnectionError, ReadExactError};
use rustls::pki_types::CertificateDer;

use crate::cert::{Certificate, Role};
use crate::error::{HandshakeFault, NetError};
use crate::guard::Guard;
use crate::link::{CODE_STALE_SESSION, Link};
use crate::versions::{Wire, agreed, may_speak};

/// Magic, version u16, reserved u16.
const GREETING_BYTES: usize = 8;

/// TLS alerts (RFC 8446, section 6) as QUIC error codes: 0x100 + alert (RFC 9001, 4.8).
const CRYPTO: u64 = 0x100;
/// QUIC's CONNECTION_REFUSED (RFC 9000, 20.1).
const CONNECTION_REFUSED: u64 = 0x2;

/// The part of a server of `role`, up to its greeting. An error is for the log.
pub(crate) async fn greet(
    connecting: Connecting,
    role: Role,
    guard: &Guard,
) -> Result<Link, String> {
    let connection = connecting.await.map_err(|e| e.to_string())?;
    let peer = peer_of(&connection).ok_or("its certificate names no principal")?;
    if !guard.still_accepts(&peer) {
        connection.close(CODE_STALE_SESSION, b"");
        return Err("it resumed the session of a certificate that is over".into());
    }
    let version = agreed(&connection).ok_or("it speaks no version of this protocol")?;
    let welcome = may_speak(peer.principal.role, version);
    let mut greeting = connection.open_uni().await.map_err(|e| e.to_string())?;
    // One that may not speak its version is told which it must.
    let told = if welcome { version } else { WIRE_VERSION };
    let sent = greeting.write_all(&greeting_bytes(told)).await;
    sent.map_err(|e| e.to_string())?;
    greeting.finish().map_err(|e| e.to_string())?;
    if !welcome {
        let (peer, addr) = (&peer.principal, connection.remote_address());
        tracing::warn!(%peer, %addr, "it runs an older release than this process: upgrade it");
        // It closes the link when it has read this.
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

/// Why a greeting was not one.
pub(crate) enum GreetingFault {
    Lost(ConnectionError),
    Fault(HandshakeFault),
}

/// Waits for the server's greeting to a dialer of `role`; returns the version that the link speaks.
pub(crate) async fn read_greeting(
    connection: &Connection,
    role: Role,
) -> Result<u16, GreetingFault> {
    let stream = connection.accept_uni().await;
    let mut stream = stream.map_err(GreetingFault::Lost)?;
    let mut bytes = [0; GREETING_BYTES];
    match stream.read_exact(&mut bytes).await {
        Ok(()) => {}
        Err(ReadExactError::ReadError(quinn::ReadError::ConnectionLost(error))) => {
            return Err(GreetingFault::Lost(error));
        }
        Err(_) => return Err(GreetingFault::Fault(HandshakeFault::NoCommonProtocol)),
    }
    let theirs = u16::from_le_bytes([bytes[4], bytes[5]]);
    if bytes[..4] != FRAME_MAGIC {
        return Err(GreetingFault::Fault(HandshakeFault::NoCommonProtocol));
    }
    if agreed(connection) != Some(theirs) || !may_speak(role, theirs) {
        let ours = WIRE_VERSION;
        return Err(GreetingFault::Fault(HandshakeFault::Version {
            theirs,
            ours,
        }));
    }
    Ok(theirs)
}

/// What a dialer tells its caller of a connection that did not come to be. `not_after` is the
/// end of the dialer's own certificate.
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

/// What a TLS alert from the peer says of this end.
fn of_alert(alert: u64, not_after: SystemTime) -> Option<HandshakeFault> {
    Some(match alert {
        45 => HandshakeFault::Expired {
            whose: "this end's",
            not_after: Some(not_after),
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
