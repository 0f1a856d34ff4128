//! Links between releases. A peer of release 0.7.0 is served in its own wire version, and an older
//! one is told to upgrade.

use std::io::{Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};

use mneme_net::{Endpoint, HandshakeFault, LinkOptions, LocalLink, NetError, Role};
use mneme_proto::codec::{self, Message};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::version::{WIRE_VERSION, WIRE_VERSION_MIN};
use zerocopy::IntoBytes;

use crate::support::{Authority, loopback, raw, soon};

const TICKET: [u8; 32] = [1; 32];
const SESSION: [u8; 32] = [2; 32];

fn about_a_table() -> NodeRequest {
    NodeRequest::Describe { table: TableId(7) }
}

/// A frame of the oldest version that is spoken.
fn old_frame<T: Message>(kind: FrameKind, message: &T) -> Vec<u8> {
    let body = codec::encode(message);
    let mut header = FrameHeader::checked(kind, 42, &body);
    header.version = WIRE_VERSION_MIN.into();
    [header.as_bytes(), &body].concat()
}

/// Decodes a frame as a node of the oldest version would. The error is the frame's other version.
fn old_request(frame: &[u8]) -> Result<NodeRequest, u16> {
    let (head, body) = frame.split_first_chunk().expect("a header");
    let (header, _) = FrameHeader::parse(head).expect("a frame");
    if header.version.get() != WIRE_VERSION_MIN {
        return Err(header.version.get());
    }
    Ok(codec::decode(body).expect("a request"))
}

/// Returns the connection, and the version in the greeting.
async fn dial(
    authority: &Authority,
    role: Role,
    version: u16,
    to: &Endpoint,
) -> (quinn::Connection, u16) {
    authority.identity(role, "old");
    let config = raw::client(
        Some(&authority.dir_of(role, "old")),
        format!("mneme/{version}").as_bytes(),
    );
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
    let (connection, greeting) = dial(&authority, Role::Client, WIRE_VERSION_MIN, &node).await;
    assert_eq!(greeting, WIRE_VERSION_MIN);
    let link = node.accept().await.expect("a link");
    assert_eq!(link.version(), WIRE_VERSION_MIN);

    let (mut send, mut recv) = connection.open_bi().await.expect("a stream");
    let frame = old_frame(FrameKind::Control, &about_a_table());
    send.write_all(&frame).await.expect("room");
    send.finish().expect("open");
    let mut request = link.next().await.expect("a request");
    let (_, _, body) = request.read().await.expect("a frame");
    let read: NodeRequest = codec::decode(&body.into_contiguous()).expect("today's");
    assert_eq!(read, about_a_table());
    let refusal = Refusal::UnknownTable { table: "#7".into() };
    request.refuse(&refusal).await.expect("somebody listens");
    let answer = recv.read_to_end(1000).await.expect("an answer");
    assert_eq!(answer, old_frame(FrameKind::Refused, &refusal));
}

/// The greeting names the current version. From that an old peer sees that it must upgrade.
#[tokio::test]
async fn older_peers_are_told_to_upgrade() {
    let authority = Authority::new();
    let identity = authority.identity(Role::Catalogue, "1");
    let catalogue = Endpoint::bind(loopback(), identity, LinkOptions::default());
    let catalogue = catalogue.expect("a free port");
    for (role, version) in [(Role::Node, 1), (Role::Catalogue, 3), (Role::Client, 6)] {
        let (_, greeting) = dial(&authority, role, version, &catalogue).await;
        assert_eq!(greeting, WIRE_VERSION);
    }
    authority
        .dialer()
        .connect(catalogue.local_addr(), Role::Catalogue, soon())
        .await
        .expect("a link");
    let link = catalogue.accept().await.expect("only the last one");
    assert_eq!(link.version(), WIRE_VERSION);
}

#[tokio::test]
async fn an_older_server_is_refused_with_the_step_to_take() {
    let authority = Authority::new();
    authority.identity(Role::Node, "old");
    let node = raw::listener(&authority.dir_of(Role::Node, "old"), b"mneme/6");
    let addr = node.local_addr().expect("bound");
    let greet = async {
        let connection = node.accept().await.expect("a dialer").await;
        let connection = connection.expect("a handshake");
        let mut greeting = connection.open_uni().await.expect("a stream");
        greeting.write_all(b"MNEM\x06\0\0\0").await.expect("room");
        greeting.finish().expect("open");
        connection
    };
    let dialer = authority.dialer();
    let (_connection, refused) = tokio::join!(greet, dialer.connect(addr, Role::Node, soon()));
    let Err(NetError::Handshake { why, .. }) = refused else {
        panic!("a link to release 0.6.0: {refused:?}");
    };
    let (theirs, ours) = (6, WIRE_VERSION);
    assert_eq!(why, HandshakeFault::Version { theirs, ours });
    assert_contains!(why, "0.7.0", "mneme cluster finalize");
}

fn receive(stream: &mut UnixStream) -> Vec<u8> {
    let mut head = [0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut head).expect("a frame");
    let (header, _) = FrameHeader::parse(&head).expect("a frame");
    let mut body = vec![0; header.body_bytes.get() as usize];
    stream.read_exact(&mut body).expect("a body");
    [&head[..], &body].concat()
}

/// A node that speaks only the oldest version, and refuses other versions without reading the body.
fn old_node(listener: &UnixListener) {
    let (mut first, _) = listener.accept().expect("a client");
    let theirs = old_request(&receive(&mut first)).expect_err("today's version first");
    let refusal = Refusal::Version {
        theirs,
        ours: WIRE_VERSION_MIN,
    };
    first
        .write_all(&old_frame(FrameKind::Refused, &refusal))
        .expect("a listener");
    drop(first);
    let (mut second, _) = listener.accept().expect("the client again");
    let hello = old_request(&receive(&mut second)).expect("the node's version");
    assert_eq!(hello, NodeRequest::LocalHello { ticket: TICKET });
    let session = NodeResponse::LocalSession { session: SESSION };
    second
        .write_all(&old_frame(FrameKind::Control, &session))
        .expect("a listener");
    assert_eq!(old_request(&receive(&mut second)), Ok(about_a_table()));
    second
        .write_all(&old_frame(FrameKind::Control, &NodeResponse::Done))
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
