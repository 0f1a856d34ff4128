//! Fixtures for the tests of links: an authority in a temporary directory, and an echoing node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_net::{
    Endpoint, Identity, Link, LinkOptions, NetError, Request, Role, init_authority, issue,
};
use mneme_proto::frame::FrameKind;
use tempfile::TempDir;

/// An authority and the identities that it issued.
pub struct Authority {
    dir: TempDir,
}

impl Authority {
    pub fn new() -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        init_authority(&dir.path().join("authority")).expect("a new authority");
        Self { dir }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("authority")
    }

    /// The directory of a principal's files.
    pub fn dir_of(&self, role: Role, name: &str) -> PathBuf {
        self.dir.path().join(format!("{role}-{name}"))
    }

    pub fn identity(&self, role: Role, name: &str) -> Identity {
        let out = self.dir_of(role, name);
        issue(&self.path(), role, name, &out).expect("a certificate");
        Identity::load(&out).expect("an identity")
    }

    pub fn node(&self) -> Endpoint {
        self.node_with(LinkOptions::default())
    }

    pub fn node_with(&self, options: LinkOptions) -> Endpoint {
        let identity = self.identity(Role::Node, "n1");
        Endpoint::bind(loopback(), identity, options).expect("a free port")
    }

    pub fn dialer(&self) -> Endpoint {
        self.dialer_with(LinkOptions::default())
    }

    pub fn dialer_with(&self, options: LinkOptions) -> Endpoint {
        Endpoint::dialer(self.identity(Role::Client, "c1"), options).expect("a free port")
    }
}

/// A server's endpoint with default options.
pub fn bind(addr: SocketAddr, identity: Identity) -> Endpoint {
    Endpoint::bind(addr, identity, LinkOptions::default()).expect("a free port")
}

pub fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

pub fn in_ms(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

/// Long enough for a busy machine, short enough to fail a test that hangs.
pub fn soon() -> Instant {
    in_ms(20_000)
}

/// Waits for a condition.
pub async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = soon();
    while !condition() {
        assert!(Instant::now() < deadline, "did not come to be: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Answers every pull with its own body; requests of other kinds are held and never answered.
pub fn echo(endpoint: &Endpoint) {
    let endpoint = endpoint.clone();
    tokio::spawn(async move {
        while let Some(link) = endpoint.accept().await {
            tokio::spawn(echo_link(link));
        }
    });
}

async fn echo_link(link: Link) {
    while let Some(request) = link.next().await {
        tokio::spawn(echo_request(request));
    }
}

async fn echo_request(mut request: Request) {
    match request.read().await {
        Ok((_, FrameKind::Pull, body)) => {
            let chunks: Vec<Bytes> = body.chunks().cloned().collect();
            // Some tests cancel their calls, so errors are expected.
            let _ = request.answer(FrameKind::Pulled, chunks).await;
        }
        Ok(_) => request.given_up().await,
        Err(_) => {}
    }
}

/// Connects to the node at `addr`.
pub async fn node_link(dialer: &Endpoint, addr: SocketAddr) -> Link {
    let link = dialer.connect(addr, Role::Node, soon()).await;
    link.expect("a link")
}

/// Makes a call without a body that must fail, and returns its error.
pub async fn failed_call(link: &Link, kind: FrameKind, deadline: Instant) -> NetError {
    let answer = link.call(kind, 1, vec![], deadline).await;
    answer.expect_err("a failed call")
}

/// Makes one call and asserts that it is echoed.
pub async fn check(link: &Link) {
    let body = Bytes::from_static(b"are you there");
    let answer = link
        .call(FrameKind::Pull, 7, vec![body.clone()], soon())
        .await
        .expect("an answer");
    assert_eq!(answer.kind, FrameKind::Pulled);
    assert_eq!(answer.body.into_contiguous(), body);
}

/// A plain QUIC configuration with the certificates of `identity_dir` (or none), and any ALPN.
pub mod raw {
    use std::path::Path;

    pub use crate::tls_client::{client, listener, provider, tls_client};

    /// Like `listener`, and accepts connections but never sends a greeting.
    pub fn server(dir: &Path, alpn: &[u8]) -> quinn::Endpoint {
        let endpoint = listener(dir, alpn);
        let accepting = endpoint.clone();
        tokio::spawn(async move {
            while let Some(incoming) = accepting.accept().await {
                tokio::spawn(async move {
                    // Hold the connection until the dialer closes it. The dialer reports failures.
                    if let Ok(connection) = incoming.await {
                        connection.closed().await;
                    }
                });
            }
        });
        endpoint
    }

    /// A dialing socket.
    pub fn endpoint() -> quinn::Endpoint {
        quinn::Endpoint::client(super::loopback()).expect("a free port")
    }
}

/// Counts the pieces in which frames are received.
#[derive(Default)]
pub struct PieceCounter(pub std::cell::Cell<usize>);

impl mneme_net::ReceivePace for PieceCounter {
    async fn next_piece(&self, _: usize) -> bool {
        self.0.update(|pieces| pieces + 1);
        true
    }
}
