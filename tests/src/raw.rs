//! QUIC connections that misbehave: any certificate or none, any ALPN, any bytes.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

pub use crate::tls_client::{client, listener};

/// Longest wait for an answer or an end.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// Whether the server admits a connection with `config`. It tries a stream, because with TLS 1.3 a
/// client may consider itself connected before the server refuses its certificate.
pub async fn is_let_in(server: SocketAddr, config: quinn::ClientConfig) -> bool {
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).expect("a free port");
    let connecting = endpoint
        .connect_with(config, server, "mneme")
        .expect("a valid configuration");
    let Ok(connection) = connecting.await else {
        return false;
    };
    !matches!(exchange(&connection, b"let me in").await, Exchange::Closed)
}

/// What came of bytes sent on a new stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Exchange {
    /// Bytes came back.
    Answered(Vec<u8>),
    /// The stream was reset or stopped; the connection goes on.
    Reset,
    /// The connection is closed.
    Closed,
}

/// Sends bytes as a whole request and waits for the end of the answer.
///
/// # Panics
/// If neither an answer nor an end comes: a peer that hangs is at fault.
pub async fn exchange(connection: &quinn::Connection, bytes: &[u8]) -> Exchange {
    let Ok((mut send, mut recv)) = connection.open_bi().await else {
        return Exchange::Closed;
    };
    // The peer may stop reading early. Only its response matters.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let answer = tokio::time::timeout(PATIENCE, recv.read_to_end(1 << 20)).await;
    match answer.expect("an answer or an end, soon") {
        Ok(bytes) => Exchange::Answered(bytes),
        Err(quinn::ReadToEndError::Read(quinn::ReadError::ConnectionLost(_))) => Exchange::Closed,
        Err(_) => Exchange::Reset,
    }
}

/// A connection with a good certificate.
///
/// # Panics
/// If it is refused.
pub async fn connect(server: SocketAddr, dir: &Path) -> quinn::Connection {
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).expect("a free port");
    let config = client(Some(dir), mneme_proto::version::ALPN);
    let connecting = endpoint
        .connect_with(config, server, "mneme")
        .expect("a valid configuration");
    connecting.await.expect("a good certificate")
}
