//! Links over TCP, with TLS and in the clear: calls, limits, certificates and bad input.

use std::assert_matches;
use std::future::poll_fn;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::future::join_all;
use mneme_net::cert::issue_between;
use mneme_net::limits::TCP_CONNECTIONS_PER_LINK;
use mneme_net::tcp::{
    SmallBuffer, SmallOutcome, SmallRequest, TcpBuffers, TcpLink, TcpListener, TcpMode,
    TcpRequests, TcpTickets,
};
use mneme_net::{
    Breaker, Endpoint, HandshakeFault, Identity, LinkOptions, NetError, PeerLink, Role, TcpPath,
};
use mneme_proto::codec;
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::limits::FRAME_BODY_BYTES_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::revocation::Revocation;
use mneme_proto::version::ALPN;
use zerocopy::IntoBytes;

use crate::support::{Authority, PieceCounter, in_ms, raw, soon, until};

/// A node that echoes pulls over TCP and leaves other TCP requests unanswered. Over QUIC it answers
/// every request with a ticket.
struct Node {
    authority: Authority,
    endpoint: Endpoint,
    tickets: Arc<TcpTickets>,
    /// Whether it refuses new connections, as at its limit.
    is_full: Arc<AtomicBool>,
}

impl Node {
    fn start() -> Self {
        let authority = Authority::new();
        let (endpoint, listener) = listen(&authority);
        let tickets = listener.tickets().unwrap();
        let (queue, mut arrivals) = tokio::sync::mpsc::channel(1);
        tokio::spawn(listener.run(endpoint.clone(), vec![queue]));
        let is_full = Arc::new(AtomicBool::new(false));
        let refuses = is_full.clone();
        tokio::spawn(async move {
            while let Some(arrival) = arrivals.recv().await {
                let mut requests = arrival.requests(&TcpBuffers::default()).unwrap();
                if refuses.load(Ordering::SeqCst) {
                    let _ = requests.refuse(&Refusal::unavailable("it is full")).await;
                } else {
                    tokio::spawn(echo(requests));
                }
            }
        });
        tokio::spawn(issue_tickets(endpoint.clone(), tickets.clone()));
        Self {
            authority,
            endpoint,
            tickets,
            is_full,
        }
    }

    /// A link with TLS and one in the clear, beside one QUIC link.
    async fn links(&self, dialer: &Endpoint) -> [TcpLink; 2] {
        let quic = dialer.connect(self.endpoint.local_addr(), Role::Node, soon());
        let quic = quic.await.unwrap();
        [TcpLink::beside, TcpLink::in_the_clear].map(|new| new(dialer, &quic))
    }

    /// Runs a blocking peer against the node's TCP port.
    async fn raw<T: Send + 'static>(
        &self,
        peer: impl FnOnce(SocketAddr) -> T + Send + 'static,
    ) -> T {
        let addr = self.endpoint.local_addr();
        tokio::task::spawn_blocking(move || peer(addr))
            .await
            .unwrap()
    }

    fn ticket(&self) -> [u8; 32] {
        let identity = self.authority.identity(Role::Client, "c1");
        let issued = self.tickets.issue(identity.certificate(), Instant::now());
        issued.unwrap()
    }

    fn revoke(&self, name: &str) {
        self.endpoint.guard().revoke(&[Revocation {
            name: name.into(),
            role: None,
            issued_until_ms: u64::MAX,
        }]);
    }
}

fn listen(authority: &Authority) -> (Endpoint, TcpListener) {
    let bind = || {
        let endpoint = authority.node();
        let listener = TcpListener::bind(endpoint.local_addr(), true).ok()?;
        Some((endpoint, listener))
    };
    (0..8).find_map(|_| bind()).expect("a free port")
}

async fn echo(mut requests: TcpRequests) -> Result<(), NetError> {
    requests.greet().await?;
    let copy = |request: SmallRequest<'_>, out: &mut [u8]| {
        let bytes = request.body.len();
        out.get_mut(..bytes)?.copy_from_slice(request.body);
        Some((FrameKind::Pulled, bytes))
    };
    loop {
        // A buffer that outlived a poll would tie the task to one thread.
        let small =
            poll_fn(|task| pin!(requests.answer_small(&SmallBuffer::default(), copy)).poll(task));
        match small.await? {
            SmallOutcome::Sent => {}
            SmallOutcome::Unsent(rest) => requests.send_rest(&rest).await?,
            SmallOutcome::Closed => return Ok(()),
            SmallOutcome::Declined => match requests.next().await? {
                Some((FrameKind::Pull, body)) => {
                    requests.answer(FrameKind::Pulled, vec![body]).await?;
                }
                Some(_) => std::future::pending().await,
                None => return Ok(()),
            },
        }
    }
}

async fn issue_tickets(endpoint: Endpoint, tickets: Arc<TcpTickets>) {
    while let Some(link) = endpoint.accept().await {
        let tickets = tickets.clone();
        tokio::spawn(async move {
            while let Some(mut request) = link.next().await {
                let _ = request.read().await;
                let ticket = tickets.issue(&link.certificate(), Instant::now()).unwrap();
                let answer = codec::encode_bytes(&NodeResponse::TcpTicket { ticket });
                let _ = request.answer(FrameKind::Control, vec![answer]).await;
            }
        });
    }
}

fn pattern(bytes: usize) -> Bytes {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

async fn check(link: &TcpLink, body: Bytes) {
    let parts = vec![body.slice(..body.len() / 3), body.slice(body.len() / 3..)];
    let answer = link.call(FrameKind::Pull, 7, parts, soon()).await.unwrap();
    assert_eq!(answer.kind, FrameKind::Pulled);
    assert!(answer.body.into_contiguous() == body, "{} B", body.len());
}

/// A frame with the checksum that it needs in the clear.
fn frame(kind: FrameKind, body: &[u8]) -> Vec<u8> {
    let mut header = FrameHeader::new(kind, 9, body.len() as u32);
    header.body_crc = crc32c::crc32c(&[&header.as_bytes()[..20], body].concat()).into();
    [header.as_bytes(), body].concat()
}

/// Reads a frame. Returns `None` if the node closes the connection instead.
fn read_frame(from: &mut impl Read) -> Option<(FrameKind, Vec<u8>)> {
    let mut header = [0; FRAME_HEADER_BYTES];
    if let Err(error) = from.read_exact(&mut header) {
        assert_ne!(
            error.kind(),
            std::io::ErrorKind::WouldBlock,
            "it stays open"
        );
        return None;
    }
    let (header, kind) = FrameHeader::parse(&header).ok()?;
    let mut body = vec![0; header.body_bytes.get() as usize];
    from.read_exact(&mut body).unwrap();
    Some((kind, body))
}

fn connect(addr: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(addr).unwrap();
    let patience = Duration::from_secs(20);
    socket.set_read_timeout(Some(patience)).unwrap();
    socket
}

/// Connects in the clear. Returns the connection if the node greets it.
fn enter(addr: SocketAddr, ticket: [u8; 32]) -> Option<TcpStream> {
    let mut socket = connect(addr);
    socket
        .write_all(&frame(FrameKind::Control, &ticket))
        .unwrap();
    (read_frame(&mut socket)?.0 == FrameKind::Control).then_some(socket)
}

fn with_rustls(
    addr: SocketAddr,
    config: rustls::ClientConfig,
) -> rustls::StreamOwned<rustls::ClientConnection, TcpStream> {
    let tls = rustls::ClientConnection::new(Arc::new(config), "mneme".try_into().unwrap());
    rustls::StreamOwned::new(tls.unwrap(), connect(addr))
}

#[tokio::test]
async fn frames_of_every_size_arrive_whole_on_one_connection() {
    let node = Node::start();
    let largest = pattern(FRAME_BODY_BYTES_MAX as usize);
    for link in node.links(&node.authority.dialer()).await {
        let around = |edge: usize| (edge - 1..=edge + 1).map(|n| n - FRAME_HEADER_BYTES);
        let edges = [25, 1 << 14, 3 << 14, (1 << 16) - 88, 1 << 16, 1 << 20];
        for bytes in edges.into_iter().flat_map(around).chain([largest.len()]) {
            check(&link, largest.slice(..bytes)).await;
        }
        let too_large = vec![largest.clone(), pattern(1)];
        let refused = link.call(FrameKind::Pull, 1, too_large, soon()).await;
        assert!(matches!(refused, Err(NetError::TooLarge { .. })));
        check(&link, pattern(1)).await;
    }
    assert_eq!(node.endpoint.stats().handshakes, 3);
}

/// The records are those of TLS 1.3: rustls reads and writes them, with each cipher, and may cut a
/// frame into records of any size.
#[tokio::test]
async fn rustls_speaks_with_the_record_layer() {
    let node = Node::start();
    let dir = node.authority.identity(Role::Client, "c1").dir().to_owned();
    for (suite, record_bytes) in [(0, None), (1, Some(32)), (2, Some(1000))] {
        let mut provider = raw::provider();
        provider.cipher_suites = vec![provider.cipher_suites[suite]];
        let mut config = raw::tls_client(Some(&dir), ALPN, provider);
        config.max_fragment_size = record_bytes;
        let bodies = [200_000, 100, 200_000, 3000].map(pattern);
        node.raw(move |addr| {
            let mut tls = with_rustls(addr, config);
            assert_eq!(read_frame(&mut tls), Some((FrameKind::Control, vec![])));
            for body in bodies {
                tls.write_all(&frame(FrameKind::Pull, &body)).unwrap();
                assert!(read_frame(&mut tls) == Some((FrameKind::Pulled, body.to_vec())));
            }
        })
        .await;
    }
}

/// Releases up to 0.6.0 offer these groups, and send a key for the first one only.
#[tokio::test]
async fn a_handshake_takes_x25519_without_a_second_hello() {
    use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
    let node = Node::start();
    let dir = node.authority.identity(Role::Client, "c1").dir().to_owned();
    let mut provider = raw::provider();
    provider.kx_groups = vec![X25519, SECP256R1, SECP384R1];
    let config = raw::tls_client(Some(&dir), ALPN, provider);
    node.raw(move |addr| {
        let mut tls = with_rustls(addr, config);
        assert_eq!(read_frame(&mut tls), Some((FrameKind::Control, vec![])));
        let group = tls.conn.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), X25519.name());
        assert_eq!(tls.conn.handshake_kind(), Some(rustls::HandshakeKind::Full));
    })
    .await;
}

#[tokio::test]
async fn a_small_answer_to_a_full_socket_arrives_whole() {
    let authority = Authority::new();
    let (endpoint, listener) = listen(&authority);
    let client = authority.identity(Role::Client, "c1");
    let tickets = listener.tickets().unwrap();
    let ticket = tickets.issue(client.certificate(), Instant::now()).unwrap();
    let (queue, mut arrivals) = tokio::sync::mpsc::channel(1);
    tokio::spawn(listener.run(endpoint.clone(), vec![queue]));
    let entering = tokio::task::spawn_blocking(move || enter(endpoint.local_addr(), ticket));
    let arrival = arrivals.recv().await.unwrap();
    let mut requests = arrival.requests(&TcpBuffers::default()).unwrap();
    requests.greet().await.unwrap();
    let mut socket = entering.await.unwrap().unwrap();
    socket.set_nodelay(true).unwrap();

    let buffer = SmallBuffer::default();
    let body = pattern(40_000);
    let mut answers = 0;
    let rest = loop {
        socket.write_all(&frame(FrameKind::Pull, b"keys")).unwrap();
        answers += 1;
        let outcome = requests.answer_small(&buffer, |_, out| {
            out[..body.len()].copy_from_slice(&body);
            Some((FrameKind::Pulled, body.len()))
        });
        match outcome.await.unwrap() {
            SmallOutcome::Sent => {}
            SmallOutcome::Unsent(rest) => break rest,
            other => panic!("{other:?}"),
        }
    };
    let reading = tokio::task::spawn_blocking(move || {
        let answer = Some((FrameKind::Pulled, body.to_vec()));
        (0..answers).all(|_| read_frame(&mut socket) == answer)
    });
    requests.send_rest(&rest).await.unwrap();
    assert!(reading.await.unwrap());
}

#[tokio::test]
async fn calls_that_wait_or_are_cancelled_hold_no_other_up() {
    let node = Node::start();
    for link in node.links(&node.authority.dialer()).await {
        let opening = (0..TCP_CONNECTIONS_PER_LINK).map(|_| link.connect(soon()));
        let all = join_all(opening).await.into_iter();
        let mut held: Vec<_> = all.map(|opened| opened.unwrap().unwrap()).collect();
        let beyond = link.call(FrameKind::Pull, 1, vec![], soon()).await.unwrap();
        assert_eq!(beyond.kind, FrameKind::Control, "it went over QUIC");

        let unanswered = held.remove(0).call(FrameKind::Push, 2, vec![], soon());
        drop(held);
        tokio::select! {
            biased;
            _ = unanswered => panic!("a push is never answered"),
            () = check(&link, pattern(10)) => {}
        }
        let late = link.call(FrameKind::Push, 3, vec![], in_ms(20)).await;
        assert_matches!(late, Err(NetError::Deadline { .. }));
        check(&link, pattern(10)).await;
        // Only the two connections that stay silent are closed.
        let (mut looks, until) = (
            tokio::time::interval(std::time::Duration::from_millis(50)),
            soon(),
        );
        while link.connect(soon()).await.unwrap().is_none() {
            assert!(looks.tick().await < until.into());
        }
        let idle = Vec::from_iter(std::iter::from_fn(|| link.idle()));
        assert_eq!(idle.len(), TCP_CONNECTIONS_PER_LINK - 1);
    }
}

#[tokio::test]
async fn a_limit_keeps_the_open_connections_and_pauses_opening() {
    let node = Node::start();
    let working = node.links(&node.authority.dialer()).await;
    for link in &working {
        check(link, pattern(10)).await;
    }
    node.is_full.store(true, Ordering::SeqCst);
    let unused = node.links(&node.authority.dialer()).await;
    for link in working.iter().chain(&unused) {
        assert!(link.connect(soon()).await.unwrap().is_none());
        assert!(link.limit_reached().unwrap().contains("it is full"));
    }
    node.is_full.store(false, Ordering::SeqCst);
    for link in &working {
        assert!(link.connect(soon()).await.unwrap().is_none());
        check(link, pattern(10)).await;
    }
}

#[tokio::test]
async fn a_call_ends_with_its_quic_link() {
    let node = Node::start();
    let [link, _] = node.links(&node.authority.dialer()).await;
    let connection = link.connect(soon()).await.unwrap().unwrap();
    let unanswered = connection.call_while_linked(FrameKind::Push, 1, vec![], soon());
    let (called, ()) = tokio::join!(unanswered, async { link.quic().close("done") });
    assert_matches!(called, Err(NetError::Closed { .. }));
}

/// I-12, I-13: nobody gets a greeting without a certificate of the cluster or an unused ticket.
#[tokio::test]
async fn unauthenticated_peers_are_refused() {
    let node = Node::start();
    let (ticket, other) = (node.ticket(), Authority::new());
    let foreign = other.identity(Role::Client, "c1").dir().to_owned();
    let own = node.authority.dir_of(Role::Client, "c1");
    node.raw(move |addr| {
        assert!(enter(addr, [7; 32]).is_none());
        assert!(enter(addr, ticket).is_some());
        assert!(enter(addr, ticket).is_none());
        for (dir, alpn) in [(None, ALPN), (Some(&*foreign), ALPN), (Some(&*own), b"h2")] {
            let config = raw::tls_client(dir, alpn, raw::provider());
            assert_eq!(read_frame(&mut with_rustls(addr, config)), None);
        }
        let claim = FrameHeader::new(FrameKind::Push, 1, FRAME_BODY_BYTES_MAX);
        for first in [b"GET / HTTP/1.1\r\n\r\n", claim.as_bytes()] {
            let mut socket = connect(addr);
            socket.write_all(first).unwrap();
            assert_eq!(read_frame(&mut socket), None);
        }
    })
    .await;
    let failed = || node.endpoint.stats().handshakes_failed;
    until("all are counted", || failed() == 7).await;
}

/// I-12: a bad frame closes only its own connection. The node sends a refusal unless the network
/// may have corrupted the frame, which is always possible without TLS.
#[tokio::test]
async fn bad_frames_end_their_connection() {
    let node = Node::start();
    let dir = node.authority.identity(Role::Client, "c1").dir().to_owned();
    let good = frame(FrameKind::Pull, b"some keys");
    let changed = |at: usize, byte: u8| {
        let mut frame = good.clone();
        frame[at] = byte;
        frame
    };
    for (bytes, said) in [
        (changed(1, b'X'), Some("not a mneme frame")),
        (changed(4, 99), Some("version")),
        (changed(6, 99), Some("unknown frame kind")),
        (changed(19, 0xff), Some("over the limit")),
        (good.repeat(2), Some("more bytes arrived")),
        (changed(6, FrameKind::Push as u8), None),
        (changed(8, 1), None),
        (changed(16, 1), None),
        (changed(30, 0), None),
    ] {
        let ticket = node.ticket();
        let config = raw::tls_client(Some(&dir), ALPN, raw::provider());
        node.raw(move |addr| {
            let mut socket = enter(addr, ticket).unwrap();
            socket.write_all(&bytes).unwrap();
            assert_eq!(read_frame(&mut socket), None);
            if let Some(said) = said {
                let mut tls = with_rustls(addr, config);
                assert_eq!(read_frame(&mut tls), Some((FrameKind::Control, vec![])));
                tls.write_all(&bytes).unwrap();
                let refusal: Refusal = codec::decode(&read_frame(&mut tls).unwrap().1).unwrap();
                assert_contains!(refusal, said);
                assert_eq!(read_frame(&mut tls), None);
            }
        })
        .await;
    }
    for link in node.links(&node.authority.dialer()).await {
        check(&link, pattern(10)).await;
    }
}

/// The node checks the certificate itself: these connections are held past their QUIC link's end.
#[tokio::test]
async fn connections_end_with_their_certificate() {
    let node = Node::start();
    let (dir, end) = (
        node.authority.dir_of(Role::Client, "brief"),
        SystemTime::now() + Duration::from_secs(5),
    );
    let (ca, begin) = (node.authority.path(), end - Duration::from_hours(1));
    issue_between(&ca, Role::Client, "brief", &dir, begin, end).unwrap();
    let brief = Identity::load(&dir).unwrap();
    let ends = brief.certificate().ends();
    let brief = Endpoint::dialer(brief, LinkOptions::default()).unwrap();
    let mut held = Vec::new();
    for dialer in [brief, node.authority.dialer()] {
        for link in node.links(&dialer).await {
            check(&link, pattern(10)).await;
            held.push((link.idle().unwrap(), link));
        }
    }
    node.revoke("c1");
    until("the expiry", || SystemTime::now() >= ends).await;
    for (connection, link) in held {
        let called = connection.call(FrameKind::Pull, 1, vec![], soon()).await;
        assert_matches!(called, Err(NetError::Closed { .. }));
        let again = link.call(FrameKind::Pull, 1, vec![], soon()).await;
        assert!(again.unwrap_err().is_link_lost());
    }
}

/// The dialer checks the node's certificate at the TCP port too.
#[tokio::test]
async fn another_node_at_the_tcp_port_is_refused() {
    let authority = Authority::new();
    let (node, listener) = (0..8)
        .map(|_| authority.node())
        .find_map(|node| {
            Some((
                node.clone(),
                TcpListener::bind(node.local_addr(), false).ok()?,
            ))
        })
        .unwrap();
    let other = Endpoint::dialer(authority.identity(Role::Node, "n2"), LinkOptions::default());
    tokio::spawn(listener.run(other.unwrap(), vec![tokio::sync::mpsc::channel(1).0]));
    let dialer = authority.dialer();
    let quic = dialer.connect(node.local_addr(), Role::Node, soon()).await;
    let refused = TcpLink::beside(&dialer, &quic.unwrap())
        .connect(soon())
        .await;
    let Err(NetError::Handshake { why, .. }) = refused else {
        panic!("{refused:?}");
    };
    assert_matches!(why, HandshakeFault::Name { .. });
}

#[tokio::test]
async fn a_peer_link_opens_tcp_beside_each_new_link_and_suspends_it_after_a_failure() {
    let node = Node::start();
    let (dialer, address) = (node.authority.dialer(), node.endpoint.local_addr());
    let (path, timeout) = (
        TcpPath::new(TcpMode::Tls, Breaker::default()),
        Duration::from_secs(20),
    );
    let (role, shared) = (Role::Node.into(), Arc::clone(&path));
    let peer = PeerLink::with_tcp(&dialer, &address.to_string(), role, timeout, shared);
    for _ in 0..2 {
        assert!(peer.ready_tcp().is_none());
        until("a connection", || peer.ready_tcp().is_some()).await;
        peer.live().unwrap().close("the test ends it");
    }
    assert!(path.is_open());
    peer.tcp_failed();
    assert!(!path.is_open() && peer.idle_tcp().is_none());
    until("the next try", || peer.ready_tcp().is_some()).await;
    assert!(path.is_open());
}

#[tokio::test]
async fn large_frames_take_a_turn_for_each_piece() {
    let authority = Authority::new();
    let (endpoint, listener) = listen(&authority);
    tokio::spawn(issue_tickets(endpoint.clone(), listener.tickets().unwrap()));
    let (queue, mut arrivals) = tokio::sync::mpsc::channel(1);
    tokio::spawn(listener.run(endpoint.clone(), vec![queue]));
    let dialer = authority.dialer();
    let quic = dialer.connect(endpoint.local_addr(), Role::Node, soon());
    let quic = quic.await.unwrap();
    for link in [TcpLink::beside, TcpLink::in_the_clear].map(|new| new(&dialer, &quic)) {
        let serve = async {
            let arrival = arrivals.recv().await.unwrap();
            let mut requests = arrival.requests(&TcpBuffers::default()).unwrap();
            requests.greet().await.unwrap();
            let turns = PieceCounter::default();
            let (_, body) = requests.next_in_pieces(&turns).await.unwrap().unwrap();
            assert_eq!(turns.0.take(), 16);
            let pace = async |_| turns.0.update(|turns| turns + 1);
            let sent = requests.answer_in_pieces(FrameKind::Pulled, vec![body], pace);
            sent.await.unwrap();
            assert_eq!(turns.0.take(), 22);
            requests
        };
        tokio::join!(serve, check(&link, pattern(1 << 20)));
    }
}
