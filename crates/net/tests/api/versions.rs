//! Links between releases. Clients are served in their own wire version. Nodes and catalogue
//! members are told which side to upgrade.

use std::io::{Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};

use bytes::Bytes;
use mneme_net::{Endpoint, HandshakeFault, LinkOptions, LocalLink, NetError, Role};
use mneme_proto::codec::{self, Message};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::version::WIRE_VERSION;
use mneme_proto::wire1::{self, Server};
use zerocopy::IntoBytes;

use crate::support::{Authority, loopback, node_link, raw, soon};

const TICKET: [u8; 32] = [1; 32];
const SESSION: [u8; 32] = [2; 32];

fn about_a_table() -> NodeRequest {
    NodeRequest::Describe { table: TableId(7) }
}

/// A frame of version 1.
fn old_frame(kind: FrameKind, body: &[u8]) -> Vec<u8> {
    let mut header = FrameHeader::checked(kind, 42, body);
    header.version = wire1::VERSION.into();
    [header.as_bytes(), body].concat()
}

/// An answer of a node that speaks version 1.
fn old_answer<T: Message>(kind: FrameKind, answer: &T) -> Vec<u8> {
    let (kind, body) = wire1::answer(Server::Node, kind, vec![codec::encode_bytes(answer)]);
    old_frame(kind, &body.concat())
}

/// Decodes a frame as a node of version 1 would, and converts it to the current version. The error
/// is the frame's version, if that is not 1.
fn old_request(frame: &[u8]) -> Result<NodeRequest, u16> {
    let (head, body) = frame.split_first_chunk().expect("a header");
    let (header, kind) = FrameHeader::parse(head).expect("a frame");
    if header.version.get() != wire1::VERSION {
        return Err(header.version.get());
    }
    let body = Bytes::copy_from_slice(body);
    let today = wire1::request_today(Server::Node, kind, body).expect("a request of version 1");
    Ok(codec::decode(&today).expect("today's"))
}

async fn dial_as_old(authority: &Authority, role: Role, to: &Endpoint) -> (quinn::Connection, u16) {
    authority.identity(role, "old");
    let config = raw::client(Some(&authority.dir_of(role, "old")), wire1::ALPN);
    let dialing = raw::endpoint().connect_with(config, to.local_addr(), "mneme");
    let connection = dialing
        .expect("a valid configuration")
        .await
        .expect("a good certificate");
    let mut greeting = connection.accept_uni().await.expect("a greeting");
    let greeting = greeting.read_to_end(100).await.expect("all of it");
    assert_eq!((&greeting[..4], greeting.len()), (&b"MNEM"[..], 8));
    let version = u16::from_le_bytes([greeting[4], greeting[5]]);
    (connection, version)
}

#[tokio::test]
async fn an_old_client_is_answered_in_its_own_version() {
    let authority = Authority::new();
    let node = authority.node();
    let (connection, greeting) = dial_as_old(&authority, Role::Client, &node).await;
    assert_eq!(greeting, wire1::VERSION);
    let link = node.accept().await.expect("a link");
    assert_eq!(link.version(), wire1::VERSION);

    let (mut send, mut recv) = connection.open_bi().await.expect("a stream");
    let asked = codec::encode_bytes(&about_a_table());
    let body = wire1::request(Server::Node, FrameKind::Control, vec![asked]).expect("an old one");
    let frame = old_frame(FrameKind::Control, &body.concat());
    send.write_all(&frame).await.expect("room");
    send.finish().expect("open");
    let mut request = link.next().await.expect("a request");
    let (_, _, body) = request.read().await.expect("a frame");
    let read: NodeRequest = codec::decode(&body.into_contiguous()).expect("today's");
    assert_eq!(read, about_a_table());
    let refusal = Refusal::UnknownTable { table: "#7".into() };
    request.refuse(&refusal).await.expect("somebody listens");
    let answer = recv.read_to_end(1000).await.expect("an answer");
    assert_eq!(answer, old_answer(FrameKind::Refused, &refusal));

    // A request that cannot be decoded is refused in the client's own version.
    let (mut send, mut recv) = connection.open_bi().await.expect("a stream");
    let noise = old_frame(FrameKind::Control, &[0xff; 40]);
    send.write_all(&noise).await.expect("room");
    send.finish().expect("open");
    let mut request = link.next().await.expect("a request");
    assert!(matches!(request.read().await, Err(NetError::Frame(_))));
    let answer = recv.read_to_end(1000).await.expect("an answer");
    let (head, _) = answer
        .split_first_chunk::<FRAME_HEADER_BYTES>()
        .expect("a header");
    let (header, kind) = FrameHeader::parse(head).expect("a frame");
    assert_eq!(
        (header.version.get(), kind),
        (wire1::VERSION, FrameKind::Refused)
    );
}

/// The greeting names the current version. From that an old peer sees that it must upgrade.
#[tokio::test]
async fn old_nodes_and_members_are_told_to_upgrade() {
    let authority = Authority::new();
    let identity = authority.identity(Role::Catalogue, "1");
    let catalogue = Endpoint::bind(loopback(), identity, LinkOptions::default());
    let catalogue = catalogue.expect("a free port");
    for role in [Role::Node, Role::Catalogue] {
        let (_, greeting) = dial_as_old(&authority, role, &catalogue).await;
        assert_eq!(greeting, WIRE_VERSION);
    }
    authority
        .dialer()
        .connect(catalogue.local_addr(), Role::Catalogue, soon())
        .await
        .expect("a link");
    let link = catalogue.accept().await.expect("the client's alone");
    assert_eq!(link.peer().role, Role::Client);
}

#[tokio::test]
async fn an_old_server_serves_clients_and_no_node() {
    let authority = Authority::new();
    authority.identity(Role::Node, "old");
    let node = raw::listener(&authority.dir_of(Role::Node, "old"), wire1::ALPN);
    let addr = node.local_addr().expect("bound");
    let accepting = tokio::spawn(async move {
        let mut sessions = Vec::new();
        for _ in 0..2 {
            let connection = node
                .accept()
                .await
                .expect("a dialer")
                .await
                .expect("a handshake");
            let mut greeting = connection.open_uni().await.expect("a stream");
            greeting.write_all(b"MNEM\x01\0\0\0").await.expect("room");
            greeting.finish().expect("open");
            sessions.push(connection);
        }
        let (mut send, mut recv) = sessions[0].accept_bi().await.expect("a request");
        let asked = old_request(&recv.read_to_end(1000).await.expect("all of it"));
        let answer = old_answer(FrameKind::Control, &NodeResponse::Done);
        send.write_all(&answer).await.expect("room");
        send.finish().expect("open");
        sessions[0].closed().await;
        asked
    });
    let dialer = authority.dialer();
    let link = node_link(&dialer, addr).await;
    assert_eq!(link.version(), wire1::VERSION);
    let refused = authority.node().connect(addr, Role::Node, soon()).await;
    let Err(NetError::Handshake { why, .. }) = refused else {
        panic!("a node that speaks to another release: {refused:?}");
    };
    let (theirs, ours) = (wire1::VERSION, WIRE_VERSION);
    assert_eq!(why, HandshakeFault::Version { theirs, ours });
    assert_contains!(
        why,
        "upgrade the peer; to upgrade from 0.2.0, first stop all"
    );

    let body = vec![codec::encode_bytes(&about_a_table())];
    let answer = link
        .call(FrameKind::Control, 42, body, soon())
        .await
        .expect("an answer");
    let answer: NodeResponse = codec::decode(&answer.body.into_contiguous()).expect("today's");
    assert_eq!(answer, NodeResponse::Done);
    link.close("done");
    assert_eq!(accepting.await.expect("no panic"), Ok(about_a_table()));
}

fn receive(stream: &mut UnixStream) -> Vec<u8> {
    let mut head = [0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut head).expect("a frame");
    let (header, _) = FrameHeader::parse(&head).expect("a frame");
    let mut body = vec![0; header.body_bytes.get() as usize];
    stream.read_exact(&mut body).expect("a body");
    [&head[..], &body].concat()
}

/// A node that speaks only version 1, and refuses other versions without reading the body.
fn old_node(listener: &UnixListener) {
    let (mut first, _) = listener.accept().expect("a client");
    let theirs = old_request(&receive(&mut first)).expect_err("today's version first");
    let refusal = Refusal::Version { theirs, ours: 1 };
    first
        .write_all(&old_answer(FrameKind::Refused, &refusal))
        .expect("a listener");
    drop(first);
    let (mut second, _) = listener.accept().expect("the client again");
    let hello = old_request(&receive(&mut second)).expect("version 1");
    assert_eq!(hello, NodeRequest::LocalHello { ticket: TICKET });
    let session = NodeResponse::LocalSession { session: SESSION };
    second
        .write_all(&old_answer(FrameKind::Control, &session))
        .expect("a listener");
    assert_eq!(old_request(&receive(&mut second)), Ok(about_a_table()));
    second
        .write_all(&old_answer(FrameKind::Control, &NodeResponse::Done))
        .expect("a listener");
}

#[tokio::test]
async fn an_old_node_serves_clients_of_its_host() {
    let name = format!("mneme-test-{}", std::process::id());
    let addr = SocketAddr::from_abstract_name(&name).expect("a name");
    let listener = UnixListener::bind_addr(&addr).expect("a free name");
    let node = tokio::task::spawn_blocking(move || old_node(&listener));
    let link = LocalLink::connect(&name, TICKET, soon())
        .await
        .expect("a link");
    let body = vec![codec::encode_bytes(&about_a_table())];
    let answer = link
        .call(FrameKind::Control, 42, body, soon())
        .await
        .expect("an answer");
    let answer: NodeResponse = codec::decode(&answer.body.into_contiguous()).expect("today's");
    assert_eq!(answer, NodeResponse::Done);
    node.await.expect("no panic");
}
