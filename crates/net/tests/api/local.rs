//! Local links: frames and files between processes of one host.

use std::assert_matches;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_net::limits::LOCAL_CONNECTIONS_PER_LINK;
use mneme_net::{LocalLink, LocalListener, LocalRequests, NetError};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::limits::{FRAME_BODY_BYTES_MAX, LOCAL_FILES_MAX};
use mneme_proto::refusal::Refusal;
use mneme_proto::version::WIRE_VERSION;
use mneme_proto::{batch, codec};
use tokio::sync::Notify;
use zerocopy::IntoBytes;

use crate::support::{soon, until};

const TICKET: [u8; 32] = [1; 32];
const SESSION: [u8; 32] = [2; 32];

/// A node that echoes pulls, holds pushes until `go` is notified, and answers a load with as many
/// files as its request id.
#[derive(Default)]
struct Node {
    tickets: Mutex<Vec<[u8; 32]>>,
    connections: AtomicUsize,
    /// Pushes that arrived.
    held: AtomicUsize,
    go: Notify,
}

impl Node {
    fn start() -> (Arc<Self>, String) {
        let listener = LocalListener::bind().expect("a socket");
        let name = listener.name().to_owned();
        let node = Arc::new(Self {
            tickets: Mutex::new(vec![TICKET]),
            ..Self::default()
        });
        let accepting = Arc::clone(&node);
        tokio::spawn(async move {
            while let Ok(requests) = listener.accept().await {
                tokio::spawn(Arc::clone(&accepting).serve(requests));
            }
        });
        (node, name)
    }

    async fn serve(self: Arc<Self>, mut requests: LocalRequests) {
        self.connections.fetch_add(1, Ordering::Relaxed);
        if let Ok(Some((_, FrameKind::Control, body))) = requests.first().await {
            self.greet_and_serve(&mut requests, &body).await;
        }
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }

    async fn greet_and_serve(&self, requests: &mut LocalRequests, body: &[u8]) {
        let Ok(NodeRequest::LocalHello { ticket }) = codec::decode(body) else {
            return;
        };
        let fresh = {
            let mut tickets = self.tickets.lock().expect("no panic");
            let at = tickets.iter().position(|t| *t == ticket);
            at.map(|at| tickets.remove(at)).is_some()
        };
        if !fresh && ticket != SESSION {
            let why = "the ticket is not known";
            let _ = requests.refuse(&Refusal::unavailable(why)).await;
            return;
        }
        let session = codec::encode_bytes(&NodeResponse::LocalSession { session: SESSION });
        let greeted = requests.answer(FrameKind::Control, vec![session], &[]);
        greeted.await.expect("a greeting");
        while let Ok(Some((header, kind, body))) = requests.next().await {
            let files: Vec<OwnedFd> = match kind {
                FrameKind::Push => {
                    self.held.fetch_add(1, Ordering::Relaxed);
                    self.go.notified().await;
                    vec![]
                }
                FrameKind::Load => (0..header.request.get()).map(numbered).collect(),
                _ => vec![],
            };
            let cut = body.len() / 3;
            let parts = vec![body.slice(..cut), Bytes::new(), body.slice(cut..)];
            if requests.answer(kind, parts, &files).await.is_err() {
                return;
            }
        }
    }
}

/// A file that holds its number.
fn numbered(number: u64) -> OwnedFd {
    let mut file = tempfile::tempfile().expect("a file");
    write!(file, "{number}").expect("room");
    file.into()
}

async fn link() -> (LocalLink, Arc<Node>, String) {
    let (node, name) = Node::start();
    let link = LocalLink::connect(&name, TICKET, soon()).await;
    (link.expect("a link"), node, name)
}

#[tokio::test]
async fn bodies_of_all_sizes_come_back_whole() {
    let (link, node, _) = link().await;
    let pattern: Bytes = (0..FRAME_BODY_BYTES_MAX).map(|i| (i % 251) as u8).collect();
    let largest = FRAME_BODY_BYTES_MAX as usize;
    // Some sizes repeat, to exercise reused buffers.
    for size in [
        0, 1, 40, 65_512, 65_513, 270_000, largest, 270_000, 7, largest,
    ] {
        let cut = size / 3;
        let parts = (0..40).map(|_| Bytes::new());
        let parts = parts.chain([pattern.slice(..cut), pattern.slice(cut..size)]);
        let answer = link.call(FrameKind::Pull, size as u64, parts.collect(), soon());
        let answer = answer.await.expect("an answer");
        assert_eq!(answer.header.request.get(), size as u64);
        let body = answer.body.into_contiguous();
        assert!(body == pattern[..size], "{size} B came back changed");
    }
    // More parts than one system call takes.
    let crumbs: Vec<Bytes> = (0..1000).map(|i| pattern.slice(i..i + 1)).collect();
    let answer = link.call(FrameKind::Pull, 1, crumbs, soon()).await;
    let body = answer.expect("an answer").body.into_contiguous();
    assert!(body == pattern[..1000]);

    let too_large = vec![pattern.clone(), Bytes::from_static(b"!")];
    let error = link.call(FrameKind::Pull, 1, too_large, soon()).await;
    let error = error.expect_err("too large");
    assert_matches!(error, NetError::TooLarge { .. });
    let connections = node.connections.load(Ordering::Relaxed);
    assert_eq!(
        connections, 1,
        "calls one after the other share a connection"
    );
}

#[tokio::test]
async fn all_files_of_a_frame_arrive_in_order() {
    let (link, _node, _) = link().await;
    for count in [0, 1, 3, LOCAL_FILES_MAX] {
        let call = link.call_with_files(FrameKind::Load, count as u64, vec![], soon());
        let (_, files) = call.await.expect("an answer");
        assert_eq!(files.len(), count);
        for (number, file) in files.into_iter().enumerate() {
            let (mut file, mut text) = (File::from(file), String::new());
            file.rewind().expect("a file");
            file.read_to_string(&mut text).expect("a number");
            assert_eq!(text, number.to_string());
        }
    }
    // A plain `call` ignores files in the answer.
    let answer = link.call(FrameKind::Load, 3, vec![], soon()).await;
    assert!(answer.expect("an answer").body.is_empty());
}

#[tokio::test]
async fn a_ticket_is_good_once_and_its_session_as_often_as_needed() {
    let (link, node, name) = link().await;
    let again = LocalLink::connect(&name, TICKET, soon()).await;
    let error = again.expect_err("it was used").to_string();
    assert_contains!(error, "the ticket is not known");
    let side_by_side: Vec<_> = (0..5)
        .map(|i| {
            let link = link.clone();
            tokio::spawn(async move { link.call(FrameKind::Push, i, vec![], soon()).await })
        })
        .collect();
    until("five pushes at a time", || {
        node.held.load(Ordering::Relaxed) == 5
    })
    .await;
    assert_eq!(node.connections.load(Ordering::Relaxed), 5);
    node.go.notify_waiters();
    for (i, call) in side_by_side.into_iter().enumerate() {
        let answer = call.await.expect("no panic").expect("an answer");
        assert_eq!(answer.header.request.get(), i as u64);
    }
    drop(link);
    until("the connections to close", || {
        node.connections.load(Ordering::Relaxed) == 0
    })
    .await;
}

#[tokio::test]
async fn waiting_pushes_hold_back_only_other_pushes() {
    let (link, node, _) = link().await;
    let late = soon() + Duration::from_mins(1);
    for _ in 0..LOCAL_CONNECTIONS_PER_LINK {
        let link = link.clone();
        tokio::spawn(async move { link.call(FrameKind::Push, 1, vec![], late).await });
    }
    until("all pushes to arrive", || {
        node.held.load(Ordering::Relaxed) == LOCAL_CONNECTIONS_PER_LINK
    })
    .await;
    let pulled = link.call(FrameKind::Pull, 2, vec![], soon()).await;
    pulled.expect("a place for a pull");
    let batch_of = |kind, deadline| {
        let body = batch::encode(vec![Some((FrameKind::Pull, vec![])), Some((kind, vec![]))]);
        link.call(FrameKind::Batch, 3, body, deadline)
    };
    let pulled = batch_of(FrameKind::Pull, soon()).await;
    pulled.expect("a place for a batch of pulls");
    let pushed = batch_of(FrameKind::Push, Instant::now() + Duration::from_millis(50)).await;
    let error = pushed.expect_err("no place for a batch with a push");
    assert_matches!(error, NetError::Deadline { .. });
}

#[tokio::test]
async fn calls_end_at_their_deadline_or_when_they_are_dropped() {
    let (link, node, _) = link().await;
    let start = Instant::now();
    let deadline = start + Duration::from_millis(100);
    let late = link.call(FrameKind::Push, 1, vec![], deadline).await;
    let late = late.expect_err("pushes are held");
    assert_matches!(late, NetError::Deadline { .. });
    assert!(start.elapsed() >= Duration::from_millis(100));
    let given_up = tokio::time::timeout(
        Duration::from_millis(50),
        link.call(FrameKind::Push, 2, vec![], soon()),
    );
    assert!(given_up.await.is_err());
    // Neither answer can reach a later call.
    node.go.notify_waiters();
    let body = Bytes::from_static(b"mine");
    let answer = link.call(FrameKind::Pull, 3, vec![body.clone()], soon());
    assert_eq!(
        answer.await.expect("an answer").body.into_contiguous(),
        body
    );
    assert!(!link.is_closed());
}

#[tokio::test]
async fn a_lost_node_is_reported_at_once() {
    let error = LocalLink::connect("mneme-nobody", TICKET, soon()).await;
    let error = error.expect_err("nobody listens");
    assert!(error.is_link_lost(), "{error}");

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let (node, name) = runtime
        .spawn(async { Node::start() })
        .await
        .expect("no panic");
    let link = LocalLink::connect(&name, TICKET, soon()).await;
    let link = link.expect("a link");
    let held = tokio::spawn({
        let link = link.clone();
        async move { link.call(FrameKind::Push, 1, vec![], soon()).await }
    });
    until("the push", || node.held.load(Ordering::Relaxed) == 1).await;
    assert!(!link.is_closed());
    runtime.shutdown_background();
    let error = held.await.expect("no panic").expect_err("the node is gone");
    assert!(error.is_link_lost(), "{error}");
    assert!(link.is_closed());
    let error = link.call(FrameKind::Pull, 1, vec![], soon()).await;
    assert!(error.expect_err("still gone").is_link_lost());
}

/// Sends raw bytes and returns the node's refusal; `None` if it only closes the connection.
fn answer_to(name: &str, greeted: bool, bytes: &[u8]) -> Option<Refusal> {
    let addr = SocketAddr::from_abstract_name(name).expect("a name");
    let mut stream = UnixStream::connect_addr(&addr).expect("a node");
    let patience = Some(Duration::from_secs(20));
    stream.set_read_timeout(patience).expect("a socket");
    if greeted {
        let hello = codec::encode_bytes(&NodeRequest::LocalHello { ticket: SESSION });
        let header = FrameHeader::checked(FrameKind::Control, 0, &hello);
        let frame = [header.as_bytes(), &hello].concat();
        stream.write_all(&frame).expect("a node");
        let (kind, _) = read_frame(&mut stream).expect("a greeting");
        assert_eq!(kind, FrameKind::Control);
    }
    // The node may close early.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(std::net::Shutdown::Write);
    let (kind, body) = read_frame(&mut stream)?;
    assert_eq!(kind, FrameKind::Refused);
    Some(codec::decode(&body).expect("a refusal"))
}

fn read_frame(stream: &mut UnixStream) -> Option<(FrameKind, Vec<u8>)> {
    let mut head = [0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut head).ok()?;
    let (header, kind) = FrameHeader::parse(&head).expect("a frame");
    let mut body = vec![0; header.body_bytes.get() as usize];
    stream.read_exact(&mut body).expect("a body");
    Some((kind, body))
}

/// I-12: invalid frames are refused with the reason, and an unauthenticated peer can send only a
/// small frame.
#[tokio::test(flavor = "multi_thread")]
async fn malformed_bytes_are_refused() {
    let (link, _node, name) = link().await;
    let header = |kind, bytes| FrameHeader::new(kind, 42, bytes);
    let mut newer = header(FrameKind::Pull, 0);
    newer.version = (WIRE_VERSION + 1).into();
    let damaged = FrameHeader::checked(FrameKind::Control, 42, b"abcd");
    let pull = header(FrameKind::Pull, 300);
    let cases: [(bool, Vec<u8>, &str); 9] = [
        (false, vec![0x16; 64], "not a mneme frame"),
        (false, pull.as_bytes()[..23].to_vec(), "after 23 B"),
        (false, pull.as_bytes().to_vec(), "limit of 256 B"),
        (true, pull.as_bytes().to_vec(), "300 B, 0 B came"),
        (true, vec![0x16; 64], "not a mneme frame"),
        (true, newer.as_bytes().to_vec(), "protocol version"),
        (
            true,
            header(FrameKind::Pull, u32::MAX).as_bytes().to_vec(),
            "over the limit",
        ),
        (
            true,
            [damaged.as_bytes(), b"abce"].concat(),
            "arrived damaged",
        ),
        (
            true,
            [header(FrameKind::Pull, 1).as_bytes(), b"ab"].concat(),
            "1 B more arrived",
        ),
    ];
    for (greeted, bytes, expected) in cases {
        let name = name.clone();
        let answer = tokio::task::spawn_blocking(move || answer_to(&name, greeted, &bytes));
        let refusal = answer.await.expect("no panic").expect(expected).to_string();
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }
    let nothing = tokio::task::spawn_blocking(move || answer_to(&name, true, &[]));
    assert_eq!(nothing.await.expect("no panic"), None);
    let answer = link.call(FrameKind::Pull, 1, vec![], soon()).await;
    answer.expect("the node goes on");
}
