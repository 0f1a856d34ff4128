//! Which peers may connect, and the errors that a rejected dialer gets.

use std::assert_matches;
use std::fs;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

use mneme_net::cert::{Principal, issue_between};
use mneme_net::{Endpoint, Expected, HandshakeFault, Identity, LinkOptions, NetError, Role};
use mneme_proto::version::ALPN;

use crate::support;
use crate::support::{Authority, bind, check, echo, in_ms, loopback, node_link, raw, soon};

/// Dials, and expects a handshake fault before the deadline.
async fn fault(dialer: &Endpoint, addr: SocketAddr, expect: impl Into<Expected>) -> HandshakeFault {
    let deadline = soon();
    let error = dialer
        .connect(addr, expect, deadline)
        .await
        .expect_err("a refusal");
    assert!(Instant::now() < deadline, "refused too late: {error}");
    assert!(!error.to_string().contains('\n'), "one line: {error}");
    match error {
        NetError::Handshake { why, .. } => why,
        other => panic!("not a handshake fault: {other}"),
    }
}

#[tokio::test]
async fn valid_peers_connect_and_learn_each_others_principal() {
    let authority = Authority::new();
    let node = authority.node();
    let dialer = authority.dialer();
    let link = node_link(&dialer, node.local_addr()).await;
    let theirs = node.accept().await.expect("a link");
    assert_eq!(link.peer().to_string(), "node 'n1'");
    assert_eq!(theirs.peer().to_string(), "client 'c1'");
    assert_eq!(node.stats().links, 1);

    let named = Principal {
        role: Role::Node,
        name: "n1".into(),
    };
    dialer
        .connect(node.local_addr(), &named, soon())
        .await
        .expect("a link to the named node");
}

#[tokio::test]
async fn a_node_dials_a_catalogue_from_its_own_port() {
    let authority = Authority::new();
    let catalogue = bind(loopback(), authority.identity(Role::Catalogue, "1"));
    let node = authority.node();
    node.connect(catalogue.local_addr(), Role::Catalogue, soon())
        .await
        .expect("a link");
    let link = catalogue.accept().await.expect("a link");
    assert_eq!(link.peer_addr(), node.local_addr());
    assert_eq!(link.peer().role, Role::Node);
}

#[tokio::test]
async fn ipv6_works_alone_and_beside_ipv4() {
    let authority = Authority::new();
    let dialer = authority.dialer();
    for listen in [Ipv6Addr::LOCALHOST, Ipv6Addr::UNSPECIFIED] {
        let identity = authority.identity(Role::Node, "n1");
        let node = bind((listen, 0).into(), identity);
        echo(&node);
        let port = node.local_addr().port();
        let v6 = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
        let link = node_link(&dialer, v6).await;
        assert_eq!(link.peer_addr().to_string(), format!("[::1]:{port}"));
        check(&link).await;
        if listen.is_unspecified() {
            let v4 = SocketAddr::from(([127, 0, 0, 1], port));
            check(&node_link(&dialer, v4).await).await;
        }
    }
    // A node bound only to IPv4 reaches an IPv6 peer through its extra socket.
    let identity = authority.identity(Role::Node, "n2");
    let six = bind((Ipv6Addr::LOCALHOST, 0).into(), identity);
    echo(&six);
    let four = authority.node();
    check(&node_link(&four, six.local_addr()).await).await;
}

#[tokio::test]
async fn another_authority_is_refused_by_either_end() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let node = ours.node();
    let stranger = theirs.dialer();
    let found = fault(&stranger, node.local_addr(), Role::Node).await;
    assert_eq!(found, HandshakeFault::OtherAuthority);

    // This dialer trusts both authorities, but the node does not trust the dialer's issuer.
    let dir = theirs.dir_of(Role::Client, "c1");
    let both = [ours.path(), theirs.path()].map(|p| fs::read_to_string(p.join("ca.pem")).unwrap());
    fs::write(dir.join("ca.pem"), both.concat()).unwrap();
    let identity = Identity::load(&dir).expect("an identity");
    let stranger = Endpoint::dialer(identity, LinkOptions::default()).expect("a free port");
    let found = fault(&stranger, node.local_addr(), Role::Node).await;
    assert_eq!(found, HandshakeFault::NotKnownThere);
}

#[tokio::test]
async fn a_wrong_role_or_name_is_refused() {
    let authority = Authority::new();
    let node = authority.node();
    let dialer = authority.dialer();
    let found = fault(&dialer, node.local_addr(), Role::Catalogue).await;
    assert_eq!(
        found.to_string(),
        "a catalogue was dialed, node 'n1' answered"
    );
    let other = Principal {
        role: Role::Node,
        name: "n2".into(),
    };
    let found = fault(&dialer, node.local_addr(), &other).await;
    assert_eq!(found.to_string(), "'n2' was dialed, node 'n1' answered");
}

#[tokio::test]
async fn a_client_cannot_pose_as_a_server() {
    let authority = Authority::new();
    let identity = authority.identity(Role::Client, "mallory");
    let error = Endpoint::bind(loopback(), identity, LinkOptions::default())
        .expect_err("a client's certificate must not serve");
    assert_contains!(error, "client 'mallory' may not serve");

    let server = raw::server(&authority.dir_of(Role::Client, "mallory"), ALPN);
    let addr = server.local_addr().unwrap();
    let found = fault(&authority.dialer(), addr, Role::Node).await;
    assert_matches!(found, HandshakeFault::Other(_));
}

#[tokio::test]
async fn no_certificate_is_refused() {
    let authority = Authority::new();
    let node = authority.node();
    let connecting = raw::endpoint()
        .connect_with(raw::client(None, ALPN), node.local_addr(), "mneme")
        .unwrap();
    // With TLS 1.3 the client may finish before the server has checked its certificate.
    let error = match connecting.await {
        Ok(connection) => connection.closed().await,
        Err(error) => error,
    };
    let quinn::ConnectionError::ConnectionClosed(close) = error else {
        panic!("not closed by the server: {error}");
    };
    assert_eq!(
        u64::from(close.error_code),
        0x100 + 116,
        "certificate_required: {close:?}"
    );
    support::until("the failure is counted", || {
        node.stats().handshakes_failed == 1
    })
    .await;
}

#[tokio::test]
async fn another_protocol_is_refused_by_either_end() {
    let authority = Authority::new();
    let node = authority.node();
    authority.identity(Role::Client, "c1");
    let dir = authority.dir_of(Role::Client, "c1");
    let error = raw::endpoint()
        .connect_with(raw::client(Some(&dir), b"h3"), node.local_addr(), "mneme")
        .unwrap()
        .await
        .expect_err("no common protocol");
    let quinn::ConnectionError::ConnectionClosed(close) = error else {
        panic!("not closed by the server: {error}");
    };
    assert_eq!(
        u64::from(close.error_code),
        0x100 + 120,
        "no_application_protocol: {close:?}"
    );

    let web = raw::server(&authority.dir_of(Role::Node, "n1"), b"h3");
    let found = fault(&authority.dialer(), web.local_addr().unwrap(), Role::Node).await;
    assert_eq!(found, HandshakeFault::NoCommonProtocol);
}

/// The error says "expired" and gives the date, whichever end's certificate it is.
#[tokio::test]
async fn an_expired_certificate_is_named_with_its_date() {
    let authority = Authority::new();
    let year_2001 = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let hour = Duration::from_hours(1);
    let expired = |role, name: &str| {
        let out = authority.dir_of(role, name);
        let (from, until) = (year_2001 - hour, year_2001 + hour);
        issue_between(&authority.path(), role, name, &out, from, until).expect("a certificate");
        let error = Identity::load(&out).expect_err("expired");
        assert_contains!(error, "expired on 2001-09-09 02:46:40 UTC");
        Identity::load_at(&out, year_2001).expect("valid then")
    };
    let node = bind(loopback(), expired(Role::Node, "old"));
    let found = fault(&authority.dialer(), node.local_addr(), Role::Node).await;
    let expected = "the peer's certificate expired on 2001-09-09 02:46:40 UTC: issue a new one";
    assert_eq!(found.to_string(), expected);

    let dialer = Endpoint::dialer(expired(Role::Client, "old"), LinkOptions::default())
        .expect("a free port");
    let found = fault(&dialer, authority.node().local_addr(), Role::Node).await;
    let expected = "this end's certificate expired on 2001-09-09 02:46:40 UTC: issue a new one";
    assert_eq!(found.to_string(), expected);
}

#[tokio::test]
async fn a_certificate_that_is_not_yet_valid_points_at_the_clock() {
    let (authority, day) = (Authority::new(), Duration::from_hours(24));
    let from = SystemTime::now() + day;
    let check = |text: String| {
        assert!(
            text.contains("clock") && !text.contains("expired"),
            "{text}"
        )
    };
    let early = |role, name: &str| {
        let out = authority.dir_of(role, name);
        issue_between(&authority.path(), role, name, &out, from, from + day).expect("issued");
        check(Identity::load(&out).expect_err("early").to_string());
        Identity::load_at(&out, from + day / 2).expect("valid then")
    };
    let options = LinkOptions::default;
    let node = Endpoint::bind(loopback(), early(Role::Node, "new"), options()).expect("a port");
    let found = fault(&authority.dialer(), node.local_addr(), Role::Node).await;
    check(found.to_string());
    let dialer = Endpoint::dialer(early(Role::Client, "new"), options()).expect("a port");
    let found = fault(&dialer, authority.node().local_addr(), Role::Node).await;
    check(found.to_string());
}

/// If nobody answers, the caller gets an error at its deadline.
#[tokio::test]
async fn silence_is_reported_at_the_deadline() {
    let authority = Authority::new();
    let silent = UdpSocket::bind(loopback()).unwrap();
    let addr = silent.local_addr().unwrap();
    let start = Instant::now();
    let error = authority
        .dialer()
        .connect(addr, Role::Node, in_ms(300))
        .await
        .expect_err("nobody answers");
    assert_elapsed!(start, Duration::from_millis(300)..);
    assert!(
        error
            .to_string()
            .starts_with(&format!("UDP to {addr} unanswered")),
        "{error}"
    );
}

/// A member may queue a dial for half a second, and repeated packets would only add to its load.
#[tokio::test]
async fn a_client_sends_one_packet_while_a_member_may_queue_it() {
    let silent = tokio::net::UdpSocket::bind(loopback()).await.unwrap();
    let (dialer, addr) = (Authority::new().dialer(), silent.local_addr().unwrap());
    let start = Instant::now();
    tokio::spawn(async move { dialer.connect(addr, Role::Catalogue, soon()).await });
    for _ in 0..2 {
        silent.recv(&mut [0; 1]).await.unwrap();
    }
    assert!(start.elapsed() > Duration::from_millis(500));
}

/// All dialers connect, even if there are more at once than handshake permits, and some are shed.
#[tokio::test]
async fn a_burst_of_dialers_all_connect() {
    let authority = Authority::new();
    let node = authority.node();
    echo(&node);
    let dialer = authority.dialer();
    let dials = (0..400).map(|_| {
        let (addr, timeout) = (
            node.local_addr().to_string(),
            std::time::Duration::from_secs(20),
        );
        let peer = mneme_net::PeerLink::new(&dialer, &addr, Role::Node.into(), timeout);
        tokio::spawn(async move { peer.get(soon()).await.map(drop) })
    });
    for dial in dials.collect::<Vec<_>>() {
        dial.await.unwrap().expect("a link");
    }
    support::until("the node has counted them", || {
        node.stats().handshakes == 400
    })
    .await;
}

/// Closed links and failed handshakes leak neither connections nor file descriptors.
#[tokio::test]
async fn ended_links_leave_nothing_behind() {
    let authority = Authority::new();
    let node = authority.node();
    echo(&node);
    let dialer = authority.dialer();
    let files = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let before = files();
    for _ in 0..60 {
        let link = dialer.connect(node.local_addr(), Role::Node, soon()).await;
        check(&link.expect("a link")).await;
        fault(&dialer, node.local_addr(), Role::Catalogue).await;
    }
    support::until("both ends have closed their links", || {
        node.stats().links + dialer.stats().links == 0
    })
    .await;
    assert_eq!(files(), before);
}
