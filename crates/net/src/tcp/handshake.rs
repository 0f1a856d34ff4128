//! The TLS 1.3 handshake of a TCP connection, with the configurations that QUIC uses.
//!
//! Sessions are not resumed: every connection checks the peer's certificate in full.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, Connection, ServerConnection};

use super::records::Records;
use super::socket::TcpStream;
use crate::cert::Certificate;
use crate::endpoint::Endpoint;
use crate::error::HandshakeFault;
use crate::limits::TCP_HANDSHAKE_READ_BYTES;
use crate::tls::{self, Expected, Verdict};

/// Runs the dialer's side, and returns the keys with the server's certificate. The server may still
/// reject this end's certificate afterwards.
pub(super) async fn dial(
    socket: &mut TcpStream,
    endpoint: &Endpoint,
    expect: Expected,
) -> Result<(Box<Records>, Certificate), HandshakeFault> {
    let verdict = Verdict::default();
    let handshake = async {
        let identity = endpoint.identity();
        let guard = endpoint.guard();
        let config = tls::client_config(&identity, expect, guard, verdict.clone());
        let mut config = config.map_err(io::Error::other)?;
        config.enable_secret_extraction = true;
        config.resumption = rustls::client::Resumption::disabled();
        // The server name is ignored: the verifier checks principals, not host names.
        let name = ServerName::try_from("mneme").expect("a valid name");
        let connection = ClientConnection::new(Arc::new(config), name);
        complete(socket, connection.map_err(io::Error::other)?.into()).await
    };
    handshake.await.map_err(|error| {
        let other = || HandshakeFault::Other(format!("TCP: {error}"));
        verdict.get().cloned().unwrap_or_else(other)
    })
}

/// Runs the server's side, and returns the keys with the dialer's certificate.
pub(super) async fn accept(
    socket: &mut TcpStream,
    endpoint: &Endpoint,
) -> io::Result<(Box<Records>, Certificate)> {
    let config = tls::server_config(&endpoint.identity(), endpoint.guard());
    let mut config = config.map_err(io::Error::other)?;
    config.enable_secret_extraction = true;
    config.send_tls13_tickets = 0;
    let connection = ServerConnection::new(Arc::new(config));
    complete(socket, connection.map_err(io::Error::other)?.into()).await
}

/// Drives a handshake to its end. Neither end sends application data until the server has read the
/// last handshake message, so rustls never holds bytes that belong to a frame.
async fn complete(
    socket: &mut TcpStream,
    mut tls: Connection,
) -> io::Result<(Box<Records>, Certificate)> {
    let mut buffer = vec![0; TCP_HANDSHAKE_READ_BYTES];
    flush(socket, &mut tls).await?;
    while tls.is_handshaking() {
        let (received, _) = socket.read(&mut buffer).await?;
        if received == 0 {
            return Err(io::Error::other("the other end closed the connection"));
        }
        let mut bytes = &buffer[..received];
        let mut processed = Ok(());
        while processed.is_ok() && !bytes.is_empty() && tls.read_tls(&mut bytes)? > 0 {
            processed = tls.process_new_packets().map(drop);
        }
        // After a failure this sends the alert that tells the peer why.
        let flushed = flush(socket, &mut tls).await;
        processed.map_err(io::Error::other).and(flushed)?;
    }
    let peer = tls.peer_certificates().and_then(Certificate::of_chain);
    let peer = peer.ok_or_else(|| io::Error::other(HandshakeFault::NoPrincipal))?;
    if tls.alpn_protocol().is_none() {
        return Err(io::Error::other(HandshakeFault::NoCommonProtocol));
    }
    let secrets = tls.dangerous_extract_secrets().map_err(io::Error::other)?;
    let records = Records::new(secrets).ok_or_else(|| io::Error::other("an unknown cipher"))?;
    Ok((Box::new(records), peer))
}

async fn flush(socket: &mut TcpStream, tls: &mut Connection) -> io::Result<()> {
    let mut bytes = Vec::new();
    while tls.wants_write() {
        tls.write_tls(&mut bytes)?;
    }
    if bytes.is_empty() {
        return Ok(());
    }
    socket.send(&mut [io::IoSlice::new(&bytes)]).await
}
